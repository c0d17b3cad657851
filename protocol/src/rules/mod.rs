//! Rules are an owner's limits on how many of their tasks run at once, and on how much those tasks
//! use in a period.
//!
//! Each limit of a rule has one *limit counter* for each value of the rule's `per` tag, for example
//! one per customer. A worker may claim a job only if all of the job's counters have capacity.
//!
//! If one of those counters is exhausted, the job moves from its lane to a wait lane. Workers
//! therefore never have to skip blocked jobs. The jobs in one wait lane all need the same counters,
//! so only the first of them has to be checked.
//!
//! Each wait lane waits for one exhausted counter. When a batch finds that the counter has capacity
//! again, the batch moves jobs back to their lane. This is called *admitting* the jobs. The
//! capacity is reserved for them only until the batch ends, so an admitted job is checked again
//! when a worker claims it.
//!
//! # Layout
//! * [`rule`] defines one rule, and [`rulebook`] finds the limits that apply to a task.
//! * [`limit_counter`] tracks the use of one limit, and [`window`] stores amounts over time.
//! * [`acquire_queue`] orders the workers' requests that wait for an amount, such as tokens.
//! * [`wait_lane`] orders the wait lanes of one counter.
//! * [`admission`] updates counters and wait lanes within a batch, and [`counter_requests`] lists
//!   the counters that the batch has yet to read.
//! * [`open_tasks`] enforces the limits on open tasks, which reject submissions.

pub mod acquire_queue;
pub mod admission;
pub mod counter_requests;
pub mod limit_counter;
pub mod open_tasks;
pub mod rule;
pub mod rulebook;
pub mod wait_lane;
pub mod warnings;
pub mod window;
