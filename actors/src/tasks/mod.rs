//! The services for tasks. Each has one job, and holds only the services that it calls.
//!
//! `actors/src/node/task_services.rs` builds them, from the lowest layer up.

pub mod access;
pub mod admission;
pub mod announcer;
pub mod assignments;
pub mod bulk;
pub mod cancellation;
pub mod channel;
pub mod children;
pub mod cleanups;
pub mod continuation;
pub(crate) mod effects;
pub mod end_user_shares;
pub mod endings;
pub mod events;
pub mod factory;
pub mod files;
pub mod handoffs;
pub mod hirings;
pub mod news;
pub mod notes;
pub mod queries;
pub mod reassignment;
pub mod replies;
pub mod retention;
pub mod retries;
pub(crate) mod retry_checks;
pub mod stalls;
pub mod steps;
pub mod submitter;
pub mod traces;
pub(crate) mod turn_notices;
