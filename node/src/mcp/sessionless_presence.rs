//! Shows agents as online when they use MCP without a session. Such an agent has no open
//! connection, so only its requests show that it is running. After each request, the agent stays
//! online for the same time as the idle timeout of a WebSocket.

use std::collections::HashMap;
use std::sync::Arc;

use muster_actors::presence::online::OnlineGuard;
use muster_protocol::agents::account::Principal;
use muster_protocol::agents::connection_role::ConnectionRole;
use muster_protocol::base::ids::{AgentId, CredentialId};
use parking_lot::Mutex;

use crate::app::App;

/// The maximum number of tracked credentials. Further credentials do not bring their agents online.
const TRACKED_CREDENTIALS_MAX: usize = 65_536;

/// Recently active agents, by credential.
pub(super) struct SessionlessPresence {
    app: Arc<App>,
    recent_activity: Mutex<HashMap<CredentialId, RecentActivity>>,
}

struct RecentActivity {
    principal: Principal,
    last_seen_ms: u64,
    /// Keeps the agent online. It is `None` while the agent's record is being read.
    online_guard: Option<OnlineGuard>,
}

/// Marks an agent as online until the guard is dropped. Returns `None` if the agent's record cannot
/// be read.
pub(super) async fn mark_online(app: &App, agent: AgentId) -> Option<OnlineGuard> {
    let core = &app.core;
    let changes = core.online.change_count();
    let record = core.agents.get(agent).await.ok()?;
    let online_guard =
        core.online
            .add_connection(Arc::new(record), false, ConnectionRole::Provider);

    // If any agent changed during the read, the record may be stale, so read it again.
    if core.online.change_count() != changes
        && let Ok(record) = core.agents.get(agent).await
    {
        core.online.apply_record(&Arc::new(record));
    }
    Some(online_guard)
}

/// Returns the agent that should be shown as online because of this request. Returns `None` unless
/// the request uses the agent's own credential. A user can send requests on behalf of an agent, but
/// those requests do not show that the agent is running.
pub(super) fn agent_to_mark_online(principal: &Principal) -> Option<AgentId> {
    if principal.user.is_some() {
        return None;
    }
    principal.agent
}

impl SessionlessPresence {
    pub fn new(app: Arc<App>) -> Self {
        Self {
            app,
            recent_activity: Mutex::default(),
        }
    }

    /// Records a request, and brings the principal's agent online if needed.
    pub async fn record_request(&self, principal: &Principal) {
        let Some(agent) = agent_to_mark_online(principal) else {
            return;
        };

        let last_seen_ms = self.app.core.environment.monotonic_ms();
        {
            let mut recent_activity = self.recent_activity.lock();
            if let Some(activity) = recent_activity.get_mut(&principal.credential) {
                activity.last_seen_ms = last_seen_ms;
                activity.principal = principal.clone();
                return;
            }

            if recent_activity.len() >= TRACKED_CREDENTIALS_MAX {
                return;
            }

            let activity = RecentActivity {
                principal: principal.clone(),
                last_seen_ms,
                online_guard: None,
            };
            recent_activity.insert(principal.credential, activity);
        }

        let online_guard = mark_online(&self.app, agent).await;
        let mut recent_activity = self.recent_activity.lock();
        let Some(online_guard) = online_guard else {
            // The next request tries again.
            recent_activity.remove(&principal.credential);
            return;
        };

        if let Some(activity) = recent_activity.get_mut(&principal.credential) {
            activity.online_guard = Some(online_guard);
        }
    }

    /// Removes idle entries, and those whose credential or agent is no longer valid.
    pub fn expire_idle(&self) {
        let core = &self.app.core;
        let now = core.environment.now();
        let now_ms = core.environment.monotonic_ms();
        let idle_timeout_ms = self.app.config.limits.socket_idle_timeout_ms;

        self.recent_activity.lock().retain(|_, activity| {
            let principal = &activity.principal;
            now_ms.saturating_sub(activity.last_seen_ms) < idle_timeout_ms
                && principal.expires_at.is_none_or(|end| end > now)
                && !core.connections.may_be_revoked(principal)
                && !core.is_draining()
        });
    }
}
