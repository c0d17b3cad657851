//! Long-poll sessions. A session runs the same [`Socket`] as a WebSocket does, but its transport is
//! a series of HTTP requests. Each GET waits for output for at most one poll window
//! (`limits.longpoll_window_ms`).
//!
//! Output waits as frames in the socket's sink (its bounded output queue) until a GET collects it.
//! Fan-out, backpressure, slow readers and overload therefore work as for any other socket.
//!
//! Delivery is at most once. Confirming receipt would need a new token with each response, and a
//! client that kept its first token would then get everything again forever. The npm clients start
//! a new session after any failed GET anyway, and streams resume by sequence number. A GET that is
//! abandoned before its response consumes nothing.
//!
//! A session ends after one and a half windows without a GET, or on anything that would close a
//! WebSocket. A waiting GET then returns at once. Remaining output is kept for two seconds for a
//! last GET, and after that the status is 410.

pub mod forwarding;
mod post;

use std::collections::HashMap;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use muster_actors::connections::handler::SocketHandler;
use muster_actors::egress::sink::Flushed;
use muster_actors::egress::{Sink, SinkLimits, Transport};
use muster_actors::phoenix::socket::{Socket, SocketParts};
use muster_actors::ports::environment::Environment;
use muster_actors::runtime;
use muster_actors::runtime::rate_limits::Buckets;
use muster_actors::runtime::shares::{Share, Shares};
use muster_actors::services::Core;
use muster_protocol::agents::account::SecretHash;
use muster_protocol::limits::Tenant;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::wire::phoenix::longpoll;
use muster_protocol::wire::phoenix::longpoll::{
    Answer, Lifetime, Outbox, SessionId, Status, Token,
};
use muster_protocol::wire::topic::Mount;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use self::forwarding::ForwardedRequests;
pub use self::post::Taken;

/// Bodies up to this size need no memory reservation.
const SMALL_BODY_BYTES: usize = 4 * 1024;
/// How long an ended session keeps its undelivered output.
const LINGER: Duration = Duration::from_secs(2);

/// The long-poll sessions of this node, and their shared limits.
pub struct LongPolls {
    core: Arc<Core>,
    /// Requests that other nodes forward run here, so that a drain waits for them.
    handlers: TaskTracker,
    open_sessions: Gauge,
    sessions: Mutex<HashMap<SessionId, Arc<Session>>>,
    places: Shares<Tenant>,
    bodies: Shares<Tenant>,
    across: ForwardedRequests,
    /// Rate limits for requests to unknown sessions, keyed by a hash that identifies the client.
    lost: Buckets<[u8; 32]>,
}

/// Rate of immediate "session gone" responses per client. Without it, a client whose requests keep
/// reaching the wrong node would retry in a tight loop.
const LOST: Rate = Rate {
    tokens: 1,
    period_ms: 1_000,
    burst: 5,
};
/// The maximum delay of a throttled response. It is short, because clients time out after one poll
/// window.
const SLOWED_MS_MAX: u64 = 5_000;

impl LongPolls {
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
            places: Shares::fixed(sessions - sessions / 4, sessions),
            bodies: Shares::new(bytes),
            across: ForwardedRequests::default(),
            lost: Buckets::new(LOST),
        }
    }

    /// Reserves a session slot. Returns `None` if the tenant or the node is at its limit.
    #[must_use]
    pub fn place(&self, tenant: Tenant) -> Option<Share<Tenant>> {
        self.places.try_take(tenant, 1)
    }

    /// Grows a body's memory reservation. Small bodies need none.
    pub fn grow(
        &self,
        reservation: &mut Option<Share<Tenant>>,
        tenant: Tenant,
        bytes: usize,
    ) -> Result<(), Full> {
        match reservation {
            _ if bytes <= SMALL_BODY_BYTES => {}
            Some(reservation) => reservation.resize(bytes).then_some(()).ok_or(Full)?,
            None => *reservation = Some(self.bodies.try_take(tenant, bytes).ok_or(Full)?),
        }
        Ok(())
    }

    /// Delays a "session gone" response if the client has exceeded `UNKNOWN_SESSION_RATE`.
    pub async fn slow_down(&self, client_key: [u8; 32], environment: &Environment) {
        let started_ms = environment.monotonic_ms();
        while let Err(after_ms) = self.lost.take(client_key, environment.monotonic_ms())
            && environment.monotonic_ms() - started_ms < SLOWED_MS_MAX
        {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
        }
    }

    /// Finds the session for a token. Returns `None` if the request's mount or credential differs
    /// from the session's.
    #[must_use]
    pub fn find(
        &self,
        token: &Token,
        mount: Mount,
        credential_hash: Option<SecretHash>,
    ) -> Option<Arc<Session>> {
        let session = self.sessions.lock().get(&token.id()).cloned()?;
        let is_match = session.token.matches(token)
            && session.socket.mount == mount
            && credential_hash.is_none_or(|credential_hash| credential_hash == session.opened_by);
        is_match.then_some(session)
    }

    /// Opens a session and spawns the task that runs it.
    #[must_use]
    pub fn open(self: &Arc<Self>, new_session: Opening) -> Arc<Session> {
        let buffer = Arc::new(WayOut::default());
        let limits = &*self.core.limits;
        let sink = Sink::new(Exit(buffer.clone()), SinkLimits::from(limits));
        let socket = Socket::start((new_session.parts)(sink));

        let window_ms = limits
            .longpoll_window_ms
            .min(limits.socket_idle_timeout_ms / 2);
        let environment = &self.core.environment;
        self.open_sessions.inc();

        let cluster = &self.core.cluster;
        let token = Token::generate(environment.random());
        let token = if cluster.is_alone() {
            token
        } else {
            token.at(cluster.me().name.clone())
        };

        let session = Arc::new(Session {
            token,
            opened_by: new_session.opened_by,
            lifetime: Mutex::new(Lifetime::new(window_ms, environment.monotonic_ms())),
            window: Duration::from_millis(window_ms),
            socket,
            way_out: buffer,
            ping: Mutex::default(),
            posting: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            over: AtomicBool::new(false),
            counted: self.open_sessions.clone(),
            _place: new_session.place,
        });

        self.sessions
            .lock()
            .insert(session.token.id(), session.clone());
        runtime::spawn(run_session(self.clone(), session.clone()));
        session
    }
}

/// The memory budget for request bodies is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

/// Parameters of a new session.
pub struct Opening {
    /// Builds the socket's parts around its sink.
    pub parts: Box<dyn FnOnce(Arc<Sink>) -> SocketParts + Send>,
    /// The hash of the credential that opens the session.
    pub opened_by: SecretHash,
    /// Counts against the session limit.
    pub place: Share<Tenant>,
}

/// The server side of one long-poll client.
pub struct Session {
    token: Token,
    opened_by: SecretHash,
    socket: Arc<Socket>,
    way_out: Arc<WayOut>,
    /// Locked while collecting messages, so that only the newest GET receives them.
    lifetime: Mutex<Lifetime>,
    window: Duration,
    /// The last ping that was written among the messages of a response. The next GET shows that the
    /// response arrived, and so counts as the pong.
    ping: Mutex<Option<Vec<u8>>>,
    /// Ensures that only one POST is handled at a time.
    posting: tokio::sync::Mutex<()>,
    /// Notified when output is queued or collected, or the session ends.
    changed: Notify,
    /// Whether the socket is finished. Earlier output may still be queued.
    over: AtomicBool,
    counted: Gauge,
    _place: Share<Tenant>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.counted.dec();
    }
}

/// The buffer into which a GET flushes the session's output.
#[derive(Default)]
struct WayOut(Mutex<Gate>);

#[derive(Default)]
struct Gate {
    outbox: Outbox,
    /// Bytes that may still be written; zero unless a GET is collecting.
    room: usize,
}

/// The sink's transport, which writes into the poll buffer.
struct Exit(Arc<WayOut>);

impl Transport for Exit {
    fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut buffer = self.0.0.lock();
        let mut written = 0;
        for part in parts {
            let taken = part.len().min(buffer.room);
            buffer.outbox.push(&part[..taken]);
            buffer.room -= taken;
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
    Messages(Answer),
    Nothing,
    /// A newer GET has taken over, or the session has ended.
    Never,
}

/// A GET in progress. Dropping it records that the GET has ended.
struct Waiting<'a> {
    session: &'a Session,
    poll: longpoll::Poll,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let now_ms = self.session.now_ms();
        self.session.lifetime.lock().end(self.poll, now_ms);
    }
}

impl Session {
    fn now_ms(&self) -> u64 {
        self.socket.core.environment.monotonic_ms()
    }

    /// The body of the first response, which carries the session token.
    #[must_use]
    pub fn begin(&self) -> Vec<u8> {
        Answer::new(0).finish(Status::Gone, &self.token)
    }

    /// Waits up to one window for messages. Returns the response body, or `None` if the session has
    /// ended.
    pub async fn poll(&self) -> Option<Vec<u8>> {
        if self.socket.sink().is_closed() {
            self.end(true);
            if !self.way_out.0.lock().outbox.has_message() {
                return None;
            }
        }

        let pending_poll = Waiting {
            session: self,
            poll: self.lifetime.lock().begin(),
        };

        // Wake any earlier GET, which is now superseded.
        self.changed.notify_waiters();
        self.socket.heard();
        let ping = self.ping.lock().take();
        if let Some(ping) = ping {
            self.socket.life().answered(self.socket.sink(), &ping);
        }

        let window = tokio::time::sleep(self.window);
        tokio::pin!(window);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            match self.take(pending_poll.poll) {
                PollOutcome::Messages(response) => {
                    return Some(response.finish(Status::Ok, &self.token));
                }
                PollOutcome::Never => break,
                PollOutcome::Nothing => {}
            }

            tokio::select! {
                () = changed => {}
                () = &mut window => break,
            }
        }

        self.socket.heard();
        Some(Answer::new(0).finish(Status::NoMessages, &self.token))
    }

    /// Collects as many queued messages as fit in one response.
    fn take(&self, poll: longpoll::Poll) -> PollOutcome {
        let lifetime = self.lifetime.lock();
        if !lifetime.is_newest(poll) {
            return PollOutcome::Never;
        }

        let mut response = Answer::new(self.socket.core.limits.longpoll_answer_bytes_max);
        loop {
            let mut buffer = self.way_out.0.lock();
            // A message larger than the response limit is sent alone.
            buffer.room = response
                .room()
                .saturating_sub(buffer.outbox.len())
                .max(buffer.outbox.missing());

            drop(buffer);
            let flushed = self.socket.sink().flush();
            let mut buffer = self.way_out.0.lock();
            buffer.room = 0;
            buffer.outbox.fill(&mut response);

            // The flush may have produced a partial message, or none.
            if !response.is_empty() || !matches!(flushed, Ok(Flushed::Blocked)) {
                break;
            }
        }

        drop(lifetime);
        if let Some(ping) = response.ping_before.take() {
            self.socket.life().answered(self.socket.sink(), &ping);
        }
        if let Some(ping) = response.ping_within.take() {
            *self.ping.lock() = Some(ping);
        }

        if !response.is_empty() {
            // Wake any POST blocked by backpressure.
            self.changed.notify_waiters();
            return PollOutcome::Messages(response);
        }

        if self.socket.sink().is_closed() {
            PollOutcome::Never
        } else {
            PollOutcome::Nothing
        }
    }

    /// Ends the socket. If `keep_output` is true, queued output is kept for a last GET.
    fn end(&self, keep_output: bool) {
        let lifetime = self.lifetime.lock();
        if !self.over.swap(true, Ordering::AcqRel) {
            if keep_output {
                self.way_out.0.lock().room = usize::MAX;
                // The flush fails only if the socket is already dead, in which case it has no
                // output left.
                let _ = self.socket.sink().flush();
                self.way_out.0.lock().room = 0;
            }
            self.socket.finish();
        }

        drop(lifetime);
        self.changed.notify_waiters();
    }
}

/// Wakes pending requests when there is output. Ends the session when its socket closes or its
/// client stops polling.
async fn run_session(polls: Arc<LongPolls>, session: Arc<Session>) {
    let mut left_ms = session.lifetime.lock().left_ms(session.now_ms());
    let closed = loop {
        let closed = poll_fn(|context| {
            let sink = session.socket.sink();
            // This call only registers the waker. Pending requests collect any output themselves.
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
        left_ms = session.lifetime.lock().left_ms(session.now_ms());
        if left_ms == 0 {
            break false;
        }
    };

    session.end(closed);
    if session.way_out.0.lock().outbox.has_message() {
        tokio::time::sleep(LINGER).await;
    }
    polls.sessions.lock().remove(&session.token.id());
}
