//! Muster's library for Rust: a [`worker`] takes tasks, a [`client`] submits them, and a [`Host`] runs agents with state.
//!
//! An agent is a type that implements [`Agent`]. Of each there are any number of **instances**, each with a name, a state and
//! clients. A [`Host`] connects to Muster and runs an instance when something happens to it; the clients' sockets, the state and the
//! timers are Muster's, so hosts can be started and killed at will.
//!
//! ```no_run
//! use muster_agents::{Agent, Connection, Context, Host, Message, Result};
//!
//! struct Echo;
//!
//! impl Agent for Echo {
//!     type State = u64;
//!
//!     async fn on_message(&self, context: &Context<Self>, connection: &Connection, message: Message) -> Result {
//!         context.update(|heard| *heard += 1)?; // stored, and sent to all clients
//!         connection.send(message);
//!         Ok(())
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result {
//!     Host::from_env()?.class("Echo", |_name| Echo).run().await
//! }
//! ```
//!
//! `MUSTER_URL` says where Muster is, and `MUSTER_KEY` is the key of an agent with the scopes `connect` and `write`. Clients find
//! the instance `room-1` at `/agents/echo/room-1`.
//!
//! Start with [`Agent`] (the hooks), [`Context`] (what a hook can do) and [`Host`] (the process). The feature `sql`, on by
//! default, gives each instance a SQLite database.
#![warn(missing_docs)]

extern crate serde_json_plain as serde_json;

mod agent;
mod call;
mod class;
pub mod client;
mod connection;
mod context;
mod error;
mod event;
mod frame;
mod host;
mod http;
mod instance;
mod limits;
mod link;
mod message;
mod outlet;
mod remote;
mod retry;
mod session;
// This module and `sse` are public for the `muster` command alone.
#[doc(hidden)]
pub mod settings;
mod signals;
mod socket;
#[cfg(feature = "sql")]
mod sql;
#[doc(hidden)]
pub mod sse;
mod state;
mod task;
mod timer;
#[cfg(feature = "opentelemetry")]
mod trace;
pub mod worker;

pub use bytes::Bytes;
#[cfg(feature = "sql")]
pub use rusqlite;
pub use serde_json::{Value, json};

pub use crate::agent::Agent;
pub use crate::call::{Args, Stream};
pub use crate::class::{Access, Options};
pub use crate::client::Client;
pub use crate::connection::{Admission, Caller, Closed, Connection, Upgrade};
pub use crate::context::Context;
pub use crate::error::{Error, Result};
pub use crate::host::{Host, Running};
pub use crate::http::{Headers, Request, Response};
pub use crate::message::Message;
pub use crate::outlet::KeepAlive;
pub use crate::remote::{Agents, Remote};
pub use crate::retry::retry;
pub use crate::state::Source;
pub use crate::task::{Chunk, Task, TaskStream};
pub use crate::timer::{Schedule, Timer, When};
pub use crate::worker::Worker;
