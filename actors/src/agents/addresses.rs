//! A cache of senders and recipients (status, owner, versions, key, blocks), so that accepting a
//! message needs no read. Entries are invalidated on all nodes by [`crate::agents::notices`] and
//! expire after five seconds regardless.
//!
//! Queue sizes are estimated here too, because a counter row would cost another statement per
//! message. A node adds what it accepts, by count and bytes, in total and per sender, and never
//! subtracts. At a bound it recounts from a covering index, at most once a second while the queue
//! stays full. Senders below half their share then restart from zero, so a share can be exceeded by
//! half, plus what other nodes accept meanwhile.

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

/// The cached facts about a sender or recipient.
pub struct Address {
    /// `false` for a stopped agent, which receives no messages.
    pub may_connect: bool,
    /// Determines whether the agent is published.
    status: AgentStatus,
    /// `(visible_to, takes_work_from)`.
    audiences: (Audience, Audience),
    pub owner: Option<UserId>,
    /// Supported protocol versions.
    pub versions: Vec<Version>,
    /// Verifies the agent's signatures.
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
        is_there(agent, self.owner, &self.audiences.0, self.status, viewer)
    }

    /// Whether this agent accepts work from `viewer`.
    #[must_use]
    pub fn takes_work_from(&self, agent: AgentId, viewer: &Viewer) -> bool {
        self.audiences.1.admits(agent, self.owner, viewer)
    }

    /// Whether this agent blocks `other`, or is blocked by it.
    #[must_use]
    pub fn is_blocked(&self, other: AgentId, now: Timestamp) -> bool {
        self.blocked
            .get(&other)
            .is_some_and(|until| until.is_none_or(|until| now < until))
    }
}

/// An estimate of a recipient's backlog. It only grows, and is recounted when it reaches a bound.
#[derive(Default)]
struct Queue {
    all: Load,
    /// Senders with a large share at the last count, and those that have sent since.
    senders: HashMap<AgentId, Load>,
    /// Time of the last count; `None` forces one.
    counted_at_ms: Option<u64>,
    /// Whether the queue was full at the last count.
    was_full: bool,
}

/// Messages, and bytes of their payloads.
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

    /// Whether one more message fits within `most`. The first always fits.
    const fn takes(self, bytes: usize, most: Self) -> bool {
        self.messages == 0
            || self.messages < most.messages && self.bytes.saturating_add(bytes) <= most.bytes
    }
}

/// Limits of a recipient's queue, in total and per sender.
#[derive(Clone, Copy)]
struct Bounds {
    all: Load,
    each: Load,
}

impl Bounds {
    fn of(limits: &Limits) -> Self {
        let all = Load {
            messages: limits.mailbox_messages_max,
            bytes: limits.mailbox_bytes_max,
        };
        let share = |whole: usize| {
            (whole / 100).saturating_mul(limits.mailbox_sender_percent.min(100))
                + whole % 100 * limits.mailbox_sender_percent.min(100) / 100
        };

        Self {
            all,
            each: Load {
                messages: share(all.messages).max(1),
                bytes: share(all.bytes),
            },
        }
    }
}

impl Queue {
    fn take(&mut self, from: AgentId, bytes: usize, bounds: &Bounds) -> Result<(), Refusal> {
        let refused = |message: &str, held: Load, most: Load| {
            let full = Refusal::field(ErrorCode::LimitReached, "to_agent_id", message);
            let limit = if held.messages >= most.messages {
                Limit {
                    setting: "limits.mailbox_messages_max",
                    value: bounds.all.messages,
                }
            } else {
                Limit {
                    setting: "limits.mailbox_bytes_max",
                    value: bounds.all.bytes,
                }
            };

            Err(full
                .at(&limit)
                .with("max", &most.messages)
                .with("bytes_max", &most.bytes))
        };

        if !self.all.takes(bytes, bounds.all) {
            return refused(
                "the recipient's mailbox is full. Retry after the recipient has acknowledged some messages",
                self.all,
                bounds.all,
            );
        }

        let mine = self.senders.get(&from).copied().unwrap_or_default();
        if !mine.takes(bytes, bounds.each) {
            return refused(
                "you have filled your share of the recipient's mailbox (`limits.mailbox_sender_percent`). \
                 Retry after the recipient has acknowledged some of your messages",
                mine,
                bounds.each,
            );
        }

        if mine.messages == 0 && self.senders.len() >= SENDERS_MAX {
            // The next message triggers a recount, which keeps only the heavy senders.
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

/// Senders tracked per recipient before a recount is forced.
const SENDERS_MAX: usize = 1_024;
/// Lifetime of a cache entry.
const KEPT_MS: u64 = 5_000;
/// Minimum interval between recounts of a full queue.
const COUNT_EVERY_MS: u64 = 1_000;

pub struct Addresses {
    context: Arc<Context>,
    bounds: Bounds,
    known: Cache<AgentId, Arc<Address>>,
    /// Counts invalidations. A read that overlaps one is not cached.
    changes: Mutex<u64>,
}

impl Addresses {
    #[must_use]
    pub fn new(context: &Arc<Context>) -> Self {
        let known = Cache::new(context.limits.message_addresses_max);
        Self {
            context: context.clone(),
            bounds: Bounds::of(&context.limits),
            known,
            changes: Mutex::new(0),
        }
    }

    /// Returns an agent's cache entry, loading it if it is missing or expired.
    ///
    /// # Errors
    /// `not_found`, or the store cannot be read.
    pub async fn of(&self, agent: AgentId) -> Result<Arc<Address>, Refusal> {
        let now_ms = self.context.environment.monotonic_ms();
        let before = self.known.get(&agent);
        if let Some(address) = &before
            && now_ms.saturating_sub(address.read_at_ms) < KEPT_MS
        {
            return Ok(address.clone());
        }

        let changes_before = *self.changes.lock();
        let (record, blocked) = self
            .context
            .store
            .agent_with_blocks(agent, self.context.environment.now())
            .await?;

        let queue = before.map(|address| address.queue.clone());
        let address = Arc::new(address(record, blocked, queue, now_ms));
        let changes = self.changes.lock();
        if *changes == changes_before {
            self.known.insert(agent, address.clone());
        }
        Ok(address)
    }

    /// The lane of the recipient's handler for a message type, as far as the cache knows.
    pub(crate) fn handler_lane(&self, to: AgentId, kind: &str) -> Option<Lane> {
        self.known
            .get(&to)?
            .handlers
            .for_message(kind)
            .map(|name| QueueAudience::Handler(to).lane(name))
    }

    /// Reserves room for a message in the recipient's queue, within the sender's share.
    ///
    /// # Errors
    /// `limit_reached`: the queue or the sender's share of it is full.
    pub async fn take_place(
        &self,
        from: AgentId,
        to: AgentId,
        address: &Address,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let now_ms = self.context.environment.monotonic_ms();
        let known = {
            let mut queue = address.queue.lock();
            // Deliveries may have freed room, so a queue that was not full at its last count is
            // recounted at once.
            let is_old = |at_ms| now_ms.saturating_sub(at_ms) >= COUNT_EVERY_MS;
            let may_count = !queue.was_full || queue.counted_at_ms.is_none_or(is_old);
            match queue
                .counted_at_ms
                .map(|_| queue.take(from, bytes, &self.bounds))
            {
                Some(Err(_)) if may_count => {
                    // Keeps concurrent senders from recounting too.
                    queue.counted_at_ms = Some(now_ms);
                    queue.was_full = true;
                    None
                }
                known => known,
            }
        };

        if let Some(known) = known {
            return known;
        }

        // Senders below half their share restart from zero, which keeps the map small.
        let heavy = (
            (self.bounds.each.messages / 2).max(1),
            (self.bounds.each.bytes / 2).max(1),
        );
        let waiting = self
            .context
            .store
            .waiting_mail(to, self.bounds.all.messages, heavy)
            .await?;

        let mut queue = address.queue.lock();
        queue.counted(waiting, now_ms);
        let taken = queue.take(from, bytes, &self.bounds);
        queue.was_full = taken.is_err();
        taken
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
        audiences: (agent.visible_to, agent.takes_work_from),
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
