//! Tasks that no free slot has taken are offered to agents that are online and have no pool. One
//! node does that for all.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::discovery::Availability;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::queues::matching::{Candidate, WorkFilter};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::terms::Lane;
use muster_protocol::wire::topic::{agent_topic, event, part};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use super::Queues;
use super::state::QueueState;
use crate::presence::online::Online;
use crate::runtime::failure_log::FailureLog;
use crate::runtime::rate_limits::Buckets;

/// Agents per batch of offers, and the delay before the next batch.
const AGENTS_AT_ONCE: usize = 8;
const AGAIN_MS: u64 = 2_000;
/// How long free slots have the first pick.
const SLOTS_FIRST_MS: u64 = 100;
const LANES_AT_ONCE: usize = 64;
/// Tasks at the front of a lane that are offered.
const FRONT: usize = 32;
/// Candidate agents loaded per offer.
const READ_MAX: usize = 64;
/// How long a task's past offers are remembered after it was last seen at the front.
const REMEMBERED_MS: u64 = 600_000;

/// The subtopic that marks an agent's pool sockets; nothing is published on it.
#[must_use]
pub fn pool_topic(agent: AgentId) -> String {
    part(&agent_topic(agent), "pool")
}

/// The subtopic that marks an agent's sockets for a version of a capability; nothing is published
/// on it.
#[must_use]
pub fn version_topic(agent: AgentId, capability: &str, version: u32) -> String {
    part(
        &agent_topic(agent),
        &format!("version:{version}:{}", normalized(capability)),
    )
}

/// Lanes in which work was queued since the last offers.
#[derive(Default)]
pub(super) struct LanesToOffer {
    lanes: Mutex<HashSet<Lane>>,
    wake: Notify,
}

impl LanesToOffer {
    pub fn add(&self, lane: Lane) {
        let mut lanes = self.lanes.lock();
        if lanes.len() < LANES_AT_ONCE && lanes.insert(lane) {
            self.wake.notify_one();
        }
    }
}

/// By task and attempt: the agents that got an offer, and when the next offers are due.
type Offered = HashMap<(TaskId, u32), (HashSet<AgentId>, u64)>;

pub(super) struct Offers {
    queues: Arc<Queues>,
    online: Arc<Online>,
    state: Arc<QueueState>,
    rate: Rate,
    rates: Buckets<AgentId>,
}

impl Offers {
    pub fn new(queues: &Arc<Queues>, online: &Arc<Online>) -> Self {
        let state = queues.state.clone();
        let rate = state.settings.offers_per_agent;
        Self {
            queues: queues.clone(),
            online: online.clone(),
            state,
            rate,
            rates: Buckets::new(rate),
        }
    }

    /// Makes offers until the future is dropped.
    pub async fn run(&self) {
        let hinted = &self.queues.hints.lanes_to_offer;
        let walking = FailureLog::new("lanes to offer");
        let offering = FailureLog::new("offers");
        let mut offered = Offered::new();
        let mut after = Lane::default();
        let mut walk_at_ms = 0_u64;
        loop {
            let until_walk =
                Duration::from_millis(walk_at_ms.saturating_sub(self.state.monotonic_ms()));
            let _quiet = tokio::time::timeout(until_walk, hinted.wake.notified()).await;
            let mut lanes = std::mem::take(&mut *hinted.lanes.lock());
            tokio::time::sleep(Duration::from_millis(SLOTS_FIRST_MS)).await;
            let now_ms = self.state.monotonic_ms();
            let walks = now_ms >= walk_at_ms;
            if walks {
                walk_at_ms = now_ms + AGAIN_MS;
                offered.retain(|_, (_, next_ms)| now_ms < *next_ms + REMEMBERED_MS);
            }

            if !self.online.is_first_of_nodes() {
                continue;
            }

            if walks {
                let found = self
                    .state
                    .context
                    .store
                    .lanes_after(after, LANES_AT_ONCE)
                    .await;
                let found = walking.note(found).unwrap_or_default();
                after = found.get(LANES_AT_ONCE - 1).copied().unwrap_or_default();
                lanes.extend(found);
            }

            for lane in lanes {
                if offering
                    .note(self.offer_front(lane, &mut offered, now_ms).await)
                    .is_none()
                {
                    break;
                }
            }

            // Spend about a twentieth of the time on offers, whatever the backlog.
            let took_ms = self.state.monotonic_ms() - now_ms;
            tokio::time::sleep(Duration::from_millis((20 * took_ms).min(5 * AGAIN_MS))).await;
        }
    }

    async fn offer_front(
        &self,
        lane: Lane,
        offered: &mut Offered,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let mut by_client = HashMap::new();
        let waited = self.state.now().plus_ms(-(SLOTS_FIRST_MS as i64) / 2);
        for task in self.state.context.store.front_of(lane, FRONT).await? {
            let Some(record) = task
                .queue
                .as_ref()
                .filter(|record| !record.terms.policy.is_named)
            else {
                break;
            };

            let key = (task.id, record.attempt);
            if record.available_at > waited
                || offered
                    .get(&key)
                    .is_some_and(|(_, next_ms)| now_ms < *next_ms)
            {
                continue;
            }

            if let std::collections::hash_map::Entry::Vacant(unknown) = by_client.entry(task.client)
            {
                let client = muster_protocol::agents::audience::Viewer {
                    agent: Some(task.client),
                    owner: task.client_owner,
                };
                let mut workers = self.queues.stats.online_workers(&task, &client).await?;
                workers.retain(|found| {
                    found.status == Availability::Online
                        && self
                            .state
                            .context
                            .pubsub
                            .has_subscribers(&agent_topic(found.id))
                        && !self
                            .state
                            .context
                            .pubsub
                            .has_subscribers(&pool_topic(found.id))
                });
                unknown.insert(workers);
            }

            let Some(workers) = by_client
                .get(&task.client)
                .filter(|workers| !workers.is_empty())
            else {
                continue;
            };

            let (before, next_ms) = offered.entry(key).or_default();
            *next_ms = now_ms + AGAIN_MS;
            let new = workers.iter().map(|found| found.id).filter(|id| {
                !before.contains(id) && self.rates.wait_ms(*id, self.rate, now_ms) == 0
            });
            let new: Vec<AgentId> = new.take(READ_MAX).collect();
            before.extend(self.offer(&task, new, now_ms).await?);
        }

        Ok(())
    }

    /// Offers a task to the first eligible `agents`. Returns those that got the offer or are
    /// ineligible.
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
        let offer = Json::of(&json!({
            "task_id": task.id, "capability": task.capability, "price": view.price, "priority": view.priority,
            "deadline_at": view.deadline_at,
        }));
        let mut made = 0;
        agents.retain(|agent| {
            let may_claim = |candidate: &Candidate| {
                candidate.may_claim(task, &WorkFilter::default(), self.queues.require_base_price)
            };
            if !candidates.get(agent).is_some_and(may_claim) {
                return true;
            }

            let is_offered = made < AGENTS_AT_ONCE && self.rates.take(*agent, now_ms).is_ok();
            if is_offered {
                made += 1;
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
