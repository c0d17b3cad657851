//! What tasks use, counted on named *meters*, and the budget of a task's tree.
//!
//! A worker *reports* amounts after it has used them, or *acquires* them before. The answer says whether a budget is
//! spent. If one is, the worker asks before its next step, and is told to wait or to fail. None of this
//! changes a job, so it takes no batch; only the question of a budget that asks does.

pub mod paid;
pub mod report;
pub mod view;
