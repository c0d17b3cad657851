//! Tracks when the client at the other end of a WebSocket (the peer) was last active. Also uses
//! numbered pings to confirm that the peer has read what the server has written.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use muster_protocol::wire::websocket::encoder;
use parking_lot::Mutex;

use crate::egress::{Sink, WriteClass};

type LivenessCallback = Box<dyn FnOnce() + Send>;

/// The maximum number of pending read confirmations. Beyond this limit, the oldest are dropped and
/// their callbacks never run.
const PENDING_CALLBACKS_MAX: usize = 1_024;
/// The idle timeout is divided by this number to get the ping interval. A connection is pinged once
/// it has been silent for that interval.
const PING_INTERVAL_DIVISOR: u64 = 3;
/// The maximum number of unanswered pings. The limit exists because some clients disconnect if they
/// receive many pings at once. At the limit, new callbacks are queued without a ping of their own.
/// When a pong arrives, one ping is sent for all of those callbacks.
const PINGS_MAX: usize = 8;

/// A peer's last activity and pending read confirmations.
pub struct PeerLiveness {
    last_active_at_ms: AtomicU64,
    /// When the last keepalive ping was sent.
    last_ping_at_ms: AtomicU64,
    /// The number of read confirmations that callers have requested so far. Pings take their
    /// numbers from this counter. The counter changes only while `pending` is locked.
    confirmations_requested: AtomicU64,
    /// This is `None` while no callback is waiting, which saves memory on idle connections.
    pending: Mutex<Option<Box<PendingConfirmations>>>,
    /// Whether any callback is waiting for the peer's next message. Usually none is waiting, and
    /// this flag lets a message be handled without taking the lock.
    has_message_listeners: AtomicBool,
    /// The connection's traffic as [`Self::take_new_traffic`] last saw it. The mark has 32 bits so
    /// that it fits in this struct's padding.
    traffic_mark: AtomicU32,
}

#[derive(Default)]
struct PendingConfirmations {
    /// The callbacks that wait for a read confirmation, each with its confirmation number.
    read_callbacks: VecDeque<(u64, LivenessCallback)>,
    /// Numbers of the unanswered pings.
    pings: VecDeque<u64>,
    /// The callbacks that wait for the peer's next message.
    message_listeners: Vec<LivenessCallback>,
}

impl PendingConfirmations {
    /// Sends a ping, unless too many pings are unanswered. The ping's payload is the number of the
    /// newest callback. When the matching pong arrives, that callback and all older callbacks can
    /// run.
    fn ping(&mut self, sink: &Arc<Sink>) {
        if self.pings.len() < PINGS_MAX
            && let Some((number, _)) = self.read_callbacks.back()
        {
            self.pings.push_back(*number);
            sink.write(WriteClass::Ping, &[encoder::ping(&number.to_be_bytes())]);
        }
    }

    fn is_empty(&self) -> bool {
        self.read_callbacks.is_empty() && self.message_listeners.is_empty()
    }
}

impl PeerLiveness {
    #[must_use]
    pub fn new(now_ms: u64) -> Self {
        Self {
            last_active_at_ms: AtomicU64::new(now_ms),
            last_ping_at_ms: AtomicU64::new(now_ms),
            confirmations_requested: AtomicU64::new(0),
            pending: Mutex::default(),
            has_message_listeners: AtomicBool::new(false),
            traffic_mark: AtomicU32::new(0),
        }
    }

    /// Returns whether the peer has been silent for `timeout_ms`. Before the timeout, this also
    /// sends keepalive pings, because some protocols have no heartbeat of their own.
    pub fn is_idle(&self, sink: &Arc<Sink>, now_ms: u64, timeout_ms: u64) -> bool {
        let silent_ms = now_ms.saturating_sub(self.last_active_at_ms.load(Ordering::Relaxed));
        let since_ping_ms = now_ms.saturating_sub(self.last_ping_at_ms.load(Ordering::Relaxed));
        if silent_ms < timeout_ms
            && silent_ms.min(since_ping_ms) >= timeout_ms / PING_INTERVAL_DIVISOR
        {
            self.last_ping_at_ms.store(now_ms, Ordering::Relaxed);
            sink.write(WriteClass::Control, &[encoder::ping(b"")]);
        }
        silent_ms >= timeout_ms
    }

    /// Records that bytes were received.
    pub fn record_activity(&self, now_ms: u64) {
        self.last_active_at_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Returns whether any bytes were written or received since the previous call.
    pub fn take_new_traffic(&self, sink: &Sink) -> bool {
        // Both numbers only grow, so their sum changes whenever either of them does.
        let sum = sink.written_bytes().wrapping_add(self.last_active_at_ms());
        let mark = u32::try_from(sum & u64::from(u32::MAX)).unwrap_or_default();
        self.traffic_mark.swap(mark, Ordering::Relaxed) != mark
    }

    /// Runs `callback` once the peer has read everything written so far. This sends a ping and
    /// waits for the pong, which clients send automatically when they reach the ping. Other traffic
    /// from the peer does not prove that the peer has read anything.
    pub fn when_read(&self, sink: &Arc<Sink>, callback: LivenessCallback) {
        let mut pending = self.pending.lock();
        let pending = pending.get_or_insert_default();
        let number = self.confirmations_requested.fetch_add(1, Ordering::Relaxed) + 1;
        if pending.read_callbacks.len() == PENDING_CALLBACKS_MAX {
            pending.read_callbacks.pop_front();
        }
        pending.read_callbacks.push_back((number, callback));
        // The ping is sent under the lock, so that the peer reads pings in numeric order.
        pending.ping(sink);
    }

    /// Handles a pong. The pong proves that the peer has read the matching ping and all earlier
    /// pings.
    pub fn handle_pong(&self, sink: &Arc<Sink>, payload: &[u8]) {
        let Ok(number) = payload.try_into().map(u64::from_be_bytes) else {
            return;
        };

        let callbacks: Vec<_> = {
            let mut slot = self.pending.lock();
            let Some(pending) = slot.as_mut() else {
                return;
            };
            // A client may also send pongs as heartbeats, with a payload of its own choice.
            if !pending.pings.contains(&number) {
                return;
            }

            let count = pending
                .read_callbacks
                .partition_point(|(requested, _)| *requested <= number);
            let confirmed = pending.read_callbacks.drain(..count).collect();
            pending.pings.retain(|ping| *ping > number);
            let last_pinged = pending.pings.back().copied().unwrap_or(number);
            if pending
                .read_callbacks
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
    pub fn when_read_and_active(self: &Arc<Self>, sink: &Arc<Sink>, callback: LivenessCallback) {
        let liveness = Arc::downgrade(self);
        let listen = move || {
            let Some(liveness) = liveness.upgrade() else {
                return;
            };
            let mut pending = liveness.pending.lock();
            let listeners = &mut pending.get_or_insert_default().message_listeners;
            if listeners.len() < PENDING_CALLBACKS_MAX {
                listeners.push(callback);
                liveness
                    .has_message_listeners
                    .store(true, Ordering::Release);
            }
        };
        self.when_read(sink, Box::new(listen));
    }

    /// Records that the peer sent a message.
    pub fn record_message(&self) {
        if self.has_message_listeners.load(Ordering::Acquire) {
            let callbacks = {
                let mut pending = self.pending.lock();
                self.has_message_listeners.store(false, Ordering::Release);
                let callbacks =
                    std::mem::take(&mut pending.get_or_insert_default().message_listeners);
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
    pub fn last_active_at_ms(&self) -> u64 {
        self.last_active_at_ms.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, IoSlice};

    use muster_protocol::limits::Limits;

    use super::*;
    use crate::egress::{SinkLimits, SinkTransport};

    struct Nowhere;

    impl SinkTransport for Nowhere {
        fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
            Ok(parts.iter().map(|part| part.len()).sum())
        }
    }

    struct Blocked;

    impl SinkTransport for Blocked {
        fn try_write(&self, _: &[IoSlice<'_>]) -> io::Result<usize> {
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    #[test]
    fn asking_for_a_confirmation_does_not_disconnect_a_slow_reader() {
        let sink: Arc<Sink> = Sink::new(Blocked, SinkLimits::from(&Limits::default()));
        // The last accepted write takes the queue far beyond its limit.
        for _ in 0..3 {
            sink.write(WriteClass::Broadcast, &[vec![0_u8; 500_000].into()]);
        }

        PeerLiveness::new(1).when_read(&sink, Box::new(|| {}));
        assert!(!sink.is_closed());
    }

    #[test]
    fn traffic_in_either_direction_is_reported_once() {
        let sink: Arc<Sink> = Sink::new(Nowhere, SinkLimits::from(&Limits::default()));
        let life = PeerLiveness::new(0);
        assert!(!life.take_new_traffic(&sink));

        sink.write(WriteClass::Broadcast, &[encoder::text(b"hello")]);
        assert!(life.take_new_traffic(&sink));
        assert!(!life.take_new_traffic(&sink));

        life.record_activity(5);
        assert!(life.take_new_traffic(&sink));
        assert!(!life.take_new_traffic(&sink));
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
        life.record_activity(2);
        life.handle_pong(&sink, b"hello");
        life.handle_pong(&sink, &0_u64.to_be_bytes());
        life.handle_pong(&sink, &u64::MAX.to_be_bytes());
        assert_eq!(
            calls.load(Ordering::Relaxed),
            0,
            "it has sent something, and read nothing"
        );

        life.handle_pong(&sink, &2_u64.to_be_bytes());
        assert_eq!(
            calls.load(Ordering::Relaxed),
            2,
            "an answer stands for those before"
        );

        life.handle_pong(&sink, &2_u64.to_be_bytes());
        life.handle_pong(&sink, &3_u64.to_be_bytes());
        assert_eq!(calls.load(Ordering::Relaxed), 3);

        // Few of many simultaneous questions get a ping of their own, yet all are answered.
        (0..100).for_each(|_| ask());
        assert_eq!(life.pending.lock().as_ref().unwrap().pings.len(), PINGS_MAX);

        life.handle_pong(&sink, &11_u64.to_be_bytes());
        assert_eq!(
            (
                calls.load(Ordering::Relaxed),
                life.pending.lock().as_ref().unwrap().pings.back().copied()
            ),
            (11, Some(103))
        );

        life.handle_pong(&sink, &103_u64.to_be_bytes());
        assert_eq!(
            (calls.load(Ordering::Relaxed), life.pending.lock().is_none()),
            (103, true)
        );

        (0..2 * PENDING_CALLBACKS_MAX).for_each(|_| ask());
        assert_eq!(
            life.pending.lock().as_ref().unwrap().read_callbacks.len(),
            PENDING_CALLBACKS_MAX
        );
    }

    #[test]
    fn who_has_acted_sent_something_after_it_had_read() {
        let sink: Arc<Sink> = Sink::new(Nowhere, SinkLimits::from(&Limits::default()));
        let life = Arc::new(PeerLiveness::new(1));
        let acted = Arc::new(AtomicBool::new(false));
        let note = acted.clone();
        life.when_read_and_active(&sink, Box::new(move || note.store(true, Ordering::Relaxed)));
        life.record_message();
        life.handle_pong(&sink, &1_u64.to_be_bytes());
        assert!(!acted.load(Ordering::Relaxed));
        life.record_message();
        assert!(acted.load(Ordering::Relaxed));
    }
}
