//! Computes the statistics of lanes, such as the numbers of waiting tasks and available workers.
//! Counting takes linear time, so counts are cached briefly.
//!
//! Terms used here:
//!
//! * A task's *audience* says which agents may claim it. A `Viewer` is the agent or user whose
//!   permissions decide which agents are visible.
//! * The planner tracks what this node knows about each lane, such as the lowest position of a
//!   waiting task.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::admin::live::WorkerPoolRow;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::capability::{has, normalized};
use muster_protocol::agents::discovery::{DiscoveredAgent, DiscoveryQuery};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::queues::view::{QueueOutlook, QueueView};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::{Lane, QueueAudience};
use muster_store::types::{PageRequest, ResultPage};

use super::offers::version_topic;
use super::state::QueueState;
use super::worker_table::WorkerCapacity;
use crate::presence::online::OnlineTracker;

/// How many times per second one client's requests may cause a lane's tasks to be counted. Further
/// requests get the cached count.
const COUNTS_PER_SECOND_MAX: u32 = 5;
const CACHED_MAX: usize = 16_384;

#[derive(Clone)]
struct LaneStats {
    waiting: u64,
    workers: Arc<Vec<DiscoveredAgent>>,
}

#[derive(Default)]
struct CachedLaneStats {
    /// The second of the monotonic clock in which the entry was last read.
    second: u64,
    /// The number of reads within that second.
    reads: u32,
    stats: Option<LaneStats>,
}

fn add_to_pool<K>(entry: Entry<'_, K, WorkerPoolRow>, capability: &str, worker: &WorkerCapacity) {
    let min_price = worker.filter.min_price.unwrap_or_default();
    let pool = entry.or_insert_with(|| WorkerPoolRow {
        capability: capability.to_owned(),
        workers: 0,
        free_slots: 0,
        versions: Vec::new(),
        min_price,
        names: Vec::new(),
    });

    pool.workers += 1;
    pool.free_slots += worker.free_slots;
    pool.versions.extend(worker.filter.versions());
    pool.min_price = pool.min_price.min(min_price);
    if let Some(name) = &worker.filter.name {
        pool.add_name(name);
    }
}

pub struct QueueStats {
    state: Arc<QueueState>,
    online: Arc<OnlineTracker>,
    /// The cached statistics, by lane and client.
    cache: Cache<(Lane, AgentId), CachedLaneStats>,
}

impl QueueStats {
    pub(super) fn new(state: &Arc<QueueState>, online: Arc<OnlineTracker>) -> Self {
        Self {
            state: state.clone(),
            online,
            cache: Cache::new(CACHED_MAX),
        }
    }

    /// Summarises the workers that the matching agents have on this node, by normalized capability.
    pub(crate) fn pools(
        &self,
        includes_agent: impl Fn(AgentId) -> bool,
    ) -> HashMap<String, WorkerPoolRow> {
        let workers = self.state.workers.lock().capacities(includes_agent);
        let mut pools = HashMap::new();
        for worker in &workers {
            for capability in worker.capabilities.iter() {
                add_to_pool(pools.entry(normalized(capability)), capability, worker);
            }
        }

        pools
    }

    /// Summarises the workers that these agents have on this node for one capability, by agent.
    pub(crate) fn pools_by_agent(
        &self,
        capability: &str,
        agents: &HashSet<AgentId>,
    ) -> HashMap<AgentId, WorkerPoolRow> {
        let is_listed = |agent| agents.contains(&agent);
        let workers = self.state.workers.lock().capacities(is_listed);
        let mut pools = HashMap::new();
        for worker in &workers {
            if has(&worker.capabilities, capability) {
                add_to_pool(pools.entry(worker.agent), capability, worker);
            }
        }

        pools
    }

    pub(super) fn remove_expired(&self, now_ms: u64) {
        self.cache
            .retain(|cached| cached.second + 1 >= now_ms / 1_000);
    }

    /// Returns the online agents that have the task's capability, are allowed to run the task, and
    /// are visible to `viewer`.
    pub(super) async fn online_workers(
        &self,
        task: &Task,
        viewer: &Viewer,
    ) -> Result<Vec<DiscoveredAgent>, Refusal> {
        let query = DiscoveryQuery {
            capability: Some(task.capability.clone()),
            ..DiscoveryQuery::default()
        };
        let mut online_agents =
            self.online
                .find(&query, viewer, &HashSet::from([task.client]), usize::MAX);
        if let Some(version) = task.queue.version() {
            let pubsub = &self.state.context.pubsub;
            online_agents.retain(|agent| {
                pubsub.has_subscribers(&version_topic(agent.id, &task.capability, version))
            });
        }

        if online_agents.is_empty() {
            return Ok(online_agents);
        }

        match task.queue.options.audience {
            QueueAudience::Anybody => {}
            QueueAudience::Owner(user) if self.state.context.cluster.is_alone() => {
                online_agents.retain(|agent| self.online.local_owner(agent.id) == Some(user));
            }
            audience => {
                let agent_ids = online_agents.iter().map(|agent| agent.id).collect();
                let audience_members = self
                    .state
                    .context
                    .store
                    .agents_within(audience, agent_ids)
                    .await?;
                let audience_members: HashSet<AgentId> = audience_members.into_iter().collect();
                online_agents.retain(|agent| audience_members.contains(&agent.id));
            }
        }

        Ok(online_agents)
    }

    /// Returns the queue length and the number of workers for a new task. Returns `None` if the
    /// task names its provider, or if the store fails.
    pub async fn outlook(&self, task: &Task) -> Option<QueueOutlook> {
        let record = &task.queue;
        let options = &record.options;
        if options.policy.has_named_provider {
            return None;
        }

        let lane = record.lane(&task.capability);

        let stats = match self.cached_stats(lane, task.client) {
            Some(stats) => stats,
            None => self.count_lane(lane, task).await.ok()?,
        };
        let workers = stats
            .workers
            .iter()
            .filter(|agent| options.allows_agent(agent.id, agent.reputation))
            .count();

        Some(QueueOutlook {
            waiting: stats.waiting,
            workers,
        })
    }

    fn cached_stats(&self, lane: Lane, client: AgentId) -> Option<LaneStats> {
        let second = self.state.monotonic_ms() / 1_000;
        self.cache.upsert((lane, client), |cached| {
            cached.reads = if cached.second == second {
                cached.reads + 1
            } else {
                1
            };
            cached.second = second;

            let stats = cached.stats.as_mut()?;
            // Add the new task to the cached queue length. Skip this if the queue is almost empty,
            // because its workers are probably claiming tasks as fast as they arrive.
            stats.waiting += u64::from(stats.waiting > 1);
            (cached.reads > COUNTS_PER_SECOND_MAX).then(|| stats.clone())
        })
    }

    async fn count_lane(&self, lane: Lane, task: &Task) -> Result<LaneStats, Refusal> {
        let min_position = {
            let workers = self.state.workers.lock();
            // If the planner says that the lane is empty, there is no need to count in the store.
            // However, the planner may not have heard of `task` yet, which was just submitted. So
            // trust the planner only if a worker has already claimed `task`.
            let is_empty = workers.claims.contains_key(&task.id) && workers.planner.is_empty(lane);
            (!is_empty).then(|| workers.planner.min_position(lane))
        };
        let waiting = match min_position {
            Some(min_position) => {
                self.state
                    .context
                    .store
                    .count_waiting(lane, min_position)
                    .await?
            }
            None => 0,
        };

        let client = Viewer {
            agent: Some(task.client),
            owner: task.client_owner,
        };
        let stats = LaneStats {
            waiting,
            workers: Arc::new(self.online_workers(task, &client).await?),
        };

        self.cache.upsert((lane, task.client), |cached| {
            cached.stats = Some(stats.clone())
        });
        Ok(stats)
    }

    /// Lists the queues that contain tasks of the viewer's owner, and the queues from which the
    /// viewer's agent may claim.
    pub async fn list(
        &self,
        viewer: &Viewer,
        page: PageRequest,
    ) -> Result<ResultPage<QueueView>, Refusal> {
        let now = self.state.now();
        let owner = viewer
            .owner
            .map(|user| *user.as_bytes())
            .or(viewer.agent.map(|agent| *agent.as_bytes()));
        let viewer_candidates = self
            .state
            .context
            .store
            .candidates(viewer.agent.into_iter().collect(), now)
            .await?;

        let lanes = viewer_candidates
            .values()
            .flat_map(|candidate| candidate.lanes(&WorkFilter::default()))
            .collect();
        let mut views = Vec::new();
        let ResultPage { items, total, next } = self
            .state
            .context
            .store
            .lane_counts(owner.unwrap_or_default(), lanes, page)
            .await?;

        for count in items {
            let record = &count.sample.queue;
            if record.options.policy.has_named_provider {
                continue;
            }

            views.push(QueueView {
                capability: count.sample.capability.clone(),
                audience: record.options.audience.api_name(),
                version: record.version(),
                waiting: count.waiting,
                delayed: count.delayed,
                claimed: count.claimed,
                oldest_waiting_ms: count.oldest_at.map_or(0, |at| now.ms_since(at).max(0)),
                workers: self.online_workers(&count.sample, viewer).await?.len(),
            });
        }

        Ok(ResultPage {
            items: views,
            total,
            next,
        })
    }
}
