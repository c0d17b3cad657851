//! The values that realtime channels deliver.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A client of the realtime channels, such as a browser or an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Peer {
    /// The id to which you can send direct messages. An agent's peer id is `agent-<id>`.
    pub id: String,
    /// The peer's public metadata, or an empty object. An agent has `name` and `capabilities`.
    pub metadata: Value,
}

/// The result of publishing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Publication {
    /// The message's sequence number, or `None` if the channel has no history.
    pub seq: Option<u64>,
}

/// A message that was published to a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChannelMessage {
    /// The channel to which the message was published.
    pub channel: String,
    /// The peer id of the publisher.
    pub from: String,
    /// The publisher's public metadata, or an empty object.
    pub metadata: Value,
    /// The published data.
    pub data: Value,
    /// The message's sequence number, or `None` if the channel has no history.
    pub seq: Option<u64>,
}

/// A message that a peer has sent only to this client's agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DirectMessage {
    /// The peer id of the sender.
    pub from: String,
    /// The sender's public metadata, or an empty object.
    pub metadata: Value,
    /// The data that was sent.
    pub data: Value,
}

/// Why a subscription may have missed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GapReason {
    /// The subscription needed earlier messages, but its channel, group or pattern stores none.
    NoHistory,
    /// The channel's history no longer has the messages.
    Expired,
    /// The connection was lost, and direct messages are not stored.
    Direct,
    /// A message has JSON that a [`Value`] cannot represent, such as `1e999`.
    Unreadable,
}

/// Something that has happened on a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
#[non_exhaustive]
pub enum ChannelEvent {
    /// A message was published.
    Message(ChannelMessage),
    /// A peer has sent a direct message. Only the option `direct` reports this event.
    Direct(DirectMessage),
    /// A peer is subscribed, or has new metadata. Only the option `presence` reports this event.
    Joined {
        /// The peer that is subscribed.
        peer: Peer,
    },
    /// A peer is no longer subscribed. Only the option `presence` reports this event.
    Left {
        /// The peer that has left.
        peer: Peer,
    },
    /// Messages may be missing at this point. Only the option `gaps` reports this event.
    Gap {
        /// Why the messages may be missing.
        reason: GapReason,
        /// The reason and its remedy as a sentence.
        message: String,
    },
}
