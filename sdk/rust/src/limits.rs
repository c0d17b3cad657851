//! The size limits that hosts and workers share.

use crate::error::{Error, Result};

pub const MIB: usize = 1024 * 1024;

/// Above any frame that Muster's settings allow in practice.
pub const INCOMING_BYTES_MAX: usize = 1024 * MIB;
pub const ERROR_BYTES_MAX: usize = 16 * 1024;

pub fn check(what: &str, bytes: usize, max: usize) -> Result {
    if bytes > max {
        return Err(Error::new(format_args!(
            "{what} is too large: {bytes} bytes, the limit is {max}"
        )));
    }
    Ok(())
}
