//! What a task's [step records](crate::step_records) mean for the task.
//!
//! # Layout
//! * [`versions`]: which workers may continue a task; [`children`]: many children in one request
//! * [`retry`]: which records a retry takes over; [`view`]: what people see
//!
//! # How records are stored
//! A worker sends only new or changed records. They commit with a chunk's `step` part
//! (`node/store/src/append/steps.rs`), or in a batch with a renewal or release.
//!
//! A chunk never changes a job, so a job learns about its records only when an attempt ends
//! (`protocol/src/tasks/lifecycle/job/records.rs`). The job then resets its count of tries, and
//! adopts the worker's version if that version is higher. Each version has its own lane.
//!
//! An answer or a child's result is not written to the waiting record. It is added, with its time,
//! when the record is read.

pub mod children;
mod handled;
pub mod retry;
pub mod versions;
pub mod view;
