//! Conversations. A *turn* is an ordinary task with a place in one; turns form a tree, and run one
//! at a time.
//!
//! # Layout
//! * [`conversation`]: the record, and where a new turn goes
//! * [`request`]: what clients send; [`view`]: what they get
//! * [`state`]: what a turn keeps for later ones; [`window`]: which part of a history is read
//! * [`attachments`]: a turn's files; [`listing`]: searching conversations
//! * [`steering`]: the turn that untaken messages become
//! * [`end_user`]: who may converse with a token

pub mod attachments;
pub mod conversation;
pub mod end_user;
#[cfg(test)]
mod fixture;
pub mod listing;
pub mod request;
pub mod share;
pub mod state;
pub mod steering;
pub mod view;
pub mod window;
