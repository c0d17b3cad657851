//! The position from which one subscription would resume on a new connection. The position is the
//! sequence number (seq) of the last message that the client has confirmed. A client *confirms* a
//! message by answering a ping that was sent after the message. Writing a message to the connection
//! does not move the position, because the connection may already be dead.

use std::sync::Arc;

use muster_store::types::SubscriptionKey;
use parking_lot::Mutex;

pub(super) struct ResumePoint {
    pub key: SubscriptionKey,
    state: Mutex<ResumePointState>,
}

struct ResumePointState {
    /// This is `None` until the subscription's start is known.
    confirmed_seq: Option<u64>,
    status: SaveStatus,
    /// How many times the seqs have begun again at 1.
    restarts: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SaveStatus {
    Unsaved,
    /// The position was saved for a newer connection, because this connection did not answer.
    HandedOver,
    /// The subscription has ended, and its position must not be saved again.
    Ended,
}

/// A snapshot of the last seq that was sent to a subscription.
pub(super) struct SentPosition {
    pub point: Arc<ResumePoint>,
    /// This is `None` if the subscription is not being delivered.
    pub last_sent: Option<u64>,
    restarts: u64,
}

impl SentPosition {
    pub fn new(point: &Arc<ResumePoint>, last_sent: Option<u64>) -> Self {
        let restarts = point.state.lock().restarts;
        Self {
            point: point.clone(),
            last_sent,
            restarts,
        }
    }

    pub fn is_confirmed(&self) -> bool {
        self.last_sent.is_none() || self.last_sent == self.point.state.lock().confirmed_seq
    }

    /// Records that the client has answered a ping that was sent after this snapshot was taken.
    pub fn confirm(&self) {
        let mut state = self.point.state.lock();
        // If the numbering has restarted since the snapshot, the snapshot's seq now belongs to
        // another message, and must not be confirmed.
        if state.restarts == self.restarts {
            state.confirmed_seq = self.last_sent.or(state.confirmed_seq);
        }

        // The connection is alive after all, so its client may need the position later.
        if state.status == SaveStatus::HandedOver {
            state.status = SaveStatus::Unsaved;
        }
    }
}

impl ResumePoint {
    pub fn new(key: SubscriptionKey, confirmed_seq: Option<u64>) -> Arc<Self> {
        let state = ResumePointState {
            confirmed_seq,
            status: SaveStatus::Unsaved,
            restarts: 0,
        };
        Arc::new(Self {
            key,
            state: Mutex::new(state),
        })
    }

    pub fn confirmed_seq(&self) -> Option<u64> {
        self.state.lock().confirmed_seq
    }

    pub fn has_ended(&self) -> bool {
        self.state.lock().status == SaveStatus::Ended
    }

    /// Sets the subscription's start, if the start was not known before.
    pub fn start_after(&self, seq: u64) {
        self.state.lock().confirmed_seq.get_or_insert(seq);
    }

    /// Goes back to the beginning, because the confirmed seqs now belong to other messages.
    pub fn start_over(&self) {
        let mut state = self.state.lock();
        state.confirmed_seq = Some(0);
        state.restarts += 1;
    }

    /// Returns the seq to save for a newer connection, unless it has been saved already.
    pub fn hand_over(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if state.status != SaveStatus::Unsaved {
            return None;
        }

        state.status = SaveStatus::HandedOver;
        state.confirmed_seq
    }

    /// Ends the subscription. Returns the seq to save, unless it has been saved already.
    pub fn end(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let status = std::mem::replace(&mut state.status, SaveStatus::Ended);
        state
            .confirmed_seq
            .filter(|_| status == SaveStatus::Unsaved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(point: &Arc<ResumePoint>, seq: u64) -> SentPosition {
        SentPosition::new(point, Some(seq))
    }

    #[test]
    fn a_late_pong_does_not_undo_a_restart() {
        let point = ResumePoint::new([0; 16], Some(1));
        let before_restart = sent(&point, 9);
        point.start_over();
        before_restart.confirm();
        assert_eq!(point.end(), Some(0));
    }

    #[test]
    fn only_the_confirmed_position_is_saved_and_only_once() {
        let point = ResumePoint::new([0; 16], Some(1));
        sent(&point, 3).confirm();
        let unanswered = sent(&point, 5);
        assert!(!unanswered.is_confirmed());
        assert_eq!(point.end(), Some(3));

        unanswered.confirm();
        assert_eq!((point.hand_over(), point.end()), (None, None));
    }

    #[test]
    fn a_position_that_was_handed_over_is_saved_again_only_if_its_client_answers() {
        let dead = ResumePoint::new([0; 16], Some(1));
        assert_eq!((dead.hand_over(), dead.end()), (Some(1), None));

        let slow = ResumePoint::new([0; 16], Some(1));
        assert_eq!(slow.hand_over(), Some(1));
        sent(&slow, 2).confirm();
        assert_eq!(slow.end(), Some(2));
    }
}
