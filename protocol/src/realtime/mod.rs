//! The protocol of the realtime channels at `/v1`. A peer belongs to an app. It can subscribe to
//! the app's channels, publish to them, see who else is present, and send direct messages to other
//! peers.
//!
//! A channel with *history* stores its messages, and gives each a sequence number (seq). A *group*
//! is a set of subscribers that divide a channel's messages among themselves. Here, a *question* is
//! a stored request that waits for a person's answer.
//!
//! # Layout
//! * [`app`]: apps and keys; [`grant`]: a connection's permissions
//! * [`names`], [`pattern`]: name validation and wildcards
//! * [`request`]: client frames; [`frame`]: server frames; [`problem`]: error codes; [`catalog`]:
//!   frame schemas
//! * [`room`]: presence in a channel
//! * [`namespace`]: history and group settings; [`log`]: numbering and ordering of history
//! * [`bridge`]: the mapping to agents and tasks
//! * [`intervention`]: questions to a person

pub mod app;
pub mod bridge;
pub mod catalog;
pub mod frame;
pub mod grant;
pub mod intervention;
pub mod log;
pub mod names;
pub mod namespace;
pub mod pattern;
pub mod problem;
pub mod request;
pub mod room;

/// The maximum size of a message's `data` as decoded UTF-8. It is announced in the `welcome` frame.
pub const DATA_BYTES_MAX: usize = 65_536;
/// The maximum size of a client frame. It is larger than the data limit, because some clients
/// escape a three-byte character as six bytes.
pub const FRAME_BYTES_MAX: usize = 4 * DATA_BYTES_MAX;
