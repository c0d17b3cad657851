//! Hides blocked agents from presence watchers, and updates their views as blocks are added, removed or expire.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::View;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use smol_str::SmolStr;

use crate::context::Context;
use crate::egress::Outlet;
use crate::presence::{Hidden, Presence, Watching};

pub struct Blocks {
    context: Arc<Context>,
    presence: Arc<Presence>,
    changes: AtomicU64,
    /// The earliest block expiry of each watching agent.
    ends: parking_lot::Mutex<HashMap<AgentId, Timestamp>>,
    /// Serialises updates, so an older read never overwrites a newer one.
    telling: tokio::sync::Mutex<()>,
}

impl Blocks {
    #[must_use]
    pub fn new(context: &Arc<Context>, presence: Arc<Presence>) -> Self {
        let (ends, telling) = (parking_lot::Mutex::default(), tokio::sync::Mutex::default());
        Self { presence, context: context.clone(), changes: AtomicU64::new(0), ends, telling }
    }

    /// The agents that `agent` blocks or is blocked by.
    pub async fn hidden_from(&self, agent: AgentId) -> Result<HashSet<AgentId>, Refusal> {
        let pairs = self.context.store.blocked_pairs(agent, self.context.environment.now()).await?;
        Ok(pairs.into_keys().collect())
    }

    /// Watches a topic's presence with the viewer's blocks applied. A user without an agent has no blocks.
    pub async fn watch(
        &self,
        topic: &str,
        outlet: &Arc<Outlet>,
        viewer: Viewer,
        view: View,
    ) -> Result<Watching, Refusal> {
        let Some(agent) = viewer.agent else {
            return Ok(self.presence.watch(topic, outlet, viewer, view, None));
        };
        let changes = self.changes.load(Ordering::Acquire);
        let hidden = self.hidden_keys(agent).await?;
        let watching = self.presence.watch(topic, outlet, viewer, view, hidden);
        // A block added between the read and the watch would otherwise be missed.
        if self.changes.load(Ordering::Acquire) != changes {
            self.tell(agent).await?;
        }
        Ok(watching)
    }

    /// Updates both agents' presence views after a block between them is added or removed.
    pub async fn changed(&self, agents: [AgentId; 2]) -> Result<(), Refusal> {
        self.changes.fetch_add(1, Ordering::Release);
        for agent in agents {
            self.tell(agent).await?;
        }
        Ok(())
    }

    /// Reloads every watcher's blocks, after changes may have been missed.
    pub async fn read_again(&self) -> Result<(), Refusal> {
        self.changes.fetch_add(1, Ordering::Release);
        for viewer in self.presence.viewers() {
            self.tell(viewer).await?;
        }
        Ok(())
    }

    /// Updates the views of watchers whose blocks have expired.
    pub async fn end_due(&self, now: Timestamp) {
        let due: Vec<AgentId> =
            self.ends.lock().extract_if(|_, end| *end <= now).map(|(agent, _)| agent).collect();
        for agent in due {
            if let Err(refusal) = self.tell(agent).await {
                tracing::warn!(%refusal, "cannot read the blocks of an agent");
                self.ends.lock().insert(agent, now.plus_ms(1));
            }
        }
    }

    async fn tell(&self, viewer: AgentId) -> Result<(), Refusal> {
        let _one_at_a_time = self.telling.lock().await;
        let hidden = self.hidden_keys(viewer).await?;
        self.presence.hide(viewer, hidden);
        Ok(())
    }

    async fn hidden_keys(&self, viewer: AgentId) -> Result<Option<Arc<Hidden>>, Refusal> {
        let pairs = self.context.store.blocked_pairs(viewer, self.context.environment.now()).await?;
        if let Some(end) = pairs.values().flatten().min() {
            let mut ends = self.ends.lock();
            let first = ends.entry(viewer).or_insert(*end);
            *first = (*first).min(*end);
        }
        if pairs.is_empty() {
            return Ok(None);
        }
        Ok(Some(Arc::new(pairs.keys().map(|id| SmolStr::from(id.to_string())).collect())))
    }
}
