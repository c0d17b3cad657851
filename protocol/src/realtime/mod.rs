//! Realtime channels at `/v1`: an app's peers subscribe, publish, track presence and send direct
//! messages.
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

/// Maximum size of a message's `data` as decoded UTF-8. Advertised in `welcome`.
pub const DATA_BYTES_MAX: usize = 65_536;
/// Maximum size of a client frame. Larger than the data limit, because some clients escape three
/// bytes as six.
pub const FRAME_BYTES_MAX: usize = 4 * DATA_BYTES_MAX;
