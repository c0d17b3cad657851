//! Queries and transactions by subject, written once for both databases, and the store ports built
//! on them.
//!
//! A new column needs a step in [`crate::migrations`] and a change to its subject's module here.

pub(crate) mod accounts;
pub(crate) mod admin;
pub(crate) mod agents;
pub(crate) mod app_history;
mod app_positions;
pub(crate) mod apps;
pub mod caller_lookups;
pub mod conversations;
pub(crate) mod deadlines;
mod deals;
mod erasure;
pub(crate) mod figures;
mod files;
pub(crate) mod handoffs;
pub(crate) mod hosted;
pub(crate) mod idempotency;
mod input_schemas;
pub(crate) mod interventions;
pub(crate) mod invitations;
pub(crate) mod json_markers;
pub(crate) mod ledger;
pub(crate) mod lists;
pub(crate) mod messages;
pub(crate) mod negotiations;
mod outcomes;
pub(crate) mod payments;
pub(crate) mod queues;
mod restores;
pub(crate) mod row_counts;
pub(crate) mod rules;
mod schedules;
mod storage;
mod stream_expiry;
pub(crate) mod stream_tickets;
pub(crate) mod streams;
pub mod tasks;
pub(crate) mod teams;
mod usage;
mod users;
pub(crate) mod webhooks;
