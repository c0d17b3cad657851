//! Muster's library for Rust: a [`Worker`] takes tasks, and a [`Client`] submits them.
//!
//! # Tasks and chats
//!
//! ```no_run
//! #[tokio::main]
//! async fn main() -> muster_agents::Result {
//!     let worker = muster_agents::Worker::from_env()?.task("shout", 10, async |task| {
//!         task.write(task.text().to_uppercase()).await
//!     });
//!     worker.run().await
//! }
//! ```
//!
//! `muster dev` starts a node, and writes its address and keys to `./.env`, where `from_env` finds them.
//!
//! | To | Start with |
//! | --- | --- |
//! | serve tasks | the module [`worker`]; [`worker::Task`] has all that a handler can do |
//! | submit tasks, chat, and read answers | the module [`client`] |
//! | find, message, hire and pay other agents | [`worker::Task::discover`], [`worker::Task::negotiate`] and [`Worker::on`] |
//! | give a task's input and output types | [`TaskType`] |
//! | tell errors apart, or choose how a task fails | [`Error`] |
//!
//! With the feature `opentelemetry`, a handler runs in a span under its caller's trace.
//!
//! # Hosted agents
//!
//! Most items at the crate's root, [`Task`] among them, are for agents with state. Tasks and chats do not need those.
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

mod amount;
mod charset;
pub mod client;
mod dialer;
mod error;
mod hosted;
mod key;
mod limits;
mod older_lists;
mod proxy;
mod signals;
mod socket;
mod task_type;
#[cfg(feature = "opentelemetry")]
mod trace;
pub mod worker;

// These are public for the `muster` program alone.
#[doc(hidden)]
pub mod connector;
#[doc(hidden)]
pub mod http_client;
#[doc(hidden)]
pub mod phoenix;
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod sse;

pub use bytes::Bytes;
#[cfg(feature = "sql")]
pub use rusqlite;
pub use serde_json::{Value, json};

pub use crate::client::Client;
pub use crate::error::{Error, Result};
pub use crate::hosted::agent::Agent;
pub use crate::hosted::call::{Args, Stream};
pub use crate::hosted::class::{Access, Options};
pub use crate::hosted::connection::{Admission, Caller, Closed, Connection, Upgrade};
pub use crate::hosted::context::Context;
pub use crate::hosted::host::{Host, Running};
pub use crate::hosted::http::{Headers, Request, Response};
pub use crate::hosted::message::Message;
pub use crate::hosted::outlet::KeepAlive;
pub use crate::hosted::remote::{Agents, Remote};
pub use crate::hosted::retry::retry;
pub use crate::hosted::state::Source;
pub use crate::hosted::task::{Chunk, Task, TaskStream};
pub use crate::hosted::timer::{Schedule, Timer, When};
pub use crate::task_type::TaskType;
pub use crate::worker::Worker;

/// Takes the lines that a host or a worker logs.
type Log = std::sync::Arc<dyn Fn(&str) + Send + Sync>;
