//! The WebSocket of one realtime connection. It holds the peer's identity, writes frames to the
//! peer, and limits the rate of the peer's own frames. It knows nothing about channels, so every
//! other module can use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_protocol::base::ids::{AgentId, AppId};
use muster_protocol::limits::rate_limiter::{Rate, TokenBucket};
use muster_protocol::realtime::frame;
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::wire::websocket::{CloseCode, encoder};
use muster_store::types::SubscriptionKey;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::replay::ChannelPosition;
use super::resume_point::SentPosition;
use crate::context::Context;
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Sink, WriteClass, WriteOutcome};

/// How long the next frames are held back for a client that has not read the earlier ones.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// How many bytes of direct messages `pause_direct_messages` may hold back. If more arrive, the
/// messages are written despite the pause.
const DEFERRED_BYTES_MAX: usize = 256 * 1024;

/// A realtime connection, as seen by the code that delivers messages to it.
pub(super) trait PeerHandle: Send + Sync {
    fn socket(&self) -> &PeerSocket;

    /// Returns the agent whose credential opened the connection, if any.
    fn agent(&self) -> Option<AgentId>;

    /// If the connection receives the channel through a pattern subscription, returns whether the
    /// messages should include their sender's metadata. Otherwise, returns `None`.
    fn match_patterns(&self, channel: &str) -> Option<bool>;

    /// Returns the names of the subscriptions that cannot fetch a lost message from the store.
    fn subscriptions_without_recovery(&self) -> Vec<String>;

    /// Returns how far the subscription with this key has been sent, if the connection has it.
    fn find_sent_position(&self, key: SubscriptionKey) -> Option<SentPosition>;
}

/// What a connection receives apart from the channels that it subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerMode {
    /// Direct messages. An agent also receives its mailbox and its events, and is online.
    Full,
    /// The same, but a mailbox message waits for the agent's `acknowledge` frame instead of a pong.
    FullWithAcknowledgements,
    /// Direct messages only.
    ListeningWithDirect,
    /// Nothing.
    Listening,
}

impl PeerMode {
    pub(super) const fn has_mailbox(self) -> bool {
        matches!(self, Self::Full | Self::FullWithAcknowledgements)
    }
}

pub(super) struct PeerSocket {
    pub context: Arc<Context>,
    /// The connection id, which is unique across the cluster and never 0.
    pub id: u64,
    /// The peer's identity and permissions.
    pub grant: Grant,
    pub mode: PeerMode,
    pub sink: Arc<Sink>,
    pub liveness: PeerLiveness,
    is_closing: AtomicBool,
    /// `Some` while a [`DirectMessagePause`] exists.
    deferred: Mutex<Option<Box<DeferredDirectMessages>>>,
    frame_rate: Rate,
    frame_tokens: Mutex<TokenBucket>,
    /// How many more answers the client may send without counting against its rate limit. Each
    /// question or mailbox message that awaits the client's answer allows one.
    free_replies: AtomicU16,
}

#[derive(Default)]
struct DeferredDirectMessages {
    /// The number of [`DirectMessagePause`] guards.
    pauses: u32,
    frames: Vec<Bytes>,
    bytes: usize,
}

impl DeferredDirectMessages {
    fn take_frames(&mut self) -> Vec<Bytes> {
        self.bytes = 0;
        std::mem::take(&mut self.frames)
    }
}

impl PeerSocket {
    pub fn new(
        context: Arc<Context>,
        grant: Grant,
        mode: PeerMode,
        sink: Arc<Sink>,
        frame_rate: Rate,
    ) -> Self {
        let now_ms = context.environment.monotonic_ms();
        // A connection's id must not be 0, because a sender id of 0 marks a message that did not
        // come from a connection.
        let id = u64::from_be_bytes(context.environment.random()).max(1);

        Self {
            context,
            id,
            grant,
            mode,
            sink,
            liveness: PeerLiveness::new(now_ms),
            is_closing: AtomicBool::new(false),
            deferred: Mutex::default(),
            frame_rate,
            frame_tokens: Mutex::new(TokenBucket::new(frame_rate, now_ms)),
            free_replies: AtomicU16::new(0),
        }
    }

    pub fn app(&self) -> AppId {
        self.grant.key.app
    }

    pub fn is_open(&self) -> bool {
        !self.is_closing.load(Ordering::Relaxed)
    }

    /// Makes the connection ignore further frames. Returns `false` if it was already closing.
    pub fn stop_reading(&self) -> bool {
        !self.is_closing.swap(true, Ordering::Relaxed)
    }

    pub fn close(&self, code: CloseCode, reason: &str) {
        self.is_closing.store(true, Ordering::Relaxed);
        self.sink.close(code, reason);
    }

    /// Counts an incoming frame against the rate limit. Returns `false` if the limit is exceeded.
    pub fn admit_frame(&self, now_ms: u64) -> bool {
        self.frame_tokens
            .lock()
            .take(self.frame_rate, 1, now_ms)
            .is_ok()
    }

    /// Exempts one more answer or acknowledgement from the rate limit.
    pub fn grant_free_reply(&self) {
        // The counter stays at its maximum instead of overflowing.
        let _ = self
            .free_replies
            .try_update(Ordering::AcqRel, Ordering::Acquire, |count| {
                count.checked_add(1)
            });
    }

    /// Uses up one exemption from the rate limit. Returns `false` if there is none.
    pub fn take_free_reply(&self) -> bool {
        self.free_replies
            .try_update(Ordering::AcqRel, Ordering::Acquire, |count| {
                count.checked_sub(1)
            })
            .is_ok()
    }

    /// Writes a reply or another control frame.
    pub fn write(&self, text: &[u8]) {
        self.sink.write(WriteClass::Control, &[encoder::text(text)]);
    }

    /// Confirms a request. A request without a `requestId` gets no confirmation.
    pub fn acknowledge(&self, request_id: Option<&str>) {
        if let Some(request_id) = request_id {
            self.write(&frame::ack(request_id));
        }
    }

    /// Confirms a request, and includes the channel's position if there is one.
    pub fn acknowledge_at(&self, request_id: Option<&str>, position: Option<ChannelPosition>) {
        match (request_id, position) {
            (Some(request_id), Some(ChannelPosition { seq, recovered })) => {
                self.write(&frame::subscribe_ack(request_id, seq, recovered));
            }
            _ => self.acknowledge(request_id),
        }
    }

    pub fn refuse(&self, problem: Problem, request_id: Option<&str>) {
        self.write(&frame::error(problem, request_id));
    }

    /// Writes a message frame, and closes the connection if its output queue is full.
    pub fn broadcast(&self, frame: &Bytes) {
        match self
            .sink
            .write(WriteClass::Broadcast, std::slice::from_ref(frame))
        {
            WriteOutcome::Accepted => {
                self.context.metrics.delivered.inc();
            }
            WriteOutcome::Full => {
                self.close(CloseCode::Overloaded, "the client is reading too slowly")
            }
            WriteOutcome::Closed => {}
        }
    }

    /// Writes a direct message, or defers it while direct messages are paused.
    pub fn write_direct(&self, frame: &Bytes) {
        // Frames are written under the lock, so that nothing overtakes the deferred frames.
        let mut guard = self.deferred.lock();
        let Some(deferred) = guard.as_mut() else {
            return self.broadcast(frame);
        };

        deferred.bytes += frame.len();
        deferred.frames.push(frame.clone());
        if deferred.bytes > DEFERRED_BYTES_MAX {
            for frame in deferred.take_frames() {
                self.broadcast(&frame);
            }
        }
    }

    /// Writes a frame about a question, and exempts the peer's answer from the rate limit.
    pub fn write_question(&self, frame: &Bytes) {
        self.grant_free_reply();
        self.write_direct(frame);
    }

    /// Holds back direct messages until the returned guard is dropped, so that the welcome frame or
    /// a member list can go out first. A member list has to arrive first because clients drop
    /// messages from peers that they do not know.
    pub fn pause_direct_messages(&self) -> DirectMessagePause<'_> {
        self.deferred.lock().get_or_insert_default().pauses += 1;
        DirectMessagePause(self)
    }

    pub fn discard_deferred_messages(&self) {
        if let Some(deferred) = self.deferred.lock().as_mut() {
            deferred.take_frames();
        }
    }

    /// Runs `callback` once the client has shown that it has read everything written so far. If
    /// the client never does, the callback never runs.
    pub fn when_read(&self, callback: impl FnOnce() + Send + 'static) {
        self.liveness.when_read(&self.sink, Box::new(callback));
    }

    /// Like [`Self::when_read`], but also returns whether `callback` has run within `timeout`.
    pub async fn is_read_within(
        &self,
        timeout: Duration,
        callback: impl FnOnce() + Send + 'static,
    ) -> bool {
        if self.sink.is_closed() {
            return false;
        }

        let (sender, confirmation) = oneshot::channel();
        self.when_read(move || {
            callback();
            // Sending fails if the wait has already timed out.
            let _ = sender.send(());
        });
        matches!(
            tokio::time::timeout(timeout, confirmation).await,
            Ok(Ok(()))
        )
    }

    /// Gives the client up to `READ_TIMEOUT` to read everything written so far, so that the next
    /// frames arrive separately. The end of this pause does not show that anything was delivered.
    pub async fn pause_for_reader(&self) {
        self.is_read_within(READ_TIMEOUT, || {}).await;
    }
}

/// Defers a connection's direct messages. They are written when the last guard is dropped.
pub(super) struct DirectMessagePause<'a>(&'a PeerSocket);

impl Drop for DirectMessagePause<'_> {
    fn drop(&mut self) {
        // Frames are written under the lock, so that no new message overtakes them.
        let mut guard = self.0.deferred.lock();
        if let Some(deferred) = guard.as_mut() {
            deferred.pauses -= 1;
        }

        if let Some(deferred) = guard.take_if(|deferred| deferred.pauses == 0) {
            for frame in &deferred.frames {
                self.0.broadcast(frame);
            }
        }
    }
}
