//! The configurable size limits of hosted agents. They are sent to each host (a process that runs
//! the agents' code). The host can then raise an error in the code that produced an oversized
//! value. If the host sent the value instead, the server would close the host's whole connection.
//!
//! An instance's *state* is one JSON value that is stored and synchronised with all its clients.
//! *Pages* are the blocks of the instance's own SQLite database.

use super::PAGE_BYTES;
use crate::limits::Limits;

const MIB: usize = 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostedSizeLimits {
    /// The maximum size of a message, a state or a result.
    pub message_bytes_max: usize,
    pub database_bytes_max: usize,
}

impl HostedSizeLimits {
    /// The fixed limits of older releases, in which the sizes were not configurable. These limits
    /// apply while any node of the cluster runs an older release.
    pub const LEGACY: Self = Self {
        message_bytes_max: MIB,
        database_bytes_max: 10 * MIB,
    };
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

    /// Returns the maximum size of a request's body, or of a response to another agent that is not
    /// streamed.
    #[must_use]
    pub fn body_bytes_max(self) -> usize {
        self.message_bytes_max.max(2 * MIB)
    }

    /// Returns the maximum size of a frame between a host and the server. It allows for the
    /// escaping of a body.
    #[must_use]
    pub fn frame_bytes_max(self) -> usize {
        self.body_bytes_max().saturating_mul(2)
    }

    #[must_use]
    pub const fn pages_max(self) -> usize {
        self.database_bytes_max / PAGE_BYTES
    }
}
