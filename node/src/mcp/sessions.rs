//! Tracks MCP sessions: which agent owns each session, when the session expires, and whether its
//! agent is shown as online.
//!
//! An agent is shown as online while its session has an open event stream. Without a stream, the
//! agent stays online after each request for the same time as the idle timeout of a WebSocket. The
//! session itself remains usable for longer (`limits.mcp_session_idle_ms`).
//!
//! If the server process that created a session has exited, this node can recreate the session
//! under its old id. This is called adopting the session.
//!
//! The `rmcp` crate has its own session ids, which differ from the ids that clients see.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::request::Parts;
use muster_actors::connections::{ClientConnection, ConnectionDescription, ConnectionRegistration};
use muster_actors::presence::online::OnlineGuard;
use muster_actors::runtime::span;
use muster_platform::cache::Cache;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use rmcp::transport::streamable_http_server::session::SessionId;
use rmcp::transport::streamable_http_server::session::local::LocalSessionManager;
use rmcp::transport::streamable_http_server::{RestoreOutcome, SessionManager};
use tokio::sync::OnceCell;

use super::resuming::{McpSessionIds, extract_rmcp_id, synthetic_initialize};
use super::sessionless_presence::{SessionlessPresence, mark_online};
use super::tools::AgentTools;
use super::{VERSION_HEADER, legacy};
use crate::app::App;
use crate::auth::Caller;

/// The maximum number of entries in `ended_adopted_ids`.
const ENDED_MAX: usize = 16_384;
/// The version assumed for a client that sends none, as Streamable HTTP requires.
const VERSION_DEFAULT: &str = "2025-03-26";

/// A session, which keeps its agent online while it has an open event stream or a recent request.
pub(super) struct McpSession {
    app: Arc<App>,
    /// The owner. No other agent can use the session, even with a valid credential.
    pub agent: AgentId,
    online_guard: Mutex<Option<OnlineGuard>>,
    /// Whether the session's credential was revoked or has expired, or its agent was stopped.
    ended: AtomicBool,
    /// The number of open event streams.
    open_streams: AtomicUsize,
    last_seen_ms: AtomicU64,
    registered: OnceLock<ConnectionRegistration>,
}

impl ClientConnection for McpSession {
    fn describe(&self) -> ConnectionDescription {
        ConnectionDescription::new("mcp")
    }

    fn end(&self, _code: CloseCode, _reason: &str) {
        self.ended.store(true, Ordering::Release);
        drop(self.online_guard.lock().take());
    }
}

impl McpSession {
    /// Opens a session, or returns `None` if the caller does not act as an agent. Pass
    /// `is_already_online` if the transport keeps the agent online.
    pub async fn open(
        app: &Arc<App>,
        caller: &Caller,
        is_already_online: bool,
    ) -> Option<Arc<Self>> {
        let session = Arc::new(Self {
            app: app.clone(),
            agent: caller.principal.agent?,
            online_guard: Mutex::default(),
            ended: AtomicBool::new(false),
            open_streams: AtomicUsize::new(0),
            last_seen_ms: AtomicU64::new(app.core.environment.monotonic_ms()),
            registered: OnceLock::new(),
        });

        app.metrics.mcp_sessions.inc();
        if !is_already_online {
            session.bring_online().await;
        }

        let weak: Weak<Self> = Arc::downgrade(&session);
        let _ = session
            .registered
            .set(app.core.connections.register(&caller.principal, weak));
        Some(session)
    }

    /// Records activity and brings the agent back online if needed.
    async fn record_activity(&self) {
        self.last_seen_ms
            .store(self.app.core.environment.monotonic_ms(), Ordering::Relaxed);
        if self.online_guard.lock().is_none() {
            self.bring_online().await;
        }
    }

    async fn bring_online(&self) {
        let Some(online_guard) = mark_online(&self.app, self.agent).await else {
            return;
        };
        let mut guard_slot = self.online_guard.lock();
        if guard_slot.is_none() && !self.ended.load(Ordering::Acquire) {
            *guard_slot = Some(online_guard);
        }
    }

    /// Counts an open event stream until the guard is dropped.
    pub fn open_stream(self: &Arc<Self>) -> McpStreamGuard {
        self.open_streams.fetch_add(1, Ordering::Relaxed);
        McpStreamGuard(self.clone())
    }

    fn idle_ms(&self, now_ms: u64) -> u64 {
        if self.open_streams.load(Ordering::Relaxed) > 0 {
            return 0;
        }
        now_ms.saturating_sub(self.last_seen_ms.load(Ordering::Relaxed))
    }
}

impl Drop for McpSession {
    fn drop(&mut self) {
        self.app.metrics.mcp_sessions.dec();
    }
}

pub(super) struct McpStreamGuard(Arc<McpSession>);

impl Drop for McpStreamGuard {
    fn drop(&mut self) {
        let now_ms = self.0.app.core.environment.monotonic_ms();
        self.0.last_seen_ms.store(now_ms, Ordering::Relaxed);
        self.0.open_streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Passes a new session from the `initialize` handler to the HTTP code that called the handler. The
/// handler creates the session, but never sees the id that `rmcp` assigns to it. The HTTP code does
/// see that id, and registers the session under it.
#[derive(Clone, Default)]
pub(super) struct NewSessionSlot(pub Arc<OnceLock<Arc<McpSession>>>);

/// A session being adopted, shared by all requests that wait for it.
type PendingAdoption = Arc<OnceCell<Option<Arc<McpSession>>>>;

/// The sessions of Streamable HTTP, by id.
pub(super) struct McpSessions {
    app: Arc<App>,
    manager: Arc<LocalSessionManager>,
    ids: McpSessionIds,
    live: Mutex<HashMap<String, Arc<McpSession>>>,
    /// Sessions of earlier processes that are being adopted.
    pending_adoptions: Mutex<HashMap<String, PendingAdoption>>,
    /// The ids of sessions that this node took over from an exited process, and that have since
    /// ended. The ids are remembered so that a request cannot bring those sessions back.
    ended_adopted_ids: Cache<String, ()>,
    pub sessionless_presence: SessionlessPresence,
}

impl McpSessions {
    /// Creates the table, and spawns the task that expires idle sessions until shutdown.
    pub fn new(app: Arc<App>, manager: Arc<LocalSessionManager>) -> Arc<Self> {
        let closing = app.closing.child_token();
        let sessionless_presence = SessionlessPresence::new(app.clone());
        let ids = McpSessionIds::new(app.core.cluster.clone(), &app.core.environment);
        let sessions = Arc::new(Self {
            app,
            manager,
            ids,
            live: Mutex::default(),
            pending_adoptions: Mutex::default(),
            ended_adopted_ids: Cache::new(ENDED_MAX),
            sessionless_presence,
        });

        let task_sessions = sessions.clone();
        muster_platform::spawn(async move {
            let mut timer = tokio::time::interval(Duration::from_secs(1));
            while closing.run_until_cancelled(timer.tick()).await.is_some() {
                task_sessions.expire_idle().await;
                task_sessions.sessionless_presence.expire_idle();
            }
        });
        sessions
    }

    /// Registers a new session under its rmcp id, and returns the id that the client gets.
    pub fn register(&self, rmcp_id: &str, new_session: &NewSessionSlot) -> Option<String> {
        let session = new_session.0.get()?;
        let id = self.ids.public_id(rmcp_id, session.agent);
        self.live.lock().insert(id.clone(), session.clone());
        Some(id)
    }

    /// Finds the caller's live session, or adopts one from a process that has exited.
    ///
    /// Fails with `not_found`, or with `limit_reached` if adopting the session would exceed the
    /// caller's limit of open streams.
    pub async fn find(
        self: &Arc<Self>,
        id: &str,
        caller: &Caller,
        request: &Request<Bytes>,
    ) -> Result<Arc<McpSession>, Refusal> {
        let live_session = self.live.lock().get(id).cloned();
        let session = match live_session {
            Some(session) => session,
            None => self.adopt(id, caller, request).await?,
        };
        if Some(session.agent) != caller.principal.agent || session.ended.load(Ordering::Acquire) {
            return Err(ErrorCode::NotFound.into());
        }
        session.record_activity().await;
        Ok(session)
    }

    async fn adopt(
        self: &Arc<Self>,
        id: &str,
        caller: &Caller,
        request: &Request<Bytes>,
    ) -> Result<Arc<McpSession>, Refusal> {
        let can_adopt = caller
            .principal
            .agent
            .is_some_and(|agent| self.ids.can_adopt(id, agent));
        if !can_adopt {
            return Err(ErrorCode::NotFound.into());
        }

        self.app
            .core
            .cluster_usage
            .may_open_stream(&caller.principal)?;
        let sessions = self.clone();
        let id = id.to_owned();
        let head = request.clone().into_parts().0;

        // The adoption runs in its own task, so that a disconnect cannot leave a half-initialised
        // session.
        let adoption_task = span::spawn(async move {
            let adoption = sessions
                .pending_adoptions
                .lock()
                .entry(id.clone())
                .or_default()
                .clone();
            let session = adoption
                .get_or_init(|| sessions.recreate(&id, head))
                .await
                .clone();
            sessions.pending_adoptions.lock().remove(&id);
            session
        });

        adoption_task
            .await
            .ok()
            .flatten()
            .ok_or_else(|| ErrorCode::NotFound.into())
    }

    /// Recreates a session under its old id, as if the client had sent `initialize`.
    async fn recreate(&self, id: &str, mut head: Parts) -> Option<Arc<McpSession>> {
        if let Some(session) = self.live.lock().get(id) {
            return Some(session.clone());
        }
        if self.ended_adopted_ids.get(id).is_some() {
            return None;
        }

        let inner: SessionId = extract_rmcp_id(id)?.into();
        let version = head
            .headers
            .get(VERSION_HEADER)
            .and_then(|version| version.to_str().ok());
        let version = version.unwrap_or(VERSION_DEFAULT).to_owned();
        let new_session = NewSessionSlot::default();
        head.extensions.insert(new_session.clone());

        let initialize = synthetic_initialize(&version, head)?;
        let RestoreOutcome::Restored(transport) =
            self.manager.restore_session(inner.clone()).await.ok()?
        else {
            return None;
        };

        legacy::spawn_session(
            AgentTools::new(self.app.clone(), false),
            transport,
            self.app.closing.child_token(),
        );
        let initialize_result = self.manager.initialize_session(&inner, initialize).await;
        let session = match new_session.0.get() {
            Some(session) if initialize_result.is_ok() => session,
            _ => {
                self.close(id).await;
                return None;
            }
        };

        self.live.lock().insert(id.to_owned(), session.clone());
        Some(session.clone())
    }

    pub async fn close(&self, id: &str) {
        if !self.ids.is_issued_here(id) {
            // Mark the id as ended before removing the session from `live`. Otherwise a concurrent
            // request could adopt the session again in between.
            self.ended_adopted_ids.insert(id.to_owned(), ());
        }
        self.live.lock().remove(id);
        let Some(inner) = extract_rmcp_id(id) else {
            return;
        };
        if let Err(error) = self.manager.close_session(&inner.into()).await {
            tracing::debug!(%error, "an MCP session did not close cleanly");
        }
    }

    /// Applies two idle timeouts. After the idle timeout of a WebSocket, a session stops keeping
    /// its agent online. After `limits.mcp_session_idle_ms`, the session is closed. A session is
    /// also closed if its credential is no longer valid.
    async fn expire_idle(&self) {
        let limits = &self.app.config.limits;
        let now_ms = self.app.core.environment.monotonic_ms();
        let mut expired_ids = Vec::new();
        for (id, session) in self.live.lock().iter() {
            let idle_ms = session.idle_ms(now_ms);
            if session.ended.load(Ordering::Acquire) || idle_ms >= limits.mcp_session_idle_ms {
                expired_ids.push(id.clone());
            } else if idle_ms >= limits.socket_idle_timeout_ms {
                drop(session.online_guard.lock().take());
            }
        }

        for id in expired_ids {
            self.close(&id).await;
        }
    }
}
