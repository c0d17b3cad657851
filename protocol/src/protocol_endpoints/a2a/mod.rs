//! The Agent2Agent protocol (A2A), version 1.0, over JSON-RPC.
//!
//! # Layout
//! * [`request`] parses a client's call, [`error`] defines the errors, and [`card`] builds the
//!   agent card.
//! * `content` converts A2A's parts and messages, and `artifacts` groups a task's output into
//!   artifacts.
//! * [`view`] formats a task, and [`encoder`] streams its events.
//! * [`decoder`] lets `muster connect` call an A2A server, and converts that server's events into
//!   parts.

mod artifacts;
pub mod card;
mod content;
pub mod decoder;
pub mod encoder;
pub mod error;
pub mod request;
pub mod view;

use super::extra::ProtocolName;

pub const A2A: ProtocolName = ProtocolName("a2a");
pub const VERSION: &str = "1.0";
pub const CARD_PATH: &str = "/.well-known/agent-card.json";
