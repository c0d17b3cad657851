//! Agents with state whose code runs in processes of its own.
//!
//! An agent is a **class**, written by a user; of each class there are any number of **instances**, each with a name, a state and
//! clients. A **host** is a process that has the code. Three nodes take part, which may be one: the **edge** has a client's socket,
//! the **owner** has the instance's order and queue, and a third has the host's link.
//!
//! # Layout
//! * [`names`]: classes and instances; [`event`]: what happens to an instance; [`timer`]: methods that run later
//! * [`client`]: frames of the clients; [`edge`]: a client as its own node keeps it
//! * [`frame`]: what a host and the server say to each other; [`link`]: once and in order, over several connections
//! * [`instance`]: the life of an instance; [`storage`]: what it asks of the store
//! * [`relay`]: what edge, owner and the host's node say to each other
//!
//! The bounds in this file are no settings: libraries check them too, so that the code that breaks one gets the error.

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

/// Bytes of one message, and of a state.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of a request's body, and of an answer that another agent gets in one piece.
pub const BODY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Bytes of one frame between a host and the server.
pub const FRAME_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of what the code keeps of one connection.
pub const CONNECTION_STATE_BYTES_MAX: usize = 16 * 1024;
/// Tags of one connection, its id among them.
pub const TAGS_MAX: usize = 10;
/// Characters of a tag.
pub const TAG_CHARS_MAX: usize = 256;
/// Bytes of a page of an instance's database.
pub const PAGE_BYTES: usize = 4_096;
/// Pages of an instance's database: 10 MiB.
pub const PAGES_MAX: u32 = 2_560;
/// How many agents may call each other for one thing.
pub const LEVELS_MAX: u8 = 8;
/// How often one event may be interrupted before it is given up: it may be what kills the hosts, with all their instances.
pub const INTERRUPTIONS_MAX: u8 = 5;
