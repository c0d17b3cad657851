//! Schedules start a task or a conversation turn at given times.
//!
//! * [`request`] validates the definition that a client sends.
//! * [`timing`] and `cron` calculate the run times.
//! * [`schedule`] has the stored record and its changes.
//! * [`firing`] combines a schedule's update with the task that the update starts.

mod cron;
pub mod firing;
pub mod request;
pub mod schedule;
pub mod timing;
pub mod view;
