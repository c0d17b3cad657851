//! Long-poll sessions. A session runs the same [`PhoenixSocket`] as a WebSocket does, but its
//! transport is a series of HTTP requests. Each GET waits for output for at most one poll window
//! (`limits.longpoll_window_ms`).
//!
//! Output waits as frames in the socket's sink until a GET collects it. Fan-out, backpressure, slow
//! readers and overload therefore work as for any other socket.
//!
//! A response is never resent, because a client that kept using its first token would receive the
//! same messages forever. Instead, the token changes with the responses, so the token in a GET
//! shows which responses have arrived ([`muster_protocol::wire::phoenix::poll_receipts`]). Only
//! those count as received. If the client has missed a response, the session ends.
//!
//! After that, or after any failed GET, the JavaScript clients start a new session, and resume each
//! stream from the last sequence number that they saw. If a client abandons a GET before the server
//! has responded, the messages stay queued.
//!
//! A session ends after one and a half windows without a GET, or on anything that would close a
//! WebSocket. A waiting GET then returns at once. The remaining output is kept for two seconds, so
//! that a last GET can collect it. Later requests get the status 410.
//!
//! A `Mount` is one of the URL paths at which the server accepts Phoenix sockets.

pub mod forwarding;
mod post;

use std::collections::HashMap;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use muster_actors::connections::ClientConnection;
use muster_actors::connections::handler::SocketHandler;
use muster_actors::egress::sink::FlushOutcome;
use muster_actors::egress::{Sink, SinkLimits, SinkTransport};
use muster_actors::phoenix::socket::{PhoenixSocket, SocketParts};
use muster_actors::runtime::fair_semaphore::{FairPermit, FairSemaphore};
use muster_actors::runtime::rate_limits::RateLimitBuckets;
use muster_actors::services::Core;
use muster_platform::environment::Environment;
use muster_protocol::agents::account::SecretHash;
use muster_protocol::limits::Tenant;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::wire::phoenix::longpoll;
use muster_protocol::wire::phoenix::longpoll::{
    LongpollStatus, LongpollToken, Outbox, PollResponse, SessionId, SessionLifetime,
};
use muster_protocol::wire::phoenix::poll_receipts::PollReceipts;
use muster_protocol::wire::topic::Mount;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use self::forwarding::ForwardedRequests;
pub use self::post::PostStatus;

/// Bodies up to this size need no memory reservation.
const SMALL_BODY_BYTES: usize = 4 * 1024;
/// How long an ended session keeps its undelivered output.
const LINGER: Duration = Duration::from_secs(2);

/// The long-poll sessions of this node, and their shared limits.
pub struct LongPollSessions {
    core: Arc<Core>,
    /// Tracks the requests that other nodes forward to this node, so that a shutdown waits for
    /// them.
    handlers: TaskTracker,
    open_sessions: Gauge,
    sessions: Mutex<HashMap<SessionId, Arc<PollSession>>>,
    session_permits: FairSemaphore<Tenant>,
    body_memory: FairSemaphore<Tenant>,
    forwarded: ForwardedRequests,
    /// Rate limits for requests to unknown sessions, keyed by a hash that identifies the client.
    unknown_session_limiter: RateLimitBuckets<[u8; 32]>,
}

/// A client reconnects as soon as it gets a "session gone" response. If its requests kept reaching
/// the wrong node, it would reconnect in a tight loop. So once a client gets these responses faster
/// than this rate, they are delayed.
const UNKNOWN_SESSION_RATE: Rate = Rate {
    tokens: 1,
    period_ms: 1_000,
    burst: 5,
};
/// The maximum delay of a throttled response. It is short, because clients time out after one poll
/// window.
const THROTTLE_MS_MAX: u64 = 5_000;

impl LongPollSessions {
    #[must_use]
    pub fn new(core: &Arc<Core>, handlers: TaskTracker, open_sessions: Gauge) -> Self {
        let limits = &core.limits;
        // The pool must be large enough for the body of one request.
        let bytes = limits
            .longpoll_bodies_bytes_max
            .max(limits.longpoll_body_bytes_max);
        let sessions = limits.longpoll_sessions_max;
        Self {
            core: core.clone(),
            handlers,
            open_sessions,
            sessions: Mutex::default(),
            session_permits: FairSemaphore::with_fixed_quota(sessions - sessions / 4, sessions),
            body_memory: FairSemaphore::new(bytes),
            forwarded: ForwardedRequests::default(),
            unknown_session_limiter: RateLimitBuckets::new(UNKNOWN_SESSION_RATE),
        }
    }

    /// Reserves a session slot. Returns `None` if the tenant or the node is at its limit.
    #[must_use]
    pub fn try_reserve_session(&self, tenant: Tenant) -> Option<FairPermit<Tenant>> {
        self.session_permits.try_acquire(tenant, 1)
    }

    /// Grows a body's memory reservation. Small bodies need none.
    pub fn grow_reservation(
        &self,
        reservation: &mut Option<FairPermit<Tenant>>,
        tenant: Tenant,
        bytes: usize,
    ) -> Result<(), BodyMemoryExhausted> {
        match reservation {
            _ if bytes <= SMALL_BODY_BYTES => {}
            Some(reservation) => reservation
                .resize(bytes)
                .then_some(())
                .ok_or(BodyMemoryExhausted)?,
            None => {
                *reservation = Some(
                    self.body_memory
                        .try_acquire(tenant, bytes)
                        .ok_or(BodyMemoryExhausted)?,
                )
            }
        }
        Ok(())
    }

    /// Delays a "session gone" response if the client has exceeded `UNKNOWN_SESSION_RATE`.
    pub async fn throttle(&self, client_key: [u8; 32], environment: &Environment) {
        let started_ms = environment.monotonic_ms();
        while let Err(after_ms) = self
            .unknown_session_limiter
            .take(client_key, environment.monotonic_ms())
            && environment.monotonic_ms() - started_ms < THROTTLE_MS_MAX
        {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
        }
    }

    /// Finds the session for a token. Returns `None` if the request's mount or credential differs
    /// from the session's.
    #[must_use]
    pub fn find(
        &self,
        token: &LongpollToken,
        mount: Mount,
        credential_hash: Option<SecretHash>,
    ) -> Option<Arc<PollSession>> {
        let session = self.sessions.lock().get(&token.id()).cloned()?;
        let is_match = session.response_number(token).is_some()
            && session.socket.mount == mount
            && credential_hash
                .is_none_or(|credential_hash| credential_hash == session.credential_hash);
        is_match.then_some(session)
    }

    /// Opens a session and spawns the task that runs it.
    #[must_use]
    pub fn open(self: &Arc<Self>, new_session: NewPollSession) -> Arc<PollSession> {
        let buffer = Arc::new(SharedPollBuffer::default());
        let limits = &*self.core.limits;
        let sink = Sink::new(PollTransport(buffer.clone()), SinkLimits::from(limits));
        let socket = PhoenixSocket::start((new_session.build_parts)(sink));

        let window_ms = limits
            .longpoll_window_ms
            .min(limits.socket_idle_timeout_ms / 2);
        let environment = &self.core.environment;
        self.open_sessions.inc();

        let cluster = &self.core.cluster;
        let token = LongpollToken::generate(environment.random());
        let token = if cluster.is_alone() {
            token
        } else {
            token.with_node(cluster.me().name.clone())
        };

        let session = Arc::new(PollSession {
            token,
            credential_hash: new_session.credential_hash,
            lifetime: Mutex::new(SessionLifetime::new(window_ms, environment.monotonic_ms())),
            window: Duration::from_millis(window_ms),
            socket,
            buffer,
            receipts: Mutex::default(),
            post_lock: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            is_finished: AtomicBool::new(false),
            open_sessions: self.open_sessions.clone(),
            _session_permit: new_session.session_permit,
        });

        self.sessions
            .lock()
            .insert(session.token.id(), session.clone());
        muster_platform::spawn(run_session(self.clone(), session.clone()));
        session
    }
}

/// The memory budget for request bodies is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyMemoryExhausted;

/// Parameters of a new session.
pub struct NewPollSession {
    /// Builds the socket's parts around its sink.
    pub build_parts: Box<dyn FnOnce(Arc<Sink>) -> SocketParts + Send>,
    /// The hash of the credential that opens the session.
    pub credential_hash: SecretHash,
    /// Counts against the session limit.
    pub session_permit: FairPermit<Tenant>,
}

/// The server side of one long-poll client.
pub struct PollSession {
    /// The session's first token, from which the later tokens are derived.
    token: LongpollToken,
    credential_hash: SecretHash,
    socket: Arc<PhoenixSocket>,
    buffer: Arc<SharedPollBuffer>,
    /// Tracks the newest GET and when the session expires. It is locked while messages are
    /// collected, so that only the newest GET receives them.
    lifetime: Mutex<SessionLifetime>,
    window: Duration,
    receipts: Mutex<PollReceipts>,
    /// Ensures that only one POST is handled at a time.
    post_lock: tokio::sync::Mutex<()>,
    /// Notified when output is queued or collected, or the session ends.
    changed: Notify,
    /// Whether the socket is finished. Earlier output may still be queued.
    is_finished: AtomicBool,
    open_sessions: Gauge,
    _session_permit: FairPermit<Tenant>,
}

impl Drop for PollSession {
    fn drop(&mut self) {
        self.open_sessions.dec();
    }
}

/// The buffer into which a GET flushes the session's output.
#[derive(Default)]
struct SharedPollBuffer(Mutex<PollBuffer>);

#[derive(Default)]
struct PollBuffer {
    outbox: Outbox,
    /// How many more bytes the socket may write into this buffer. This is zero except while a GET
    /// is collecting messages.
    writable_bytes: usize,
}

/// The sink's transport, which writes into the poll buffer.
struct PollTransport(Arc<SharedPollBuffer>);

impl SinkTransport for PollTransport {
    fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut buffer = self.0.0.lock();
        let mut written = 0;
        for part in parts {
            let taken = part.len().min(buffer.writable_bytes);
            buffer.outbox.push(&part[..taken]);
            buffer.writable_bytes -= taken;
            written += taken;
        }

        if written == 0 {
            Err(io::ErrorKind::WouldBlock.into())
        } else {
            Ok(written)
        }
    }
}

/// The result of one attempt to collect messages for a GET.
enum PollOutcome {
    /// The body of a response with messages.
    Messages(Vec<u8>),
    NoMessagesYet,
    /// A newer GET has taken over, or the session has ended.
    Finished,
}

/// A GET in progress. Dropping it records that the GET has ended.
struct PendingPoll<'a> {
    session: &'a PollSession,
    poll: longpoll::PollId,
}

impl Drop for PendingPoll<'_> {
    fn drop(&mut self) {
        let now_ms = self.session.now_ms();
        self.session.lifetime.lock().end_poll(self.poll, now_ms);
    }
}

impl PollSession {
    fn now_ms(&self) -> u64 {
        self.socket.core.environment.monotonic_ms()
    }

    fn response_number(&self, token: &LongpollToken) -> Option<u32> {
        let last_sent = self.receipts.lock().last_sent();
        self.token.response_number(token, last_sent)
    }

    /// The body of the first response, which carries the session token.
    #[must_use]
    pub fn first_response(&self) -> Vec<u8> {
        // In the Phoenix protocol, the status 410 (`Gone`) together with a token opens a session.
        PollResponse::new(0).finish(LongpollStatus::Gone, &self.token)
    }

    /// Waits up to one window for messages. Returns the response body, or `None` if the session has
    /// ended.
    pub async fn poll(&self, token: &LongpollToken) -> Option<Vec<u8>> {
        let number = self.response_number(token)?;
        let receipt = self.receipts.lock().record_poll(number);
        if receipt.is_err() {
            self.end(false);
            return None;
        }

        if self.socket.sink().is_closed() {
            self.end(true);
            if !self.buffer.0.lock().outbox.has_message() {
                return None;
            }
        }

        let pending_poll = PendingPoll {
            session: self,
            poll: self.lifetime.lock().begin_poll(),
        };

        // Wake any earlier GET, which is now superseded.
        self.changed.notify_waiters();
        self.socket.on_bytes_received();
        self.answer_ping();

        let window = tokio::time::sleep(self.window);
        tokio::pin!(window);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            match self.collect_messages(pending_poll.poll) {
                PollOutcome::Messages(body) => return Some(body),
                PollOutcome::Finished => break,
                PollOutcome::NoMessagesYet => {}
            }

            tokio::select! {
                () = changed => {}
                () = &mut window => break,
            }
        }

        self.socket.on_bytes_received();
        let token = self.token.for_response(number);
        Some(PollResponse::new(0).finish(LongpollStatus::NoMessages, &token))
    }

    /// Answers the newest ping on the client's behalf, once the client has received all output that
    /// was written before the ping.
    fn answer_ping(&self) {
        let pong = self.receipts.lock().take_pong();
        if let Some(pong) = pong {
            self.socket
                .liveness()
                .handle_pong(self.socket.sink(), &pong);
        }
    }

    /// Records a response and its pings, and returns the token to send with the response.
    fn record_response(&self, response: &mut PollResponse) -> LongpollToken {
        // A new token lets the client prove that a response has arrived. No response needs that
        // proof before the client's first join, so the token stays the same until then.
        let is_numbering = self.receipts.lock().last_sent() > 0;
        let needs_receipt =
            !response.is_empty() && (is_numbering || !self.socket.describe().topics.is_empty());

        let mut receipts = self.receipts.lock();
        if needs_receipt {
            receipts.record_response();
        }
        if let Some(ping) = response.ping_within.take().or(response.ping_before.take()) {
            receipts.record_ping(ping);
        }
        self.token.for_response(receipts.last_sent())
    }

    /// Collects as many queued messages as fit in one response.
    fn collect_messages(&self, poll: longpoll::PollId) -> PollOutcome {
        let lifetime = self.lifetime.lock();
        if !lifetime.is_newest(poll) {
            return PollOutcome::Finished;
        }

        let mut response = PollResponse::new(self.socket.core.limits.longpoll_answer_bytes_max);
        loop {
            let mut buffer = self.buffer.0.lock();
            // A message larger than the response limit is sent alone.
            buffer.writable_bytes = response
                .remaining_capacity()
                .saturating_sub(buffer.outbox.len())
                .max(buffer.outbox.missing_bytes());

            drop(buffer);
            let flushed = self.socket.sink().flush();
            let mut buffer = self.buffer.0.lock();
            buffer.writable_bytes = 0;
            buffer.outbox.fill(&mut response);

            // Flush again if the response is still empty and more output is queued. The last flush
            // may have written only part of a message.
            if !response.is_empty() || !matches!(flushed, Ok(FlushOutcome::Blocked)) {
                break;
            }
        }

        let token = self.record_response(&mut response);
        drop(lifetime);
        self.answer_ping();

        if !response.is_empty() {
            // Wake any POST blocked by backpressure.
            self.changed.notify_waiters();
            return PollOutcome::Messages(response.finish(LongpollStatus::Ok, &token));
        }

        if self.socket.sink().is_closed() {
            PollOutcome::Finished
        } else {
            PollOutcome::NoMessagesYet
        }
    }

    /// Ends the socket. If `keep_output` is true, queued output is kept for a last GET.
    fn end(&self, keep_output: bool) {
        let lifetime = self.lifetime.lock();
        if !self.is_finished.swap(true, Ordering::AcqRel) {
            if keep_output {
                self.buffer.0.lock().writable_bytes = usize::MAX;
                // The flush fails only if the socket is already dead, in which case it has no
                // output left.
                let _ = self.socket.sink().flush();
                self.buffer.0.lock().writable_bytes = 0;
            }
            self.socket.finish();
        }

        drop(lifetime);
        self.changed.notify_waiters();
    }
}

/// Wakes pending requests when there is output. Ends the session when its socket closes or its
/// client stops polling.
async fn run_session(polls: Arc<LongPollSessions>, session: Arc<PollSession>) {
    let mut left_ms = session.lifetime.lock().remaining_ms(session.now_ms());
    let closed = loop {
        let closed = poll_fn(|context| {
            let sink = session.socket.sink();
            // `poll_work` registers this task's waker with the sink (the socket's output queue), so
            // that new output wakes this task. The result is ignored, because this task does not
            // send the output. It only notifies the waiting GET requests, which collect the output.
            let _ = sink.poll_work(context);
            session.changed.notify_waiters();
            if sink.is_closed() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });

        tokio::select! {
            () = closed => break true,
            () = tokio::time::sleep(Duration::from_millis(left_ms)) => {}
        }
        left_ms = session.lifetime.lock().remaining_ms(session.now_ms());
        if left_ms == 0 {
            break false;
        }
    };

    session.end(closed);
    if session.buffer.0.lock().outbox.has_message() {
        tokio::time::sleep(LINGER).await;
    }
    polls.sessions.lock().remove(&session.token.id());
}
