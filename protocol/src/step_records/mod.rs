//! Step records, which store what a task's handler has done so far. A later attempt or a retry
//! replays the records instead of repeating the work.
//!
//! Only the worker that has claimed a task writes its records, and they are committed together with
//! the task's output. When the server returns a record that waits for an answer or a child task, it
//! adds the answer or the child's result.
//!
//! # Layout
//! * [`record`] defines one record.
//! * [`log`] defines one line of a handler's log.
//! * [`writes`] validates the records and log lines that a worker sends.

pub mod log;
pub mod record;
pub mod writes;
