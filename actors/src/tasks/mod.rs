//! The services for tasks. Each has one job, and holds only the services that it calls.
//!
//! `actors/src/node/task_services.rs` builds them, from the lowest layer up.
//!
//! # Layout
//! * `submitter` stores a new task, `factory` builds it, and `admission` checks its provider, price
//!   and quota.
//! * `children`, `hirings` and `handoffs` create related tasks.
//! * `retries` creates a retry, `retry_checks` may reject it, and `continuation` gives it its step
//!   records and files. `hirings` retries a hiring.
//! * `endings`, `reassignment` and `cancellation` end or move a task. `cancellation` also decides
//!   what an end user may cancel. `bulk` acts on many tasks.
//! * `replies` (answers and steering), `notes`, `events` and `files` send something to a task.
//! * `access` finds a caller's role in a task, and what the caller may see.
//! * `queries` and `steps` read a task. `assignments` loads what a worker receives with a claim.
//! * `announcer` publishes a task's creation and end. `effects` publishes the other effects of a
//!   batch.
//! * `retention` deletes old tasks.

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
