//! Caches the information about agents that is needed to accept a message, such as their status,
//! owner, public key and blocks. Accepting a message therefore needs no database read.
//! [`crate::agents::notices`] invalidates entries on all nodes, and every entry expires after five
//! seconds.
//!
//! This module also estimates how full each recipient's mailbox is, because a counter row would
//! cost another statement for each message. A node adds up the messages and bytes that it accepts,
//! in total and for each sender, and never subtracts. When an estimate reaches a limit, the node
//! recounts the mailbox in the store. While a mailbox stays full, it is recounted at most once a
//! second.
//!
//! After a recount, the senders that use less than half of their limit restart from zero. A sender
//! can therefore exceed its limit by half, plus the messages that other nodes accept in the
//! meantime.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::{Audience, Viewer, is_there};
use muster_protocol::agents::handlers::Handlers;
use muster_protocol::agents::protocol_version::Version;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limit;
use muster_protocol::limits::Limits;
use muster_protocol::signing::PublicKey;
use muster_protocol::tasks::record::terms::{Lane, QueueAudience};
use parking_lot::Mutex;

use crate::context::Context;
use crate::ports::store;
use crate::ports::store::BlockedPairs;
use crate::runtime::cache::Cache;

/// The cached information about an agent that sends or receives messages.
pub struct Address {
    /// `false` for a stopped agent, which receives no messages.
    pub may_connect: bool,
    /// The agent's status, which decides whether other agents can discover it.
    status: AgentStatus,
    visible_to: Audience,
    takes_work_from: Audience,
    pub owner: Option<UserId>,
    /// The protocol versions that the agent supports.
    pub versions: Vec<Version>,
    /// The key that verifies the agent's signatures.
    pub public_key: Option<PublicKey>,
    pub handlers: Handlers,
    blocked: BlockedPairs,
    queue: Arc<Mutex<Queue>>,
    read_at_ms: u64,
}

impl Address {
    /// Whether `viewer` may see this agent, whose id is `agent`.
    #[must_use]
    pub fn is_visible_to(&self, agent: AgentId, viewer: &Viewer) -> bool {
        is_there(agent, self.owner, &self.visible_to, self.status, viewer)
    }

    /// Whether this agent accepts work from `viewer`.
    #[must_use]
    pub fn takes_work_from(&self, agent: AgentId, viewer: &Viewer) -> bool {
        self.takes_work_from.admits(agent, self.owner, viewer)
    }

    /// Whether this agent blocks `other`, or is blocked by it.
    #[must_use]
    pub fn is_blocked(&self, other: AgentId, now: Timestamp) -> bool {
        self.blocked
            .get(&other)
            .is_some_and(|until| until.is_none_or(|until| now < until))
    }
}

/// An estimate of how full a recipient's mailbox is. The estimate only grows, and is recounted when
/// it reaches a limit.
#[derive(Default)]
struct Queue {
    all: Load,
    /// The usage of the senders that used much of the mailbox at the last count, and of those that
    /// have sent messages since.
    senders: HashMap<AgentId, Load>,
    /// The time of the last count. `None` forces a new count.
    counted_at_ms: Option<u64>,
    /// Whether the mailbox was full at the last count.
    was_full: bool,
}

/// A number of messages, and the total size of their payloads.
#[derive(Clone, Copy, Default)]
struct Load {
    messages: usize,
    bytes: usize,
}

impl Load {
    fn add(&mut self, bytes: usize) {
        self.messages = self.messages.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Returns whether one more message fits within the limit. The first message always fits.
    const fn takes(self, bytes: usize, limit: Self) -> bool {
        self.messages == 0
            || (self.messages < limit.messages && self.bytes.saturating_add(bytes) <= limit.bytes)
    }
}

/// The limits of a recipient's mailbox, in total and for each sender.
#[derive(Clone, Copy)]
struct Bounds {
    all: Load,
    each: Load,
}

impl Bounds {
    fn of(limits: &Limits) -> Self {
        let total_limit = Load {
            messages: limits.mailbox_messages_max,
            bytes: limits.mailbox_bytes_max,
        };
        // The calculation is split, so that it cannot overflow for a very large limit.
        let percent = limits.mailbox_sender_percent.min(100);
        let sender_limit =
            |total: usize| (total / 100).saturating_mul(percent) + total % 100 * percent / 100;

        Self {
            all: total_limit,
            each: Load {
                messages: sender_limit(total_limit.messages).max(1),
                bytes: sender_limit(total_limit.bytes),
            },
        }
    }
}

impl Queue {
    fn take(&mut self, from: AgentId, bytes: usize, limits: &Bounds) -> Result<(), Refusal> {
        let reject = |message: &str, used: Load, max: Load| {
            let full = Refusal::field(ErrorCode::LimitReached, "to_agent_id", message);
            let limit = if used.messages >= max.messages {
                Limit {
                    setting: "limits.mailbox_messages_max",
                    value: limits.all.messages,
                }
            } else {
                Limit {
                    setting: "limits.mailbox_bytes_max",
                    value: limits.all.bytes,
                }
            };

            Err(full
                .at(&limit)
                .with("max", &max.messages)
                .with("bytes_max", &max.bytes))
        };

        if !self.all.takes(bytes, limits.all) {
            return reject(
                "the recipient's mailbox is full. Retry after the recipient has acknowledged some messages",
                self.all,
                limits.all,
            );
        }

        let sender_usage = self.senders.get(&from).copied().unwrap_or_default();
        if !sender_usage.takes(bytes, limits.each) {
            return reject(
                "you have filled your share of the recipient's mailbox (`limits.mailbox_sender_percent`). \
                 Retry after the recipient has acknowledged some of your messages",
                sender_usage,
                limits.each,
            );
        }

        if sender_usage.messages == 0 && self.senders.len() >= SENDERS_MAX {
            // Bound the map's size. The next message triggers a recount, which restores only the
            // senders with high usage.
            self.senders.clear();
            self.counted_at_ms = None;
        }

        self.all.add(bytes);
        self.senders.entry(from).or_default().add(bytes);
        Ok(())
    }

    fn counted(&mut self, waiting: store::Waiting, now_ms: u64) {
        self.all = Load {
            messages: waiting.messages,
            bytes: waiting.bytes,
        };
        let heavy = waiting.heavy.into_iter();
        self.senders = heavy
            .map(|(sender, (messages, bytes))| (sender, Load { messages, bytes }))
            .collect();
        self.counted_at_ms = Some(now_ms);
    }
}

/// The number of senders that are tracked for one recipient before a recount is forced.
const SENDERS_MAX: usize = 1_024;
/// The lifetime of a cache entry.
const KEPT_MS: u64 = 5_000;
/// The minimum interval between recounts of a full mailbox.
const COUNT_EVERY_MS: u64 = 1_000;

pub struct Addresses {
    context: Arc<Context>,
    bounds: Bounds,
    known: Cache<AgentId, Arc<Address>>,
    /// Counts invalidations. If an invalidation happens during a store read, the result may be
    /// stale and is not cached.
    changes: Mutex<u64>,
}

impl Addresses {
    #[must_use]
    pub fn new(context: &Arc<Context>) -> Self {
        let entries = Cache::new(context.limits.message_addresses_max);
        Self {
            context: context.clone(),
            bounds: Bounds::of(&context.limits),
            known: entries,
            changes: Mutex::new(0),
        }
    }

    /// Returns an agent's cache entry, and loads the entry if it is missing or has expired.
    ///
    /// # Errors
    /// Fails with `not_found` if the agent does not exist, or fails if the store cannot be read.
    pub async fn of(&self, agent: AgentId) -> Result<Arc<Address>, Refusal> {
        let now_ms = self.context.environment.monotonic_ms();
        let cached = self.known.get(&agent);
        if let Some(address) = &cached
            && now_ms.saturating_sub(address.read_at_ms) < KEPT_MS
        {
            return Ok(address.clone());
        }

        let invalidations_before = *self.changes.lock();
        let (record, blocked) = self
            .context
            .store
            .agent_with_blocks(agent, self.context.environment.now())
            .await?;

        let queue = cached.map(|address| address.queue.clone());
        let address = Arc::new(address(record, blocked, queue, now_ms));
        let invalidations = self.changes.lock();
        if *invalidations == invalidations_before {
            self.known.insert(agent, address.clone());
        }
        Ok(address)
    }

    /// Returns the lane (task queue) of the recipient's handler for a message type. This consults
    /// only the cache.
    pub(crate) fn handler_lane(&self, to: AgentId, kind: &str) -> Option<Lane> {
        self.known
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
    pub async fn take_place(
        &self,
        from: AgentId,
        to: AgentId,
        address: &Address,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let now_ms = self.context.environment.monotonic_ms();
        let estimated_result = {
            let mut queue = address.queue.lock();
            // Deliveries may have freed capacity, so a mailbox that was not full at its last count
            // is recounted immediately.
            let is_old = |at_ms| now_ms.saturating_sub(at_ms) >= COUNT_EVERY_MS;
            let may_count = !queue.was_full || queue.counted_at_ms.is_none_or(is_old);
            match queue
                .counted_at_ms
                .map(|_| queue.take(from, bytes, &self.bounds))
            {
                Some(Err(_)) if may_count => {
                    // Prevent concurrent senders from starting their own recounts.
                    queue.counted_at_ms = Some(now_ms);
                    queue.was_full = true;
                    None
                }
                estimated_result => estimated_result,
            }
        };

        if let Some(estimated_result) = estimated_result {
            return estimated_result;
        }

        // Senders below half of their limit restart from zero, which keeps the map small.
        let heavy_sender_threshold = (
            (self.bounds.each.messages / 2).max(1),
            (self.bounds.each.bytes / 2).max(1),
        );
        let waiting = self
            .context
            .store
            .waiting_mail(to, self.bounds.all.messages, heavy_sender_threshold)
            .await?;

        let mut queue = address.queue.lock();
        queue.counted(waiting, now_ms);
        let result = queue.take(from, bytes, &self.bounds);
        queue.was_full = result.is_err();
        result
    }

    /// Invalidates an agent's entry after its record or blocks change.
    pub fn forget(&self, agent: AgentId) {
        *self.changes.lock() += 1;
        self.known.remove(&agent);
    }

    /// Invalidates the whole cache.
    pub fn forget_all(&self) {
        *self.changes.lock() += 1;
        self.known.clear();
    }
}

fn address(
    agent: Agent,
    blocked: BlockedPairs,
    queue: Option<Arc<Mutex<Queue>>>,
    read_at_ms: u64,
) -> Address {
    Address {
        may_connect: agent.status.may_connect(),
        status: agent.status,
        visible_to: agent.visible_to,
        takes_work_from: agent.takes_work_from,
        owner: agent.owner,
        versions: Version::list(&agent.protocol_versions),
        public_key: agent.public_key,
        handlers: agent.handlers,
        blocked,
        queue: queue.unwrap_or_default(),
        read_at_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(n: u16) -> AgentId {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.to_be_bytes());
        AgentId::from_bytes(id)
    }

    fn bounds(messages: usize, bytes: usize, percent: usize) -> Bounds {
        Bounds::of(&Limits {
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
        let mut queue = Queue::default();
        let mut taken = 0;
        for n in 0..30 {
            let fits = [1, 1, 1].map(|bytes| queue.take(agent(n), bytes, &bounds).is_ok());
            taken += fits.iter().filter(|fits| **fits).count();
            assert_eq!(fits, [n < 10, n < 10, false], "{n}");
        }

        assert_eq!(taken, 20);
        let mut queue = Queue::default();
        assert!(
            queue.take(agent(1), 5_000, &bounds).is_ok(),
            "into an empty queue"
        );

        assert!(
            queue.take(agent(2), 1, &bounds).is_err(),
            "the queue has its bytes"
        );
        let mut queue = Queue::default();
        assert!(queue.take(agent(1), 99, &bounds).is_ok());
        assert!(
            queue.take(agent(1), 2, &bounds).is_err(),
            "the sender has its bytes"
        );

        assert!(
            queue.take(agent(2), 500, &bounds).is_ok(),
            "one message always"
        );
    }

    #[test]
    fn shares_are_of_small_and_of_large_bounds() {
        assert_eq!(bounds(5, 7, 10).each.messages, 1);
        assert_eq!(bounds(250, 250, 50).each.bytes, 125);
        assert_eq!(bounds(usize::MAX, usize::MAX, 100).each.bytes, usize::MAX);
        assert_eq!(bounds(100, 100, 900).each.messages, 100);
    }

    #[test]
    fn senders_that_are_remembered_are_bounded() {
        let bounds = bounds(100_000, 1_000_000, 10);
        let mut queue = Queue::default();
        queue.counted(
            store::Waiting {
                messages: 7,
                bytes: 70,
                heavy: vec![(agent(1), (10_000, 5))],
            },
            3,
        );

        assert!(
            queue.take(agent(1), 1, &bounds).is_err(),
            "as it was counted"
        );

        for n in 0..5_000 {
            queue.take(agent(n.max(2)), 1, &bounds).unwrap();
            assert!(queue.senders.len() <= SENDERS_MAX);
        }

        assert_eq!(queue.all.messages, 5_007);
        assert!(
            queue.counted_at_ms.is_none(),
            "it is counted before the next one"
        );
    }
}
