//! Other protocols, mapped to and from turns, parts and waits. A *door* serves a protocol's
//! clients; the *relay* makes one of its servers a worker.
//!
//! # Layout
//! * [`ai_sdk`], [`ag_ui`], [`a2a`], [`openai`], [`responses`]: `request` and `encoder` are the
//!   door's, `decoder` is the relay's
//! * [`mcp`]: a door without a stream or a relay
//! * [`follower`]: gives an encoder the parts of a stream; [`relay`]: gives a decoder the events of
//!   a response
//! * [`history`], [`questions`], [`target`], [`extra`], [`object`]: what all protocols need
//! * [`tokens`], `citations`: translate a model's usage and sources between protocols
//! * [`trimming`]: drops the oldest messages of a request that is too large
//!
//! # Design
//! * A `Follower` folds a task's chunks and passes each new or extended part to the protocol's
//!   `Encoder`. A late client receives the parts so far through the same encoder. History is built
//!   by applying the encoder's events as a client would, so all three views agree.
//! * The relay builds each request from the task's history, and a `Decoder` reads the response as
//!   parts. The relay writes no step records, and accepts no task that has any.
//! * Clients of the Responses endpoint resume by event number. Its encoder therefore sets
//!   `IS_REPEATABLE`: every read starts at the first chunk and produces the same events.
//! * JSON is parsed one level at a time, so schemas and results keep the order of their fields.
//! * An endpoint acts through `Client::requester`, so a page behind a backend sees only what its
//!   end user may see.
//! * `node/src/doors/following.rs` ends an interrupted response with the protocol's own error.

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
