//! MCP sessions: ownership, expiry, and their effect on presence.
//!
//! A session keeps its agent online while it has an event stream open or had a request within a socket's idle timeout.
//! The session itself lasts longer (`limits.mcp_session_idle_ms`). Sessionless requests and HTTP+SSE streams count only
//! under the agent's own key: a user acting in its name does not show that it is running.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::request::Parts;
use muster_actors::connections::{Connection, Description, Registered};
use muster_actors::presence::online::OnlineGuard;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use rmcp::transport::streamable_http_server::session::SessionId;
use rmcp::transport::streamable_http_server::session::local::LocalSessionManager;
use rmcp::transport::streamable_http_server::{RestoreOutcome, SessionManager};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::resuming::{Ids, inner, opening};
use super::sessionless_presence::{SessionlessPresence, appear};
use super::tools::AgentTools;
use super::{VERSION, legacy};
use crate::app::App;
use crate::auth::Caller;

/// Ids of earlier processes whose sessions ended here that are remembered; of more, the oldest are forgotten.
const ENDED_MAX: usize = 16_384;
/// Version of who names none (Streamable HTTP, 2025-06-18).
const VERSION_DEFAULT: &str = "2025-03-26";

/// A session. Its agent is online by it as long as it has an event stream open, or was heard of lately.
pub(super) struct Session {
    app: Arc<App>,
    /// Whose it is: nobody else uses it, even with a valid credential of their own.
    pub agent: AgentId,
    appearance: Mutex<Option<OnlineGuard>>,
    /// Whether its credential or its agent was ended.
    ended: AtomicBool,
    /// Event streams that are open.
    streams: AtomicUsize,
    heard_at_ms: AtomicU64,
    registered: OnceLock<Registered>,
}

impl Connection for Session {
    fn describe(&self) -> Description {
        Description::of("mcp")
    }

    fn end(&self, _code: CloseCode, _reason: &str) {
        self.ended.store(true, Ordering::Release);
        drop(self.appearance.lock().take());
    }
}

impl Session {
    /// Of a caller that acts as an agent. `is_shown`: the agent is online by what the session goes over.
    pub async fn open(app: &Arc<App>, caller: &Caller, is_shown: bool) -> Option<Arc<Self>> {
        let session = Arc::new(Self {
            app: app.clone(),
            agent: caller.principal.agent?,
            appearance: Mutex::default(),
            ended: AtomicBool::new(false),
            streams: AtomicUsize::new(0),
            heard_at_ms: AtomicU64::new(app.core.environment.monotonic_ms()),
            registered: OnceLock::new(),
        });
        app.metrics.mcp_sessions.inc();
        if !is_shown {
            session.appear().await;
        }
        let weak: Weak<Self> = Arc::downgrade(&session);
        let _once = session.registered.set(app.core.connections.register(&caller.principal, weak));
        Some(session)
    }

    /// Notes a sign of life.
    async fn heard(&self) {
        self.heard_at_ms.store(self.app.core.environment.monotonic_ms(), Ordering::Relaxed);
        if self.appearance.lock().is_none() {
            self.appear().await;
        }
    }

    async fn appear(&self) {
        let Some(appearance) = appear(&self.app, self.agent).await else { return };
        let mut place = self.appearance.lock();
        if place.is_none() && !self.ended.load(Ordering::Acquire) {
            *place = Some(appearance);
        }
    }

    /// Counts an event stream as long as what this gives is held.
    pub fn open_stream(self: &Arc<Self>) -> OpenStream {
        self.streams.fetch_add(1, Ordering::Relaxed);
        OpenStream(self.clone())
    }

    fn silent_ms(&self, now_ms: u64) -> u64 {
        if self.streams.load(Ordering::Relaxed) > 0 {
            return 0;
        }
        now_ms.saturating_sub(self.heard_at_ms.load(Ordering::Relaxed))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.app.metrics.mcp_sessions.dec();
    }
}

pub(super) struct OpenStream(Arc<Session>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        let now_ms = self.0.app.core.environment.monotonic_ms();
        self.0.heard_at_ms.store(now_ms, Ordering::Relaxed);
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Where the handler of `initialize` leaves the session, for whoever learns its id.
#[derive(Clone, Default)]
pub(super) struct Opened(pub Arc<OnceLock<Arc<Session>>>);

/// A session on its way, for all requests that wait for it.
type Beginning = Arc<OnceCell<Option<Arc<Session>>>>;

/// The sessions of Streamable HTTP, by id.
pub(super) struct Sessions {
    app: Arc<App>,
    manager: Arc<LocalSessionManager>,
    ids: Ids,
    live: Mutex<HashMap<String, Arc<Session>>>,
    /// Those of earlier processes that are taken up right now.
    beginning: Mutex<HashMap<String, Beginning>>,
    /// Those of earlier processes that have ended here.
    ended: Mutex<VecDeque<String>>,
    /// Who is there without one.
    pub signs: SessionlessPresence,
}

impl Sessions {
    /// None yet. They are looked after until the node closes.
    pub fn new(app: Arc<App>, manager: Arc<LocalSessionManager>) -> Arc<Self> {
        let closing = app.closing.child_token();
        let signs = SessionlessPresence::new(app.clone());
        let ids = Ids::new(app.core.cluster.clone(), &app.core.environment);
        let sessions = Arc::new(Self {
            app,
            manager,
            ids,
            live: Mutex::default(),
            beginning: Mutex::default(),
            ended: Mutex::default(),
            signs,
        });
        let looked_after = sessions.clone();
        tokio::spawn(async move {
            let mut timer = tokio::time::interval(Duration::from_secs(1));
            while closing.run_until_cancelled(timer.tick()).await.is_some() {
                looked_after.expire_idle().await;
                looked_after.signs.expire_idle();
            }
        });
        sessions
    }

    /// Keeps a session that has the library's id `inner`; gives the id under which it is found.
    pub fn keep(&self, inner: &str, opened: &Opened) -> Option<String> {
        let session = opened.0.get()?;
        let id = self.ids.of(inner, session.agent);
        self.live.lock().insert(id.clone(), session.clone());
        Some(id)
    }

    /// The session of that id, if it is the caller's and lives, or was left by a process that is no more.
    ///
    /// # Errors
    /// `not_found`: there is none; `limit_reached`: it would be one too many.
    pub async fn find(
        self: &Arc<Self>,
        id: &str,
        caller: &Caller,
        request: &Request<Bytes>,
    ) -> Result<Arc<Session>, Refusal> {
        let known = self.live.lock().get(id).cloned();
        let session = match known {
            Some(session) => session,
            None => self.take_up(id, caller, request).await?,
        };
        if Some(session.agent) != caller.principal.agent || session.ended.load(Ordering::Acquire) {
            return Err(ErrorCode::NotFound.into());
        }
        session.heard().await;
        Ok(session)
    }

    async fn take_up(
        self: &Arc<Self>,
        id: &str,
        caller: &Caller,
        request: &Request<Bytes>,
    ) -> Result<Arc<Session>, Refusal> {
        let is_left = caller.principal.agent.is_some_and(|agent| self.ids.is_left(id, agent));
        if !is_left {
            return Err(ErrorCode::NotFound.into());
        }
        let open = self.app.core.connections.count(caller.principal.credential).streams;
        if open >= self.app.config.limits.streams_per_credential_max {
            return Err(ErrorCode::LimitReached.into());
        }
        let (sessions, id, head) = (self.clone(), id.to_owned(), request.clone().into_parts().0);
        // In a task of its own: a client that hangs up leaves no half of a session.
        let taken = tokio::spawn(async move {
            let beginning = sessions.beginning.lock().entry(id.clone()).or_default().clone();
            let session = beginning.get_or_init(|| sessions.begin_again(&id, head)).await.clone();
            sessions.beginning.lock().remove(&id);
            session
        });
        taken.await.ok().flatten().ok_or_else(|| ErrorCode::NotFound.into())
    }

    /// Begins a session under the id that it had, as if its client had sent `initialize`.
    async fn begin_again(&self, id: &str, mut head: Parts) -> Option<Arc<Session>> {
        if let Some(session) = self.live.lock().get(id) {
            return Some(session.clone());
        }
        if self.ended.lock().iter().any(|ended| ended == id) {
            return None;
        }
        let inner: SessionId = inner(id)?.into();
        let version = head.headers.get(VERSION).and_then(|version| version.to_str().ok());
        let version = version.unwrap_or(VERSION_DEFAULT).to_owned();
        let opened = Opened::default();
        head.extensions.insert(opened.clone());
        let opening = opening(&version, head)?;
        let RestoreOutcome::Restored(transport) = self.manager.restore_session(inner.clone()).await.ok()?
        else {
            return None;
        };
        legacy::spawn(AgentTools::new(self.app.clone(), false), transport, self.app.closing.child_token());
        let begun = self.manager.initialize_session(&inner, opening).await;
        let Some(session) = opened.0.get().filter(|_| begun.is_ok()) else {
            self.close(id).await;
            return None;
        };
        self.live.lock().insert(id.to_owned(), session.clone());
        Some(session.clone())
    }

    pub async fn close(&self, id: &str) {
        if !self.ids.is_own(id) {
            // Before it is gone: else a request could take it up again.
            let mut ended = self.ended.lock();
            ended.push_back(id.to_owned());
            if ended.len() > ENDED_MAX {
                ended.pop_front();
            }
        }
        self.live.lock().remove(id);
        let Some(inner) = inner(id) else { return };
        if let Err(error) = self.manager.close_session(&inner.into()).await {
            tracing::debug!(%error, "an MCP session did not close cleanly");
        }
    }

    /// Ends sessions that expired or lost their credential, and takes agents offline after a socket's idle timeout.
    async fn expire_idle(&self) {
        let limits = &self.app.config.limits;
        let now_ms = self.app.core.environment.monotonic_ms();
        let mut over = Vec::new();
        for (id, session) in self.live.lock().iter() {
            let silent_ms = session.silent_ms(now_ms);
            if session.ended.load(Ordering::Acquire) || silent_ms >= limits.mcp_session_idle_ms {
                over.push(id.clone());
            } else if silent_ms >= limits.socket_idle_timeout_ms {
                drop(session.appearance.lock().take());
            }
        }
        for id in over {
            self.close(&id).await;
        }
    }
}

/// Ends an event stream from outside.
pub(super) struct StreamEnd {
    pub token: CancellationToken,
    _registered: Registered,
    _ender: Arc<Ender>,
    _open: Option<OpenStream>,
}

struct Ender(CancellationToken);

impl Connection for Ender {
    fn describe(&self) -> Description {
        Description::of("mcp")
    }

    fn end(&self, _code: CloseCode, _reason: &str) {
        self.0.cancel();
    }
}

impl StreamEnd {
    /// For a stream of a principal, and of a session if it has one.
    pub fn new(app: &App, principal: &Principal, session: Option<&Arc<Session>>) -> Self {
        let token = app.closing.child_token();
        let ender = Arc::new(Ender(token.clone()));
        let weak: Weak<Ender> = Arc::downgrade(&ender);
        let registered = app.core.connections.register(principal, weak);
        Self { token, _registered: registered, _ender: ender, _open: session.map(Session::open_stream) }
    }
}
