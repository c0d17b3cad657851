//! Conversations and their turns. Turns are ordinary tasks, and run one at a time. They form a
//! tree, because editing a message starts a new branch.
//!
//! A turn's input consists of the *message*, the *options* (JSON settings for the handler) and a
//! *context* (a list of imported earlier messages). The *backend* is the application's server.
//!
//! # Layout
//! * [`conversation`] defines the record, and decides where a new turn goes.
//! * [`request`] defines what clients send, and [`view`] defines what they receive.
//! * [`state`] stores the data that a turn saves for later turns.
//! * [`warnings`] reports what a request has lost.
//! * [`window`] selects the part of a history to read.
//! * [`attachments`] finds a turn's files, and [`listing`] searches conversations.
//! * [`steering`] creates a new turn from messages that a running turn did not read.
//! * [`end_user`] decides what end users may do and see, and [`end_user_quota`] limits what they
//!   may store.

pub mod attachments;
pub mod conversation;
pub mod end_user;
pub mod end_user_quota;
#[cfg(test)]
mod fixture;
pub mod listing;
pub(crate) mod question_turns;
pub mod request;
pub mod state;
pub mod steering;
pub mod view;
pub mod warnings;
pub mod window;
