//! Step records: what a task's handler has done so far, so that a later attempt or a retry need not
//! do it again.
//!
//! The worker that holds a task is the only writer of its records, and they commit with its stream.
//! The server keeps them, shows them, and adds to an open record the answer or the child's end that
//! it waits for.
//!
//! # Layout
//! * [`record`]: one record; [`log`]: one line of a handler's log; [`writes`]: both as a worker
//!   sends them

pub mod log;
pub mod record;
pub mod writes;
