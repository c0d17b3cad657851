//! The configurable sizes. A host is told them, so that the offending code gets the error and not
//! the whole link.

use super::PAGE_BYTES;
use crate::limits::Limits;

const MIB: usize = 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The size of a message, a state or a result.
    pub message_bytes_max: usize,
    pub database_bytes_max: usize,
}

impl Sizes {
    /// What nodes without these settings take. They hold while a cluster has such a node.
    pub const OF_OLDER_NODES: Self = Self {
        message_bytes_max: MIB,
        database_bytes_max: 10 * MIB,
    };
    /// For a frame that another node has checked, perhaps under other settings.
    pub const UNCHECKED: Self = Self {
        message_bytes_max: usize::MAX,
        database_bytes_max: usize::MAX,
    };

    #[must_use]
    pub const fn of(limits: &Limits) -> Self {
        Self {
            message_bytes_max: limits.hosted_message_bytes_max,
            database_bytes_max: limits.hosted_database_bytes_max,
        }
    }

    /// The size of a request's body, or of an unstreamed response to another agent.
    #[must_use]
    pub fn body_bytes_max(self) -> usize {
        self.message_bytes_max.max(2 * MIB)
    }

    /// The size of a frame between a host and the server, in which a body is escaped.
    #[must_use]
    pub fn frame_bytes_max(self) -> usize {
        self.body_bytes_max().saturating_mul(2)
    }

    #[must_use]
    pub const fn pages_max(self) -> usize {
        self.database_bytes_max / PAGE_BYTES
    }
}
