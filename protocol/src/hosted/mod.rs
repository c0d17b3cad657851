//! The protocols and state machines of hosted agents, which are stateful agents whose code runs in
//! separate processes.
//!
//! A user writes a **class**. Each class has any number of **instances**, each with a name, a state
//! and clients. A **host** is a process that runs the code, and a **run** is one stay of an
//! instance on a host. Up to three nodes take part: the **edge** holds a client's socket, the
//! **owner** orders and queues the instance's events, and a third node holds the connection to the
//! host.
//!
//! # Layout
//! * [`names`], [`event`], [`timer`]: an instance's name, events and scheduled methods (with
//!   `cron`)
//! * [`client`]: the client protocol; [`edge`]: a client's state on its own node
//! * [`frame`]: the host protocol; [`link`]: ordered, exactly-once delivery across reconnects
//! * [`instance`]: the lifecycle; [`storage`]: its store operations
//! * [`relay`]: messages between the three nodes
//!
//! The libraries also check the limits in this file and in [`sizes`], so that the code that exceeds
//! a limit gets the error.

pub mod client;
mod cron;
pub mod edge;
pub mod event;
pub mod frame;
pub mod instance;
pub mod link;
pub mod names;
pub mod relay;
pub mod sizes;
pub mod storage;
pub mod timer;

/// Maximum size of per-connection state.
pub const CONNECTION_STATE_BYTES_MAX: usize = 64 * 1024;
/// Maximum tags per connection, including its id.
pub const TAGS_MAX: usize = 10;
pub const TAG_CHARS_MAX: usize = 256;
/// Page size of an instance's database.
pub const PAGE_BYTES: usize = 4_096;
/// Maximum depth of nested calls between agents.
pub const CALL_DEPTH_MAX: u8 = 8;
/// How often an event may be interrupted before it is dropped. The event itself may be crashing the
/// hosts, which stops all of their other instances too.
pub const INTERRUPTIONS_MAX: u8 = 5;
