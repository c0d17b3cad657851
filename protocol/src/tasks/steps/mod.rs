//! How a task uses its [step records](crate::step_records), which store the results of its
//! handler's operations for replay.
//!
//! # Layout
//! * [`versions`] decides which workers may continue a task.
//! * [`children`] defines the request that creates many child tasks.
//! * [`retry`] decides which records a retry inherits.
//! * [`view`] presents steps to people.
//!
//! # How records are stored
//! A worker sends only new or changed records. They are committed together with an output chunk
//! that has a `step` part (`node/store/src/append/steps.rs`), or with the renewal or release of the
//! worker's claim.
//!
//! Storing a chunk never changes the task's queue state, so that state reflects new records only
//! when an attempt ends (`protocol/src/tasks/lifecycle/job/records.rs`). The task's count of tries
//! is then reset, and the task adopts the worker's handler version if that is higher. Each version
//! has its own queue.
//!
//! An answer or a child's result is not written to the record that waits for it. It is added, with
//! its time, when the record is read.

pub mod children;
mod handled_failures;
pub mod retry;
pub mod versions;
pub mod view;
