//! Size limits. They are checked here first, because Muster ends the whole session over a frame that breaks one.

use crate::error::{Error, Result};

const MIB: usize = 1024 * 1024;

/// A frame to Muster, until its `welcome` says otherwise.
pub const FRAME_BYTES_MAX: usize = 4 * MIB;
pub const INCOMING_BYTES_MAX: usize = 32 * MIB;
pub const MESSAGE_BYTES_MAX: usize = MIB;
pub const STATE_BYTES_MAX: usize = MIB;
pub const CONNECTION_STATE_BYTES_MAX: usize = 16 * 1024;
pub const ERROR_BYTES_MAX: usize = 16 * 1024;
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

pub fn check(what: &str, bytes: usize, max: usize) -> Result {
    if bytes > max {
        return Err(Error::new(format_args!("{what} is too large: {bytes} bytes, the limit is {max}")));
    }
    Ok(())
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
    format!("{}{GAP}{}", truncate(text, half), &text[text.ceil_char_boundary(text.len() - half)..])
}
