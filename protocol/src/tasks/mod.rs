//! The logic of a single task. [`record`] defines the data that is stored for a task, and
//! [`lifecycle`] changes that data in response to events.
//!
//! [`access`] decides who may see and do what with a task.
//!
//! In these modules, a *steering message* is an extra instruction that the client sends to an open
//! task.
//!
//! Conversations, rules, usage and schedules build on this module. [`crate::queues`] builds on all
//! of those modules, and assigns tasks to workers.

pub mod access;
pub mod agreements;
pub mod bulk;
pub mod channel;
mod charging;
pub mod chunk_request;
pub mod cleanups;
pub mod damage;
pub mod escrow;
pub mod events;
pub mod finish_requests;
#[doc(hidden)]
pub mod fixture;
pub mod hiring;
pub mod lifecycle;
pub mod notifications;
pub mod peer_messages;
pub mod position;
pub mod record;
pub mod refunds;
pub mod repeated_key;
pub mod selection;
pub mod staff_questions;
pub mod steps;
pub mod triggered;
pub mod worker_check;
