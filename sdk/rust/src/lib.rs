//! The Muster library for Rust. A [`Client`] submits tasks, and a [`Worker`] runs them.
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
//! `muster dev` starts a node, and writes its URL and keys to `./.env`. `from_env` reads that file.
//!
//! | Goal | Where to start |
//! | --- | --- |
//! | Handle tasks | The [`worker`] module. [`worker::Task`] lists the operations of a handler. |
//! | Submit tasks, chat, and read results | The [`client`] module |
//! | Find, message, hire and pay other agents | [`worker::Task::discover`], [`worker::Task::negotiate`] and [`Worker::on`] |
//! | Declare input and output types | [`TaskType`] |
//! | Undo work after a failure | [`worker::Step::undo`] |
//! | Inspect errors, or control how a task fails | [`Error`] |
//! | Write handlers with `anyhow` | [`adapt_errors`] |
//!
//! If you enable the `opentelemetry` feature, each handler runs in a span within the caller's
//! trace.
//!
//! # Hosted agents
//!
//! Most items at the root of this crate, including [`Task`], are for stateful hosted agents. You do
//! not need them for tasks and chats.
//!
//! A hosted agent is a type that implements [`Agent`]. Each type can have any number of
//! **instances**. Each instance has a name, a state and connected clients. A [`Host`] connects to
//! Muster and runs an instance when an event arrives for it. Muster manages the client connections,
//! the state and the timers, so you can start and stop hosts at any time.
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
//!     Host::from_env()?.class("Echo", |_name| Echo).public().run().await
//! }
//! ```
//!
//! Set `MUSTER_URL` to the URL of the server. Set `MUSTER_KEY` to an agent key with the scopes
//! `connect` and `write`. Clients can then reach the instance `room-1` at `/agents/echo/room-1`.
//!
//! Start with [`Agent`] for the hooks, [`Context`] for the operations that hooks can use, and
//! [`Host`] for the process. The default feature `sql` gives each instance a SQLite database.
#![warn(missing_docs)]

extern crate serde_json_plain as serde_json;

mod amount;
mod charset;
pub mod client;
mod error;
mod hosted;
mod json;
mod key;
mod limits;
mod logging;
mod old_records;
mod parts;
mod shortened_lists;
mod signals;
mod socket;
mod task_type;
mod time;
#[cfg(feature = "opentelemetry")]
mod trace;
mod typed_values;
mod version_check;
pub mod worker;

// These modules are public only so that the `muster` program can use them.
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
pub use crate::error::{BoxedError, Error, Result, adapt_errors};
pub use crate::hosted::agent::{Agent, Context, Source};
pub use crate::hosted::call::{Args, Stream};
pub use crate::hosted::caller::Caller;
pub use crate::hosted::class::{Access, Options};
pub use crate::hosted::connection::{Admission, Closed, Connection, Upgrade};
pub use crate::hosted::headers::Headers;
pub use crate::hosted::host::{Host, Running};
pub use crate::hosted::http::{Request, Response};
pub use crate::hosted::message::Message;
pub use crate::hosted::remote::{Agents, Remote};
pub use crate::hosted::retry::retry;
pub use crate::hosted::sender::KeepAlive;
pub use crate::hosted::task::{Chunk, Task, TaskStream};
pub use crate::hosted::timer::{Schedule, Timer, When};
pub use crate::task_type::TaskType;
pub use crate::worker::Worker;

/// Receives each line that a host or a worker logs.
type Log = std::sync::Arc<dyn Fn(&str) + Send + Sync>;
