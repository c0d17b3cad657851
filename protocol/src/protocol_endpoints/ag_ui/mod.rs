//! The AG-UI protocol, version 1.0, which CopilotKit and `HttpAgent` use. Each request is called a
//! *run*, and a conversation is called a *thread*. An *interrupt* is a question with which a run
//! ends.
//!
//! # Layout
//! * [`request`] parses a run's input, and `content` converts the content of users' messages.
//! * `writer` converts parts into events, and `spans` keeps their starts and ends paired.
//!   [`encoder`] wraps these events in a run.
//! * `messages` builds the history from the same events, as a client would. `state` tracks the
//!   state that a page shares with its agent.
//! * `replay` and `retraction` send extra events that the assistant-ui library needs. `replay` is
//!   for a client that joins a running task, and `retraction` is for a stream that restarts.
//! * [`decoder`] lets `muster connect` call an AG-UI server, and converts that server's events into
//!   parts.
//! * `langgraph` handles the interrupts of LangGraph's adapter.

mod content;
pub mod decoder;
pub mod encoder;
mod langgraph;
mod messages;
mod replay;
pub mod request;
mod retraction;
mod spans;
mod state;
mod writer;

use super::extra::ProtocolName;

pub const AG_UI: ProtocolName = ProtocolName("ag-ui");

/// The request fields that Muster interprets. All other fields are passed to the worker as options.
const REQUEST_FIELDS: &[&str] = &["threadId", "runId", "parentRunId", "messages", "resume"];
