//! The configurable size limits of hosted agents. If a host sends an oversized value, the server
//! closes that host's whole connection. To prevent this, the server tells each host the limits, so
//! that the host can raise an error in the code that produced the value.

use super::PAGE_BYTES;
use crate::limits::Limits;

/// The lowest value of [`HostedSizeLimits::body_bytes_max`], whatever the settings are.
pub(super) const BODY_LIMIT_BYTES_MIN: usize = 2 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostedSizeLimits {
    /// The maximum size of a message, a state or a result.
    pub message_bytes_max: usize,
    pub database_bytes_max: usize,
}

impl HostedSizeLimits {
    /// No limits. Use this for a frame that another node has already checked, possibly with
    /// different settings.
    pub const UNCHECKED: Self = Self {
        message_bytes_max: usize::MAX,
        database_bytes_max: usize::MAX,
    };

    #[must_use]
    pub const fn from_limits(limits: &Limits) -> Self {
        Self {
            message_bytes_max: limits.hosted_message_bytes_max,
            database_bytes_max: limits.hosted_database_bytes_max,
        }
    }

    /// Returns the maximum size of a request's body. The limit also applies to a response to
    /// another agent, unless the response is streamed.
    #[must_use]
    pub fn body_bytes_max(self) -> usize {
        self.message_bytes_max.max(BODY_LIMIT_BYTES_MIN)
    }

    /// Returns the maximum size of a frame between a host and the server. A frame can be larger
    /// than the body that it carries, because escaping makes the body longer.
    #[must_use]
    pub fn frame_bytes_max(self) -> usize {
        self.body_bytes_max().saturating_mul(2)
    }

    #[must_use]
    pub const fn pages_max(self) -> usize {
        self.database_bytes_max / PAGE_BYTES
    }
}
