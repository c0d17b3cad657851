//! Limits on the number of bytes that may be queued for one connection. Each class of write has its
//! own limit.

use muster_protocol::limits::{Limits, OUTBOUND_RESERVE_BYTES};

/// The size above which a frame counts as large. Large frames usually carry a task's input or
/// result, and have their own, higher queue limit. Under the normal limit, one large frame would
/// fill the queue and block later frames until the client had read it.
pub(super) const LARGE_FRAME_BYTES: usize = 512 * 1024;
/// The limit for large frames, as a multiple of `limits.outbound_queue_bytes_max`.
const LARGE_FRAME_LIMIT_FACTOR: usize = 32;

/// Selects the queue limit that applies to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteClass {
    /// Stream chunks. They have the lowest limit, because a slow reader can fetch the chunks later
    /// from the stream's log.
    Stream,
    /// Broadcasts, which cannot be replayed.
    Broadcast,
    /// A complete copy of some state, such as a presence list. The queue accepts one snapshot at a
    /// time, of any size. Even a large snapshot costs little memory, because all recipients share
    /// its buffer. The snapshot's bytes do not count against the queue's limit, so a client is not
    /// treated as too slow while it reads a large snapshot.
    Snapshot,
    /// Replies and close frames, which may exceed the normal limit by a fixed reserve.
    Control,
    /// Pings that ask the client to confirm its frames. No limit applies, so that a ping never
    /// disconnects a slow reader. The sender must bound the number of unanswered pings.
    Ping,
}

/// The queue limits of one connection, in bytes.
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
            large_max: limits
                .outbound_queue_bytes_max
                .saturating_mul(LARGE_FRAME_LIMIT_FACTOR),
        }
    }
}

impl SinkLimits {
    /// Lets replies and close frames use `bytes` more space in the queue.
    #[must_use]
    pub const fn with_reserve(self, bytes: usize) -> Self {
        Self {
            control_max: self.control_max + bytes,
            ..self
        }
    }
}
