//! Numbers the messages of a channel with history as they are stored, and puts them back in order
//! as a node receives them.
//!
//! The store assigns the sequence numbers (seqs), so a channel needs no owner node. Numbering in
//! the store is efficient, because most channels are quiet and one transaction can store the
//! messages of many channels.
//!
//! A node may receive messages out of order, or miss some. It delivers each message once and in
//! order. If a missing message does not arrive within 50 ms, the node reads it from the store.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::namespace::HistoryRetention;
use crate::base::idempotency::{Hash, hash};
use crate::base::ids::{AppId, MessageId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::queue_record::Lane;

/// Maximum history size per channel. Beyond it, old messages are dropped regardless of count and
/// age limits.
pub const CHANNEL_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The maximum number of messages that are buffered while an earlier message is missing. Further
/// messages are dropped, and are read from the store later.
const OUT_OF_ORDER_MAX: usize = 1_024;

/// The largest expected difference between the clocks of two nodes. Timestamps from different nodes
/// show which event came first only if they differ by more than this.
const CLOCK_SKEW_MS: i64 = 10_000;

/// The id of a channel in the store.
pub type ChannelId = [u8; 16];

/// The id of a channel of an app.
#[must_use]
pub fn channel_id(app: AppId, channel: &str) -> ChannelId {
    let hash = hash(&[app.as_bytes(), channel.as_bytes()]);
    std::array::from_fn(|index| hash[index])
}

/// Id, seq and time of a stored message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageStamp {
    pub id: MessageId,
    /// The message's number in its channel, starting from 1. It is 0 on a channel without history.
    pub seq: u64,
    /// When it was published, in milliseconds since 1970.
    pub ts: i64,
}

impl MessageStamp {
    /// Returns the stamp if its message is in a history. Otherwise, clients do not see the stamp.
    #[must_use]
    pub fn if_retained(self) -> Option<Self> {
        (self.seq > 0).then_some(self)
    }
}

/// A message to store in history, or one whose idempotency key must be stored.
#[derive(Clone, Debug)]
pub struct Publication {
    pub app: AppId,
    pub channel: ChannelId,
    /// `None` on a channel without history, where only the key and the group copies are stored.
    pub retention: Option<HistoryRetention>,
    /// The id to give the message, unless it is a duplicate of a stored message.
    pub id: MessageId,
    /// When the message was published.
    pub now: Timestamp,
    /// Hash of the idempotency key.
    pub key: Option<Hash>,
    /// Hash of the message's data, if the message has an idempotency key.
    pub data_fingerprint: Option<u64>,
    /// The message's envelope, as sent between nodes.
    pub envelope: Json,
    /// The copies to add to the work queues of the channel's groups, unless the message is a
    /// duplicate.
    pub group_copies: Vec<GroupMessage>,
}

/// A copy of a message for one group of subscribers. The copy goes into the group's work queue,
/// where one member claims it and acknowledges it.
#[derive(Clone, Debug)]
pub struct GroupMessage {
    pub id: TaskId,
    pub app: AppId,
    /// The group's work queue.
    pub lane: Lane,
    /// The message's envelope, as sent between nodes.
    pub envelope: Json,
    pub now: Timestamp,
}

impl GroupMessage {
    #[must_use]
    pub fn job(&self) -> Job {
        Job::new_message(
            self.id,
            self.app,
            self.lane,
            self.envelope.clone(),
            self.now,
        )
    }
}

/// The end of a channel's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelHead {
    /// The number of the last message.
    pub seq: u64,
    /// Total bytes ever published.
    pub bytes: u64,
}

/// The result of storing a publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredPublication {
    New(MessageStamp),
    /// The message is a duplicate of this earlier message, which had the same idempotency key.
    Duplicate(MessageStamp),
    /// This earlier message had the same idempotency key, but other data.
    Mismatch(MessageStamp),
}

impl StoredPublication {
    #[must_use]
    pub const fn stamp(self) -> MessageStamp {
        match self {
            Self::New(stamp) | Self::Duplicate(stamp) | Self::Mismatch(stamp) => stamp,
        }
    }
}

/// A stored message that has an idempotency key.
#[derive(Clone, Copy, Debug)]
pub struct KeyedMessage {
    pub stamp: MessageStamp,
    /// `None` if the key was stored without a hash of the data.
    pub data_fingerprint: Option<u64>,
}

impl KeyedMessage {
    /// Returns the outcome of a message with the same key. That message is new if it is this one.
    #[must_use]
    pub fn outcome_of(&self, id: MessageId, data_fingerprint: Option<u64>) -> StoredPublication {
        if self.stamp.id == id {
            StoredPublication::New(self.stamp)
        } else if self.data_fingerprint.is_some() && self.data_fingerprint != data_fingerprint {
            StoredPublication::Mismatch(self.stamp)
        } else {
            StoredPublication::Duplicate(self.stamp)
        }
    }
}

/// The stored state that a batch of publications reads and updates.
#[derive(Debug, Default)]
pub struct PublicationBatch {
    pub positions: HashMap<ChannelId, ChannelHead>,
    /// Messages already stored under the batch's idempotency keys.
    pub by_idempotency_key: HashMap<(ChannelId, Hash), KeyedMessage>,
}

impl PublicationBatch {
    /// Assigns the next seq to a message. For a duplicate, returns the original message's id and
    /// seq instead.
    pub fn assign_seq(&mut self, publication: &Publication) -> StoredPublication {
        let Publication {
            channel,
            id,
            now,
            key,
            envelope,
            ..
        } = publication;
        if let Some(original) = key.and_then(|key| self.by_idempotency_key.get(&(*channel, key))) {
            return original.outcome_of(*id, publication.data_fingerprint);
        }

        let position = self.positions.entry(*channel).or_default();
        position.seq += 1;
        position.bytes += envelope.as_bytes().len() as u64;
        let stamp = MessageStamp {
            id: *id,
            seq: position.seq,
            ts: now.unix_ms(),
        };

        if let Some(key) = key {
            let message = KeyedMessage {
                stamp,
                data_fingerprint: publication.data_fingerprint,
            };
            self.by_idempotency_key.insert((*channel, *key), message);
        }
        StoredPublication::New(stamp)
    }
}

/// Reorder buffer for a channel's messages.
#[derive(Debug)]
pub struct ReorderBuffer<T> {
    /// Seq of the last delivered message; `None` before [`Self::start_after`].
    position: Option<u64>,
    /// When the buffer was started or last received a message, in Unix milliseconds.
    last_activity_ms: i64,
    /// The highest seq seen.
    highest_seq: u64,
    /// The messages that arrived before their predecessors, by seq.
    out_of_order: BTreeMap<u64, T>,
}

impl<T> Default for ReorderBuffer<T> {
    fn default() -> Self {
        Self {
            position: None,
            last_activity_ms: 0,
            highest_seq: 0,
            out_of_order: BTreeMap::new(),
        }
    }
}

impl<T> ReorderBuffer<T> {
    /// Seq of the last delivered message.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position.unwrap_or_default()
    }

    /// Whether the start position is known.
    #[must_use]
    pub const fn has_started(&self) -> bool {
        self.position.is_some()
    }

    /// Treats all messages up to the seq `position` as delivered. Returns the buffered messages
    /// that can now be delivered.
    pub fn start_after(&mut self, position: u64, now_ms: i64) -> Vec<T> {
        self.last_activity_ms = now_ms;
        let position = position.max(self.position());
        self.position = Some(position);
        self.out_of_order.retain(|seq, _| *seq > position);
        self.take_deliverable()
    }

    /// Takes a message and returns those that are now deliverable, in order.
    pub fn receive(&mut self, seq: u64, ts: i64, message: T, now_ms: i64) -> Vec<T> {
        if self.position.is_some_and(|position| seq <= position)
            && ts > self.last_activity_ms + CLOCK_SKEW_MS
        {
            // This message is clearly newer than all delivered messages, but its seq is not higher.
            // The channel must have expired while idle, and begun numbering from 1 again. The
            // buffer is therefore reset.
            *self = Self {
                position: Some(seq - 1),
                ..Self::default()
            };
        }

        self.last_activity_ms = now_ms;
        self.highest_seq = self.highest_seq.max(seq);
        if self.position.is_some_and(|position| seq <= position) {
            return Vec::new();
        }

        if self.position.is_some_and(|position| position + 1 == seq) {
            self.position = Some(seq);
            let mut deliverable = vec![message];
            deliverable.extend(self.take_deliverable());
            return deliverable;
        }

        self.out_of_order.insert(seq, message);
        if self.out_of_order.len() > OUT_OF_ORDER_MAX {
            self.out_of_order.pop_last();
        }
        self.take_deliverable()
    }

    fn take_deliverable(&mut self) -> Vec<T> {
        let mut deliverable = Vec::new();
        while let Some(message) = self
            .position
            .and_then(|position| self.out_of_order.remove(&(position + 1)))
        {
            self.position = self.position.map(|position| position + 1);
            deliverable.push(message);
        }
        deliverable
    }

    /// Returns the first range of missing seqs as `(after, up_to)`. The range excludes `after`, and
    /// includes `up_to`.
    #[must_use]
    pub fn gap(&self) -> Option<(u64, u64)> {
        let position = self.position?;
        let up_to = self
            .out_of_order
            .first_key_value()
            .map_or(self.highest_seq, |(seq, _)| seq - 1);
        (up_to > position).then_some((position, up_to))
    }

    /// Gives up on the missing messages up to and including `seq`. Returns the buffered messages
    /// that can now be delivered.
    pub fn skip_to(&mut self, seq: u64, now_ms: i64) -> Vec<T> {
        self.start_after(seq, now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_told_once_and_in_order() {
        let mut order: ReorderBuffer<i32> = ReorderBuffer::default();
        assert_eq!(order.receive(8, 0, 8, 0), [0; 0]);
        assert_eq!(
            order.gap(),
            None,
            "nothing is missing before it is known where to begin"
        );

        assert_eq!(order.start_after(6, 0), [0; 0]);
        assert_eq!(order.gap(), Some((6, 7)));
        assert_eq!(order.receive(7, 0, 7, 0), [7, 8]);
        assert_eq!(
            (order.receive(7, 0, 7, 0), order.receive(8, 0, 8, 0)),
            (Vec::new(), Vec::new())
        );

        assert_eq!(order.receive(9, 0, 9, 0), [9]);
        assert_eq!(order.receive(12, 0, 12, 0), [0; 0]);
        assert_eq!(order.gap(), Some((9, 11)));
        assert_eq!(order.skip_to(10, 0), [0; 0]);
        assert_eq!(order.receive(11, 0, 11, 0), [11, 12]);
        assert_eq!((order.gap(), order.position()), (None, 12));
    }

    #[test]
    fn a_channel_that_was_forgotten_begins_again() {
        let mut order = ReorderBuffer::default();
        order.start_after(7, 1_000);
        assert_eq!(order.receive(8, 900, 8, 1_500), [8]);
        assert_eq!(order.receive(8, 900, 8, 2_000), [0; 0], "told twice");
        assert_eq!(order.receive(1, 90_000_000, 1, 90_000_001), [1]);
        assert_eq!(order.receive(2, 90_000_002, 2, 90_000_003), [2]);
        assert_eq!((order.gap(), order.position()), (None, 2));
    }

    #[test]
    fn what_does_not_fit_is_missing() {
        let mut order = ReorderBuffer::default();
        order.start_after(0, 0);
        let last = OUT_OF_ORDER_MAX as u64 + 10;
        (2..=last).for_each(|seq| drop(order.receive(seq, 0, seq, 0)));
        assert_eq!(order.receive(1, 0, 1, 0).len(), OUT_OF_ORDER_MAX + 1);
        assert_eq!(order.gap(), Some((OUT_OF_ORDER_MAX as u64 + 1, last)));
    }

    #[test]
    fn a_key_publishes_once() {
        let mut batch = PublicationBatch::default();
        let publication = |n: u8, key: Option<u8>| Publication {
            group_copies: Vec::new(),
            app: AppId::from_bytes([0; 16]),
            channel: [1; 16],
            retention: Some(HistoryRetention { messages: 1, ms: 1 }),
            id: MessageId::from_bytes([n; 16]),
            now: Timestamp::from_unix_ms(i64::from(n)),
            key: key.map(|key| [key; 32]),
            data_fingerprint: key.map(u64::from),
            envelope: Json::null(),
        };

        let kept = |n: u8, seq| MessageStamp {
            id: MessageId::from_bytes([n; 16]),
            seq,
            ts: i64::from(n),
        };
        assert_eq!(
            batch.assign_seq(&publication(1, Some(7))),
            StoredPublication::New(kept(1, 1))
        );

        assert_eq!(
            batch.assign_seq(&publication(2, None)),
            StoredPublication::New(kept(2, 2))
        );
        assert_eq!(
            batch.assign_seq(&publication(3, Some(7))),
            StoredPublication::Duplicate(kept(1, 1))
        );
        assert_eq!(
            batch.assign_seq(&publication(4, Some(8))),
            StoredPublication::New(kept(4, 3))
        );
    }
}
