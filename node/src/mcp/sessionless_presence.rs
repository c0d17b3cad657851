//! Presence for sessionless MCP clients: each request keeps its agent online for a socket's idle
//! timeout.

use std::collections::HashMap;
use std::sync::Arc;

use muster_actors::presence::online::OnlineGuard;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, CredentialId};
use parking_lot::Mutex;

use crate::app::App;

/// Bound on tracked credentials; further ones do not bring their agent online.
const NOTED_MAX: usize = 65_536;

/// Recently active agents, by credential.
pub(super) struct SessionlessPresence {
    app: Arc<App>,
    lately: Mutex<HashMap<CredentialId, Sign>>,
}

struct Sign {
    principal: Principal,
    heard_at_ms: u64,
    /// None while the agent's record is read.
    appearance: Option<OnlineGuard>,
}

/// Marks an agent online, with its current record.
pub(super) async fn appear(app: &App, agent: AgentId) -> Option<OnlineGuard> {
    let core = &app.core;
    let changes = core.online.changes();
    let record = core.agents.get(agent).await.ok()?;
    let appearance = core.online.appear(Arc::new(record), false);
    if core.online.changes() != changes
        && let Ok(record) = core.agents.get(agent).await
    {
        core.online.note(&Arc::new(record));
    }
    Some(appearance)
}

/// The agent that a request shows as online, if the agent uses its own key. A user acting in the
/// agent's name does not show that the agent is running.
pub(super) fn shows(principal: &Principal) -> Option<AgentId> {
    principal.agent.filter(|_| principal.user.is_none())
}

impl SessionlessPresence {
    pub fn new(app: Arc<App>) -> Self {
        Self {
            app,
            lately: Mutex::default(),
        }
    }

    pub async fn note(&self, principal: &Principal) {
        let Some(agent) = shows(principal) else {
            return;
        };

        let heard_at_ms = self.app.core.environment.monotonic_ms();
        {
            let mut lately = self.lately.lock();
            if let Some(sign) = lately.get_mut(&principal.credential) {
                sign.heard_at_ms = heard_at_ms;
                sign.principal = principal.clone();
                return;
            }

            if lately.len() >= NOTED_MAX {
                return;
            }

            let sign = Sign {
                principal: principal.clone(),
                heard_at_ms,
                appearance: None,
            };
            lately.insert(principal.credential, sign);
        }

        let appearance = appear(&self.app, agent).await;
        let mut lately = self.lately.lock();
        let Some(appearance) = appearance else {
            // The next request tries again.
            lately.remove(&principal.credential);
            return;
        };

        if let Some(sign) = lately.get_mut(&principal.credential) {
            sign.appearance = Some(appearance);
        }
    }

    /// Removes idle entries, and those whose credential or agent is no longer valid.
    pub fn expire_idle(&self) {
        let core = &self.app.core;
        let now = core.environment.now();
        let now_ms = core.environment.monotonic_ms();
        let silence_max_ms = self.app.config.limits.socket_idle_timeout_ms;
        self.lately.lock().retain(
            |_,
             Sign {
                 principal,
                 heard_at_ms,
                 ..
             }| {
                now_ms.saturating_sub(*heard_at_ms) < silence_max_ms
                    && principal.expires_at.is_none_or(|end| end > now)
                    && !core.connections.has_ended(principal)
                    && !core.is_draining()
            },
        );
    }
}
