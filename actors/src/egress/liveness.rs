//! Tracks when the client at the other end of a WebSocket (the peer) was last active. Also uses
//! numbered pings to confirm that the peer has read what the server has written.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use muster_protocol::wire::websocket::encoder;
use parking_lot::Mutex;

use crate::egress::{Class, Sink};

type Call = Box<dyn FnOnce() + Send>;

/// The maximum number of pending read confirmations. Beyond this limit, the oldest are dropped and
/// their callbacks never run.
const WAITING_MAX: usize = 1_024;
/// A connection is pinged after it has been silent for the idle timeout divided by this number.
const ASKED_IN: u64 = 3;
/// The maximum number of unanswered pings. Some clients disconnect if they receive many pings at
/// once. Beyond this limit, one later ping covers all further read confirmations.
const PINGS_MAX: usize = 8;

/// A peer's last activity and pending read confirmations.
pub struct PeerLiveness {
    heard_at_ms: AtomicU64,
    /// When the last keepalive ping was sent.
    asked_at_ms: AtomicU64,
    /// The number of read confirmations requested so far. It changes only while `pending` is
    /// locked.
    asked: AtomicU64,
    /// This is `None` while no callback is waiting, which saves memory on idle connections.
    questions: Mutex<Option<Box<Questions>>>,
    /// Whether any callback is waiting for the peer's next message. Such callbacks are rare, so
    /// this flag avoids taking the lock for every message.
    is_awaited: AtomicBool,
}

#[derive(Default)]
struct Questions {
    /// The callbacks that wait for a read confirmation, each with its confirmation number.
    waiting: VecDeque<(u64, Call)>,
    /// Numbers of the unanswered pings.
    pings: VecDeque<u64>,
    /// The callbacks that wait for the peer's next message.
    listeners: Vec<Call>,
}

impl Questions {
    /// Sends one ping covering all confirmations requested so far, unless too many pings are in
    /// flight.
    fn ping(&mut self, sink: &Arc<Sink>) {
        if self.pings.len() < PINGS_MAX
            && let Some((number, _)) = self.waiting.back()
        {
            self.pings.push_back(*number);
            sink.write(Class::Control, &[encoder::ping(&number.to_be_bytes())]);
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

    /// Returns whether the peer has been silent for `timeout_ms`. Before the timeout, this also
    /// sends keepalive pings, because some protocols have no heartbeat of their own.
    pub fn is_idle(&self, sink: &Arc<Sink>, now_ms: u64, timeout_ms: u64) -> bool {
        let silent_ms = now_ms.saturating_sub(self.heard_at_ms.load(Ordering::Relaxed));
        let since_ping_ms = now_ms.saturating_sub(self.asked_at_ms.load(Ordering::Relaxed));
        if silent_ms < timeout_ms && silent_ms.min(since_ping_ms) >= timeout_ms / ASKED_IN {
            self.asked_at_ms.store(now_ms, Ordering::Relaxed);
            sink.write(Class::Control, &[encoder::ping(b"")]);
        }
        silent_ms >= timeout_ms
    }

    /// Records that bytes were received.
    pub fn heard(&self, now_ms: u64) {
        self.heard_at_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Runs `callback` once the peer has read everything written so far. The confirmation is the
    /// response to a ping, which clients send automatically when they read the ping. Other traffic
    /// from the peer does not prove that the peer has read anything.
    pub fn when_read(&self, sink: &Arc<Sink>, callback: Call) {
        let mut pending = self.questions.lock();
        let pending = pending.get_or_insert_default();
        let number = self.asked.fetch_add(1, Ordering::Relaxed) + 1;
        if pending.waiting.len() == WAITING_MAX {
            pending.waiting.pop_front();
        }
        pending.waiting.push_back((number, callback));
        // The ping is sent under the lock, so that the peer reads pings in numeric order.
        pending.ping(sink);
    }

    /// Handles a pong, which also confirms all earlier pings.
    pub fn answered(&self, sink: &Arc<Sink>, payload: &[u8]) {
        let Ok(number) = payload.try_into().map(u64::from_be_bytes) else {
            return;
        };

        let callbacks: Vec<_> = {
            let mut slot = self.questions.lock();
            let Some(pending) = slot.as_mut() else {
                return;
            };

            let count = pending
                .waiting
                .partition_point(|(requested, _)| *requested <= number);
            let confirmed = pending.waiting.drain(..count).collect();
            pending.pings.retain(|ping| *ping > number);
            let last_pinged = pending.pings.back().copied().unwrap_or(number);
            if pending
                .waiting
                .back()
                .is_some_and(|(requested, _)| *requested > last_pinged)
            {
                pending.ping(sink);
            }

            slot.take_if(|pending| pending.is_empty());
            confirmed
        };
        for (_, callback) in callbacks {
            callback();
        }
    }

    /// Runs `callback` once the peer has read everything written so far and has then sent a
    /// message. Reading alone is not enough, because the peer's process may be killed before it
    /// acts on the data.
    pub fn when_acted(self: &Arc<Self>, sink: &Arc<Sink>, callback: Call) {
        let liveness = Arc::downgrade(self);
        let listen = move || {
            let Some(liveness) = liveness.upgrade() else {
                return;
            };
            let mut pending = liveness.questions.lock();
            let listeners = &mut pending.get_or_insert_default().listeners;
            if listeners.len() < WAITING_MAX {
                listeners.push(callback);
                liveness.is_awaited.store(true, Ordering::Release);
            }
        };
        self.when_read(sink, Box::new(listen));
    }

    /// Records that the peer sent a message.
    pub fn acted(&self) {
        if self.is_awaited.load(Ordering::Acquire) {
            let callbacks = {
                let mut pending = self.questions.lock();
                self.is_awaited.store(false, Ordering::Release);
                let callbacks = std::mem::take(&mut pending.get_or_insert_default().listeners);
                pending.take_if(|pending| pending.is_empty());
                callbacks
            };
            for callback in callbacks {
                callback();
            }
        }
    }

    /// Returns the time of the peer's last activity, by the node's clock.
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
