//! The size limits that hosts and workers share.

use crate::error::{Error, Result};

pub const MIB: usize = 1024 * 1024;

/// The maximum size of an incoming WebSocket message. It is larger than any message that Muster
/// sends with realistic settings.
pub const INCOMING_BYTES_MAX: usize = 1024 * MIB;

/// Fails if `bytes` exceeds `max`. `what` names the value in the error.
pub fn check_size(what: &str, bytes: usize, max: usize) -> Result {
    if bytes > max {
        return Err(Error::new(format_args!(
            "{what} is too large: {bytes} bytes, the limit is {max}"
        )));
    }
    Ok(())
}
