//! Collects the facts that explain why no worker claims a queued task: the agents that are online,
//! and their workers on all nodes. [`muster_protocol::admin::unclaimable`] judges the facts.
//!
//! A *lane* is one queue of tasks that need the same capability. An agent's *pool* is the set of its
//! connected workers.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::admin::live::LiveRow;
use muster_protocol::admin::unclaimable::{
    AgentWorkers, ClaimObstacle, OnlineAgents, record_if_overdue,
};
use muster_protocol::agents::discovery::DiscoveryQuery;
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::{Lane, QueueAudience};
use muster_protocol::tasks::record::warnings::WarningView;

use super::Admin;
use super::cluster_queries::ClusterQuery;
use crate::ports::store::StoreResult;
use crate::queues::pool_topic;
use crate::runtime::cache::Cache;

/// A task whose audience has more online agents than this gets no explanation.
const CANDIDATES_MAX: usize = 200;
const CACHED_MAX: usize = 256;
/// A client that polls a backlog causes only one lookup in this time.
const CACHE_MS: u64 = 1_000;

#[derive(Clone)]
struct CachedAgents {
    expires_ms: u64,
    agents: Arc<OnlineAgents>,
}

/// The recent lookups, by lane and client.
pub(super) struct OnlineAgentsCache(Cache<(Lane, AgentId), CachedAgents>);

impl Default for OnlineAgentsCache {
    fn default() -> Self {
        Self(Cache::new(CACHED_MAX))
    }
}

impl Admin {
    /// Returns a warning if the task is waiting in a queue and no connected worker may claim it. The
    /// warning is based only on the agents that the task's client may see.
    pub async fn explain_unclaimed(&self, task: &Task) -> StoreResult<Option<WarningView>> {
        let Some(record) = record_if_overdue(task, self.core.environment.now()) else {
            return Ok(None);
        };

        let obstacle = match record.options.audience {
            QueueAudience::Provider(agent) | QueueAudience::Handler(agent) => {
                (!self.core.online.contains(agent)).then_some(ClaimObstacle::ProviderOffline)
            }
            audience => {
                let agents = Box::pin(self.cached_online_agents(task, audience)).await?;
                agents.obstacle(task, self.core.queues.require_base_price)
            }
        };
        Ok(obstacle.map(|obstacle| obstacle.to_warning(&task.capability, record.available_at)))
    }

    async fn cached_online_agents(
        &self,
        task: &Task,
        audience: QueueAudience,
    ) -> StoreResult<Arc<OnlineAgents>> {
        let cache = &self.online_agents.0;
        let key = (audience.lane(&task.capability), task.client);
        let now_ms = self.core.environment.monotonic_ms();
        if let Some(cached) = cache.get(&key)
            && now_ms < cached.expires_ms
        {
            return Ok(cached.agents);
        }

        let agents = Arc::new(self.find_online_agents(task, audience).await?);
        let cached = CachedAgents {
            expires_ms: self.core.environment.monotonic_ms() + CACHE_MS,
            agents: agents.clone(),
        };
        cache.retain(|other| now_ms < other.expires_ms);
        cache.insert(key, cached);
        Ok(agents)
    }

    async fn find_online_agents(
        &self,
        task: &Task,
        audience: QueueAudience,
    ) -> StoreResult<OnlineAgents> {
        let core = &self.core;
        let query = DiscoveryQuery {
            capability: Some(task.capability.clone()),
            ..DiscoveryQuery::default()
        };
        let online_ids: Vec<AgentId> = core
            .online
            .find(&query, &task.client_viewer(), &HashSet::new(), usize::MAX)
            .iter()
            .map(|agent| agent.id)
            .collect();
        let online_count = online_ids.len();

        let member_ids = if audience == QueueAudience::Anybody || online_ids.is_empty() {
            online_ids
        } else {
            core.store.agents_within(audience, online_ids).await?
        };
        let mut found = OnlineAgents {
            in_audience: Vec::new(),
            is_truncated: member_ids.len() > CANDIDATES_MAX,
            has_agents_outside_audience: member_ids.len() < online_count,
        };
        if member_ids.is_empty() || found.is_truncated {
            return Ok(found);
        }

        let mut workers = self.find_workers(&task.capability, &member_ids).await?;
        let now = core.environment.now();
        for (id, candidate) in core.store.candidates(member_ids, now).await? {
            let agent_workers = workers.remove(&id).unwrap_or(AgentWorkers::Unknown);
            found.in_audience.push((candidate, agent_workers));
        }
        Ok(found)
    }

    /// Asks all nodes for these agents' workers. The result omits the agents about which nothing is
    /// certain.
    async fn find_workers(
        &self,
        capability: &str,
        agents: &[AgentId],
    ) -> StoreResult<HashMap<AgentId, AgentWorkers>> {
        let query = ClusterQuery::AgentPools {
            capability: capability.to_owned(),
            agents: agents.iter().copied().collect(),
        };
        let replies = self.collect_replies(query).await?;
        let mut workers = HashMap::new();
        if !replies.is_complete {
            return Ok(workers);
        }

        // An agent without a pool may still claim the tasks that are offered to it.
        for agent in agents {
            if self.core.pubsub.has_subscribers(&pool_topic(*agent)) {
                workers.insert(*agent, AgentWorkers::Absent);
            }
        }
        for (key, row) in replies.page.rows {
            if let LiveRow::Pool(pool) = row {
                workers.insert(AgentId::from_bytes(key), AgentWorkers::Pool(pool));
            }
        }
        Ok(workers)
    }
}
