//! Submits, reads and manages tasks, conversations, schedules and rules.

pub mod conversation;
pub mod handle;
pub mod questions;
pub mod rules;
pub mod schedules;
pub mod selection;
pub mod submission;
pub mod targets;
pub mod warnings;
