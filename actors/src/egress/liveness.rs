//! Tracks when a peer was last active, and uses pings to confirm what it has read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use muster_protocol::wire::websocket::encoder;
use parking_lot::Mutex;

use crate::egress::{Class, Sink};

type Call = Box<dyn FnOnce() + Send>;

/// Pending read confirmations. Beyond this the oldest are dropped, and count as unread.
const WAITING_MAX: usize = 1_024;
/// Divides the idle timeout to give the silence after which a connection is pinged.
const ASKED_IN: u64 = 3;
/// Maximum unanswered pings: some clients disconnect if they receive many at once. Further read
/// confirmations share one later ping.
const PINGS_MAX: usize = 8;

/// A peer's last activity and pending read confirmations.
pub struct PeerLiveness {
    heard_at_ms: AtomicU64,
    /// When the last keepalive ping was sent.
    asked_at_ms: AtomicU64,
    /// Confirmations requested so far. Changed under the lock of `questions`.
    asked: AtomicU64,
    /// `None` while nothing waits.
    questions: Mutex<Option<Box<Questions>>>,
    /// Whether there are listeners. Avoids locking on every message, as they are rare.
    is_awaited: AtomicBool,
}

#[derive(Default)]
struct Questions {
    waiting: VecDeque<(u64, Call)>,
    /// Numbers of the unanswered pings.
    pings: VecDeque<u64>,
    /// Calls that wait for the peer's next message.
    listeners: Vec<Call>,
}

impl Questions {
    /// Sends one ping covering all confirmations requested so far, unless too many pings are in
    /// flight.
    fn ping(&mut self, sink: &Arc<Sink>) {
        if let (true, Some((asked, _))) = (self.pings.len() < PINGS_MAX, self.waiting.back()) {
            self.pings.push_back(*asked);
            sink.write(Class::Control, &[encoder::ping(&asked.to_be_bytes())]);
        }
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.listeners.is_empty()
    }
}

impl PeerLiveness {
    #[must_use]
    pub fn new(now_ms: u64) -> Self {
        Self {
            heard_at_ms: AtomicU64::new(now_ms),
            asked_at_ms: AtomicU64::new(now_ms),
            asked: AtomicU64::new(0),
            questions: Mutex::default(),
            is_awaited: AtomicBool::new(false),
        }
    }

    /// Whether the peer has been silent for `timeout_ms`. Sends keepalive pings before then, for
    /// protocols without their own heartbeat.
    pub fn is_idle(&self, sink: &Arc<Sink>, now_ms: u64, timeout_ms: u64) -> bool {
        let silent_ms = now_ms.saturating_sub(self.heard_at_ms.load(Ordering::Relaxed));
        let asked_ms = now_ms.saturating_sub(self.asked_at_ms.load(Ordering::Relaxed));
        if silent_ms < timeout_ms && silent_ms.min(asked_ms) >= timeout_ms / ASKED_IN {
            self.asked_at_ms.store(now_ms, Ordering::Relaxed);
            sink.write(Class::Control, &[encoder::ping(b"")]);
        }
        silent_ms >= timeout_ms
    }

    /// Records that bytes were received.
    pub fn heard(&self, now_ms: u64) {
        self.heard_at_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Runs `call` once the peer has read everything written so far. This is confirmed by a ping,
    /// which clients answer automatically on reaching it; other traffic from the peer is no proof.
    pub fn when_read(&self, sink: &Arc<Sink>, call: Call) {
        let mut questions = self.questions.lock();
        let questions = questions.get_or_insert_default();
        let number = self.asked.fetch_add(1, Ordering::Relaxed) + 1;
        if questions.waiting.len() == WAITING_MAX {
            questions.waiting.pop_front();
        }
        questions.waiting.push_back((number, call));
        // Sent under the lock, so the peer reads pings in numeric order.
        questions.ping(sink);
    }

    /// Handles a pong, which also confirms all earlier pings.
    pub fn answered(&self, sink: &Arc<Sink>, payload: &[u8]) {
        let Ok(number) = payload.try_into().map(u64::from_be_bytes) else {
            return;
        };

        let calls: Vec<_> = {
            let mut slot = self.questions.lock();
            let Some(questions) = slot.as_mut() else {
                return;
            };

            let count = questions
                .waiting
                .partition_point(|(asked, _)| *asked <= number);
            let answered = questions.waiting.drain(..count).collect();
            questions.pings.retain(|ping| *ping > number);
            let last_pinged = questions.pings.back().copied().unwrap_or(number);
            if questions
                .waiting
                .back()
                .is_some_and(|(asked, _)| *asked > last_pinged)
            {
                questions.ping(sink);
            }

            slot.take_if(|questions| questions.is_empty());
            answered
        };
        calls.into_iter().for_each(|(_, call)| call());
    }

    /// Runs `call` once the peer has read everything written so far and then sent a message.
    /// Reading alone is not enough: the process may be killed before it acts on the data.
    pub fn when_acted(self: &Arc<Self>, sink: &Arc<Sink>, call: Call) {
        let life = Arc::downgrade(self);
        let listen = move || {
            let Some(life) = life.upgrade() else { return };
            let mut questions = life.questions.lock();
            let listeners = &mut questions.get_or_insert_default().listeners;
            if listeners.len() < WAITING_MAX {
                listeners.push(call);
                life.is_awaited.store(true, Ordering::Release);
            }
        };
        self.when_read(sink, Box::new(listen));
    }

    /// Records that the peer sent a message.
    pub fn acted(&self) {
        if self.is_awaited.load(Ordering::Acquire) {
            let calls = {
                let mut questions = self.questions.lock();
                self.is_awaited.store(false, Ordering::Release);
                let calls = std::mem::take(&mut questions.get_or_insert_default().listeners);
                questions.take_if(|questions| questions.is_empty());
                calls
            };
            calls.into_iter().for_each(|call| call());
        }
    }

    /// Time of the peer's last activity, by the node's clock.
    #[must_use]
    pub fn heard_at_ms(&self) -> u64 {
        self.heard_at_ms.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, IoSlice};

    use muster_protocol::limits::Limits;

    use super::*;
    use crate::egress::{SinkLimits, Transport};

    struct Nowhere;

    impl Transport for Nowhere {
        fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
            Ok(parts.iter().map(|part| part.len()).sum())
        }
    }

    #[test]
    fn what_was_read_is_what_a_ping_followed() {
        let sink: Arc<Sink> = Sink::new(Nowhere, SinkLimits::from(&Limits::default()));
        let life = PeerLiveness::new(1);
        let calls = Arc::new(AtomicU64::new(0));
        let ask = || {
            let calls = calls.clone();
            let call = move || {
                calls.fetch_add(1, Ordering::Relaxed);
            };
            life.when_read(&sink, Box::new(call));
        };

        (0..3).for_each(|_| ask());
        life.heard(2);
        life.answered(&sink, b"hello");
        life.answered(&sink, &0_u64.to_be_bytes());
        assert_eq!(
            calls.load(Ordering::Relaxed),
            0,
            "it has sent something, and read nothing"
        );

        life.answered(&sink, &2_u64.to_be_bytes());
        assert_eq!(
            calls.load(Ordering::Relaxed),
            2,
            "an answer stands for those before"
        );

        life.answered(&sink, &2_u64.to_be_bytes());
        life.answered(&sink, &3_u64.to_be_bytes());
        assert_eq!(calls.load(Ordering::Relaxed), 3);

        // Few of many simultaneous questions get a ping of their own, yet all are answered.
        (0..100).for_each(|_| ask());
        assert_eq!(
            life.questions.lock().as_ref().unwrap().pings.len(),
            PINGS_MAX
        );

        life.answered(&sink, &11_u64.to_be_bytes());
        assert_eq!(
            (
                calls.load(Ordering::Relaxed),
                life.questions
                    .lock()
                    .as_ref()
                    .unwrap()
                    .pings
                    .back()
                    .copied()
            ),
            (11, Some(103))
        );

        life.answered(&sink, &103_u64.to_be_bytes());
        assert_eq!(
            (
                calls.load(Ordering::Relaxed),
                life.questions.lock().is_none()
            ),
            (103, true)
        );

        (0..2 * WAITING_MAX).for_each(|_| ask());
        assert_eq!(
            life.questions.lock().as_ref().unwrap().waiting.len(),
            WAITING_MAX
        );
    }

    #[test]
    fn who_has_acted_sent_something_after_it_had_read() {
        let sink: Arc<Sink> = Sink::new(Nowhere, SinkLimits::from(&Limits::default()));
        let life = Arc::new(PeerLiveness::new(1));
        let acted = Arc::new(AtomicBool::new(false));
        let note = acted.clone();
        life.when_acted(&sink, Box::new(move || note.store(true, Ordering::Relaxed)));
        life.acted();
        life.answered(&sink, &1_u64.to_be_bytes());
        assert!(!acted.load(Ordering::Relaxed));
        life.acted();
        assert!(acted.load(Ordering::Relaxed));
    }
}
