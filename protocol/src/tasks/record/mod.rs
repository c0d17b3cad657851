//! The task record and its value types. This is the bottom layer of the task code, so it imports no
//! other task module.
//!
//! # Layout
//! * [`Task`] is the record, [`TaskRequest`] creates a task, and [`TaskView`] is what clients see.
//! * [`queue_record`], [`policy`], [`links`] and [`waits`] define the data that only a queued task
//!   has.
//! * [`tags`], [`questions`], [`budget`], [`amounts`], [`payment`], [`post_chain`], [`sender`] and
//!   [`progress`] define the other values in the record.

pub mod amounts;
pub mod budget;
pub mod charges;
pub mod cleanup;
mod ending;
mod errors;
pub mod last_worker;
pub mod links;
mod note;
pub(crate) mod options;
pub mod payment;
pub mod policy;
pub mod post_chain;
pub mod progress;
pub mod questions;
mod request;
mod retry;
pub mod sender;
mod status;
pub mod tags;
mod task;
pub mod terms;
mod timeline;
pub mod trigger;
mod view;
pub mod waits;

pub use self::ending::Ending;
pub use self::errors::{cause_of, error_reason, error_type};
pub use self::note::{Note, check_note};
pub use self::request::TaskRequest;
pub use self::status::{TaskAction, TaskStatus};
pub use self::task::{NOBODY, Task, TaskParties};
pub use self::timeline::TimelineEntry;
pub use self::view::TaskView;

#[cfg(test)]
mod tests;
