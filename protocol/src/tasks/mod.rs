//! Tasks: their lifecycle, data channels, escrow, hirings, work queues and notifications.

pub mod channel;
pub mod escrow;
#[doc(hidden)]
pub mod fixture;
pub mod hiring;
pub mod lifecycle;
pub mod news;
pub mod outcome;
pub mod queues;
pub mod task;
