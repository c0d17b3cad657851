//! Storage of messages between agents, and of each recipient's queue.
//!
//! The store counts each delivery attempt once, however many nodes try to push, and counts none for
//! a settled message.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, MessageId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::mailbox::{Attempt, CountedPush};
use muster_protocol::messages::message::{Message, MessageStatus, Verdict};
use muster_protocol::signing::statement::Digest;

use super::{Page, PageRequest, StoreResult};

#[derive(Clone, Debug)]
pub struct NewMessage {
    /// The message, in the queued state.
    pub message: Message,
    /// For `exactly_once`: the idempotency key, and the digest that a repeat must match.
    pub once: Option<(String, Digest)>,
}

/// The result of storing a [`NewMessage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Accepted {
    /// Stored at the end of the queue.
    New,
    /// A duplicate: same key and content.
    Known(Box<Message>),
    /// The key was already used for different content.
    Mismatch,
}

/// The bytes a message counts against its recipient's queue limit.
#[must_use]
pub fn queued_bytes(message: &Message) -> usize {
    message
        .payload
        .as_ref()
        .map_or(0, |payload| payload.as_bytes().len())
}

/// A message with its queue position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mail {
    /// Increases with each message to the same recipient.
    pub seq: u64,
    /// The message's counters already include this delivery attempt.
    pub message: Message,
    /// Whether the message waits for an acknowledgement.
    pub is_open: bool,
}

impl Mail {
    /// The delivery state that the recipient's mailbox tracks.
    #[must_use]
    pub const fn counted(&self) -> CountedPush {
        let id = self.message.id;
        let retries = self.message.retries;
        CountedPush {
            seq: self.seq,
            id,
            retries,
            is_open: self.is_open,
        }
    }
}

/// The size of a recipient's queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    pub messages: usize,
    /// Bytes of the waiting messages' payloads.
    pub bytes: usize,
    /// `(messages, bytes)` of each sender with a large share of the queue.
    pub heavy: Vec<(AgentId, (usize, usize))>,
}

impl Waiting {
    /// Sums per-sender `(messages, bytes)`, and lists the senders that reach either threshold in
    /// `heavy`.
    #[must_use]
    pub fn of(
        senders: impl Iterator<Item = (AgentId, (usize, usize))>,
        heavy: (usize, usize),
    ) -> Self {
        let mut waiting = Self::default();
        for (sender, (messages, bytes)) in senders {
            waiting.messages += messages;
            waiting.bytes += bytes;
            if messages >= heavy.0 || bytes >= heavy.1 {
                waiting.heavy.push((sender, (messages, bytes)));
            }
        }
        waiting
    }
}

/// A recipient's acknowledgement or rejection of a message.
#[derive(Clone, Debug)]
pub struct Settle {
    pub id: MessageId,
    pub to: AgentId,
    pub verdict: Verdict,
    pub now: Timestamp,
}

/// A message's delivery status, without its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub id: MessageId,
    pub from: AgentId,
    pub to: AgentId,
    pub status: MessageStatus,
    /// Why it was rejected.
    pub reason: Option<String>,
    pub retries: u32,
    /// Whether this operation changed the status.
    pub is_new: bool,
}

impl Outcome {
    #[must_use]
    pub fn of(message: &Message, is_new: bool) -> Self {
        Self {
            id: message.id,
            from: message.from,
            to: message.to,
            status: message.status,
            reason: message.reason.clone(),
            retries: message.retries,
            is_new,
        }
    }
}

/// Selects messages sent by or to an agent, or any agent of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    Agent(AgentId),
    User(UserId),
}

#[derive(Clone, Debug)]
pub struct MessageFilter {
    pub party: Party,
    pub from: Option<AgentId>,
    pub to: Option<AgentId>,
    pub kind: Option<String>,
    pub status: Option<MessageStatus>,
}

#[async_trait]
pub trait MessageStore: Send + Sync + 'static {
    /// Stores messages in order, in one transaction. Returns a result for each.
    async fn accept_messages(&self, new: Vec<NewMessage>) -> StoreResult<Vec<Accepted>>;
    /// Records verdicts in one transaction, and returns each message's resulting status.
    /// `NotFound`: that agent has no such message.
    async fn settle_messages(&self, settle: Vec<Settle>) -> StoreResult<Vec<StoreResult<Outcome>>>;
    async fn message(&self, id: MessageId) -> StoreResult<Message>;
    /// Messages, newest first. The total is capped at [`COUNTED_MAX`](super::COUNTED_MAX).
    async fn messages(
        &self,
        filter: MessageFilter,
        page: PageRequest,
    ) -> StoreResult<Page<Message>>;
    /// Returns an agent's oldest unsettled messages not in `known`, and whether there may be more.
    /// Limited to `count_max` and about `bytes_max`, but at least one if any exists. Counts the
    /// first delivery attempt if not yet counted. An at-most-once message is returned to only one
    /// caller.
    async fn fetch_mail(
        &self,
        to: AgentId,
        known: Vec<u64>,
        count_max: usize,
        bytes_max: usize,
        now: Timestamp,
    ) -> StoreResult<(Vec<Mail>, bool)>;
    /// Counts a retry for each message, unless already counted. Returns the unsettled ones in seq
    /// order.
    async fn retry_mail(
        &self,
        to: AgentId,
        attempts: Vec<Attempt>,
        now: Timestamp,
    ) -> StoreResult<Vec<Mail>>;
    /// The unsettled messages among `seqs`, in seq order, up to about `bytes_max` but at least one.
    async fn read_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        bytes_max: usize,
    ) -> StoreResult<Vec<Mail>>;
    /// Dead-letters the unsettled messages among `seqs` that have exhausted their retries, and
    /// returns them.
    async fn fail_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        now: Timestamp,
    ) -> StoreResult<Vec<Outcome>>;
    /// Requeues messages as never pushed, because no subscriber received them. Skips those with
    /// attempts counted after `pushed`.
    async fn requeue_mail(&self, to: AgentId, pushed: Vec<Attempt>) -> StoreResult<()>;
    /// Requeues a dead letter as never pushed. `Conflict`: it is not a dead letter, or has expired.
    async fn redeliver_message(&self, id: MessageId, now: Timestamp) -> StoreResult<Message>;
    /// Whether a sender's idempotency key matches an unexpired message.
    async fn is_known(&self, from: AgentId, key: String, now: Timestamp) -> StoreResult<bool>;
    /// Measures an agent's queue, up to the oldest `most` messages. For `heavy`, see
    /// [`Waiting::of`].
    async fn waiting_mail(
        &self,
        to: AgentId,
        most: usize,
        heavy: (usize, usize),
    ) -> StoreResult<Waiting>;
    /// Drops the payloads of up to `rows_max` messages past retention, oldest first. Returns their
    /// number, and those whose status became expired.
    async fn expire_messages(
        &self,
        now: Timestamp,
        rows_max: usize,
    ) -> StoreResult<(usize, Vec<Outcome>)>;
    /// Deletes up to `rows_max` messages that expired before `expired_before`, oldest first.
    /// Returns the count.
    async fn purge_messages(
        &self,
        expired_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize>;
}
