//! Schedules, which start a task or a turn at given times.
//!
//! * [`request`]: what a client declares; [`timing`], `cron`: when that is due
//! * [`schedule`]: the record and its changes; [`firing`]: one due time as a batch stores it

mod cron;
pub mod firing;
pub mod request;
pub mod schedule;
pub mod timing;
pub mod view;
