//! Stateful hosted agents, and the host process that runs them. The crate's root re-exports the
//! public items.
//!
//! Muster keeps each instance's clients, state and timers. It sends events to a host as JSON frames
//! over one WebSocket, and the host calls the agent's hooks. An *activation* is the time during
//! which one instance is loaded in one host, from the `start` frame to the `stopped` frame.
//!
//! Each module uses only the modules in its own group and in the groups above it.

// The host protocol.
pub mod caller;
mod frame;
pub mod headers;
mod limits;
mod link;
pub mod message;
pub mod sender;

// The values that an agent's hooks receive and return.
pub mod call;
pub mod connection;
mod connection_ids;
#[cfg(feature = "sql")]
mod database;
pub mod http;
pub mod remote;
pub mod retry;
pub mod task;
pub mod timer;
mod wrong_import;

// The `Agent` trait, and the methods of its `Context`.
pub mod agent;
mod duplicate_timers;
mod scheduling;
#[cfg(feature = "sql")]
mod sql;
mod state;

// Running instances, and the host process.
pub mod class;
mod event;
pub mod host;
mod instance;
mod session;
