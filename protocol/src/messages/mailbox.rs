//! The state machine that delivers and retries one recipient's messages on one node. It tracks a
//! bounded window of unacknowledged messages, oldest first, each with the time of its next retry.
//!
//! The state machine does no I/O. The caller requests the next [`Step`], runs it against the store
//! and reports the result. A message is pushed to the recipient only after the store has counted
//! the push with a compare-and-set. The store does not count a push of a *settled* message, which
//! is one that was acknowledged, rejected or has expired. Several nodes can therefore serve one
//! recipient, each on its own connections. A message that is settled during a store call
//! ([`Mailbox::settle`]) is not pushed, whatever that call returns.
//!
//! * The delay doubles with each retry. After the last retry, the previous delay applies once more
//!   (16 s by default), and then the message fails. A later acknowledgement is still accepted.
//! * A push to a recipient that has reconnected does not count as a retry, and restarts the delay.
//! * A dead connection is detected late, and time spent offline must not use up retries. A message
//!   therefore fails only if the recipient was active after the last push ([`Mailbox::heard`]).
//!   Otherwise the message stays in the window. When the connection ends, the message is requeued
//!   as if it had never been pushed ([`Mailbox::unheard`]).
//! * An at-most-once message goes to the connections of the node that fetches it first, and does
//!   not count towards the window.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::base::backoff::Backoff;
use crate::base::ids::MessageId;

/// The maximum number of pushes after the first one.
pub const RETRIES_MAX: u32 = 5;
/// The random byte for which the jitter leaves a delay unchanged.
const NO_JITTER: u8 = 128;

/// Delivery limits for one recipient.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// Maximum unacknowledged messages in flight.
    pub window: usize,
    /// The delay before the first retry. Each later delay is twice as long as the previous one.
    pub first_delay_ms: u64,
}

impl Terms {
    /// Returns how long to wait for an acknowledgement after `retries` retries. `random_byte`
    /// varies the delay by ±20%. The delay does not double after the last retry.
    #[must_use]
    pub fn delay_ms(&self, retries: u32, random_byte: u8) -> u64 {
        let backoff = Backoff {
            first_ms: self.first_delay_ms,
            max_ms: u64::MAX,
        };
        backoff.jittered_ms(retries.min(RETRIES_MAX - 1), 80..=120, random_byte)
    }
}

/// The caller's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Fetch up to `capacity` of the oldest messages that are not in flight, count their first
    /// push, and push them.
    Fetch {
        /// The sequence numbers of the messages that are already in flight.
        known: Vec<u64>,
        room: usize,
    },
    /// Count a retry for each message, unless another node already has, and push the messages.
    Retry(Vec<Attempt>),
    /// Fail these messages: their retries are exhausted.
    Fail(Vec<u64>),
    /// Wait until this time, in milliseconds of the caller's clock; indefinitely if `None`.
    Wait(Option<u64>),
}

/// A push for the store to count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The message's sequence number in the recipient's queue.
    pub seq: u64,
    /// The retry count known to this node.
    pub retries: u32,
}

/// A message returned by the store after counting its push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedPush {
    /// The message's sequence number in the recipient's queue.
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
    /// The pushed but unacknowledged messages, by sequence number. The window limits their number.
    under_way: BTreeMap<u64, UnackedPush>,
    places: HashMap<MessageId, u64>,
    /// Whether the store may have more messages to fetch.
    has_more: bool,
    /// The messages that were settled during the current store call. The set is cleared after each
    /// call.
    settled: HashSet<MessageId>,
    asking: bool,
    /// After a store error, the mailbox makes no store calls until this time.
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

    /// Removes and returns the messages after whose last push the recipient showed no activity. The
    /// caller requeues them when the recipient disconnects.
    pub fn unheard(&mut self) -> Vec<Attempt> {
        let last_activity_ms = self.heard_ms;
        let unconfirmed: Vec<Attempt> = self
            .under_way
            .iter()
            .filter(|(_, push)| push.pushed_ms >= last_activity_ms)
            .map(|(seq, push)| Attempt {
                seq: *seq,
                retries: push.retries,
            })
            .collect();

        for attempt in &unconfirmed {
            self.drop_flight(attempt.seq);
        }

        self.has_more |= !unconfirmed.is_empty();
        unconfirmed
    }

    /// Signals that there may be new messages.
    pub const fn news(&mut self) {
        self.has_more = true;
    }

    /// Stops pushing a message that was acknowledged, rejected or has expired. Returns whether the
    /// store may have more messages to take its slot in the window.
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

    /// Returns up to `max_count` in-flight messages after `seq`, oldest first, to replay to a new
    /// connection.
    #[must_use]
    pub fn behind(&self, seq: u64, max_count: usize) -> Vec<u64> {
        self.under_way
            .range(seq.saturating_add(1)..)
            .map(|(seq, _)| *seq)
            .take(max_count)
            .collect()
    }

    /// Records a replay to a new connection. A replay does not count as a retry. It restarts the
    /// delays, so that the recipient has time to acknowledge.
    pub fn pushed_again(&mut self, seqs: impl Iterator<Item = u64>, now_ms: u64) {
        for seq in seqs {
            if let Some(push) = self.under_way.get_mut(&seq) {
                push.pushed_ms = now_ms;
                let delay_ms = self.terms.delay_ms(push.retries, NO_JITTER);
                push.due_ms = push.due_ms.max(now_ms.saturating_add(delay_ms));
            }
        }
    }

    /// Returns the next step. The caller must report the step's result before it requests another
    /// step.
    pub fn step(&mut self, now_ms: u64, can_push: bool) -> Step {
        if !can_push {
            return Step::Wait(None);
        }
        if now_ms < self.paused_until_ms {
            return Step::Wait(Some(self.paused_until_ms));
        }

        let last_activity_ms = self.heard_ms;
        let is_due = |push: &UnackedPush| push.due_ms <= now_ms;
        let is_out_of_retries = |push: &UnackedPush| push.retries >= RETRIES_MAX;
        let to_fail: Vec<u64> = self
            .under_way
            .iter()
            .filter(|(_, push)| {
                is_due(push) && is_out_of_retries(push) && push.pushed_ms < last_activity_ms
            })
            .map(|(seq, _)| *seq)
            .take(DUE_AT_ONCE)
            .collect();

        if !to_fail.is_empty() {
            return self.ask(Step::Fail(to_fail));
        }

        let to_retry: Vec<Attempt> = self
            .under_way
            .iter()
            .filter(|(_, push)| is_due(push) && !is_out_of_retries(push))
            .map(|(seq, push)| Attempt {
                seq: *seq,
                retries: push.retries,
            })
            .take(DUE_AT_ONCE)
            .collect();

        if !to_retry.is_empty() {
            return self.ask(Step::Retry(to_retry));
        }

        let capacity = self.terms.window.saturating_sub(self.under_way.len());
        if self.has_more && capacity > 0 {
            // A message that arrives later sets the flag again.
            self.has_more = false;
            let in_flight_seqs = self.under_way.keys().copied().collect();
            return self.ask(Step::Fetch {
                known: in_flight_seqs,
                room: capacity,
            });
        }

        // Any message that is still due is out of retries. It can fail only after the recipient
        // shows activity, so check again later.
        let recheck_at_ms = now_ms.saturating_add(self.terms.first_delay_ms.max(1));
        let wake_time_ms = |push: &UnackedPush| {
            if is_due(push) {
                recheck_at_ms
            } else {
                push.due_ms
            }
        };
        Step::Wait(self.under_way.values().map(wake_time_ms).min())
    }

    fn ask(&mut self, step: Step) -> Step {
        self.asking = true;
        step
    }

    /// Reports the result of a [`Step::Fetch`], and returns the indexes of the messages in `found`
    /// that the caller should push. `jitter` returns a random byte.
    pub fn fetched(
        &mut self,
        found: &[CountedPush],
        may_have_more: bool,
        now_ms: u64,
        jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        self.has_more |= may_have_more;
        self.take(found, now_ms, jitter)
    }

    /// Reports the result of a [`Step::Retry`]. `found` has the retries that this or another node
    /// has counted, and the other requested messages are no longer in flight. Returns the indexes
    /// to push, like [`Self::fetched`].
    pub fn retried(
        &mut self,
        requested: &[Attempt],
        found: &[CountedPush],
        now_ms: u64,
        jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        for attempt in requested {
            if !found.iter().any(|counted| counted.seq == attempt.seq) {
                self.drop_flight(attempt.seq);
                // Fetch again, in case another node has requeued the message.
                self.has_more = true;
            }
        }
        self.take(found, now_ms, jitter)
    }

    /// Reports that a [`Step::Fail`] has run.
    pub fn failed(&mut self, requested: &[u64]) {
        self.answered();
        for seq in requested {
            self.drop_flight(*seq);
        }
        // Fetch again, in case another node has requeued one of the messages.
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
        let mut indexes_to_push = Vec::with_capacity(found.len());
        for (index, counted) in found.iter().enumerate() {
            if self.settled.contains(&counted.id) {
                self.drop_flight(counted.seq);
                continue;
            }

            indexes_to_push.push(index);
            if counted.is_open {
                let due_ms = now_ms.saturating_add(self.terms.delay_ms(counted.retries, jitter()));
                let push = UnackedPush {
                    id: counted.id,
                    retries: counted.retries,
                    due_ms,
                    pushed_ms: now_ms,
                };
                self.under_way.insert(counted.seq, push);
                self.places.insert(counted.id, counted.seq);
            }
        }

        self.answered();
        indexes_to_push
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
        if let Some(push) = self.under_way.remove(&seq) {
            self.places.remove(&push.id);
        }
    }
}

#[cfg(test)]
mod tests;
