//! Storage of messages between agents, and of each recipient's queue.
//!
//! A message is *settled* once its recipient has acknowledged or rejected it. The store counts each
//! delivery attempt once, even if several nodes try to deliver the message. No attempts are counted
//! for a settled message.
//!
//! A *dead letter* is a message that ran out of retries without being acknowledged. A message's
//! `seq` is its number in the recipient's queue.

use std::collections::BTreeMap;

use async_trait::async_trait;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, MessageId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::mailbox::{CountedPush, RetryAttempt};
use muster_protocol::messages::message::{AgentMessage, MessageStatus, MessageVerdict};
use muster_protocol::signing::statement::Digest;

use super::{PageRequest, ResultPage, StoreResult};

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

#[async_trait]
pub trait MessageStore: Send + Sync + 'static {
    /// Creates a task for each message that waits in an agent's mailbox although the agent has a
    /// handler for it.
    async fn handle_waiting_messages(&self, agent: AgentId, now: Timestamp) -> StoreResult<()>;
    /// Stores messages in order, in one transaction. Returns a result for each.
    async fn accept_messages(
        &self,
        new: Vec<MessageToStore>,
    ) -> StoreResult<Vec<MessageAcceptance>>;
    /// Records acknowledgements and rejections in one transaction, and returns each message's
    /// resulting status. An item fails with `NotFound` if that agent has no such message.
    async fn settle_messages(
        &self,
        settlements: Vec<MessageSettlement>,
    ) -> StoreResult<Vec<StoreResult<DeliveryOutcome>>>;
    async fn message(&self, id: MessageId) -> StoreResult<AgentMessage>;
    /// Messages, newest first. The total is capped at [`COUNTED_MAX`](super::COUNTED_MAX).
    async fn messages(
        &self,
        filter: MessageFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<AgentMessage>>;
    /// Fetches an agent's oldest unsettled messages, except those in `known_seqs`. Also returns
    /// whether there may be more.
    ///
    /// The result is limited to `count_max` messages and about `bytes_max` bytes, but has at least
    /// one message if any exists. Fetching a message for the first time counts as its first
    /// delivery attempt. An at-most-once message is returned to only one caller.
    async fn fetch_mail(
        &self,
        to: AgentId,
        known_seqs: Vec<u64>,
        count_max: usize,
        bytes_max: usize,
        now: Timestamp,
    ) -> StoreResult<(Vec<QueuedMessage>, bool)>;
    /// Counts a retry for each message, unless that retry has been counted before. Returns the
    /// messages that are still unsettled, in queue order.
    async fn retry_mail(
        &self,
        to: AgentId,
        attempts: Vec<RetryAttempt>,
        now: Timestamp,
    ) -> StoreResult<Vec<QueuedMessage>>;
    /// Returns the unsettled messages among `seqs`, in queue order. The result is limited to about
    /// `bytes_max` bytes, but has at least one message if any exists.
    async fn read_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        bytes_max: usize,
    ) -> StoreResult<Vec<QueuedMessage>>;
    /// Turns the messages in `seqs` into dead letters if they are unsettled and have used up their
    /// retries. Returns the new dead letters.
    async fn fail_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        now: Timestamp,
    ) -> StoreResult<Vec<DeliveryOutcome>>;
    /// Expires some of the messages that wait for an agent, whatever their age, and returns them.
    async fn expire_mailbox(
        &self,
        to: AgentId,
        now: Timestamp,
    ) -> StoreResult<Vec<DeliveryOutcome>>;
    /// Marks messages as undelivered again, because the delivery attempts in `pushed` did not reach
    /// the recipient. If a message has been sent again since that attempt, the message is left
    /// unchanged.
    async fn requeue_mail(&self, to: AgentId, pushed: Vec<RetryAttempt>) -> StoreResult<()>;
    /// Puts a dead letter back into the queue as undelivered. Fails with `Conflict` if the message
    /// is not a dead letter, or has expired.
    async fn redeliver_message(&self, id: MessageId, now: Timestamp) -> StoreResult<AgentMessage>;
    /// Returns whether a message from `from` to `to` would be a reply. It is one if the agents share
    /// an open task, or if `from` has not yet answered an unexpired message from `to`.
    async fn may_reply(&self, from: AgentId, to: AgentId, now: Timestamp) -> StoreResult<bool>;
    /// Returns whether a sender's idempotency key belongs to an unexpired message.
    async fn is_message_key_used(
        &self,
        from: AgentId,
        key: String,
        now: Timestamp,
    ) -> StoreResult<bool>;
    /// Measures an agent's queue, up to the oldest `limit` messages. For `heavy_threshold`, see
    /// [`MailboxSize::from_senders`].
    async fn mailbox_size(
        &self,
        to: AgentId,
        limit: usize,
        heavy_threshold: (usize, usize),
    ) -> StoreResult<MailboxSize>;
    /// Drops the payloads of up to `rows_max` messages whose retention has ended, oldest first.
    /// Returns how many payloads were dropped, and the messages whose status has changed to
    /// expired.
    async fn expire_messages(
        &self,
        now: Timestamp,
        rows_max: usize,
    ) -> StoreResult<(usize, Vec<DeliveryOutcome>)>;
    /// Deletes up to `rows_max` messages that expired before `expired_before`, oldest first.
    /// Returns the count.
    async fn purge_messages(
        &self,
        expired_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize>;
}
