//! How much may wait for a connection, by class of write.

use muster_protocol::limits::{Limits, OUTBOUND_RESERVE_BYTES};

/// A frame above this size carries a task's document. It has an allowance of its own, or it would
/// leave no room for what follows while it is being read.
pub(super) const LARGE_FRAME_BYTES: usize = 512 * 1024;
/// The allowance for large frames, as a multiple of `limits.outbound_queue_bytes_max`.
const LARGE_FACTOR: usize = 32;

/// Selects the queue limit that applies to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Stream chunks. Rejected early, since the reader can catch up from the log.
    Stream,
    /// Broadcasts, which cannot be replayed.
    Broadcast,
    /// A full state, shared by its recipients: one at a time, of any size. It does not count
    /// against the limit for later writes, so a peer that reads it steadily is not treated as too
    /// slow.
    Snapshot,
    /// Replies and closes, which may exceed the limit by a reserve.
    Control,
}

/// Bounds of one sink, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct SinkLimits {
    pub(super) stream_max: usize,
    pub(super) broadcast_max: usize,
    pub(super) control_max: usize,
    pub(super) large_max: usize,
}

impl From<&Limits> for SinkLimits {
    fn from(limits: &Limits) -> Self {
        Self {
            stream_max: limits
                .reader_lag_bytes_max
                .min(limits.outbound_queue_bytes_max),
            broadcast_max: limits.outbound_queue_bytes_max,
            control_max: limits.outbound_queue_bytes_max + OUTBOUND_RESERVE_BYTES,
            large_max: limits.outbound_queue_bytes_max.saturating_mul(LARGE_FACTOR),
        }
    }
}

impl SinkLimits {
    /// Adds `bytes` to the reserve for replies and closes.
    #[must_use]
    pub const fn with_reserve(self, bytes: usize) -> Self {
        Self {
            control_max: self.control_max + bytes,
            ..self
        }
    }
}
