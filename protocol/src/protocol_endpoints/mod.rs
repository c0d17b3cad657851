//! Translates between Muster's tasks and other protocols: the AI SDK, AG-UI, A2A, OpenAI and MCP.
//!
//! The translation runs in two directions. A protocol endpoint lets a protocol's clients call
//! Muster. The relay (`muster connect`) forwards each task to a server which speaks the protocol.
//!
//! These modules share the following terms:
//! * A part's sequence number (`seq`) is its position in the task's output stream.
//! * A part's `extra` field holds the data that only one protocol understands, and a `raw` part
//!   stores a protocol's event unchanged.
//! * `is_own` is false for a part that a sub-agent wrote.
//! * A task asks its client questions with a `wait` part, and each reply is stored as an `answer`
//!   part.
//! * The *respondent* says on whose behalf the client answers questions. Some questions are
//!   reserved for the owner of the app. An end user is trusted less than the developer's backend.
//! * When a new attempt takes over from a crashed worker, the stream *restarts*: the unfinished
//!   output after the last `step` part is discarded.
//! * A task's *context* is the list of earlier messages that the client supplied with the request.
//! * A task's *options* are the request fields that Muster passes on to the worker.
//! * A *steering message* is a correction that a user sends to a running task.
//! * A *target* is the agent or the capability to which a client sends its tasks.
//!
//! # Layout
//! * [`ai_sdk`], [`ag_ui`], [`a2a`], [`openai`] and [`responses`] each implement one protocol. The
//!   endpoint uses their `request` and `encoder` modules, and the relay uses `decoder`.
//! * [`mcp`] has only an endpoint, which does not stream.
//! * [`follower`] feeds a task's stream to an encoder. [`relay`] feeds a server's response to a
//!   decoder.
//! * [`history`], [`questions`], [`target`], [`extra`] and [`object`] are shared by all protocols.
//! * [`result`] sends a handler's result beside its text.
//! * [`tokens`] and `citations` translate a model's token usage and sources between protocols.
//! * [`context`] compares a request with the history that a conversation has imported.
//! * [`trimming`] drops the oldest messages of a request that is too large.
//!
//! # Design
//! * A `StreamFollower` combines a task's chunks into parts (text, tool calls and so on), and
//!   passes each new or extended part to the protocol's `Encoder`. A client that joins late
//!   receives the earlier parts through the same encoder. The chat history is built by applying the
//!   encoder's events as a client would. A live client, a late client and the history therefore all
//!   agree.
//! * The relay builds each request from the task's history, and a `ResponseDecoder` turns the
//!   response into parts. The relay does not record durable steps, and rejects a task that already
//!   has step records.
//! * Clients of the Responses endpoint resume by event number. Its encoder therefore sets
//!   `IS_REPEATABLE`: every read starts at the first chunk and produces the same events.
//! * JSON is parsed one level at a time, so schemas and results keep the order of their fields.
//! * An endpoint checks access with `EndpointClient::requester`. When a backend forwards the
//!   request of a web page, the page therefore sees only what its end user may see.
//! * `node/src/protocol_endpoints/task_stream.rs` ends an interrupted response with the protocol's
//!   own error.

pub mod a2a;
pub mod ag_ui;
pub mod ai_sdk;
mod citations;
pub mod context;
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
pub mod result;
pub mod target;
pub mod tokens;
pub mod trimming;
