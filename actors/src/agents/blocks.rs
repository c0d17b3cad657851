//! Hides blocked agents from presence watchers, and updates their views as blocks are added,
//! removed or expire.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::discovery::View;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use smol_str::SmolStr;

use crate::context::Context;
use crate::egress::Outlet;
use crate::ports::store::BlockedPairs;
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

/// An agent that is about to watch presence, as the store had it.
pub struct Watcher {
    pub agent: Arc<Agent>,
    pairs: BlockedPairs,
    /// The count of changed blocks before the read.
    changes: u64,
}

impl Blocks {
    #[must_use]
    pub fn new(context: &Arc<Context>, presence: Arc<Presence>) -> Self {
        let ends = parking_lot::Mutex::default();
        let telling = tokio::sync::Mutex::default();
        Self {
            presence,
            context: context.clone(),
            changes: AtomicU64::new(0),
            ends,
            telling,
        }
    }

    /// The agents that `agent` blocks or is blocked by.
    pub async fn hidden_from(&self, agent: AgentId) -> Result<HashSet<AgentId>, Refusal> {
        let pairs = self
            .context
            .store
            .blocked_pairs(agent, self.context.environment.now())
            .await?;
        Ok(pairs.into_keys().collect())
    }

    pub async fn read_watcher(&self, agent: AgentId) -> Result<Watcher, Refusal> {
        let changes = self.changes.load(Ordering::Acquire);
        let (agent, pairs) = self
            .context
            .store
            .agent_with_blocks(agent, self.context.environment.now())
            .await?;

        Ok(Watcher {
            agent: Arc::new(agent),
            pairs,
            changes,
        })
    }

    /// Watches a topic's presence with an agent's blocks applied.
    pub async fn watch(
        &self,
        topic: &str,
        outlet: &Arc<Outlet>,
        watcher: &Watcher,
        view: View,
    ) -> Result<Watching, Refusal> {
        let hidden = self.hidden_keys(watcher.agent.id, &watcher.pairs);
        let watching = self
            .presence
            .watch(topic, outlet, watcher.agent.viewer(), view, hidden);
        // A block added between the read and the watch would otherwise be missed.
        if self.changes.load(Ordering::Acquire) != watcher.changes {
            self.tell(watcher.agent.id).await?;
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
        let due: Vec<AgentId> = self
            .ends
            .lock()
            .extract_if(|_, end| *end <= now)
            .map(|(agent, _)| agent)
            .collect();

        for agent in due {
            if let Err(refusal) = self.tell(agent).await {
                tracing::warn!(%refusal, "cannot read an agent's block list");
                self.ends.lock().insert(agent, now.plus_ms(1));
            }
        }
    }

    async fn tell(&self, viewer: AgentId) -> Result<(), Refusal> {
        let _one_at_a_time = self.telling.lock().await;
        let pairs = self
            .context
            .store
            .blocked_pairs(viewer, self.context.environment.now())
            .await?;
        self.presence.hide(viewer, self.hidden_keys(viewer, &pairs));
        Ok(())
    }

    /// The presence keys hidden from `viewer`. Also notes when the first of the blocks expires.
    fn hidden_keys(&self, viewer: AgentId, pairs: &BlockedPairs) -> Option<Arc<Hidden>> {
        if let Some(end) = pairs.values().flatten().min() {
            let mut ends = self.ends.lock();
            let first = ends.entry(viewer).or_insert(*end);
            *first = (*first).min(*end);
        }

        if pairs.is_empty() {
            return None;
        }

        Some(Arc::new(
            pairs
                .keys()
                .map(|id| SmolStr::from(id.to_string()))
                .collect(),
        ))
    }
}
