//! Tracks what tasks use, and enforces budgets. Usage is counted on *meters*, which are named
//! quantities such as `tokens`. A task's budget covers the task and all of its descendants.
//!
//! A worker either *reports* amounts after using them, or *acquires* them beforehand. The response
//! says whether a budget is spent. If so, the worker checks again before its next step, and is told
//! to wait or to fail. These requests do not change the task, so they bypass the queue's
//! transactions, unless a task has to ask for a higher budget.
//!
//! A task that a budget stops goes to sleep. If a rule's limit is still exhausted when the task
//! wakes, the task stays queued. If a task's budget requests approval, the task with that budget
//! records the sleeping task and wakes it when the answer arrives
//! (`protocol/src/tasks/lifecycle/machine/budget.rs`).
//!
//! Once a rule with `then="ask"` is spent, tasks are still dispatched until one of them requests
//! approval. The rule's limit counter records which task has asked, and the transaction that stores
//! the approval raises the limit.

pub mod paid;
pub mod report;
pub mod view;
