//! Tracks what tasks use, and enforces budgets. A budget belongs either to a task or to a rule. A
//! task's budget covers the task and all of its descendants.
//!
//! A worker either *reports* amounts after using them, or *acquires* (reserves) them beforehand.
//! The response says whether a budget is spent. If a budget is spent, the worker asks the server
//! again before its next step, and the server then tells the worker to wait or to fail.
//!
//! These requests normally do not change the task, so they do not go through the queue's
//! transactions. The exception is a request that makes the task ask for a higher budget.
//!
//! When a budget stops a task, the task goes to sleep. What happens next depends on the budget:
//!
//! * If the budget belongs to a rule and is still spent when the task wakes, the task stays queued.
//! * If the budget belongs to a task, that task keeps a list of the sleeping tasks. It wakes them
//!   when the budget is raised (`protocol/src/tasks/lifecycle/machine/budget.rs`).
//!
//! If a rule has `then="ask"`, a task asks the owner for more when the rule's budget is spent.
//! Until one task has asked, workers still receive tasks. The rule's limit counter records which
//! task asked. The transaction that stores the owner's approval also raises the limit.

pub mod deleted;
pub mod paid;
pub mod report;
pub mod uncounted;
pub mod view;
