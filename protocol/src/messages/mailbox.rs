//! The state machine that delivers and retries one recipient's messages on one node. It tracks the
//! messages that have been sent but not yet acknowledged, oldest first, each with the time of its
//! next retry. This set of messages has a limited size, and is called the *window*.
//!
//! The state machine does no I/O. The caller requests the next [`MailboxStep`], runs that step
//! against the store, and reports the result.
//!
//! To *push* a message is to send it to the recipient. A message is *settled* once it has been
//! acknowledged or rejected, or has expired.
//!
//! Several nodes can serve one recipient, each on its own connections. This is safe because a node
//! records each push in the store before it sends the message, and that write fails if the message
//! is already settled. If a message is settled while a store call is running ([`Mailbox::settle`]),
//! the call may still return the message, but the mailbox does not push it.
//!
//! The rules for delivery are:
//! * The delay between pushes doubles with each retry. After the last retry, the mailbox waits for
//!   the same delay once more (16 s by default), and then the message fails. A later
//!   acknowledgement is still accepted.
//! * A push to a recipient that has reconnected does not count as a retry, and restarts the delay.
//! * It takes time to notice that a connection is dead, so a node may spend all the retries on a
//!   recipient that is offline. A message therefore fails only if the recipient was active after
//!   the last push ([`Mailbox::record_activity`]). Otherwise the message stays in the window. When
//!   the connection ends, the message is requeued as if it had never been pushed
//!   ([`Mailbox::take_unconfirmed`]).
//! * An at-most-once message goes to the connections of the node that fetches it first, and does
//!   not count towards the window.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::base::backoff::Backoff;
use crate::base::ids::MessageId;

/// The maximum number of pushes after the first one.
pub const RETRIES_MAX: u32 = 5;
/// Pass this value in place of a random byte to get the exact retry delay. It is the middle of a
/// byte's range, so it neither shortens nor lengthens the delay.
const NO_JITTER: u8 = 128;

/// Delivery limits for one recipient.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryPolicy {
    /// Maximum unacknowledged messages in flight.
    pub window: usize,
    /// The delay before the first retry. Each later delay is twice as long as the previous one.
    pub first_delay_ms: u64,
}

impl DeliveryPolicy {
    /// Returns how long to wait for an acknowledgement after `retries` retries. The delay doubles
    /// with each retry except the last one. `random_byte` varies the delay by ±20%.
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
pub enum MailboxStep {
    /// Fetch up to `capacity` of the oldest messages that are not in flight. Record their first
    /// delivery in the store, and then send them to the recipient.
    Fetch {
        /// The sequence numbers of the messages that are already in flight.
        in_flight_seqs: Vec<u64>,
        capacity: usize,
    },
    /// Send these messages to the recipient again. First increment each message's retry count in
    /// the store, unless another node has already done so.
    Retry(Vec<RetryAttempt>),
    /// Fail these messages: their retries are exhausted.
    Fail(Vec<u64>),
    /// Wait until this time, in milliseconds of the caller's clock; indefinitely if `None`.
    Wait(Option<u64>),
}

/// A redelivery of one message, which must be recorded in the store before the message is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryAttempt {
    /// The message's sequence number in the recipient's queue.
    pub seq: u64,
    /// The retry count known to this node.
    pub retries: u32,
}

/// A message that is ready to be sent to its recipient. The store has already recorded this
/// delivery attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedPush {
    /// The message's sequence number in the recipient's queue.
    pub seq: u64,
    pub id: MessageId,
    /// The stored retry count.
    pub retries: u32,
    /// Whether the message awaits an acknowledgement; false for at-most-once messages.
    pub awaits_ack: bool,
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
    policy: DeliveryPolicy,
    /// The pushed but unacknowledged messages, by sequence number. The window limits their number.
    in_flight: BTreeMap<u64, UnackedPush>,
    seqs_by_id: HashMap<MessageId, u64>,
    /// Whether the store may have more messages to fetch.
    has_more: bool,
    /// The messages that were acknowledged or rejected, or that expired, during the current store
    /// call. The call may still return these messages, and they must not be sent. The set is
    /// cleared after each call.
    settled_during_call: HashSet<MessageId>,
    is_calling_store: bool,
    /// After a store error, the mailbox makes no store calls until this time.
    paused_until_ms: u64,
    /// Time of the recipient's last activity.
    last_activity_ms: u64,
}

/// Maximum messages retried or failed in one step.
const MESSAGES_PER_STEP_MAX: usize = 50;

impl Mailbox {
    #[must_use]
    pub fn new(policy: DeliveryPolicy) -> Self {
        Self {
            policy,
            in_flight: BTreeMap::new(),
            seqs_by_id: HashMap::new(),
            has_more: true,
            settled_during_call: HashSet::new(),
            is_calling_store: false,
            paused_until_ms: 0,
            last_activity_ms: 0,
        }
    }

    /// Records activity of any kind on any of the recipient's connections.
    pub fn record_activity(&mut self, at_ms: u64) {
        self.last_activity_ms = self.last_activity_ms.max(at_ms);
    }

    /// Removes and returns the messages that may never have arrived, because the recipient has
    /// shown no activity since their last push. The caller requeues these messages when the
    /// recipient disconnects.
    pub fn take_unconfirmed(&mut self) -> Vec<RetryAttempt> {
        let last_activity_ms = self.last_activity_ms;
        let unconfirmed: Vec<RetryAttempt> = self
            .in_flight
            .iter()
            .filter(|(_, push)| push.pushed_ms >= last_activity_ms)
            .map(|(seq, push)| RetryAttempt {
                seq: *seq,
                retries: push.retries,
            })
            .collect();

        for attempt in &unconfirmed {
            self.remove_by_seq(attempt.seq);
        }

        self.has_more |= !unconfirmed.is_empty();
        unconfirmed
    }

    /// Signals that there may be new messages.
    pub const fn mark_new_messages(&mut self) {
        self.has_more = true;
    }

    /// Stops delivering a message because it was acknowledged or rejected, or has expired. This
    /// makes room for another message. Returns whether the store may have more messages to fetch.
    pub fn settle(&mut self, id: MessageId) -> bool {
        if self.is_calling_store {
            self.settled_during_call.insert(id);
        }
        self.remove_by_id(id);
        self.has_more
    }

    /// Returns whether a message is still waiting for the recipient's acknowledgement. Only such a
    /// message may be sent to the recipient.
    #[must_use]
    pub fn is_in_flight(&self, seq: u64) -> bool {
        self.in_flight.contains_key(&seq)
    }

    /// Returns up to `max_count` in-flight messages after `seq`, oldest first, to replay to a new
    /// connection.
    #[must_use]
    pub fn in_flight_after(&self, seq: u64, max_count: usize) -> Vec<u64> {
        self.in_flight
            .range(seq.saturating_add(1)..)
            .map(|(seq, _)| *seq)
            .take(max_count)
            .collect()
    }

    /// Records that these messages were sent again because the recipient opened a new connection.
    /// This does not count as a retry. Each message's retry timer restarts, so that the recipient
    /// has time to acknowledge the message.
    pub fn record_replay(&mut self, seqs: impl Iterator<Item = u64>, now_ms: u64) {
        for seq in seqs {
            if let Some(push) = self.in_flight.get_mut(&seq) {
                push.pushed_ms = now_ms;
                let delay_ms = self.policy.delay_ms(push.retries, NO_JITTER);
                push.due_ms = push.due_ms.max(now_ms.saturating_add(delay_ms));
            }
        }
    }

    /// Returns the next step. The caller must report the step's result before it requests another
    /// step.
    pub fn next_step(&mut self, now_ms: u64, can_push: bool) -> MailboxStep {
        if !can_push {
            return MailboxStep::Wait(None);
        }
        if now_ms < self.paused_until_ms {
            return MailboxStep::Wait(Some(self.paused_until_ms));
        }

        let last_activity_ms = self.last_activity_ms;
        let is_due = |push: &UnackedPush| push.due_ms <= now_ms;
        let is_out_of_retries = |push: &UnackedPush| push.retries >= RETRIES_MAX;
        let to_fail: Vec<u64> = self
            .in_flight
            .iter()
            .filter(|(_, push)| {
                is_due(push) && is_out_of_retries(push) && push.pushed_ms < last_activity_ms
            })
            .map(|(seq, _)| *seq)
            .take(MESSAGES_PER_STEP_MAX)
            .collect();

        if !to_fail.is_empty() {
            return self.begin_store_call(MailboxStep::Fail(to_fail));
        }

        let to_retry: Vec<RetryAttempt> = self
            .in_flight
            .iter()
            .filter(|(_, push)| is_due(push) && !is_out_of_retries(push))
            .map(|(seq, push)| RetryAttempt {
                seq: *seq,
                retries: push.retries,
            })
            .take(MESSAGES_PER_STEP_MAX)
            .collect();

        if !to_retry.is_empty() {
            return self.begin_store_call(MailboxStep::Retry(to_retry));
        }

        let capacity = self.policy.window.saturating_sub(self.in_flight.len());
        if self.has_more && capacity > 0 {
            // Clear the flag before fetching. If a new message arrives during the fetch,
            // `mark_new_messages` sets the flag again.
            self.has_more = false;
            let in_flight_seqs = self.in_flight.keys().copied().collect();
            return self.begin_store_call(MailboxStep::Fetch {
                in_flight_seqs,
                capacity,
            });
        }

        // A message that is still due at this point has used all its retries. It is not marked as
        // failed yet, because the recipient has shown no activity and may be offline. Check it
        // again later.
        let recheck_at_ms = now_ms.saturating_add(self.policy.first_delay_ms.max(1));
        let wake_time_ms = |push: &UnackedPush| {
            if is_due(push) {
                recheck_at_ms
            } else {
                push.due_ms
            }
        };
        MailboxStep::Wait(self.in_flight.values().map(wake_time_ms).min())
    }

    fn begin_store_call(&mut self, step: MailboxStep) -> MailboxStep {
        self.is_calling_store = true;
        step
    }

    /// Reports the result of a [`MailboxStep::Fetch`], and returns the indexes of the messages in
    /// `found` that the caller should push. `jitter` returns a random byte.
    pub fn on_fetched(
        &mut self,
        found: &[CountedPush],
        may_have_more: bool,
        now_ms: u64,
        jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        self.has_more |= may_have_more;
        self.track_pushes(found, now_ms, jitter)
    }

    /// Reports the result of a [`MailboxStep::Retry`]. `found` contains the messages whose retry
    /// was recorded in the store, by this node or by another. Any other requested message is
    /// removed from the in-flight set. Returns the indexes of the messages in `found` that the
    /// caller should send.
    pub fn on_retried(
        &mut self,
        requested: &[RetryAttempt],
        found: &[CountedPush],
        now_ms: u64,
        jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        for attempt in requested {
            if !found.iter().any(|counted| counted.seq == attempt.seq) {
                self.remove_by_seq(attempt.seq);
                // Fetch again, in case another node has requeued the message.
                self.has_more = true;
            }
        }
        self.track_pushes(found, now_ms, jitter)
    }

    /// Reports that a [`MailboxStep::Fail`] has run.
    pub fn on_failed(&mut self, requested: &[u64]) {
        self.end_store_call();
        for seq in requested {
            self.remove_by_seq(*seq);
        }
        // Fetch again, in case another node has requeued one of the messages.
        self.has_more = true;
    }

    /// Reports a failed store call, which is retried after `pause_ms`.
    pub fn on_store_error(&mut self, now_ms: u64, pause_ms: u64) {
        self.end_store_call();
        self.has_more = true;
        self.paused_until_ms = now_ms.saturating_add(pause_ms);
    }

    fn track_pushes(
        &mut self,
        found: &[CountedPush],
        now_ms: u64,
        mut jitter: impl FnMut() -> u8,
    ) -> Vec<usize> {
        let mut indexes_to_push = Vec::with_capacity(found.len());
        for (index, counted) in found.iter().enumerate() {
            if self.settled_during_call.contains(&counted.id) {
                self.remove_by_seq(counted.seq);
                continue;
            }

            indexes_to_push.push(index);
            if counted.awaits_ack {
                let due_ms = now_ms.saturating_add(self.policy.delay_ms(counted.retries, jitter()));
                let push = UnackedPush {
                    id: counted.id,
                    retries: counted.retries,
                    due_ms,
                    pushed_ms: now_ms,
                };
                self.in_flight.insert(counted.seq, push);
                self.seqs_by_id.insert(counted.id, counted.seq);
            }
        }

        self.end_store_call();
        indexes_to_push
    }

    fn end_store_call(&mut self) {
        self.is_calling_store = false;
        self.settled_during_call = HashSet::new();
    }

    fn remove_by_id(&mut self, id: MessageId) {
        if let Some(seq) = self.seqs_by_id.remove(&id) {
            self.in_flight.remove(&seq);
        }
    }

    fn remove_by_seq(&mut self, seq: u64) {
        if let Some(push) = self.in_flight.remove(&seq) {
            self.seqs_by_id.remove(&push.id);
        }
    }
}

#[cfg(test)]
mod tests;
