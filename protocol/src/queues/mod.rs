//! Work queues: one worker claims a task, another takes over if that one is lost, and there is one
//! result.
//!
//! A *lane* is the queue for one capability and audience. What happens to one task is in
//! [`crate::tasks::lifecycle`].
//!
//! # Layout
//! * [`request`]: worker requests; [`view`]: queue statistics
//! * [`planner`]: which lanes a node scans; [`batch`]: what it does in one transaction;
//!   [`assigner`]: who gets which job
//! * [`relations`]: parents, children and conversations within a batch
//! * [`matching`]: eligibility; [`firings`]: the batch that starts scheduled tasks

pub mod assigner;
pub mod batch;
pub mod firings;
pub mod matching;
pub mod open_limits;
pub mod planner;
pub mod relations;
pub mod request;
pub mod view;
