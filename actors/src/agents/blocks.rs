//! Hides blocked agents from the agents that watch presence. A watcher's view is updated when a
//! block is added, is removed or expires.
//!
//! An agent can *block* another agent, which prevents any contact between the two. A *watcher*, or
//! viewer, is an agent that subscribes to presence.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::discovery::PresenceView;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_store::types::BlockedPairs;
use smol_str::SmolStr;

use crate::context::Context;
use crate::egress::SubscriberHandle;
use crate::presence::{HiddenKeys, Presence, WatchGuard};

pub struct AgentBlocks {
    context: Arc<Context>,
    presence: Arc<Presence>,
    /// Counts the changes to blocks. A new watcher compares this count to detect whether a block
    /// changed while the watcher was being set up.
    change_count: AtomicU64,
    /// For each watching agent, the time at which its next block expires.
    expiries: parking_lot::Mutex<HashMap<AgentId, Timestamp>>,
    /// Serializes updates, so that an older read never overwrites a newer one.
    update_lock: tokio::sync::Mutex<()>,
}

/// An agent that is about to watch presence, together with its blocks as they were read from the
/// store.
pub struct PresenceWatcher {
    pub agent: Arc<Agent>,
    blocked_pairs: BlockedPairs,
    /// The value of the change counter before the read.
    change_count: u64,
}

impl AgentBlocks {
    #[must_use]
    pub fn new(context: &Arc<Context>, presence: Arc<Presence>) -> Self {
        let expiries = parking_lot::Mutex::default();
        let update_lock = tokio::sync::Mutex::default();
        Self {
            presence,
            context: context.clone(),
            change_count: AtomicU64::new(0),
            expiries,
            update_lock,
        }
    }

    /// Returns the agents that `agent` blocks or is blocked by.
    pub async fn hidden_from(&self, agent: AgentId) -> Result<HashSet<AgentId>, Refusal> {
        let pairs = self
            .context
            .store
            .blocked_pairs(agent, self.context.environment.now())
            .await?;
        Ok(pairs.into_keys().collect())
    }

    pub async fn read_watcher(&self, agent: AgentId) -> Result<PresenceWatcher, Refusal> {
        let change_count = self.change_count.load(Ordering::Acquire);
        let (agent, pairs) = self
            .context
            .store
            .agent_with_blocks(agent, self.context.environment.now())
            .await?;

        Ok(PresenceWatcher {
            agent: Arc::new(agent),
            blocked_pairs: pairs,
            change_count,
        })
    }

    /// Subscribes an agent to a topic's presence (who is online). The agent does not see the agents
    /// that it blocks or is blocked by.
    pub async fn watch(
        &self,
        topic: &str,
        subscriber: &Arc<SubscriberHandle>,
        watcher: &PresenceWatcher,
        view: PresenceView,
    ) -> Result<WatchGuard, Refusal> {
        let hidden = self.hidden_keys(watcher.agent.id, &watcher.blocked_pairs);
        let watching = self
            .presence
            .watch(topic, subscriber, watcher.agent.viewer(), view, hidden);
        // If any block has changed since this watcher's blocks were read, read them again. The
        // watcher would otherwise miss the change.
        if self.change_count.load(Ordering::Acquire) != watcher.change_count {
            self.refresh_viewer(watcher.agent.id).await?;
        }
        Ok(watching)
    }

    /// Updates both agents' presence views after a block between them is added or removed.
    pub async fn changed(&self, agents: [AgentId; 2]) -> Result<(), Refusal> {
        self.change_count.fetch_add(1, Ordering::Release);
        for agent in agents {
            self.refresh_viewer(agent).await?;
        }
        Ok(())
    }

    /// Reloads the blocks of every watcher. Call this when notifications of changes may have been
    /// lost.
    pub async fn reload_all(&self) -> Result<(), Refusal> {
        self.change_count.fetch_add(1, Ordering::Release);
        for viewer in self.presence.viewers() {
            self.refresh_viewer(viewer).await?;
        }
        Ok(())
    }

    /// Updates the views of watchers whose blocks have expired.
    pub async fn handle_expired(&self, now: Timestamp) {
        let due: Vec<AgentId> = self
            .expiries
            .lock()
            .extract_if(|_, expires_at| *expires_at <= now)
            .map(|(agent, _)| agent)
            .collect();

        for agent in due {
            if let Err(refusal) = self.refresh_viewer(agent).await {
                tracing::warn!(%refusal, "cannot read an agent's block list");
                self.expiries.lock().insert(agent, now.plus_ms(1));
            }
        }
    }

    /// Reads a watcher's blocks from the store, and applies them to the watcher's view of presence.
    async fn refresh_viewer(&self, viewer: AgentId) -> Result<(), Refusal> {
        let _update_guard = self.update_lock.lock().await;
        let pairs = self
            .context
            .store
            .blocked_pairs(viewer, self.context.environment.now())
            .await?;
        self.presence.hide(viewer, self.hidden_keys(viewer, &pairs));
        Ok(())
    }

    /// Returns the presence keys of the agents that `viewer` must not see because of a block. Also
    /// records the earliest expiry time of those blocks, so that the view can be updated then.
    fn hidden_keys(&self, viewer: AgentId, pairs: &BlockedPairs) -> Option<Arc<HiddenKeys>> {
        if let Some(expires_at) = pairs.values().flatten().min() {
            let mut expiries = self.expiries.lock();
            let first = expiries.entry(viewer).or_insert(*expires_at);
            *first = (*first).min(*expires_at);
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
