//! The message history of realtime channels, and the positions of subscribers in it. Each channel
//! numbers its messages from 1.

use muster_protocol::base::time::Timestamp;

/// The range of a channel's retained messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelSpan {
    /// The number of the latest message, or 0 if there has been none.
    pub last: u64,
    /// How many of the latest messages are retained.
    pub retained_count: u64,
}

impl ChannelSpan {
    /// Returns the number of the oldest retained message, minus one.
    #[must_use]
    pub const fn retained_after(self) -> u64 {
        self.last - self.retained_count
    }
}

/// Identifies one client's subscription across that client's connections.
pub type SubscriptionKey = [u8; 16];

/// The position at which a subscription stopped, so that it can be resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedPosition {
    pub key: SubscriptionKey,
    pub connection: u64,
    /// The number of the last message that the client is known to have received.
    pub seq: u64,
    pub expires_at: Timestamp,
}

/// The keys under which one subscription's positions are saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionKeys {
    /// The key for connections that the server closed on purpose.
    pub closed: SubscriptionKey,
    /// The key for connections that broke or went silent.
    pub lost: SubscriptionKey,
}

/// The lowest saved position of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakenPosition {
    pub seq: u64,
    /// Whether any of the subscription's positions was saved under [`PositionKeys::closed`].
    pub follows_planned_close: bool,
}
