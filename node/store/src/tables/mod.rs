//! The store's queries and transactions, grouped by subject. Each is written once and works with
//! both SQLite and PostgreSQL. These modules also have the methods of [`crate::Store`].
//!
//! A new column needs a step in [`crate::migrations`] and a change to its subject's module here. A
//! new table also needs an entry in [`crate::catalog`].
//!
//! # Layout
//!
//! The modules form layers, listed here from the bottom up. A module uses only those that are named
//! before it, and `tests/tidy/cycles.rs` forbids cycles.
//!
//! 1. Helpers and tables that depend on no subject: `lists`, `owners`,
//!    `row_counts`, `idempotency`, `files`, `deadlines`, `losses` and `restores`.
//! 2. Tables that a task's transaction also writes: `webhooks`, `agents` and `money`.
//! 3. `tasks`.
//! 4. Subjects that create or read tasks: `rules`, `usage`, `schedules`, `messages`, `deals`,
//!    `teams` and `realtime`. `hosted`, `analytics` and `storage` are in this layer too.
//! 5. `accounts`, because a change to an agent or a credential also affects messages and apps.
//! 6. `erasure`, which deletes from all of the above.
//! 7. `conversations`, and then `streams`, which saves a conversation's history before deleting
//!    chunks.
//! 8. `queues`, which applies a batch of changes to most subjects in one transaction, and `admin`,
//!    which lists them for the console.

pub(crate) mod accounts;
pub(crate) mod admin;
pub(crate) mod agents;
pub(crate) mod analytics;
pub mod conversations;
pub(crate) mod deadlines;
pub(crate) mod deals;
mod erasure;
mod files;
pub(crate) mod hosted;
pub(crate) mod idempotency;
pub(crate) mod lists;
mod losses;
pub(crate) mod messages;
pub(crate) mod money;
pub(crate) mod owners;
pub(crate) mod queues;
pub(crate) mod realtime;
mod restores;
mod revocations;
pub(crate) mod row_counts;
pub(crate) mod rules;
mod schedules;
mod storage;
pub(crate) mod streams;
pub mod tasks;
pub(crate) mod teams;
mod usage;
pub(crate) mod webhooks;
