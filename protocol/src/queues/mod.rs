//! The logic of work queues. One worker claims a task, and another worker takes over if the first
//! one is lost. Each task has exactly one result.
//!
//! A *scan* reads jobs from the front of a lane. A worker's *slots* are the number of jobs that it
//! can run at once.
//!
//! The state machine of a single task is in [`crate::tasks::lifecycle`].
//!
//! # Layout
//! * [`request`] validates the requests of workers, and [`view`] has the queue statistics.
//! * [`planner`] chooses the lanes that a node reads next.
//! * [`batch`] defines the input and the result of a batch.
//! * [`assigner`] runs a batch, and chooses a worker for each job.
//! * [`matching`] decides which tasks a worker may claim.
//! * [`relations`] updates the parents, children and conversations of a batch's tasks.
//! * [`open_limits`] rejects new tasks when their owner has too many open tasks.
//! * [`testimony`] and [`recent_changes`] hold what workers and nodes saw before a failover.
//! * [`firings`] builds the batch that starts scheduled tasks.

pub mod assigner;
pub mod batch;
pub mod firings;
pub mod matching;
pub mod open_limits;
pub mod planner;
pub mod recent_changes;
pub mod relations;
pub mod request;
pub mod testimony;
pub mod view;
