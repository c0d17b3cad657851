//! The size limits for what a process that runs hosted agents may send to Muster. The process
//! checks each frame before sending it, because Muster ends the whole session if a frame is too
//! large.

use super::frame::IncomingFrame;
use crate::limits::MIB;

pub const CONNECTION_STATE_BYTES_MAX: usize = 16 * 1024;
pub const CLOSE_REASON_BYTES_MAX: usize = 123;
pub const TAGS_MAX: usize = 10;
pub const TAG_CHARS_MAX: usize = 256;
pub const SLOTS_MAX: usize = 10_000;

/// The maximum total size of the frames that have been written to the socket but not acknowledged.
pub const WINDOW_BYTES: usize = 8 * MIB;
/// The maximum total size of all unacknowledged frames, including those not yet written. Above this
/// limit, methods that send without waiting return an error.
pub const BACKLOG_BYTES_MAX: usize = 64 * MIB;
/// The maximum number of bytes of a response that can be sent but still unread by the client.
pub const BODY_AHEAD_BYTES: u64 = 2 * MIB as u64;
/// The maximum size of the piece of a body that one frame carries.
pub const PART_BYTES: usize = 256 * 1024;

/// The limits that depend on the server's settings.
#[derive(Clone, Copy)]
pub struct ServerLimits {
    pub frame_bytes_max: usize,
    /// The maximum size of one message to a client. It is also the maximum size of an instance's
    /// state.
    pub message_bytes_max: usize,
    #[cfg_attr(not(feature = "sql"), expect(dead_code))]
    pub database_bytes_max: usize,
}

impl ServerLimits {
    pub fn from_welcome(welcome: &IncomingFrame) -> Self {
        Self {
            frame_bytes_max: welcome.frame_bytes_max,
            message_bytes_max: welcome.message_bytes_max,
            database_bytes_max: welcome.database_bytes_max,
        }
    }
}

/// These limits apply until the server has reported its own.
impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            frame_bytes_max: 4 * MIB,
            message_bytes_max: MIB,
            database_bytes_max: 10 * MIB,
        }
    }
}

pub fn truncate(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

/// Shortens an error to `bytes` by leaving out its middle, since its cause is often at the end.
pub fn cut_middle(text: &str, bytes: usize) -> String {
    const GAP: &str = " […] ";
    if text.len() <= bytes {
        return text.to_owned();
    }
    let half = (bytes - GAP.len()) / 2;
    format!(
        "{}{GAP}{}",
        truncate(text, half),
        &text[text.ceil_char_boundary(text.len() - half)..]
    )
}
