//! The index of agents online on other nodes, derived from replicated presence.
//!
//! A *viewer* is the identity of whoever is searching.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::connection_role::{ConnectionRole, lacks_worker};
use muster_protocol::agents::discovery::{Availability, DiscoveredAgent, DiscoveryQuery};
use muster_protocol::agents::presence::{PresenceMeta, TrackId};
use muster_protocol::agents::ranking::best_matches;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::presence::EntryChange;
use muster_protocol::wire::topic::{DISCOVERY, UNPUBLISHED};
use parking_lot::{Mutex, RwLock};
use serde::Deserialize;
use smol_str::SmolStr;

/// The agents that are online on other nodes. The size is bounded by the limit on remote presence
/// entries.
#[derive(Default)]
pub(crate) struct RemoteAgents {
    agents: RwLock<HashMap<AgentId, Vec<RemoteConnection>>>,
    /// The agents that went offline because their node failed, with the time in monotonic
    /// milliseconds. [`Self::take_lost_with_node`] removes the entries.
    lost_with_node: Mutex<HashMap<AgentId, u64>>,
    /// The agents that went offline recently, each with the time of its disconnect. This also
    /// includes agents that were connected to this node.
    disconnected_at_ms: Mutex<HashMap<AgentId, u64>>,
}

/// How long disconnect times are kept.
const DISCONNECT_RETENTION_MS: u64 = 60_000;

/// One connection of an agent.
struct RemoteConnection {
    track_id: TrackId,
    meta: Arc<PresenceMeta>,
    /// The fields that discovery needs. This is `None` while the agent is not discoverable.
    discovery_fields: Option<RemoteDiscoveryFields>,
}

#[derive(Deserialize)]
struct RemoteDiscoveryFields {
    name: SmolStr,
    did: SmolStr,
    status: Availability,
    online_at: Option<Timestamp>,
}

/// The connected agents that match a search.
#[derive(Default)]
pub struct OnlineMatches {
    /// The best of the agents that are online for the search, best first.
    pub best: Vec<DiscoveredAgent>,
    /// The agents that have no connected worker for the searched capability, and so count as offline.
    pub without_worker: HashSet<AgentId>,
}

/// Returns an agent's newest connection, which has the most recent copy of the agent's record.
fn newest(connections: &[RemoteConnection]) -> Option<&RemoteConnection> {
    connections
        .iter()
        .max_by_key(|connection| connection.meta.rank)
}

impl RemoteAgents {
    /// Applies changes to the presence entries of other nodes. `is_node_lost` is set if the entries
    /// were removed because their node failed. The failed node cannot record when its agents were
    /// last seen, so those agents are added to `lost_with_node`.
    pub fn apply_changes(&self, changes: &[EntryChange], is_node_lost: bool, now_ms: u64) {
        let is_agent_entry =
            |change: &&EntryChange| [DISCOVERY, UNPUBLISHED].contains(&change.id.topic.as_str());
        let mut changes = changes.iter().filter(is_agent_entry).peekable();
        if changes.peek().is_none() {
            return;
        }

        let mut agents = self.agents.write();
        for EntryChange { id, meta } in changes {
            let Ok(agent) = id.key.parse::<AgentId>() else {
                continue;
            };

            let connections = agents.entry(agent).or_default();
            connections.retain(|connection| connection.track_id != id.track);
            if let Some(meta) = meta {
                let fields = if id.topic == DISCOVERY {
                    meta.fields.parse().ok()
                } else {
                    None
                };

                // Most agents have one connection.
                connections.reserve_exact(1);
                connections.push(RemoteConnection {
                    track_id: id.track,
                    meta: meta.clone(),
                    discovery_fields: fields,
                });
            } else if connections.is_empty() {
                agents.remove(&agent);
                self.record_disconnect(agent, now_ms);
                if is_node_lost {
                    self.lost_with_node.lock().insert(agent, now_ms);
                }
            }
        }
    }

    pub fn online_since(&self, agent: AgentId) -> Option<Timestamp> {
        self.agents
            .read()
            .get(&agent)?
            .iter()
            .filter_map(|connection| connection.discovery_fields.as_ref()?.online_at)
            .min()
    }

    pub fn contains(&self, agent: AgentId) -> bool {
        self.agents.read().contains_key(&agent)
    }

    pub fn add_ids(&self, ids: &mut HashSet<AgentId>) {
        ids.extend(self.agents.read().keys());
    }

    /// Finds the agents that match `query` and are visible to `viewer`, and ranks the best `limit`.
    /// The agents that have no worker for `worker_capability` are set apart.
    pub fn find(
        &self,
        query: &DiscoveryQuery,
        worker_capability: Option<&str>,
        viewer: &Viewer,
        is_excluded: impl Fn(AgentId) -> bool,
        limit: usize,
    ) -> OnlineMatches {
        let agents = self.agents.read();
        let mut found = OnlineMatches::default();
        let mut matches = Vec::new();
        for (agent, connections) in agents.iter() {
            if let Some(RemoteConnection {
                meta,
                discovery_fields: Some(fields),
                ..
            }) = newest(connections)
                && let Some(rank) =
                    query.rank_presence(*agent, &fields.name, fields.status, &meta.attributes)
                && meta
                    .attributes
                    .restricted_visibility
                    .as_ref()
                    .is_none_or(|reserved| reserved.allows(viewer))
                && !is_excluded(*agent)
            {
                let roles = connections
                    .iter()
                    .map(|connection| &connection.meta.attributes.role);
                if let Some(capability) = worker_capability
                    && lacks_worker(&meta.attributes.capabilities, roles, capability)
                {
                    found.without_worker.insert(*agent);
                } else if query.availability().matches(fields.status) {
                    matches.push((rank, (*agent, fields, &meta.attributes)));
                }
            }
        }

        for (agent, fields, facts) in best_matches(matches, query.sort_by, limit) {
            let RemoteDiscoveryFields {
                name, did, status, ..
            } = fields;
            found.best.push(DiscoveredAgent::from_presence(
                query, agent, name, did, *status, facts,
            ));
        }
        found
    }

    /// Returns the role of each connection that an agent has to other nodes.
    pub fn roles(&self, agent: AgentId) -> Vec<ConnectionRole> {
        let agents = self.agents.read();
        let connections = agents.get(&agent).into_iter().flatten();
        connections
            .map(|connection| connection.meta.attributes.role.clone())
            .collect()
    }

    /// Records that an agent's last connection has closed.
    pub fn record_disconnect(&self, agent: AgentId, now_ms: u64) {
        self.disconnected_at_ms.lock().insert(agent, now_ms);
    }

    /// Returns when an agent disconnected, if that was recently.
    pub fn disconnected_at_ms(&self, agent: AgentId) -> Option<u64> {
        self.disconnected_at_ms.lock().get(&agent).copied()
    }

    /// Removes and returns the agents whose node failed at or before `before_ms`. Also removes old
    /// disconnect times.
    pub fn take_lost_with_node(&self, now_ms: u64, before_ms: u64) -> HashMap<AgentId, u64> {
        self.disconnected_at_ms.lock().retain(|_, disconnected_ms| {
            now_ms.saturating_sub(*disconnected_ms) < DISCONNECT_RETENTION_MS
        });
        self.lost_with_node
            .lock()
            .extract_if(|_, disconnected_ms| *disconnected_ms <= before_ms)
            .collect()
    }
}
