//! Other protocols, mapped to and from turns, parts and waits. A *door* serves a protocol's clients; the *relay* makes one
//! of its servers a worker.
//!
//! # Layout
//! * [`ai_sdk`], [`ag_ui`], [`a2a`], [`openai`], [`responses`]: `request` and `encoder` are the door's, `decoder` is the relay's
//! * [`mcp`]: a door without a stream or a relay
//! * [`follower`]: gives an encoder the parts of a stream; [`relay`]: gives a decoder the events of a response
//! * [`history`], [`questions`], [`target`], [`extra`], [`object`]: what all protocols need
//! * [`tokens`], `citations`: translate a model's usage and sources between protocols
//! * [`trimming`]: drops the oldest messages of a request that is too large

pub mod a2a;
pub mod ag_ui;
pub mod ai_sdk;
mod citations;
pub mod extra;
#[cfg(test)]
mod fixture;
pub mod follower;
pub mod forwarded;
pub mod history;
pub mod mcp;
pub mod object;
pub mod openai;
pub mod questions;
pub mod relay;
pub mod responses;
pub mod target;
pub mod tokens;
pub mod trimming;
