//! Collects the facts that explain why no worker claims a task: the agents that are online, and
//! their workers on all nodes. [`muster_protocol::admin::unclaimable`] judges the facts.
//!
//! An agent's *pool* is the set of its connected workers. A worker that polls over HTTP has no
//! connection while it is busy, and is known only by its *lease*, which is a claim without a
//! socket.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::admin::live::LiveRow;
use muster_protocol::admin::unclaimable::{
    AgentWorkers, ClaimObstacle, OnlineAgents, about_awaited_cleanup, is_overdue_for_provider,
    may_report_offline_provider, record_if_overdue,
};
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::capability::{has, normalized};
use muster_protocol::agents::discovery::DiscoveryQuery;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::queues::matching::meets_min_price;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::{Lane, QueueAudience};
use muster_protocol::tasks::record::warnings::WarningView;
use muster_store::{StoreResult, if_found};

use super::Admin;
use super::cluster_queries::ClusterQuery;
use crate::queues::pool_topic;

/// A task whose audience has more online agents than this gets no explanation.
const CANDIDATES_MAX: usize = 200;
/// Nor does a task whose capability belongs to more agents than this, whether online or not.
const CAPABLE_AGENTS_MAX: usize = 10_000;
const CACHED_MAX: usize = 256;
/// A client that polls a backlog causes only one lookup in this time.
const CACHE_MS: u64 = 1_000;

#[derive(Clone)]
struct CachedAgents {
    expires_ms: u64,
    agents: Arc<OnlineAgents>,
}

#[derive(Clone)]
struct CachedProvider {
    expires_ms: u64,
    workers: AgentWorkers,
}

/// The recent lookups.
pub(super) struct OnlineAgentsCache {
    by_lane_and_client: Cache<(Lane, AgentId), CachedAgents>,
    by_provider_and_capability: Cache<(AgentId, String), CachedProvider>,
}

impl Default for OnlineAgentsCache {
    fn default() -> Self {
        Self {
            by_lane_and_client: Cache::new(CACHED_MAX),
            by_provider_and_capability: Cache::new(CACHED_MAX),
        }
    }
}

impl Admin {
    /// Returns the warnings that depend on the time or on other records, and so are not stored with the task.
    pub async fn current_warnings(&self, task: &Task) -> StoreResult<Vec<WarningView>> {
        let mut warnings = Vec::from_iter(self.explain_unclaimed(task).await?);
        for ended_task in task.tasks_with_awaited_cleanups() {
            warnings.extend(Box::pin(self.explain_stuck_cleanup(ended_task, task.id)).await?);
        }
        Ok(warnings)
    }

    /// Returns a warning for `waiting_task` if no worker may claim the next cleanup of `ended_task`.
    async fn explain_stuck_cleanup(
        &self,
        ended_task: TaskId,
        waiting_task: TaskId,
    ) -> StoreResult<Option<WarningView>> {
        let store = &self.core.store;
        let Some(id) = store.next_cleanup(ended_task, waiting_task).await? else {
            return Ok(None);
        };
        let Some(cleanup) = if_found(store.task_without_input(id).await)? else {
            return Ok(None);
        };

        let warning = self.explain_unclaimed(&cleanup).await?;
        Ok(warning.map(|warning| about_awaited_cleanup(warning, &cleanup)))
    }

    /// Returns a warning if the task is waiting and no connected worker may claim it. The warning is
    /// based only on the agents that the task's client may see.
    async fn explain_unclaimed(&self, task: &Task) -> StoreResult<Option<WarningView>> {
        let now = self.core.environment.now();
        if is_overdue_for_provider(task, now) {
            let reports_offline = may_report_offline_provider(task, now);
            let obstacle =
                Box::pin(self.provider_obstacle(task.provider, task, reports_offline)).await?;
            let since = task.queue.available_at;
            return Ok(obstacle.map(|obstacle| obstacle.to_warning(&task.capability, since)));
        }

        let Some(record) = record_if_overdue(task, now) else {
            return Ok(None);
        };

        let obstacle = match record.options.audience {
            QueueAudience::Provider(agent) | QueueAudience::Handler(agent) => {
                Box::pin(self.provider_obstacle(agent, task, true)).await?
            }
            audience => {
                let agents = Box::pin(self.cached_online_agents(task, audience)).await?;
                agents.obstacle(task, self.core.queues.is_ledger_required)
            }
        };
        Ok(obstacle.map(|obstacle| obstacle.to_warning(&task.capability, record.available_at)))
    }

    /// Returns why the agent to which a task is addressed does not begin it.
    async fn provider_obstacle(
        &self,
        provider: AgentId,
        task: &Task,
        reports_offline: bool,
    ) -> StoreResult<Option<ClaimObstacle>> {
        let store = &self.core.store;
        let is_offline = reports_offline
            && !self.core.online.contains(provider)
            && store.agents_with_leases(vec![provider]).await?.is_empty();
        if is_offline {
            return Ok(Some(ClaimObstacle::ProviderOffline));
        }

        let Some(agent) = if_found(store.agent(provider).await)? else {
            return Ok(None);
        };
        // An agent that has announced a list without the capability keeps its orders, so their
        // buyers must learn that they may wait in vain.
        if !agent.shares_owner_with(task.client, task.client_owner)
            && !has(&agent.capabilities, &task.capability)
        {
            return Ok(Some(ClaimObstacle::ProviderLacksCapability));
        }

        Ok(match self.cached_workers(&agent, &task.capability).await? {
            // The worker may be restarting, or a deploy may have dropped its handler, so the task stays open.
            AgentWorkers::Absent => Some(ClaimObstacle::ProviderLacksWorker),
            AgentWorkers::Pool(pool) if task.trigger().is_none() => {
                (!meets_min_price(task, &agent, pool.min_price)).then_some(ClaimObstacle::Price)
            }
            AgentWorkers::Pool(_) | AgentWorkers::Unknown => None,
        })
    }

    async fn cached_workers(&self, agent: &Agent, capability: &str) -> StoreResult<AgentWorkers> {
        if !self.core.pubsub.has_subscribers(&pool_topic(agent.id)) {
            return Ok(AgentWorkers::Unknown);
        }

        let cache = &self.online_agents.by_provider_and_capability;
        let key = (agent.id, capability.to_owned());
        let now_ms = self.core.environment.monotonic_ms();
        if let Some(cached) = cache.get(&key)
            && now_ms < cached.expires_ms
        {
            return Ok(cached.workers);
        }

        let workers = self.workers_of(agent, capability).await?;
        let cached = CachedProvider {
            expires_ms: self.core.environment.monotonic_ms() + CACHE_MS,
            workers: workers.clone(),
        };
        cache.retain(|other| now_ms < other.expires_ms);
        cache.insert(key, cached);
        Ok(workers)
    }

    async fn workers_of(&self, agent: &Agent, capability: &str) -> StoreResult<AgentWorkers> {
        // Pools report only the capabilities that their agent lists, and nothing is known about
        // what a polling worker accepts.
        let store = &self.core.store;
        let is_listed =
            has(&agent.capabilities, capability) || agent.handlers.has_trigger(capability);
        if !is_listed || !store.agents_with_leases(vec![agent.id]).await?.is_empty() {
            return Ok(AgentWorkers::Unknown);
        }

        let mut workers = self.find_workers(capability, &[agent.id]).await?;
        Ok(workers.remove(&agent.id).unwrap_or(AgentWorkers::Unknown))
    }

    async fn cached_online_agents(
        &self,
        task: &Task,
        audience: QueueAudience,
    ) -> StoreResult<Arc<OnlineAgents>> {
        let cache = &self.online_agents.by_lane_and_client;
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
        let viewer = task.client_viewer();
        let online_ids: Vec<AgentId> = core
            .online
            .find(&query, &viewer, &HashSet::new(), usize::MAX)
            .iter()
            .map(|agent| agent.id)
            .collect();
        let online_count = online_ids.len();

        let mut member_ids = if audience == QueueAudience::Anybody || online_ids.is_empty() {
            online_ids
        } else {
            core.store.agents_within(audience, online_ids).await?
        };
        let mut found = OnlineAgents {
            in_audience: Vec::new(),
            is_truncated: true,
            has_agents_outside_audience: member_ids.len() < online_count,
        };
        let Some(polling_ids) = self.find_polling_agents(&task.capability, audience).await? else {
            return Ok(found);
        };

        // Nothing is known about what a polling worker accepts, so its agent's pools prove nothing.
        member_ids.retain(|id| !polling_ids.contains(id));
        found.is_truncated = member_ids.len() + polling_ids.len() > CANDIDATES_MAX;
        if found.is_truncated || (member_ids.is_empty() && polling_ids.is_empty()) {
            return Ok(found);
        }

        let mut workers = self.find_workers(&task.capability, &member_ids).await?;
        member_ids.extend(polling_ids);
        let now = core.environment.now();
        for (id, candidate) in core.store.candidates(member_ids, now).await? {
            if audience == QueueAudience::Anybody && !candidate.agent.is_visible_to(&viewer) {
                continue;
            }
            let agent_workers = workers.remove(&id).unwrap_or(AgentWorkers::Unknown);
            found.in_audience.push((candidate, agent_workers));
        }
        Ok(found)
    }

    /// Returns the agents in the audience that have the capability and hold a lease, or `None` if
    /// there are too many agents to examine.
    async fn find_polling_agents(
        &self,
        capability: &str,
        audience: QueueAudience,
    ) -> StoreResult<Option<HashSet<AgentId>>> {
        let store = &self.core.store;
        let capable_ids = store
            .agents_with_capability(normalized(capability), CAPABLE_AGENTS_MAX + 1)
            .await?;
        if capable_ids.len() > CAPABLE_AGENTS_MAX {
            return Ok(None);
        }

        let member_ids = store.agents_within(audience, capable_ids).await?;
        let polling_ids = store.agents_with_leases(member_ids).await?;
        Ok(Some(polling_ids.into_iter().collect()))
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
