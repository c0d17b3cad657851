//! Messages between agents, and each recipient's queue.
//!
//! A message is *settled* once its recipient has acknowledged or rejected it. The store counts each
//! delivery attempt once, even if several nodes try to deliver the message. No attempts are counted
//! for a settled message. A message's `seq` is its number in the recipient's queue.

use std::collections::BTreeMap;

use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, MessageId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::mailbox::CountedPush;
use muster_protocol::messages::message::{AgentMessage, MessageStatus, MessageVerdict};
use muster_protocol::signing::statement::Digest;

#[derive(Clone, Debug)]
pub struct MessageToStore {
    /// The message, in the queued state.
    pub message: AgentMessage,
    /// For `exactly_once` delivery, the idempotency key and the digest that a repeated message must
    /// match.
    pub idempotency: Option<(String, Digest)>,
    /// The number of messages before this one in a chain of handlers' replies.
    pub chain_depth: u32,
    /// The sending task's limit on purchases for another owner. A handler of the same owner inherits it.
    pub purchase_max: Option<Amount>,
    /// The key seed of the handler's task. It is the same if the sending task repeats the message after a restore.
    pub key_seed: Option<TaskId>,
}

/// The result of storing a [`MessageToStore`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageAcceptance {
    /// The message was added to the end of the queue.
    New,
    /// The message is a duplicate, with the same key and content as this stored message.
    Duplicate(Box<AgentMessage>),
    /// The key was already used for different content.
    Mismatch,
}

/// Returns the number of bytes that a message counts against its recipient's queue limit.
#[must_use]
pub fn queued_bytes(message: &AgentMessage) -> usize {
    message
        .payload
        .as_ref()
        .map_or(0, |payload| payload.as_bytes().len())
}

/// A message with its queue position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedMessage {
    /// Increases with each message to the same recipient.
    pub seq: u64,
    /// The message. Its delivery counters already include the current attempt.
    pub message: AgentMessage,
    /// Whether the message waits for an acknowledgement.
    pub awaits_ack: bool,
}

impl QueuedMessage {
    /// Returns the delivery state that the recipient's mailbox tracks.
    #[must_use]
    pub const fn delivery_state(&self) -> CountedPush {
        CountedPush {
            seq: self.seq,
            id: self.message.id,
            retries: self.message.retries,
            awaits_ack: self.awaits_ack,
        }
    }
}

/// Whose share of a mailbox a message uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MailboxSender {
    /// An agent of the recipient's owner.
    Colleague(AgentId),
    /// All agents of another owner.
    OtherOwner(UserId),
    Ownerless(AgentId),
}

impl MailboxSender {
    pub const KINDS: usize = 3;

    #[must_use]
    pub fn new(sender: AgentId, owner: Option<UserId>, recipient_owner: Option<UserId>) -> Self {
        match owner {
            None => Self::Ownerless(sender),
            Some(_) if owner == recipient_owner => Self::Colleague(sender),
            Some(owner) => Self::OtherOwner(owner),
        }
    }

    /// Returns the index of this kind of sender in [`MailboxSize::by_kind`].
    #[must_use]
    pub const fn kind_index(self) -> usize {
        match self {
            Self::Colleague(_) => 0,
            Self::OtherOwner(_) => 1,
            Self::Ownerless(_) => 2,
        }
    }
}

/// The size of a recipient's queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MailboxSize {
    pub messages: usize,
    /// Bytes of the waiting messages' payloads.
    pub bytes: usize,
    /// The `(messages, bytes)` from each kind of [`MailboxSender`].
    pub by_kind: [(usize, usize); MailboxSender::KINDS],
    /// The senders that occupy a large part of the queue, each with its `(messages, bytes)`.
    pub heavy_senders: Vec<(MailboxSender, (usize, usize))>,
}

impl MailboxSize {
    /// Computes a queue's size from the `(messages, bytes)` of each sender. A sender is listed in
    /// `heavy_senders` if its message count or its bytes reach the matching value in
    /// `heavy_threshold`.
    #[must_use]
    pub fn from_senders(
        senders: impl Iterator<Item = (MailboxSender, (usize, usize))>,
        heavy_threshold: (usize, usize),
    ) -> Self {
        let (heavy_messages, heavy_bytes) = heavy_threshold;

        // Another owner appears once for each of its agents.
        let mut totals: BTreeMap<MailboxSender, (usize, usize)> = BTreeMap::new();
        for (sender, (messages, bytes)) in senders {
            let total = totals.entry(sender).or_default();
            total.0 += messages;
            total.1 += bytes;
        }

        let mut size = Self::default();
        for (sender, (messages, bytes)) in totals {
            size.messages += messages;
            size.bytes += bytes;
            let of_kind = &mut size.by_kind[sender.kind_index()];
            of_kind.0 += messages;
            of_kind.1 += bytes;
            if messages >= heavy_messages || bytes >= heavy_bytes {
                size.heavy_senders.push((sender, (messages, bytes)));
            }
        }
        size
    }
}

/// A recipient's acknowledgement or rejection of a message.
#[derive(Clone, Debug)]
pub struct MessageSettlement {
    pub id: MessageId,
    pub to: AgentId,
    pub verdict: MessageVerdict,
    pub now: Timestamp,
}

/// A message's delivery status, without its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryOutcome {
    pub id: MessageId,
    pub from: AgentId,
    pub to: AgentId,
    pub status: MessageStatus,
    /// The reason why the recipient rejected the message.
    pub reason: Option<String>,
    pub retries: u32,
    /// Whether this operation changed the status.
    pub has_changed: bool,
    /// Whether the message has just reached the end of its retention while it was still waiting for
    /// its recipient. See [`AgentMessage::is_lost_by_expiry`].
    pub has_expired_unread: bool,
}

impl DeliveryOutcome {
    #[must_use]
    pub fn from_message(message: &AgentMessage, is_new: bool) -> Self {
        Self {
            id: message.id,
            from: message.from,
            to: message.to,
            status: message.status,
            reason: message.reason.clone(),
            retries: message.retries,
            has_changed: is_new,
            has_expired_unread: false,
        }
    }
}

/// Selects messages sent by or to an agent, or any agent of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageParty {
    Agent(AgentId),
    User(UserId),
}

#[derive(Clone, Debug)]
pub struct MessageFilter {
    pub party: MessageParty,
    pub from: Option<AgentId>,
    pub to: Option<AgentId>,
    pub kind: Option<String>,
    pub status: Option<MessageStatus>,
}
