//! Queue statistics. Counting takes linear time, so counts are cached briefly.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::admin::live::PoolRow;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::discovery::{Found, Query};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::queues::view::{Outlook, QueueView};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::terms::{Lane, QueueAudience};

use super::offers::version_topic;
use super::state::QueueState;
use super::worker_table::Capacity;
use crate::ports::store::{Page, PageRequest};
use crate::presence::online::Online;
use crate::runtime::cache::Cache;

/// Counts per second of a client's lane; further requests use the cached value.
const FRESH_PER_SECOND: u32 = 5;
const CACHED_MAX: usize = 16_384;

#[derive(Clone)]
struct LaneFigures {
    waiting: u64,
    workers: Arc<Vec<Found>>,
}

#[derive(Default)]
struct Cached {
    second: u64,
    /// Within that second.
    reads: u32,
    figures: Option<LaneFigures>,
}

pub struct Stats {
    state: Arc<QueueState>,
    online: Arc<Online>,
    /// By lane and client.
    cache: Cache<(Lane, AgentId), Cached>,
}

impl Stats {
    pub(super) fn new(state: &Arc<QueueState>, online: Arc<Online>) -> Self {
        Self {
            state: state.clone(),
            online,
            cache: Cache::new(CACHED_MAX),
        }
    }

    /// The workers of these agents on this node, by normalized capability.
    pub(crate) fn pools(&self, is_wanted: impl Fn(AgentId) -> bool) -> HashMap<String, PoolRow> {
        let workers = self.state.workers.lock().capacities(is_wanted);
        let mut pools = HashMap::new();
        for Capacity {
            capabilities,
            filter,
            free_slots,
        } in workers
        {
            for capability in capabilities.iter() {
                let new = || PoolRow {
                    capability: capability.clone(),
                    workers: 0,
                    free_slots: 0,
                    versions: Vec::new(),
                    names: Vec::new(),
                };
                let pool = pools.entry(normalized(capability)).or_insert_with(new);
                pool.workers += 1;
                pool.free_slots += free_slots;
                pool.versions.extend(filter.versions());
                filter.name.iter().for_each(|name| pool.add_name(name));
            }
        }

        pools
    }

    pub(super) fn forget_old(&self, now_ms: u64) {
        self.cache
            .retain(|cached| cached.second + 1 >= now_ms / 1_000);
    }

    /// Online agents that have the task's capability, are in its audience and are visible to
    /// `viewer`.
    pub(super) async fn online_workers(
        &self,
        task: &Task,
        viewer: &Viewer,
    ) -> Result<Vec<Found>, Refusal> {
        let query = Query {
            capability: Some(task.capability.clone()),
            ..Query::default()
        };
        let mut found = self
            .online
            .find(&query, viewer, &HashSet::from([task.client]), usize::MAX);
        if let Some(version) = task.queue.as_ref().and_then(|record| record.version()) {
            let pubsub = &self.state.context.pubsub;
            found.retain(|agent| {
                pubsub.has_subscribers(&version_topic(agent.id, &task.capability, version))
            });
        }

        match task
            .queue
            .as_ref()
            .filter(|_| !found.is_empty())
            .map(|record| record.terms.audience)
        {
            None | Some(QueueAudience::Anybody) => {}
            Some(QueueAudience::Owner(user)) if self.state.context.cluster.is_alone() => {
                found.retain(|agent| self.online.local_owner(agent.id) == Some(user));
            }
            Some(audience) => {
                let agents = found.iter().map(|agent| agent.id).collect();
                let within = self
                    .state
                    .context
                    .store
                    .agents_within(audience, agents)
                    .await?;
                let within: HashSet<AgentId> = within.into_iter().collect();
                found.retain(|agent| within.contains(&agent.id));
            }
        }

        Ok(found)
    }

    /// Queue length and worker count for a new task; `None` if it names its provider or the store
    /// fails.
    pub async fn outlook(&self, task: &Task) -> Option<Outlook> {
        let record = task
            .queue
            .as_ref()
            .filter(|record| !record.terms.policy.is_named)?;
        let terms = &record.terms;
        let lane = record.lane(&task.capability);
        let figures = match self.cached(lane, task.client) {
            Some(figures) => figures,
            None => self.count(lane, task).await.ok()?,
        };
        let workers = figures
            .workers
            .iter()
            .filter(|agent| terms.admit(agent.id, agent.reputation))
            .count();

        Some(Outlook {
            waiting: figures.waiting,
            workers,
        })
    }

    fn cached(&self, lane: Lane, client: AgentId) -> Option<LaneFigures> {
        let second = self.state.monotonic_ms() / 1_000;
        self.cache.upsert((lane, client), |cached| {
            cached.reads = if cached.second == second {
                cached.reads + 1
            } else {
                1
            };
            cached.second = second;
            let figures = cached.figures.as_mut()?;
            // Estimate one more waiting task, unless the queue was empty and so presumably keeps
            // up.
            figures.waiting += u64::from(figures.waiting > 1);
            (cached.reads > FRESH_PER_SECOND).then(|| figures.clone())
        })
    }

    async fn count(&self, lane: Lane, task: &Task) -> Result<LaneFigures, Refusal> {
        let floor = {
            let workers = self.state.workers.lock();
            // Until the task is claimed, the planner may not have had the hint about it.
            let is_empty = workers.held.contains_key(&task.id) && workers.planner.is_empty(lane);
            (!is_empty).then(|| workers.planner.floor(lane))
        };
        let waiting = match floor {
            Some(floor) => self.state.context.store.count_waiting(lane, floor).await?,
            None => 0,
        };

        let client = Viewer {
            agent: Some(task.client),
            owner: task.client_owner,
        };
        let figures = LaneFigures {
            waiting,
            workers: Arc::new(self.online_workers(task, &client).await?),
        };

        self.cache.upsert((lane, task.client), |cached| {
            cached.figures = Some(figures.clone())
        });
        Ok(figures)
    }

    /// The queues in which the viewer's owner has tasks, and those from which its agent may claim.
    pub async fn list(
        &self,
        viewer: &Viewer,
        page: PageRequest,
    ) -> Result<Page<QueueView>, Refusal> {
        let now = self.state.now();
        let owner = viewer
            .owner
            .map(|user| *user.as_bytes())
            .or(viewer.agent.map(|agent| *agent.as_bytes()));
        let own = self
            .state
            .context
            .store
            .candidates(viewer.agent.into_iter().collect(), now)
            .await?;

        let lanes = own
            .values()
            .flat_map(|candidate| candidate.lanes(&WorkFilter::default()))
            .collect();
        let mut views = Vec::new();
        let Page { items, total, next } = self
            .state
            .context
            .store
            .lane_counts(owner.unwrap_or_default(), lanes, page)
            .await?;

        for count in items {
            let Some(record) = count
                .sample
                .queue
                .as_ref()
                .filter(|record| !record.terms.policy.is_named)
            else {
                continue;
            };

            views.push(QueueView {
                capability: count.sample.capability.clone(),
                audience: record.terms.audience.shown(),
                version: record.version(),
                waiting: count.waiting,
                delayed: count.delayed,
                claimed: count.claimed,
                oldest_waiting_ms: count.oldest_at.map_or(0, |at| now.ms_since(at).max(0)),
                workers: self.online_workers(&count.sample, viewer).await?.len(),
            });
        }

        Ok(Page {
            items: views,
            total,
            next,
        })
    }
}
