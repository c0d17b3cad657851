//! The task record, which is the data that is stored for a task, and the types of its fields. This
//! is the bottom layer of the task code, so it imports no other task module.
//!
//! # Layout
//! * [`Task`] is the record, [`TaskRequest`] creates a task, and [`TaskView`] is what clients see.
//! * [`queue_record`], [`policy`], [`links`], [`waits`], [`prerequisite`] and [`task_hold`] define the
//!   task's queue options and its history in the queue. [`claim_kind`] classifies its claim.
//! * [`tags`], [`dispute`], [`questions`], [`budget`], [`amounts`], [`payment`], [`post_chain`], [`sender`],
//!   [`progress`] and [`warnings`] define the other values in the record.
//! * [`Side`] names one owner's part in a task, and [`private_error`] keeps a seller's whole error.

pub mod amounts;
mod answer_values;
pub mod app_options;
pub mod budget;
pub mod charges;
pub mod claim_kind;
pub mod cleanup;
pub mod dispute;
mod errors;
pub mod hold_view;
mod inherited_budget;
mod inherited_options;
pub mod key_seed;
pub mod last_worker;
pub mod links;
pub(crate) mod options;
pub mod payment;
pub mod policy;
pub mod post_chain;
pub mod prerequisite;
pub mod private_error;
pub mod progress;
mod purchases;
pub mod questions;
pub mod queue_record;
mod request;
mod retry;
pub mod sender;
mod side;
mod status;
pub mod tags;
mod task;
pub mod task_hold;
mod task_message;
mod task_outcome;
mod task_prerequisite;
mod task_sides;
mod timeline;
pub mod tool_lease;
pub mod trigger;
mod view;
pub mod waits;
pub mod warnings;

pub use self::errors::{HANDLER_RESTARTED, error_reason, error_type, underlying_error};
pub use self::request::TaskRequest;
pub use self::side::{Side, TaskReader};
pub use self::status::{TaskAction, TaskStatus};
pub use self::task::{NOBODY, Task, TaskParties};
pub use self::task_message::{TaskMessage, check_task_message};
pub use self::task_outcome::TaskOutcome;
pub use self::timeline::TimelineEntry;
pub use self::view::TaskView;

#[cfg(test)]
mod tests;
