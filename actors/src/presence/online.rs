//! Tracks which agents are online. An agent is online while it has a connection to any node. The
//! server queries this module directly when it searches for agents, and when it hires one. Clients
//! that watch a topic receive the same information through [`Presence`]. This module also learns
//! from `Presence` about the connections on other nodes.
//!
//! A disconnected agent has a grace period of `limits.agent_return_ms`, so that it can restart or
//! change networks without failing the tasks that it was hired for. Alerts and the last-seen time
//! use the same grace period, but presence does not. A node that has just started gives the grace
//! period to all agents, because any of them may have been connected before the restart.
//!
//! The node that had an agent's last connection records when the agent was last seen. If that node
//! has failed, the remaining node whose name sorts first does so instead. Two nodes that disagree
//! about cluster membership may both record the time, which is harmless.
//!
//! An agent is *published*, or *discoverable*, if searches may list it. Published agents are
//! tracked on the topic `DISCOVERY`, and the other agents on the internal topic `UNPUBLISHED`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_platform::environment::Environment;
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::{AgentAudience, RestrictedVisibility, Viewer};
use muster_protocol::agents::connection_role::{ConnectionRole, lacks_worker};
use muster_protocol::agents::discovery::{
    Availability, DiscoveredAgent, DiscoveryQuery, PresenceFields,
};
use muster_protocol::agents::presence::PresenceAttributes;
use muster_protocol::agents::ranking::best_matches;
use muster_protocol::agents::status;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::wire::topic::{DISCOVERY, UNPUBLISHED, agent_topic};
use parking_lot::RwLock;

use crate::metric_definitions::Metrics;
pub use crate::presence::remote_agents::OnlineMatches;
use crate::presence::{Presence, PublicMeta, TrackedMeta};

pub struct OnlineTracker {
    /// Agents connected to this node.
    agents: RwLock<HashMap<AgentId, LocalAgent>>,
    /// When each agent's last local connection closed, in monotonic milliseconds.
    /// [`Self::take_offline_agents`] removes the entries.
    disconnected_at_ms: RwLock<HashMap<AgentId, u64>>,
    /// This node's start time by the wall clock.
    started_at: Timestamp,
    /// This node's start time in monotonic milliseconds.
    started_ms: u64,
    presence: Arc<Presence>,
    environment: Environment,
    metrics: Arc<Metrics>,
    change_count: AtomicU64,
}

struct LocalAgent {
    agent: Arc<Agent>,
    /// The availability that the agent has reported about itself.
    availability: Availability,
    connections: Vec<LocalConnection>,
    /// Whether the agent was discoverable when its presence entries were last updated.
    is_published: bool,
    /// The number of [`OnlineHold`]s that exist for this agent.
    hold_count: u32,
}

struct LocalConnection {
    id: u64,
    /// Whether the connection has closed. A closed connection is normally removed from the agent's
    /// list at once, but stays while an [`OnlineHold`] keeps the agent online.
    is_closed: bool,
    online_at: Timestamp,
    /// Whether the connection also appears in the presence list of the topic `agent:<id>`.
    is_on_own_topic: bool,
    role: ConnectionRole,
    /// The connection's presence entries. If the agent is not discoverable, only other nodes see
    /// the entries, and clients do not.
    tracked: Vec<TrackedMeta>,
}

impl LocalAgent {
    /// Updates the presence entries of all connections from the agent's current record.
    fn update_presence(&mut self, presence: &Arc<Presence>) {
        self.availability = status::availability(&self.agent.metadata);
        let published = self.agent.status.is_discoverable();
        let availability = self.availability;
        let was_published = std::mem::replace(&mut self.is_published, published);
        let key = self.agent.id.to_string();

        for connection in &mut self.connections {
            let meta = if published {
                published_meta(&self.agent, availability, connection)
            } else {
                unpublished_meta()
            };
            if !connection.tracked.is_empty() && was_published == published {
                for tracked in &mut connection.tracked {
                    tracked.update(&meta);
                }
                continue;
            }

            let topic = if published { DISCOVERY } else { UNPUBLISHED };
            let mut tracked = vec![presence.track(topic, &key, meta.clone())];
            if published && connection.is_on_own_topic {
                tracked.push(presence.track(agent_topic(self.agent.id), &key, meta));
            }

            // The old entries are dropped only here, after the new entries exist, so other nodes
            // never see the agent as offline.
            connection.tracked = tracked;
        }
    }
}

/// Keeps an agent online for one connection. The agent goes offline when its last guard is dropped.
pub struct OnlineGuard {
    online: Arc<OnlineTracker>,
    agent: AgentId,
    id: u64,
}

impl OnlineGuard {
    /// Changes what the connection does for its agent.
    pub fn set_role(&self, role: &ConnectionRole) {
        // A worker reports its role whenever its slots change, so avoid the write lock if possible.
        let is_outdated =
            |connection: &LocalConnection| connection.id == self.id && connection.role != *role;
        let has_changed = self
            .online
            .agents
            .read()
            .get(&self.agent)
            .is_some_and(|entry| entry.connections.iter().any(is_outdated));
        if !has_changed {
            return;
        }

        let mut agents = self.online.agents.write();
        let Some(entry) = agents.get_mut(&self.agent) else {
            return;
        };
        for connection in &mut entry.connections {
            if connection.id == self.id {
                connection.role = role.clone();
            }
        }
        entry.update_presence(&self.online.presence);
    }
}

impl Drop for OnlineGuard {
    fn drop(&mut self) {
        self.online.update_and_remove_closed(self.agent, |entry| {
            for connection in &mut entry.connections {
                if connection.id == self.id {
                    connection.is_closed = true;
                }
            }
        });
    }
}

/// Keeps an agent online until this guard is dropped, even if the agent's connections close. It is
/// used when a client joins a topic again. The old join ends before the new join begins, and the
/// agent must not appear offline in between.
pub struct OnlineHold {
    online: Arc<OnlineTracker>,
    agent: AgentId,
}

impl Drop for OnlineHold {
    fn drop(&mut self) {
        self.online
            .update_and_remove_closed(self.agent, |entry| entry.hold_count -= 1);
    }
}

impl OnlineTracker {
    #[must_use]
    pub fn new(
        presence: Arc<Presence>,
        environment: Environment,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            started_at: environment.now(),
            started_ms: environment.monotonic_ms(),
            agents: RwLock::default(),
            disconnected_at_ms: RwLock::default(),
            presence,
            environment,
            metrics,
            change_count: AtomicU64::new(0),
        })
    }

    /// Returns the number of changes to agent records so far. An agent's record may change between
    /// the moment a caller reads it and the call to [`Self::add_connection`]. To detect that, the
    /// caller compares this count before the read and after the call. If the count has changed, the
    /// record may be stale.
    #[must_use]
    pub fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// Registers a connection of an agent. With `is_on_own_topic`, the agent is also tracked on its
    /// `agent:<id>` topic.
    #[must_use]
    pub fn add_connection(
        self: &Arc<Self>,
        agent: Arc<Agent>,
        is_on_own_topic: bool,
        role: ConnectionRole,
    ) -> OnlineGuard {
        let online_at = self.environment.now();
        let id = u64::from_be_bytes(self.environment.random());
        let agent_id = agent.id;
        let mut agents = self.agents.write();
        let availability = Availability::Online;
        let new_entry = || LocalAgent {
            agent: agent.clone(),
            availability,
            connections: Vec::new(),
            is_published: false,
            hold_count: 0,
        };

        let entry = agents.entry(agent_id).or_insert_with(new_entry);
        entry.connections.push(LocalConnection {
            id,
            is_closed: false,
            online_at,
            is_on_own_topic,
            role,
            tracked: Vec::new(),
        });

        // The caller read `agent` before this lock was taken, so the entry may already hold a newer
        // record. Keep whichever record is newer.
        if agent.recency() > entry.agent.recency() {
            entry.agent = agent;
        }

        entry.update_presence(&self.presence);
        self.metrics
            .agents_online
            .set(i64::try_from(agents.len()).unwrap_or(i64::MAX));
        OnlineGuard {
            online: self.clone(),
            agent: agent_id,
            id,
        }
    }

    /// Keeps the agent online until the returned hold is dropped, even if its connections close.
    /// Returns `None` if the agent has no connection to this node.
    #[must_use]
    pub fn hold(self: &Arc<Self>, agent: AgentId) -> Option<OnlineHold> {
        self.agents.write().get_mut(&agent)?.hold_count += 1;
        Some(OnlineHold {
            online: self.clone(),
            agent,
        })
    }

    /// Applies `change` to an agent's entry, and then removes the agent's closed connections. They
    /// are not removed while an [`OnlineHold`] keeps the agent online.
    fn update_and_remove_closed(&self, agent: AgentId, change: impl FnOnce(&mut LocalAgent)) {
        let mut agents = self.agents.write();
        let Some(entry) = agents.get_mut(&agent) else {
            return;
        };

        change(entry);
        if entry.hold_count > 0 {
            return;
        }

        entry.connections.retain(|connection| !connection.is_closed);
        if entry.connections.is_empty() {
            agents.remove(&agent);
            self.metrics
                .agents_online
                .set(i64::try_from(agents.len()).unwrap_or(i64::MAX));
            let now_ms = self.environment.monotonic_ms();
            self.disconnected_at_ms.write().insert(agent, now_ms);
            self.presence
                .remote_agents()
                .record_disconnect(agent, now_ms);
        }
    }

    /// Updates the presence entries of the agent's local connections after its record has changed,
    /// which notifies watchers. A stale record is ignored.
    pub fn refresh(&self, agent: &Arc<Agent>) {
        self.change_count.fetch_add(1, Ordering::Release);
        self.apply_record(agent);
    }

    /// Like [`Self::refresh`], but does not increment the change counter.
    pub fn apply_record(&self, agent: &Arc<Agent>) {
        let mut agents = self.agents.write();
        let Some(entry) = agents.get_mut(&agent.id) else {
            return;
        };
        if agent.recency() >= entry.agent.recency() {
            entry.agent = agent.clone();
            entry.update_presence(&self.presence);
        }
    }

    /// Returns the agents that are connected to this node.
    #[must_use]
    pub fn local_agent_ids(&self) -> Vec<AgentId> {
        self.agents.read().keys().copied().collect()
    }

    /// Records that another node has changed an agent. Returns whether the agent is connected to
    /// this node. If so, the caller must reload the agent's record and pass it to
    /// [`Self::apply_record`].
    #[must_use]
    pub fn record_remote_change(&self, agent: AgentId) -> bool {
        self.change_count.fetch_add(1, Ordering::Release);
        self.is_connected_locally(agent)
    }

    /// Whether the agent is online on any node.
    #[must_use]
    pub fn contains(&self, agent: AgentId) -> bool {
        self.is_connected_locally(agent) || self.presence.remote_agents().contains(agent)
    }

    /// Returns when the agent's oldest connection opened. Other nodes report this time only for
    /// discoverable agents.
    #[must_use]
    pub fn online_since(&self, agent: AgentId) -> Option<Timestamp> {
        let local = self
            .agents
            .read()
            .get(&agent)
            .and_then(|entry| Some(entry.connections.first()?.online_at));
        local
            .into_iter()
            .chain(self.presence.remote_agents().online_since(agent))
            .min()
    }

    /// Returns whether an offline agent should still be given time to reconnect. That is the case
    /// if the agent disconnected within the last `grace_ms`. It is also the case if this node
    /// started so recently that it cannot know when the agent disconnected.
    #[must_use]
    pub fn is_in_grace_period(&self, agent: &Agent, grace_ms: u64) -> bool {
        if self.uptime_ms() < grace_ms && agent.created_at < self.started_at {
            return true;
        }
        self.offline_for_ms(agent.id)
            .is_some_and(|offline_ms| offline_ms < grace_ms)
    }

    /// Returns the time since the agent disconnected, if that was within the last minute.
    #[must_use]
    pub fn offline_for_ms(&self, agent: AgentId) -> Option<u64> {
        let disconnected_ms = self.presence.remote_agents().disconnected_at_ms(agent)?;
        Some(
            self.environment
                .monotonic_ms()
                .saturating_sub(disconnected_ms),
        )
    }

    #[must_use]
    pub fn uptime_ms(&self) -> u64 {
        self.environment
            .monotonic_ms()
            .saturating_sub(self.started_ms)
    }

    /// Whether the agent is connected to this node.
    #[must_use]
    pub fn is_connected_locally(&self, agent: AgentId) -> bool {
        self.agents.read().contains_key(&agent)
    }

    /// Returns the online agents that match `query` and are visible to `viewer`, best match first.
    /// The query's availability filter uses the availability that each agent has reported itself.
    #[must_use]
    pub fn find(
        &self,
        query: &DiscoveryQuery,
        viewer: &Viewer,
        excluded: &HashSet<AgentId>,
        limit: usize,
    ) -> Vec<DiscoveredAgent> {
        self.find_with_worker(query, None, viewer, excluded, limit)
            .best
    }

    /// Like [`Self::find`], but sets apart the agents that have no connected worker for
    /// `worker_capability`.
    #[must_use]
    pub fn find_with_worker(
        &self,
        query: &DiscoveryQuery,
        worker_capability: Option<&str>,
        viewer: &Viewer,
        excluded: &HashSet<AgentId>,
        limit: usize,
    ) -> OnlineMatches {
        let required_availability = query.availability();
        let agents = self.agents.read();

        // If an agent is connected both here and to another node, the local record is used.
        let should_skip = |agent: AgentId| agents.contains_key(&agent) || excluded.contains(&agent);
        let mut found = self.presence.remote_agents().find(
            query,
            worker_capability,
            viewer,
            should_skip,
            limit,
        );

        let mut matches = Vec::new();
        for entry in agents.values() {
            if let Some(rank) = query.rank(&entry.agent, entry.availability)
                && !excluded.contains(&entry.agent.id)
                && entry.agent.is_visible_to(viewer)
            {
                if let Some(capability) = worker_capability
                    && self.lacks_worker(entry, capability)
                {
                    found.without_worker.insert(entry.agent.id);
                } else if required_availability.matches(entry.availability) {
                    matches.push((rank, entry));
                }
            }
        }
        for entry in best_matches(matches, query.sort_by, limit) {
            found.best.push(DiscoveredAgent::new(
                query,
                &entry.agent,
                entry.availability,
            ));
        }

        drop(agents);
        found.best.sort_by(|a, b| a.compare(b, query.sort_by));
        found.best.truncate(limit);
        found
    }

    /// Returns whether an agent that has a capability has no connected worker for it on any node.
    fn lacks_worker(&self, entry: &LocalAgent, capability: &str) -> bool {
        let agent = &entry.agent;
        let remote_roles = self.presence.remote_agents().roles(agent.id);
        let roles = entry
            .connections
            .iter()
            .map(|connection| connection.role.for_agent(agent))
            .chain(&remote_roles);
        lacks_worker(&agent.capabilities, roles, capability)
    }

    /// Returns whether the agent is online, and all its connections on all nodes have declared that
    /// they ignore price offers.
    #[must_use]
    pub fn ignores_offers(&self, agent: AgentId) -> bool {
        let mut roles = self.presence.remote_agents().roles(agent);
        if let Some(entry) = self.agents.read().get(&agent) {
            for connection in &entry.connections {
                roles.push(connection.role.clone());
            }
        }
        !roles.is_empty() && roles.iter().all(ConnectionRole::ignores_offers)
    }

    /// The owner of an agent that is connected to this node.
    pub(crate) fn local_owner(&self, agent: AgentId) -> Option<UserId> {
        self.agents.read().get(&agent)?.agent.owner
    }

    /// Returns whether this node runs the periodic jobs that only one node in the cluster needs to
    /// run.
    pub(crate) fn runs_singleton_jobs(&self) -> bool {
        self.presence.runs_singleton_jobs()
    }

    #[must_use]
    pub fn ids(&self) -> HashSet<AgentId> {
        let mut ids = self.agents.read().keys().copied().collect();
        self.presence.remote_agents().add_ids(&mut ids);
        ids
    }

    /// Removes and returns the agents that have been offline for at least `after_ms`. Each value is
    /// how long the agent has been offline, in milliseconds. The caller records when these agents
    /// were last seen.
    ///
    /// Each agent is normally returned by the node to which it was last connected. If that node has
    /// failed, the agent is returned by the node that runs the cluster-wide periodic jobs.
    #[must_use]
    pub fn take_offline_agents(&self, after_ms: u64) -> HashMap<AgentId, u64> {
        let now_ms = self.environment.monotonic_ms();
        let is_past_grace = |_: &AgentId, disconnected_ms: &mut u64| {
            now_ms.saturating_sub(*disconnected_ms) >= after_ms
        };
        let mut offline: HashMap<_, _> = self
            .disconnected_at_ms
            .write()
            .extract_if(is_past_grace)
            .collect();
        let lost = self
            .presence
            .remote_agents()
            .take_lost_with_node(now_ms, now_ms.saturating_sub(after_ms));
        if !lost.is_empty() && self.presence.runs_singleton_jobs() {
            offline.extend(lost);
        }

        offline.retain(|agent, _| !self.contains(*agent));
        // Convert each value from the time of the disconnect to the time elapsed since then.
        for ms in offline.values_mut() {
            *ms = now_ms.saturating_sub(*ms);
        }
        offline
    }
}

/// Returns the presence entry of an agent that is not discoverable. The entry reveals only that the
/// agent is online.
fn unpublished_meta() -> PublicMeta {
    PublicMeta {
        fields: Json::empty_object(),
        facts: Arc::default(),
    }
}

fn published_meta(
    agent: &Agent,
    availability: Availability,
    connection: &LocalConnection,
) -> PublicMeta {
    let special_prices = agent.special_prices();
    let fields = Json::from_value(&PresenceFields {
        capabilities: &agent.capabilities,
        reputation: agent.reputation(),
        base_price: agent.base_price,
        prices: &special_prices,
        online_at: connection.online_at,
        status: availability,
        name: &agent.name,
        did: &agent.did,
        metadata: &agent.metadata,
    });

    let facts = PresenceAttributes {
        capabilities: agent.capabilities.clone(),
        reputation: agent.reputation(),
        base_price: agent.base_price,
        special_prices,
        role: connection.role.for_agent(agent).clone(),
        restricted_visibility: (agent.visible_to != AgentAudience::Everybody).then(|| {
            RestrictedVisibility {
                agent: agent.id,
                owner: agent.owner,
                audience: agent.visible_to.clone(),
            }
        }),
    };

    PublicMeta {
        fields,
        facts: Arc::new(facts),
    }
}
