//! What a join costs against an agent's rate on the main socket.
//!
//! Each join costs one token. Rejoining a topic the agent had on this node is free, as is joining
//! an open task as one of its parties, so a reconnecting agent gets all its topics back at once.
//!
//! Unlike requests and chunks, joins are counted per node: an agent whose node died must rejoin
//! everything elsewhere without waiting for its rate. It can therefore use `limits.joins_per_agent`
//! on each node.

use std::collections::HashMap;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::join_rules::is_party;
use muster_protocol::wire::topic::{Mount, Topic, task_topic};
use parking_lot::{MappedMutexGuard, MutexGuard};

use super::Socket;
use crate::connections::rejoins::{FREE_TOPICS_MAX, Topics, hash};
use crate::ports::store::StoreError;

/// How a join is paid for.
pub(super) enum JoinCost {
    /// Already charged, or free.
    Paid,
    /// The agent had the topic on a closed connection: free unless rejected.
    CameBack,
    /// Free to the parties of a task that is open.
    OfTask(TaskId),
    /// A retry of a recently rejected join, covered by that join's token.
    Refused,
}

/// How long the token spent on a rejected join also covers its retries. Clients retry every few
/// seconds, even for a topic they have lost, and would exhaust their agent's join rate.
const REFUSED_MS: u64 = 60_000;
/// Retries covered by that token: enough for one a second, while a tight loop is throttled.
const REFUSED_FREE: u32 = 60;

/// The topics requested on one connection. Only a topic's first join can be free.
#[derive(Default)]
pub(super) struct AskedFor {
    topics: Topics,
    /// Per rejected topic: when it was charged, and the number of retries since.
    refused: HashMap<u64, (u64, u32)>,
}

impl AskedFor {
    /// Records a topic and returns whether this is its first join.
    fn is_first(&mut self, topic: u64) -> bool {
        self.topics.len() < FREE_TOPICS_MAX && self.topics.insert(topic)
    }

    /// Records a join that was rejected and charged.
    fn note_refused(&mut self, topic: u64, now_ms: u64) {
        let refused = &mut self.refused;
        refused.retain(|_, (at_ms, _)| now_ms.saturating_sub(*at_ms) < REFUSED_MS);
        if refused.len() < FREE_TOPICS_MAX {
            refused.entry(topic).or_insert((now_ms, 0));
        }
    }

    /// Counts a retry of a recently rejected topic, and returns whether it is still free.
    fn is_refused(&mut self, topic: u64, now_ms: u64) -> bool {
        let Some((at_ms, again)) = self.refused.get_mut(&topic) else {
            return false;
        };
        *again = again.saturating_add(1);
        now_ms.saturating_sub(*at_ms) < REFUSED_MS && *again <= REFUSED_FREE
    }

    /// Forgets a first join that was rate-limited. The connection that had the topic may still be
    /// open; once it closes, the retry is free.
    fn not_yet(&mut self, topic: u64) {
        self.topics.remove(&topic);
    }
}

impl Socket {
    fn asked_for(&self) -> MappedMutexGuard<'_, AskedFor> {
        MutexGuard::map(self.asked_for.lock(), |asked_for| {
            &mut **asked_for.get_or_insert_default()
        })
    }

    /// Classifies a join, and charges it now unless it may be free.
    ///
    /// # Errors
    /// `rate_limited`
    pub(super) fn join_cost(&self, name: &str, topic: Topic) -> Result<JoinCost, Refusal> {
        let (Mount::Main, Some(agent)) = (self.mount, self.principal.agent) else {
            return Ok(JoinCost::Paid);
        };

        let topic_hash = hash(topic.name().as_deref().unwrap_or(name));
        if self
            .asked_for()
            .is_refused(topic_hash, self.core.environment.monotonic_ms())
        {
            return Ok(JoinCost::Refused);
        }

        let is_first = self.asked_for().is_first(topic_hash);
        if is_first
            && self
                .core
                .left_behind
                .holds(agent, topic_hash, self.core.environment.monotonic_ms())
        {
            return Ok(JoinCost::CameBack);
        }

        if let (true, Topic::Task(Some(task))) = (is_first, topic) {
            return Ok(JoinCost::OfTask(task));
        }

        let paid = self.take_signed_event().map(|()| JoinCost::Paid);
        if is_first && paid.is_err() {
            self.asked_for().not_yet(topic_hash);
        }
        paid
    }

    /// Charges a task join unless the agent is a party and the task is open.
    ///
    /// # Errors
    /// `rate_limited`, or the store cannot be read.
    pub(super) async fn pay(&self, cost: &JoinCost) -> Result<(), Refusal> {
        let JoinCost::OfTask(task) = cost else {
            return Ok(());
        };

        let is_free = match self.core.tasks.queries.get(*task).await {
            Ok(task) => !task.status.is_final() && is_party(&self.principal, &task.parties()),
            Err(StoreError::NotFound) => false,
            Err(error) => return Err(error.into()),
        };
        if is_free {
            return Ok(());
        }

        self.take_signed_event()
            .inspect_err(|_| self.asked_for().not_yet(hash(&task_topic(*task))))
    }

    /// Accounts for a join's outcome. A rejected rejoin is charged after all, and a rejection's
    /// token covers its retries. After a success, further joins are charged again.
    pub(super) fn settle(&self, cost: &JoinCost, topic: &str, was_taken: bool) {
        let (Mount::Main, Some(agent)) = (self.mount, self.principal.agent) else {
            return;
        };

        let now_ms = self.core.environment.monotonic_ms();
        match (was_taken, cost) {
            (true, JoinCost::Refused) => {
                self.asked_for().refused.remove(&hash(topic));
            }
            (true, _) | (false, JoinCost::Refused) => {}
            (false, _) => {
                if matches!(cost, JoinCost::CameBack) {
                    self.core.join_buckets.charge(agent, 1, now_ms);
                }
                self.asked_for().note_refused(hash(topic), now_ms);
            }
        }
    }

    /// Remembers the joined topics, so that rejoining them after a reconnect is free.
    pub(super) fn leave_behind<'a>(&self, topics: impl Iterator<Item = &'a str>) {
        if let (Mount::Main, Some(agent)) = (self.mount, self.principal.agent) {
            self.core
                .left_behind
                .note(agent, topics, self.core.environment.monotonic_ms());
        }
    }
}
