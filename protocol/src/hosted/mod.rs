//! The protocols and state machines of hosted agents.
//!
//! Each instance has a name, a state and connected clients. These modules share the following
//! terms:
//!
//! * A **run** lasts from the start of an instance on a host until the instance stops.
//! * An instance's **state** is one JSON value that is stored and synchronised with all its
//!   clients.
//! * **Pages** are the blocks of the instance's own SQLite database.
//! * A client's **profile** holds the settings of its connection.
//! * **SDK frames** are the state updates and method calls of Cloudflare's Agents SDK, which the
//!   server interprets. For a **raw** class or client, the server passes them on unparsed.
//! * A **slot** is a host's capacity to run one instance. A **draining** host is shutting down, and
//!   takes no new instances.
//!
//! Up to three nodes serve an instance:
//!
//! * The **edge** holds a client's socket.
//! * The **owner** orders and queues the instance's events.
//! * A third node holds the connection to the host.
//!
//! # Layout
//! * [`names`], [`event`], [`timer`]: an instance's name, events and scheduled methods (with
//!   `cron`)
//! * [`client`]: the client protocol; [`edge`]: a client's state on its own node
//! * [`frame`]: the host protocol; [`link`]: ordered, exactly-once delivery across reconnects
//! * [`instance`]: the lifecycle; [`storage`]: its store operations
//! * [`relay`]: messages between the three nodes
//!
//! The limits in this file and in [`sizes`] are also checked by the client libraries. That lets a
//! library raise an error at the line of code that exceeds a limit.

pub mod client;
mod cron;
pub mod edge;
pub mod event;
pub mod frame;
pub mod instance;
pub mod link;
pub mod names;
pub mod project;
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
/// If the host is lost this many times while handling the same event, the event is dropped. The
/// reason is that the event itself may be crashing the host, and each crash also stops the host's
/// other instances.
pub const INTERRUPTIONS_MAX: u8 = 5;
