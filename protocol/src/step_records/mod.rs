//! A step record stores the result of one operation of a task's handler, such as a step. When the
//! handler runs again, in a later attempt or a retry, it reuses the recorded results instead of
//! repeating the work.
//!
//! Only the worker that is running a task writes its records. The records are committed together
//! with the task's output. If a record waits for an answer or a child task, the server adds the
//! answer or the child's result when it returns the record.
//!
//! # Layout
//! * [`record`] defines one record.
//! * [`log`] defines one line of a handler's log.
//! * [`writes`] validates the records and log lines that a worker sends.

pub mod log;
pub mod record;
pub mod writes;
