//! What tasks use, counted on named *meters*, and the budget of a task's tree.
//!
//! A worker *reports* amounts after it has used them, or *acquires* them before. The answer says
//! whether a budget is spent. If one is, the worker asks before its next step, and is told to wait
//! or to fail. None of this changes a job, so it takes no batch; only the question of a budget that
//! asks does.
//!
//! A task that a budget stops goes to sleep. If a rule's limit is still exhausted when the task
//! wakes, the task stays queued. If a tree's budget requests approval, the task with that budget
//! records the sleeping task and wakes it when the answer arrives
//! (`protocol/src/tasks/lifecycle/machine/budget.rs`).
//!
//! Once a rule with `then="ask"` is spent, tasks are still dispatched until one of them requests
//! approval. The allowance records which task did, and the batch that sees the approval raises the
//! allowance.

pub mod paid;
pub mod report;
pub mod view;
