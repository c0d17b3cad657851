//! Delivery and retry of one recipient's messages on one node: a window of unacknowledged messages,
//! oldest first, each with the time of its next push.
//!
//! A pure state machine: the caller asks for the next [`Step`], runs it against the store and
//! reports the result. A message is pushed only after the store has counted the push by
//! compare-and-set, which it refuses for a settled message. Several nodes can therefore serve one
//! recipient, each on its own connections. A message settled during a store call
//! ([`Mailbox::settle`]) is not pushed, whatever that call returns.
//!
//! * Delays double with each retry. After the last retry the previous delay applies again (16 s by
//!   default), then the message fails. A later acknowledgement is still accepted.
//! * A push to a recipient that has reconnected is no retry and restarts the delay.
//! * A dead connection is detected late, and time offline must not use up retries. So a message
//!   fails only if the recipient showed activity after the last push ([`Mailbox::heard`]).
//!   Otherwise it stays in the window, and is requeued as if never pushed when the connection ends
//!   ([`Mailbox::unheard`]). Another node with the same recipient then starts it over.
//! * An at-most-once message goes to the connections of whichever node fetches it first, and takes
//!   no window slot.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::base::backoff::Backoff;
use crate::base::ids::MessageId;

/// Pushes after the first.
pub const RETRIES_MAX: u32 = 5;
/// The chance that leaves a delay as it is.
const NO_JITTER: u8 = 128;

/// Delivery limits for one recipient.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// Maximum unacknowledged messages in flight.
    pub window: usize,
    /// Delay before the first retry, in milliseconds; each further one is twice as long.
    pub first_delay_ms: u64,
}

impl Terms {
    /// The acknowledgement timeout after `retries` retries, ±20 % by `chance`. It does not double
    /// after the last retry.
    #[must_use]
    pub fn delay_ms(&self, retries: u32, chance: u8) -> u64 {
        let backoff = Backoff {
            first_ms: self.first_delay_ms,
            max_ms: u64::MAX,
        };
        backoff.jittered_ms(retries.min(RETRIES_MAX - 1), 80..=120, chance)
    }
}

/// The caller's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Fetch up to `room` of the oldest messages not in `known`, count their first push, and push
    /// them.
    Fetch {
        /// Seqs of the in-flight messages.
        known: Vec<u64>,
        room: usize,
    },
    /// Count a retry for each, unless another node already has, and push them.
    Retry(Vec<Attempt>),
    /// Fail these messages: their retries are exhausted.
    Fail(Vec<u64>),
    /// Wait until this time, in milliseconds of the caller's clock; indefinitely if `None`.
    Wait(Option<u64>),
}

/// A push for the store to count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// Position in the queue.
    pub seq: u64,
    /// The retry count known to this node.
    pub retries: u32,
}

/// A message returned by the store after counting its push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedPush {
    /// Position in the queue.
    pub seq: u64,
    pub id: MessageId,
    /// The stored retry count.
    pub retries: u32,
    /// Whether the message awaits an acknowledgement; false for at-most-once messages.
    pub is_open: bool,
}

#[derive(Clone, Copy, Debug)]
struct UnackedPush {
    id: MessageId,
    retries: u32,
    due_ms: u64,
    pushed_ms: u64,
}

/// Delivery state for one recipient.
#[derive(Debug)]
pub struct Mailbox {
    terms: Terms,
    /// In-flight messages by seq, bounded by the window.
    under_way: BTreeMap<u64, UnackedPush>,
    places: HashMap<MessageId, u64>,
    /// Whether the store may have more messages to fetch.
    has_more: bool,
    /// Messages settled during the current store call, which bounds the set's size.
    settled: HashSet<MessageId>,
    asking: bool,
    /// No store calls before this time.
    paused_until_ms: u64,
    /// Time of the recipient's last activity.
    heard_ms: u64,
}

/// Maximum messages retried or failed in one step.
const DUE_AT_ONCE: usize = 50;

impl Mailbox {
    #[must_use]
    pub fn new(terms: Terms) -> Self {
        Self {
            terms,
            under_way: BTreeMap::new(),
            places: HashMap::new(),
            has_more: true,
            settled: HashSet::new(),
            asking: false,
            paused_until_ms: 0,
            heard_ms: 0,
        }
    }

    /// Records activity of any kind on any of the recipient's connections.
    pub fn heard(&mut self, at_ms: u64) {
        self.heard_ms = self.heard_ms.max(at_ms);
    }

    /// After a disconnect, removes and returns for requeueing the messages with no activity since
    /// their last push.
    pub fn unheard(&mut self) -> Vec<Attempt> {
        let heard_ms = self.heard_ms;
        let unheard: Vec<Attempt> = self
            .under_way
            .iter()
            .filter(|(_, flight)| flight.pushed_ms >= heard_ms)
            .map(|(seq, flight)| Attempt {
                seq: *seq,
                retries: flight.retries,
            })
            .collect();

        for attempt in &unheard {
            self.drop_flight(attempt.seq);
        }

        self.has_more |= !unheard.is_empty();
        unheard
    }

    /// Signals that there may be new messages.
    pub const fn news(&mut self) {
        self.has_more = true;
    }

    /// Stops pushing an acknowledged, rejected or expired message. Returns whether that makes room
    /// for waiting ones.
    pub fn settle(&mut self, id: MessageId) -> bool {
        if self.asking {
            self.settled.insert(id);
        }
        self.forget(id);
        self.has_more
    }

    /// Whether a message is in flight and unsettled, and so may be pushed.
    #[must_use]
    pub fn is_under_way(&self, seq: u64) -> bool {
        self.under_way.contains_key(&seq)
    }

    /// In-flight messages after `seq`, oldest first, to replay to a new connection.
    #[must_use]
    pub fn behind(&self, seq: u64, most: usize) -> Vec<u64> {
        self.under_way
            .range(seq.saturating_add(1)..)
            .map(|(seq, _)| *seq)
            .take(most)
            .collect()
    }

    /// Records a replay to a new connection. It counts no retry and restarts the delays, leaving
    /// time to acknowledge.
    pub fn pushed_again(&mut self, seqs: impl Iterator<Item = u64>, now_ms: u64) {
        for seq in seqs {
            if let Some(flight) = self.under_way.get_mut(&seq) {
                flight.pushed_ms = now_ms;
                flight.due_ms = flight
                    .due_ms
                    .max(now_ms.saturating_add(self.terms.delay_ms(flight.retries, NO_JITTER)));
            }
        }
    }

    /// The next step. Report its result before asking for another.
    pub fn step(&mut self, now_ms: u64, can_push: bool) -> Step {
        if !can_push {
            return Step::Wait(None);
        }
        if now_ms < self.paused_until_ms {
            return Step::Wait(Some(self.paused_until_ms));
        }

        let heard_ms = self.heard_ms;
        let due = |flight: &UnackedPush| flight.due_ms <= now_ms;
        let is_last = |flight: &UnackedPush| flight.retries >= RETRIES_MAX;
        let over: Vec<u64> = self
            .under_way
            .iter()
            .filter(|(_, flight)| due(flight) && is_last(flight) && flight.pushed_ms < heard_ms)
            .map(|(seq, _)| *seq)
            .take(DUE_AT_ONCE)
            .collect();

        if !over.is_empty() {
            return self.ask(Step::Fail(over));
        }

        let again: Vec<Attempt> = self
            .under_way
            .iter()
            .filter(|(_, flight)| due(flight) && !is_last(flight))
            .map(|(seq, flight)| Attempt {
                seq: *seq,
                retries: flight.retries,
            })
            .take(DUE_AT_ONCE)
            .collect();

        if !again.is_empty() {
            return self.ask(Step::Retry(again));
        }

        let room = self.terms.window.saturating_sub(self.under_way.len());
        if self.has_more && room > 0 {
            // Messages that arrive later set this again.
            self.has_more = false;
            let known = self.under_way.keys().copied().collect();
            return self.ask(Step::Fetch { known, room });
        }

        // Messages still due are out of retries, and fail only after activity from the recipient.
        let look_again_ms = now_ms.saturating_add(self.terms.first_delay_ms.max(1));
        let next = |flight: &UnackedPush| {
            if due(flight) {
                look_again_ms
            } else {
                flight.due_ms
            }
        };
        Step::Wait(self.under_way.values().map(next).min())
    }

    fn ask(&mut self, step: Step) -> Step {
        self.asking = true;
        step
    }

    /// Reports the result of a [`Step::Fetch`]; `full` means there may be more. Returns the indexes
    /// in `found` to push. `jitter` returns a random byte.
    pub fn fetched(
        &mut self,
        found: &[CountedPush],
        full: bool,
        now_ms: u64,
        jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        self.has_more |= full;
        self.take(found, now_ms, jitter)
    }

    /// Reports the result of a [`Step::Retry`]: `found` were counted, by this node or another, and
    /// the rest are settled. Returns the indexes to push, like [`Self::fetched`].
    pub fn retried(
        &mut self,
        asked: &[Attempt],
        found: &[CountedPush],
        now_ms: u64,
        jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        for attempt in asked {
            if !found.iter().any(|counted| counted.seq == attempt.seq) {
                self.drop_flight(attempt.seq);
                // Fetch again, in case another node has requeued it.
                self.has_more = true;
            }
        }
        self.take(found, now_ms, jitter)
    }

    /// Reports that a [`Step::Fail`] has run.
    pub fn failed(&mut self, asked: &[u64]) {
        self.answered();
        for seq in asked {
            self.drop_flight(*seq);
        }
        // Fetch again, in case another node has requeued one.
        self.has_more = true;
    }

    /// Reports a failed store call, which is retried after `pause_ms`.
    pub fn on_store_error(&mut self, now_ms: u64, pause_ms: u64) {
        self.answered();
        self.has_more = true;
        self.paused_until_ms = now_ms.saturating_add(pause_ms);
    }

    fn take(
        &mut self,
        found: &[CountedPush],
        now_ms: u64,
        mut jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        let mut pushed = Vec::with_capacity(found.len());
        for (at, counted) in found.iter().enumerate() {
            if self.settled.contains(&counted.id) {
                self.drop_flight(counted.seq);
                continue;
            }

            pushed.push(at);
            if counted.is_open {
                let due_ms = now_ms.saturating_add(self.terms.delay_ms(counted.retries, jitter()));
                let flight = UnackedPush {
                    id: counted.id,
                    retries: counted.retries,
                    due_ms,
                    pushed_ms: now_ms,
                };
                self.under_way.insert(counted.seq, flight);
                self.places.insert(counted.id, counted.seq);
            }
        }

        self.answered();
        pushed
    }

    fn answered(&mut self) {
        self.asking = false;
        self.settled = HashSet::new();
    }

    fn forget(&mut self, id: MessageId) {
        if let Some(seq) = self.places.remove(&id) {
            self.under_way.remove(&seq);
        }
    }

    fn drop_flight(&mut self, seq: u64) {
        if let Some(flight) = self.under_way.remove(&seq) {
            self.places.remove(&flight.id);
        }
    }
}

#[cfg(test)]
mod tests;
