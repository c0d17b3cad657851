//! How much may wait for a connection, by class of write.

use muster_protocol::limits::{Limits, OUTBOUND_RESERVE_BYTES};

/// Selects the queue limit that applies to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Stream chunks. Rejected early, since the reader can catch up from the log.
    Stream,
    /// Broadcasts, which cannot be replayed.
    Broadcast,
    /// A full state, shared by its recipients: one at a time, of any size. It does not count against the limit for
    /// later writes, so a peer that reads it steadily is not treated as too slow.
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
}

impl From<&Limits> for SinkLimits {
    fn from(limits: &Limits) -> Self {
        Self {
            stream_max: limits.reader_lag_bytes_max.min(limits.outbound_queue_bytes_max),
            broadcast_max: limits.outbound_queue_bytes_max,
            control_max: limits.outbound_queue_bytes_max + OUTBOUND_RESERVE_BYTES,
        }
    }
}

impl SinkLimits {
    /// Adds `bytes` to the reserve for replies and closes.
    #[must_use]
    pub const fn with_reserve(self, bytes: usize) -> Self {
        Self { control_max: self.control_max + bytes, ..self }
    }
}
