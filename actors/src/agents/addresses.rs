//! Caches what a node must know about agents to accept a message: their status, owner, public key,
//! blocks and so on. Accepting a message therefore needs no database read. An agent's cache entry
//! is called its *address*. [`crate::agents::notifications`] invalidates entries on all nodes, and
//! every entry expires after five seconds.
//!
//! This module also estimates how full each recipient's *mailbox* is. The mailbox is the queue of
//! messages that the recipient has not acknowledged yet. An exact counter in the store would cost
//! an extra SQL statement for each message. Instead, a node adds up the messages and bytes that it
//! accepts, in total and for each sender, and never subtracts. When an estimate reaches a limit,
//! the node recounts the mailbox in the store. While a mailbox stays full, it is recounted at most
//! once a second.
//!
//! The limit for one sender is approximate. If a recount finds that a sender uses less than half of
//! its limit, the sender's estimate restarts from zero. The messages that the sender already has in
//! the mailbox then no longer count, so its real usage can reach 150% of the limit. Usage can be
//! higher still if other nodes accept messages from the sender in the meantime.
//!
//! All agents of another owner count as one sender. The total limit applies separately to three
//! kinds of sender: the agents of the recipient's own owner, those of other owners, and those
//! without an owner. No kind can therefore lock out another.

use std::collections::HashMap;
use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::{AgentAudience, Viewer, is_agent_visible};
use muster_protocol::agents::handlers::Handlers;
use muster_protocol::agents::protocol_version::ProtocolVersion;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::{Limit, Limits};
use muster_protocol::signing::PublicKey;
use muster_protocol::tasks::record::queue_record::{Lane, QueueAudience};
use muster_store::types::{BlockedPairs, MailboxSender, MailboxSize};
use parking_lot::Mutex;

use crate::context::Context;

/// The cached information about an agent that sends or receives messages.
pub struct AgentAddress {
    /// `false` for a stopped agent, which receives no messages.
    pub may_connect: bool,
    /// The agent's status, which decides whether other agents can discover it.
    status: AgentStatus,
    visible_to: AgentAudience,
    takes_work_from: AgentAudience,
    pub owner: Option<UserId>,
    /// The protocol versions that the agent supports.
    pub versions: Vec<ProtocolVersion>,
    /// The key that verifies the agent's signatures.
    pub public_key: Option<PublicKey>,
    pub handlers: Handlers,
    blocked: BlockedPairs,
    mailbox: Arc<Mutex<MailboxEstimate>>,
    read_at_ms: u64,
}

impl AgentAddress {
    /// Whether `viewer` may see this agent, whose id is `agent`.
    #[must_use]
    pub fn is_visible_to(&self, agent: AgentId, viewer: &Viewer) -> bool {
        is_agent_visible(agent, self.owner, &self.visible_to, self.status, viewer)
    }

    /// Whether this agent accepts work from `viewer`.
    #[must_use]
    pub fn takes_work_from(&self, agent: AgentId, viewer: &Viewer) -> bool {
        self.takes_work_from.includes(agent, self.owner, viewer)
    }

    /// Whether this agent accepts direct messages from realtime peers that have only a publishable key.
    #[must_use]
    pub fn accepts_anonymous_peers(&self) -> bool {
        self.takes_work_from == AgentAudience::Everybody || self.handlers.accepts_peers()
    }

    /// Whether this agent blocks `other`, or is blocked by it.
    #[must_use]
    pub fn is_blocked(&self, other: AgentId, now: Timestamp) -> bool {
        self.blocked
            .get(&other)
            .is_some_and(|until| until.is_none_or(|until| now < until))
    }
}

/// An estimate of how full a recipient's mailbox is. Each accepted message increases the estimate,
/// and nothing decreases it. When the estimate reaches a limit, it is replaced with a real count
/// from the store.
#[derive(Default)]
struct MailboxEstimate {
    by_kind: [MailboxUsage; MailboxSender::KINDS],
    /// How much of the mailbox each sender uses. To keep the map small, a recount removes the
    /// senders with low usage. Such a sender is added again when it sends its next message.
    senders: HashMap<MailboxSender, MailboxUsage>,
    /// When the mailbox was last counted in the store. `None` forces a new count.
    counted_at_ms: Option<u64>,
    /// Whether the mailbox was full at the last count.
    was_full: bool,
}

/// A number of messages, and the total size of their payloads.
#[derive(Clone, Copy, Default)]
struct MailboxUsage {
    messages: usize,
    bytes: usize,
}

impl MailboxUsage {
    fn add(&mut self, bytes: usize) {
        self.messages = self.messages.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Returns whether one more message fits within the limit. The first message always fits.
    const fn has_capacity_for(self, bytes: usize, limit: Self) -> bool {
        self.messages == 0
            || (self.messages < limit.messages && self.bytes.saturating_add(bytes) <= limit.bytes)
    }
}

/// The limits of a recipient's mailbox, in total and for each sender.
#[derive(Clone, Copy)]
struct MailboxLimits {
    total: MailboxUsage,
    per_sender: MailboxUsage,
}

impl MailboxLimits {
    fn from_limits(limits: &Limits) -> Self {
        let total_limit = MailboxUsage {
            messages: limits.mailbox_messages_max,
            bytes: limits.mailbox_bytes_max,
        };
        // `sender_limit` computes `total * percent / 100`. It divides first, so that a very large
        // `total` cannot overflow.
        let percent = limits.mailbox_sender_percent.min(100);
        let sender_limit =
            |total: usize| (total / 100).saturating_mul(percent) + total % 100 * percent / 100;

        Self {
            total: total_limit,
            per_sender: MailboxUsage {
                messages: sender_limit(total_limit.messages).max(1),
                bytes: sender_limit(total_limit.bytes),
            },
        }
    }
}

impl MailboxEstimate {
    fn try_reserve(
        &mut self,
        from: MailboxSender,
        bytes: usize,
        limits: &MailboxLimits,
    ) -> Result<(), Refusal> {
        let reject = |message: &str, used: MailboxUsage, max: MailboxUsage| {
            let full = Refusal::field(ErrorCode::LimitReached, "to_agent_id", message);
            let limit = if used.messages >= max.messages {
                Limit {
                    setting: "limits.mailbox_messages_max",
                    value: limits.total.messages,
                }
            } else {
                Limit {
                    setting: "limits.mailbox_bytes_max",
                    value: limits.total.bytes,
                }
            };

            Err(full
                .with_limit(&limit)
                .with_detail("max", &max.messages)
                .with_detail("bytes_max", &max.bytes))
        };

        let used = self.by_kind[from.kind_index()];
        if !used.has_capacity_for(bytes, limits.total) {
            return reject(
                "the recipient's mailbox is full. Retry after the recipient has acknowledged some messages",
                used,
                limits.total,
            );
        }

        let sender_usage = self.senders.get(&from).copied().unwrap_or_default();
        if !sender_usage.has_capacity_for(bytes, limits.per_sender) {
            return reject(
                "you have filled your share of the recipient's mailbox (`limits.mailbox_sender_percent`). \
                 Retry after the recipient has acknowledged some of your messages",
                sender_usage,
                limits.per_sender,
            );
        }

        if sender_usage.messages == 0 && self.senders.len() >= SENDERS_MAX {
            // Bound the map's size. The next message triggers a recount, which restores only the
            // senders with high usage.
            self.senders.clear();
            self.counted_at_ms = None;
        }

        self.by_kind[from.kind_index()].add(bytes);
        self.senders.entry(from).or_default().add(bytes);
        Ok(())
    }

    fn set_count(&mut self, waiting: MailboxSize, now_ms: u64) {
        self.by_kind = waiting
            .by_kind
            .map(|(messages, bytes)| MailboxUsage { messages, bytes });
        let heavy = waiting.heavy_senders.into_iter();
        self.senders = heavy
            .map(|(sender, (messages, bytes))| (sender, MailboxUsage { messages, bytes }))
            .collect();
        self.counted_at_ms = Some(now_ms);
    }
}

/// The maximum number of senders whose usage is tracked for one mailbox. If another sender arrives
/// at this limit, the usage of all senders is cleared, and the mailbox is counted again in the
/// store.
const SENDERS_MAX: usize = 1_024;
/// The lifetime of a cache entry.
const CACHE_TTL_MS: u64 = 5_000;
/// The minimum interval between recounts of a full mailbox.
const RECOUNT_INTERVAL_MS: u64 = 1_000;

pub struct AddressCache {
    context: Arc<Context>,
    mailbox_limits: MailboxLimits,
    entries: Cache<AgentId, Arc<AgentAddress>>,
    /// The number of invalidations so far. If this number changes while an entry is being read from
    /// the store, the entry may be stale and is not cached.
    invalidations: Mutex<u64>,
}

impl AddressCache {
    #[must_use]
    pub fn new(context: &Arc<Context>) -> Self {
        let entries = Cache::new(context.limits.message_addresses_max);
        Self {
            context: context.clone(),
            mailbox_limits: MailboxLimits::from_limits(&context.limits),
            entries,
            invalidations: Mutex::new(0),
        }
    }

    /// Returns an agent's cache entry, and loads the entry if it is missing or has expired.
    ///
    /// # Errors
    /// Fails with `not_found` if the agent does not exist, or fails if the store cannot be read.
    pub async fn get(&self, agent: AgentId) -> Result<Arc<AgentAddress>, Refusal> {
        let now_ms = self.context.environment.monotonic_ms();
        let cached = self.entries.get(&agent);
        if let Some(address) = &cached
            && now_ms.saturating_sub(address.read_at_ms) < CACHE_TTL_MS
        {
            return Ok(address.clone());
        }

        let invalidations_before = *self.invalidations.lock();
        let (record, blocked) = self
            .context
            .store
            .agent_with_blocks(agent, self.context.environment.now())
            .await?;

        let mailbox = cached.map(|address| address.mailbox.clone());
        let address = Arc::new(new_address(record, blocked, mailbox, now_ms));
        let invalidations = self.invalidations.lock();
        if *invalidations == invalidations_before {
            self.entries.insert(agent, address.clone());
        }
        Ok(address)
    }

    /// Returns an agent's cache entry, unless it is missing or has expired.
    pub(crate) fn cached(&self, agent: AgentId) -> Option<Arc<AgentAddress>> {
        let now_ms = self.context.environment.monotonic_ms();
        let address = self.entries.get(&agent)?;
        (now_ms.saturating_sub(address.read_at_ms) < CACHE_TTL_MS).then_some(address)
    }

    /// Returns the task queue (lane) of the handler that `to` has registered for messages of type
    /// `kind`, if there is one. A handler turns each such message into a task. Reads only the
    /// cache, never the store.
    pub(crate) fn handler_lane(&self, to: AgentId, kind: &str) -> Option<Lane> {
        self.entries
            .get(&to)?
            .handlers
            .for_message(kind)
            .map(|name| QueueAudience::Handler(to).lane(name))
    }

    /// Reserves capacity for a message in the recipient's mailbox.
    ///
    /// # Errors
    /// Fails with `limit_reached` if the mailbox is full, or if the sender has reached its own
    /// limit in that mailbox.
    pub async fn reserve_mailbox_capacity(
        &self,
        from: MailboxSender,
        to: AgentId,
        address: &AgentAddress,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let now_ms = self.context.environment.monotonic_ms();
        let estimated_result = {
            let mut mailbox = address.mailbox.lock();
            // The estimate does not decrease when messages are delivered, so the mailbox may have
            // room even though the estimate is at the limit. Only a recount can tell. The recount
            // happens at once, unless the last count found the mailbox full. In that case,
            // `RECOUNT_INTERVAL_MS` must pass first.
            let is_old = |at_ms| now_ms.saturating_sub(at_ms) >= RECOUNT_INTERVAL_MS;
            let may_count = !mailbox.was_full || mailbox.counted_at_ms.is_none_or(is_old);
            match mailbox
                .counted_at_ms
                .map(|_| mailbox.try_reserve(from, bytes, &self.mailbox_limits))
            {
                Some(Err(_)) if may_count => {
                    // This caller will recount the mailbox. Mark the mailbox as just counted and
                    // full, so that concurrent senders do not start recounts too.
                    mailbox.counted_at_ms = Some(now_ms);
                    mailbox.was_full = true;
                    None
                }
                estimated_result => estimated_result,
            }
        };

        if let Some(estimated_result) = estimated_result {
            return estimated_result;
        }

        // The store reports only the senders that use at least half of their limit. All other
        // senders restart from zero, which keeps the map of senders small.
        let heavy_sender_threshold = (
            (self.mailbox_limits.per_sender.messages / 2).max(1),
            (self.mailbox_limits.per_sender.bytes / 2).max(1),
        );
        let messages_max = self
            .mailbox_limits
            .total
            .messages
            .saturating_mul(MailboxSender::KINDS);
        let waiting = self
            .context
            .store
            .mailbox_size(to, messages_max, heavy_sender_threshold)
            .await?;

        let mut mailbox = address.mailbox.lock();
        mailbox.set_count(waiting, now_ms);
        let result = mailbox.try_reserve(from, bytes, &self.mailbox_limits);
        mailbox.was_full = result.is_err();
        result
    }

    /// Invalidates an agent's entry after its record or blocks change.
    pub fn invalidate(&self, agent: AgentId) {
        *self.invalidations.lock() += 1;
        self.entries.remove(&agent);
    }

    /// Invalidates the whole cache.
    pub fn invalidate_all(&self) {
        *self.invalidations.lock() += 1;
        self.entries.clear();
    }
}

fn new_address(
    agent: Agent,
    blocked: BlockedPairs,
    mailbox: Option<Arc<Mutex<MailboxEstimate>>>,
    read_at_ms: u64,
) -> AgentAddress {
    AgentAddress {
        may_connect: agent.status.may_connect(),
        status: agent.status,
        visible_to: agent.visible_to,
        takes_work_from: agent.takes_work_from,
        owner: agent.owner,
        versions: ProtocolVersion::parse_list(&agent.protocol_versions),
        public_key: agent.public_key,
        handlers: agent.handlers,
        blocked,
        mailbox: mailbox.unwrap_or_default(),
        read_at_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(n: u16) -> MailboxSender {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.to_be_bytes());
        MailboxSender::Ownerless(AgentId::from_bytes(id))
    }

    fn bounds(messages: usize, bytes: usize, percent: usize) -> MailboxLimits {
        MailboxLimits::from_limits(&Limits {
            mailbox_messages_max: messages,
            mailbox_bytes_max: bytes,
            mailbox_sender_percent: percent,
            ..Limits::default()
        })
    }

    /// Bounded by count and bytes, in total and per sender; one message always fits.
    #[test]
    fn a_queue_takes_so_much_and_of_each_sender_a_share() {
        let bounds = bounds(20, 1_000, 10);
        let mut queue = MailboxEstimate::default();
        let mut taken = 0;
        for n in 0..30 {
            let fits = [1, 1, 1].map(|bytes| queue.try_reserve(agent(n), bytes, &bounds).is_ok());
            taken += fits.iter().filter(|fits| **fits).count();
            assert_eq!(fits, [n < 10, n < 10, false], "{n}");
        }

        assert_eq!(taken, 20);
        let mut queue = MailboxEstimate::default();
        assert!(
            queue.try_reserve(agent(1), 5_000, &bounds).is_ok(),
            "into an empty queue"
        );

        assert!(
            queue.try_reserve(agent(2), 1, &bounds).is_err(),
            "the queue has its bytes"
        );
        let mut queue = MailboxEstimate::default();
        assert!(queue.try_reserve(agent(1), 99, &bounds).is_ok());
        assert!(
            queue.try_reserve(agent(1), 2, &bounds).is_err(),
            "the sender has its bytes"
        );

        assert!(
            queue.try_reserve(agent(2), 500, &bounds).is_ok(),
            "one message always"
        );
    }

    #[test]
    fn strangers_cannot_fill_the_mailbox_for_colleagues() {
        let bounds = bounds(2, 1_000, 100);
        let colleague = MailboxSender::Colleague(AgentId::from_bytes([9; 16]));
        let mut queue = MailboxEstimate::default();

        let senders = [
            agent(1),
            agent(2),
            agent(3),
            colleague,
            colleague,
            colleague,
        ];
        let fits = senders.map(|sender| queue.try_reserve(sender, 1, &bounds).is_ok());
        assert_eq!(fits, [true, true, false, true, true, false]);
    }

    #[test]
    fn shares_are_of_small_and_of_large_bounds() {
        assert_eq!(bounds(5, 7, 10).per_sender.messages, 1);
        assert_eq!(bounds(250, 250, 50).per_sender.bytes, 125);
        assert_eq!(
            bounds(usize::MAX, usize::MAX, 100).per_sender.bytes,
            usize::MAX
        );
        assert_eq!(bounds(100, 100, 900).per_sender.messages, 100);
    }

    #[test]
    fn senders_that_are_remembered_are_bounded() {
        let bounds = bounds(100_000, 1_000_000, 10);
        let mut queue = MailboxEstimate::default();
        queue.set_count(
            MailboxSize {
                messages: 7,
                bytes: 70,
                by_kind: [(0, 0), (0, 0), (7, 70)],
                heavy_senders: vec![(agent(1), (10_000, 5))],
            },
            3,
        );

        assert!(
            queue.try_reserve(agent(1), 1, &bounds).is_err(),
            "as it was counted"
        );

        for n in 0..5_000 {
            queue.try_reserve(agent(n.max(2)), 1, &bounds).unwrap();
            assert!(queue.senders.len() <= SENDERS_MAX);
        }

        assert_eq!(queue.by_kind[agent(1).kind_index()].messages, 5_007);
        assert!(
            queue.counted_at_ms.is_none(),
            "it is counted before the next one"
        );
    }
}
