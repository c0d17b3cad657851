//! How a task uses its [step records](crate::step_records).
//!
//! # Layout
//! * [`versions`] decides which workers may continue a task.
//! * [`children`] defines the request that creates many child tasks.
//! * [`retry`] decides which records a retry inherits.
//! * [`approvals`] keeps the retry of a cancelled task from acting on an old approval.
//! * [`view`] presents steps to people.
//!
//! # How records are stored
//! A worker sends only new or changed records. The records are committed together with an output
//! chunk that has a `step` part (`node/store/src/append/steps.rs`), or with the worker's request to
//! renew or release the task.
//!
//! Storing a chunk never changes the task's queue state. New records affect that state only when an
//! attempt ends (`protocol/src/tasks/lifecycle/job/records.rs`). If more steps have completed, the
//! count that `tries_max` limits is then reset. If the worker's handler has a higher version than
//! the task, the task adopts that version, and with it that version's queue.
//!
//! The server does not write an answer or a child's result to the record that waits for it.
//! Instead, the server adds that outcome and its time whenever the record is read.

pub mod approvals;
pub mod children;
mod handled_failures;
pub mod retry;
pub mod versions;
pub mod view;
