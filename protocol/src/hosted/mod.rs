//! Hosted agents: stateful agents whose code runs in separate processes.
//!
//! A user writes a **class**. Each class has any number of **instances**, each with a name, state and clients. A
//! **host** is a process that runs the code. Up to three nodes take part: the **edge** holds a client's socket, the
//! **owner** orders and queues the instance's events, and a third holds the host's link.
//!
//! # Layout
//! * [`names`], [`event`], [`timer`]: an instance's name, events and scheduled methods
//! * [`client`]: the client protocol; [`edge`]: a client's state on its own node
//! * [`frame`]: the host protocol; [`link`]: ordered, exactly-once delivery across reconnects
//! * [`instance`]: the lifecycle; [`storage`]: its store operations
//! * [`relay`]: messages between the three nodes
//!
//! The limits here are not configurable: the libraries check them too, so the offending code gets the error.

pub mod client;
pub mod edge;
pub mod event;
pub mod frame;
pub mod instance;
pub mod link;
pub mod names;
pub mod relay;
pub mod storage;
pub mod timer;

/// Maximum size of a message or a state.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of a request body, or of an unstreamed response to another agent.
pub const BODY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum size of a frame between a host and the server.
pub const FRAME_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of per-connection state.
pub const CONNECTION_STATE_BYTES_MAX: usize = 16 * 1024;
/// Maximum tags per connection, including its id.
pub const TAGS_MAX: usize = 10;
pub const TAG_CHARS_MAX: usize = 256;
/// Page size of an instance's database.
pub const PAGE_BYTES: usize = 4_096;
/// Pages of an instance's database: 10 MiB.
pub const PAGES_MAX: u32 = 2_560;
/// Maximum depth of nested calls between agents.
pub const LEVELS_MAX: u8 = 8;
/// How often an event may be interrupted before it is dropped: it may be what crashes the hosts, with all their
/// instances.
pub const INTERRUPTIONS_MAX: u8 = 5;
