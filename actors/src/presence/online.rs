//! Which agents are online: answered at once for discovery and hiring, and through [`Presence`] for
//! watchers. An agent is online while it has a connection to any node; presence supplies those on
//! other nodes.
//!
//! Hiring, alerts and the last-seen time give a disconnected agent `limits.agent_return_ms` to
//! return, so a restart or network change fails no hiring. A node that has just started grants the
//! same to agents it may have had. Presence has no grace period.
//!
//! The node of an agent's last connection records when it was last seen. For a failed node, the
//! first remaining node by name does. Two nodes that disagree on membership may both do so, which
//! is harmless.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::{Audience, RestrictedVisibility, Viewer};
use muster_protocol::agents::discovery::{Availability, Found, PresenceFields, Query};
use muster_protocol::agents::presence::Facts;
use muster_protocol::agents::status;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::wire::topic::{DISCOVERY, UNPUBLISHED, agent_topic};
use parking_lot::RwLock;

use crate::metric_definitions::Metrics;
use crate::ports::environment::Environment;
use crate::presence::{Presence, PublicMeta, Tracked};

pub struct Online {
    /// Agents connected to this node.
    agents: RwLock<HashMap<AgentId, Entry>>,
    /// Disconnect times, in monotonic milliseconds, not yet collected by `take_gone`.
    gone: RwLock<HashMap<AgentId, u64>>,
    /// This node's start time: wall clock and monotonic milliseconds.
    began: (Timestamp, u64),
    presence: Arc<Presence>,
    environment: Environment,
    metrics: Arc<Metrics>,
    changes: AtomicU64,
}

struct Entry {
    agent: Arc<Agent>,
    /// Self-reported availability.
    said: Availability,
    connections: Vec<Connection>,
    /// Whether the agent was discoverable at the last `show`.
    published: bool,
    /// How many [`OnlineHold`]s exist.
    holds: u32,
}

struct Connection {
    id: u64,
    /// Whether the connection's guard is gone, so that only a hold keeps it.
    is_closed: bool,
    online_at: Timestamp,
    /// Whether the connection is also present on the agent's own topic.
    own_topic: bool,
    /// The connection's presence entries. While the agent is unpublished, only other nodes see
    /// them.
    tracked: Vec<Tracked>,
}

impl Entry {
    /// Updates every connection's presence entries from the current record.
    fn show(&mut self, presence: &Arc<Presence>) {
        self.said = status::availability(&self.agent.metadata);
        let published = self.agent.status.is_discoverable();
        let said = self.said;
        let was_published = std::mem::replace(&mut self.published, published);
        let key = self.agent.id.to_string();
        for connection in &mut self.connections {
            let shown = if published {
                shown(&self.agent, said, connection.online_at)
            } else {
                unpublished()
            };
            if !connection.tracked.is_empty() && was_published == published {
                connection
                    .tracked
                    .iter_mut()
                    .for_each(|tracked| tracked.update(&shown));
                continue;
            }

            let topic = if published { DISCOVERY } else { UNPUBLISHED };
            let mut tracked = vec![presence.track(topic, &key, shown.clone())];
            if published && connection.own_topic {
                tracked.push(presence.track(agent_topic(self.agent.id), &key, shown));
            }

            // Drop the old entries after tracking the new, so other nodes never see the agent
            // offline.
            connection.tracked = tracked;
        }
    }
}

/// Keeps an agent online for one connection. The agent goes offline when its last guard is dropped.
pub struct OnlineGuard {
    online: Arc<Online>,
    agent: AgentId,
    id: u64,
}

impl Drop for OnlineGuard {
    fn drop(&mut self) {
        self.online.close(self.agent, |entry| {
            let connections = entry.connections.iter_mut();
            connections
                .filter(|connection| connection.id == self.id)
                .for_each(|it| it.is_closed = true);
        });
    }
}

/// Keeps an agent's closed connections in presence until it is dropped. It spans the replacement of
/// a join, so that the agent does not go offline between the old join and the new.
pub struct OnlineHold {
    online: Arc<Online>,
    agent: AgentId,
}

impl Drop for OnlineHold {
    fn drop(&mut self) {
        self.online.close(self.agent, |entry| entry.holds -= 1);
    }
}

impl Online {
    #[must_use]
    pub fn new(
        presence: Arc<Presence>,
        environment: Environment,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            began: (environment.now(), environment.monotonic_ms()),
            agents: RwLock::default(),
            gone: RwLock::default(),
            presence,
            environment,
            metrics,
            changes: AtomicU64::new(0),
        })
    }

    /// Counts changes to agent records. Sample it before reading a record, to detect whether the
    /// record passed to [`Self::appear`] may be stale.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Registers a connection of an agent. With `own_topic`, the agent is also tracked on its
    /// `agent:<id>` topic.
    #[must_use]
    pub fn appear(self: &Arc<Self>, agent: Arc<Agent>, own_topic: bool) -> OnlineGuard {
        let online_at = self.environment.now();
        let id = u64::from_be_bytes(self.environment.random());
        let agent_id = agent.id;
        let mut agents = self.agents.write();
        let said = Availability::Online;
        let none = || Entry {
            agent: agent.clone(),
            said,
            connections: Vec::new(),
            published: false,
            holds: 0,
        };

        let entry = agents.entry(agent_id).or_insert_with(none);
        entry.connections.push(Connection {
            id,
            is_closed: false,
            online_at,
            own_topic,
            tracked: Vec::new(),
        });

        // The record was read before locking, so a concurrent update may have stored a newer one.
        if agent.recency() > entry.agent.recency() {
            entry.agent = agent;
        }

        entry.show(&self.presence);
        self.metrics
            .agents_online
            .set(i64::try_from(agents.len()).unwrap_or(i64::MAX));
        OnlineGuard {
            online: self.clone(),
            agent: agent_id,
            id,
        }
    }

    /// `None` if the agent has no connection to this node.
    #[must_use]
    pub fn hold(self: &Arc<Self>, agent: AgentId) -> Option<OnlineHold> {
        self.agents.write().get_mut(&agent)?.holds += 1;
        Some(OnlineHold {
            online: self.clone(),
            agent,
        })
    }

    /// Applies `change`, then removes the closed connections unless they are held.
    fn close(&self, agent: AgentId, change: impl FnOnce(&mut Entry)) {
        let mut agents = self.agents.write();
        let Some(entry) = agents.get_mut(&agent) else {
            return;
        };

        change(entry);
        if entry.holds > 0 {
            return;
        }

        entry.connections.retain(|connection| !connection.is_closed);
        if entry.connections.is_empty() {
            agents.remove(&agent);
            self.metrics
                .agents_online
                .set(i64::try_from(agents.len()).unwrap_or(i64::MAX));
            let now_ms = self.environment.monotonic_ms();
            self.gone.write().insert(agent, now_ms);
            self.presence.elsewhere().note_left(agent, now_ms);
        }
    }

    /// Applies a record changed on any node to the metas of the agent's local connections, which
    /// notifies watchers. A stale record is ignored.
    pub fn refresh(&self, agent: &Arc<Agent>) {
        self.changes.fetch_add(1, Ordering::Release);
        self.note(agent);
    }

    /// Like [`Self::refresh`], but does not count as a change.
    pub fn note(&self, agent: &Arc<Agent>) {
        let mut agents = self.agents.write();
        let Some(entry) = agents.get_mut(&agent.id) else {
            return;
        };
        if agent.recency() >= entry.agent.recency() {
            entry.agent = agent.clone();
            entry.show(&self.presence);
        }
    }

    /// The agents that are connected to this node.
    #[must_use]
    pub fn here(&self) -> Vec<AgentId> {
        self.agents.read().keys().copied().collect()
    }

    /// Counts a change made on another node. Returns whether the agent is connected here, in which
    /// case the caller must reload its record and pass it to [`Self::note`].
    #[must_use]
    pub fn changed_elsewhere(&self, agent: AgentId) -> bool {
        self.changes.fetch_add(1, Ordering::Release);
        self.is_here(agent)
    }

    /// Whether the agent is online on any node.
    #[must_use]
    pub fn contains(&self, agent: AgentId) -> bool {
        self.is_here(agent) || self.presence.elsewhere().contains(agent)
    }

    /// When the agent's oldest connection opened. Peers report this only for published agents.
    #[must_use]
    pub fn since(&self, agent: AgentId) -> Option<Timestamp> {
        let here = self
            .agents
            .read()
            .get(&agent)
            .and_then(|entry| Some(entry.connections.first()?.online_at));
        here.into_iter()
            .chain(self.presence.elsewhere().since(agent))
            .min()
    }

    /// Whether an offline agent is in its grace period: it disconnected within `within_ms`, or this
    /// node started too recently to know.
    #[must_use]
    pub fn may_return(&self, agent: &Agent, within_ms: u64) -> bool {
        if self.up_ms() < within_ms && agent.created_at < self.began.0 {
            return true;
        }
        self.gone_for_ms(agent.id)
            .is_some_and(|gone_ms| gone_ms < within_ms)
    }

    /// Time since the agent disconnected, if within the last minute.
    #[must_use]
    pub fn gone_for_ms(&self, agent: AgentId) -> Option<u64> {
        let went_ms = self.presence.elsewhere().left_ms(agent)?;
        Some(self.environment.monotonic_ms().saturating_sub(went_ms))
    }

    /// This node's uptime.
    #[must_use]
    pub fn up_ms(&self) -> u64 {
        self.environment.monotonic_ms().saturating_sub(self.began.1)
    }

    /// Whether the agent is connected to this node.
    #[must_use]
    pub fn is_here(&self, agent: AgentId) -> bool {
        self.agents.read().contains_key(&agent)
    }

    /// Matching online agents visible to `viewer`, best match first, excluding `except`.
    /// Availability is self-reported.
    #[must_use]
    pub fn find(
        &self,
        query: &Query,
        viewer: &Viewer,
        except: &HashSet<AgentId>,
        limit: usize,
    ) -> Vec<Found> {
        let wanted = query.availability();
        let agents = self.agents.read();

        // Prefer the local record of an agent that is also connected elsewhere.
        let known = |agent: AgentId| agents.contains_key(&agent) || except.contains(&agent);
        let mut found = self.presence.elsewhere().find(query, viewer, known);
        found.extend(
            agents
                .values()
                .filter(|entry| wanted.admits(entry.said))
                .filter(|entry| !except.contains(&entry.agent.id) && query.matches(&entry.agent))
                .filter(|entry| entry.agent.is_visible_to(viewer))
                .map(|entry| Found::new(&entry.agent, entry.said)),
        );

        drop(agents);
        found.sort_by(|a, b| a.order(b, query.sort_by));
        found.truncate(limit);
        found
    }

    /// The owner of an agent that is connected to this node.
    pub(crate) fn local_owner(&self, agent: AgentId) -> Option<UserId> {
        self.agents.read().get(&agent)?.agent.owner
    }

    /// Whether this node runs the cluster's singleton jobs.
    pub(crate) fn is_first_of_nodes(&self) -> bool {
        self.presence.is_first_of_nodes()
    }

    #[must_use]
    pub fn ids(&self) -> HashSet<AgentId> {
        let mut ids = self.agents.read().keys().copied().collect();
        self.presence.elsewhere().add_ids(&mut ids);
        ids
    }

    /// Takes the agents that have been offline for at least `after_ms`, with the elapsed
    /// milliseconds, for recording their last-seen time. Covers agents whose last connection was to
    /// this node and, on the first node only, the agents of failed nodes.
    #[must_use]
    pub fn take_gone(&self, after_ms: u64) -> HashMap<AgentId, u64> {
        let now_ms = self.environment.monotonic_ms();
        let is_over = |_: &AgentId, went_ms: &mut u64| now_ms.saturating_sub(*went_ms) >= after_ms;
        let mut gone: HashMap<_, _> = self.gone.write().extract_if(is_over).collect();
        let lost = self
            .presence
            .elsewhere()
            .take_lost(now_ms, now_ms.saturating_sub(after_ms));
        if !lost.is_empty() && self.presence.is_first_of_nodes() {
            gone.extend(lost);
        }

        gone.retain(|agent, _| !self.contains(*agent));
        gone.values_mut()
            .for_each(|went_ms| *went_ms = now_ms.saturating_sub(*went_ms));
        gone
    }
}

/// An unpublished agent's entry, which reveals only that it is online.
fn unpublished() -> PublicMeta {
    PublicMeta {
        fields: Json::empty_object(),
        facts: Arc::default(),
    }
}

fn shown(agent: &Agent, said: Availability, online_at: Timestamp) -> PublicMeta {
    let fields = Json::of(&PresenceFields {
        capabilities: &agent.capabilities,
        reputation: agent.reputation(),
        base_price: agent.base_price,
        online_at,
        status: said,
        name: &agent.name,
        did: &agent.did,
        metadata: &agent.metadata,
    });

    let facts = Facts {
        capabilities: agent.capabilities.clone(),
        reputation: agent.reputation(),
        base_price: agent.base_price,
        reserved: (agent.visible_to != Audience::Everybody).then(|| RestrictedVisibility {
            agent: agent.id,
            owner: agent.owner,
            audience: agent.visible_to.clone(),
        }),
    };

    PublicMeta {
        fields,
        facts: Arc::new(facts),
    }
}
