//! A host's size limits. The host checks them first, because Muster ends the whole session over a
//! frame that breaks one.

use super::frame::Incoming;
use crate::limits::MIB;
pub use crate::limits::{ERROR_BYTES_MAX, check};

pub const CONNECTION_STATE_BYTES_MAX: usize = 16 * 1024;
pub const CLOSE_REASON_BYTES_MAX: usize = 123;
pub const TAGS_MAX: usize = 10;
pub const TAG_CHARS_MAX: usize = 256;
pub const SLOTS_MAX: usize = 10_000;

/// Written and not yet acknowledged.
pub const WINDOW_BYTES: usize = 8 * MIB;
/// Queued or in the window. Beyond it, code that sends without waiting gets errors.
pub const BACKLOG_BYTES_MAX: usize = 64 * MIB;
/// How far a response may be ahead of its reader.
pub const BODY_AHEAD_BYTES: u64 = 2 * MIB as u64;
/// Of a body in one frame.
pub const PART_BYTES: usize = 256 * 1024;

/// The limits that are settings of Muster.
#[derive(Clone, Copy)]
pub struct Sizes {
    pub frame_bytes_max: usize,
    /// Also of a state.
    pub message_bytes_max: usize,
    pub database_bytes_max: usize,
}

impl Sizes {
    /// An older node names only some, and has the defaults.
    pub fn of(welcome: &Incoming) -> Self {
        let usual = Self::default();
        Self {
            frame_bytes_max: welcome.frame_bytes_max.unwrap_or(usual.frame_bytes_max),
            message_bytes_max: welcome.message_bytes_max.unwrap_or(usual.message_bytes_max),
            database_bytes_max: welcome
                .database_bytes_max
                .unwrap_or(usual.database_bytes_max),
        }
    }
}

impl Default for Sizes {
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
