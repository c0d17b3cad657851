//! Sends `task.offered` events for the tasks that no worker has claimed. These offers are
//! meant for online agents that claim tasks one at a time. An agent with a pool of workers gets no
//! offers, because tasks are assigned to its free slots automatically. One node sends the offers
//! for the entire cluster.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use muster_platform::failure_log::FailureLog;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::discovery::Availability;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::queues::matching::{CandidateAgent, WorkFilter};
use muster_protocol::tasks::position::is_held_lane;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::Lane;
use muster_protocol::wire::topic::{agent_topic, event, subtopic};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use super::Queues;
use super::state::QueueState;
use crate::presence::online::OnlineTracker;
use crate::runtime::rate_limits::RateLimitBuckets;

/// The maximum number of agents to which a task is offered in one round.
const AGENTS_PER_ROUND: usize = 8;
/// The delay before a task is offered to more agents.
const ROUND_INTERVAL_MS: u64 = 2_000;
/// The delay before a new task is offered, which gives worker pools time to claim the task first.
const POOL_HEAD_START_MS: u64 = 100;
const LANES_PER_ROUND: usize = 64;
/// The number of tasks at the front of a lane that are offered.
const TASKS_PER_LANE: usize = 32;
/// The maximum number of agents that are read from the store for one round of offers.
const CANDIDATES_MAX: usize = 64;
/// How long to remember which agents were offered a task. The time runs from when the task was last
/// seen at the front of its lane.
const HISTORY_RETENTION_MS: u64 = 600_000;

/// Returns the topic to which the sockets of an agent's worker pool subscribe. Nothing is published
/// on it. Its subscriptions only show other nodes that the pool exists.
#[must_use]
pub fn pool_topic(agent: AgentId) -> String {
    subtopic(&agent_topic(agent), "pool")
}

/// Returns the topic for one version of an agent's capability. Nothing is published on it. A
/// subscription only shows that the agent has a worker for that version.
#[must_use]
pub fn version_topic(agent: AgentId, capability: &str, version: u32) -> String {
    subtopic(
        &agent_topic(agent),
        &format!("version:{version}:{}", normalized(capability)),
    )
}

/// The lanes in which tasks have been queued since the last round of offers.
#[derive(Default)]
pub(super) struct LanesToOffer {
    lanes: Mutex<HashSet<Lane>>,
    wake: Notify,
}

impl LanesToOffer {
    pub fn add(&self, lane: Lane) {
        let mut lanes = self.lanes.lock();
        if lanes.len() < LANES_PER_ROUND && lanes.insert(lane) {
            self.wake.notify_one();
        }
    }
}

/// The offers that were made for one attempt of a task.
#[derive(Default)]
struct OfferHistory {
    /// The agents that got an offer, or that were found to be ineligible.
    agents: HashSet<AgentId>,
    next_round_ms: u64,
}

/// The past offers, by task id and attempt number.
type PastOffers = HashMap<(TaskId, u32), OfferHistory>;

pub(super) struct TaskOffers {
    queues: Arc<Queues>,
    online: Arc<OnlineTracker>,
    state: Arc<QueueState>,
    rate: Rate,
    rate_buckets: RateLimitBuckets<AgentId>,
}

impl TaskOffers {
    pub fn new(queues: &Arc<Queues>, online: &Arc<OnlineTracker>) -> Self {
        let state = queues.state.clone();
        let rate = state.settings.offers_per_agent;
        Self {
            queues: queues.clone(),
            online: online.clone(),
            state,
            rate,
            rate_buckets: RateLimitBuckets::new(rate),
        }
    }

    /// Sends offers until the future is dropped. Each round covers the lanes that have new tasks. A
    /// periodic walk through all lanes, one page at a time, covers the older tasks.
    pub async fn run(&self) {
        let new_work = &self.queues.hints.lanes_to_offer;
        let walk_failures = FailureLog::new("lanes to offer");
        let offer_failures = FailureLog::new("offers");
        let mut past_offers = PastOffers::new();
        let mut walk_cursor = Lane::default();
        let mut next_walk_ms = 0_u64;

        loop {
            let until_walk =
                Duration::from_millis(next_walk_ms.saturating_sub(self.state.monotonic_ms()));
            // The round starts when a lane gets a new task, or when the next walk is due.
            let _ = tokio::time::timeout(until_walk, new_work.wake.notified()).await;
            let mut lanes = std::mem::take(&mut *new_work.lanes.lock());
            tokio::time::sleep(Duration::from_millis(POOL_HEAD_START_MS)).await;

            let now_ms = self.state.monotonic_ms();
            let is_walk_due = now_ms >= next_walk_ms;
            if is_walk_due {
                next_walk_ms = now_ms + ROUND_INTERVAL_MS;
                past_offers
                    .retain(|_, history| now_ms < history.next_round_ms + HISTORY_RETENTION_MS);
            }

            // Only one node in the cluster runs the singleton jobs, which include these offers.
            if !self.online.runs_singleton_jobs() {
                continue;
            }

            if is_walk_due {
                let page = self
                    .state
                    .context
                    .store
                    .lanes_after(walk_cursor, LANES_PER_ROUND)
                    .await;
                let page = walk_failures.record(page).unwrap_or_default();
                walk_cursor = page.get(LANES_PER_ROUND - 1).copied().unwrap_or_default();
                lanes.extend(page);
            }

            for lane in lanes.into_iter().filter(|lane| !is_held_lane(*lane)) {
                let result = self
                    .offer_front_of_lane(lane, &mut past_offers, now_ms)
                    .await;
                if offer_failures.record(result).is_none() {
                    break;
                }
            }

            // Pause 20 times as long as the round took. Sending offers then takes about 5% of the
            // time, however large the backlog is.
            let took_ms = self.state.monotonic_ms() - now_ms;
            tokio::time::sleep(Duration::from_millis(
                (20 * took_ms).min(5 * ROUND_INTERVAL_MS),
            ))
            .await;
        }
    }

    /// Offers the tasks at the front of a lane to agents that have not had an offer for them yet.
    async fn offer_front_of_lane(
        &self,
        lane: Lane,
        past_offers: &mut PastOffers,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let pubsub = &self.state.context.pubsub;
        let mut agents_by_client = HashMap::new();
        let queued_before = self.state.now().plus_ms(-(POOL_HEAD_START_MS as i64) / 2);

        for task in self
            .state
            .context
            .store
            .front_of(lane, TASKS_PER_LANE)
            .await?
        {
            // Tasks that name their provider have a lane of their own, and are never offered.
            let record = &task.queue;
            if record.options.policy.has_named_provider {
                break;
            }

            let key = (task.id, record.attempt);
            let is_too_new = record.available_at > queued_before;
            let was_just_offered = past_offers
                .get(&key)
                .is_some_and(|history| now_ms < history.next_round_ms);
            if is_too_new || was_just_offered {
                continue;
            }

            if let Entry::Vacant(entry) = agents_by_client.entry(task.client) {
                let client = Viewer {
                    agent: Some(task.client),
                    owner: task.client_owner,
                };
                let mut agents = self.queues.stats.online_workers(&task, &client).await?;
                agents.retain(|agent| {
                    agent.status == Availability::Online
                        && pubsub.has_subscribers(&agent_topic(agent.id))
                        && !pubsub.has_subscribers(&pool_topic(agent.id))
                });
                entry.insert(agents);
            }

            let Some(agents) = agents_by_client
                .get(&task.client)
                .filter(|agents| !agents.is_empty())
            else {
                continue;
            };

            let history = past_offers.entry(key).or_default();
            history.next_round_ms = now_ms + ROUND_INTERVAL_MS;
            let new_agent_ids: Vec<AgentId> = agents
                .iter()
                .map(|agent| agent.id)
                .filter(|id| {
                    !history.agents.contains(id)
                        && self.rate_buckets.wait_ms(*id, self.rate, now_ms) == 0
                })
                .take(CANDIDATES_MAX)
                .collect();
            history
                .agents
                .extend(self.offer(&task, new_agent_ids, now_ms).await?);
        }

        Ok(())
    }

    /// Offers a task to the first eligible agents in `agents`. Returns the agents that need not be
    /// considered again, because they got the offer or are not eligible.
    async fn offer(
        &self,
        task: &Task,
        mut agents: Vec<AgentId>,
        now_ms: u64,
    ) -> Result<Vec<AgentId>, Refusal> {
        let candidates = self
            .state
            .context
            .store
            .candidates(agents.clone(), self.state.now())
            .await?;

        let view = task.view();
        let offer = Json::from_value(&json!({
            "task_id": task.id, "capability": task.capability, "price": view.price, "priority": view.priority,
            "deadline_at": view.deadline_at,
        }));

        let mut offer_count = 0;
        agents.retain(|agent| {
            let may_claim = |candidate: &CandidateAgent| {
                candidate.may_claim(task, &WorkFilter::default(), self.queues.is_ledger_required)
            };
            if !candidates.get(agent).is_some_and(may_claim) {
                return true;
            }

            let is_offered =
                offer_count < AGENTS_PER_ROUND && self.rate_buckets.take(*agent, now_ms).is_ok();
            if is_offered {
                offer_count += 1;
                self.state.context.pubsub.publish(
                    &agent_topic(*agent),
                    event::TASK_OFFERED,
                    offer.clone(),
                );
            }

            is_offered
        });
        Ok(agents)
    }
}
