//! Decides whether joining a topic on the main socket counts against the agent's rate limit for
//! joins.
//!
//! A join normally costs one token. It is free if the agent recently had the topic joined on this
//! node, or if the topic belongs to an open task in which the agent takes part. A reconnecting
//! agent can therefore rejoin all of its topics at once.
//!
//! Unlike requests and chunks, joins are counted separately on each node. An agent whose node has
//! died must be able to rejoin everything on another node without waiting for tokens. As a result,
//! an agent can use `limits.joins_per_agent` on every node.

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
    /// The agent had the topic joined on a connection that has closed. The join is free unless it
    /// is rejected.
    CameBack,
    /// The topic belongs to a task. The join is free if the task is open and the agent is its
    /// client or provider.
    OfTask(TaskId),
    /// A retry of a recently rejected join, covered by that join's token.
    Refused,
}

/// How long the token that was spent on a rejected join also covers the retries. Clients retry
/// every few seconds, even if they have lost access to the topic, and would otherwise use up their
/// agent's rate limit.
const REFUSED_MS: u64 = 60_000;
/// The number of retries that this token covers. It allows one retry a second, but not a tight
/// loop.
const REFUSED_FREE: u32 = 60;

/// The topics requested on one connection. Only a topic's first join can be free.
#[derive(Default)]
pub(super) struct AskedFor {
    topics: Topics,
    /// The recently rejected joins, by topic hash.
    refused: HashMap<u64, RejectedJoin>,
}

struct RejectedJoin {
    charged_at_ms: u64,
    retries: u32,
}

impl AskedFor {
    /// Records a topic and returns whether this is its first join.
    fn is_first(&mut self, topic_hash: u64) -> bool {
        self.topics.len() < FREE_TOPICS_MAX && self.topics.insert(topic_hash)
    }

    /// Records a join that was rejected and charged.
    fn note_refused(&mut self, topic_hash: u64, now_ms: u64) {
        let rejected = &mut self.refused;
        rejected.retain(|_, join| now_ms.saturating_sub(join.charged_at_ms) < REFUSED_MS);
        if rejected.len() < FREE_TOPICS_MAX {
            rejected.entry(topic_hash).or_insert(RejectedJoin {
                charged_at_ms: now_ms,
                retries: 0,
            });
        }
    }

    /// Counts a retry of a recently rejected topic, and returns whether it is still free.
    fn is_refused(&mut self, topic_hash: u64, now_ms: u64) -> bool {
        let Some(join) = self.refused.get_mut(&topic_hash) else {
            return false;
        };
        join.retries = join.retries.saturating_add(1);
        now_ms.saturating_sub(join.charged_at_ms) < REFUSED_MS && join.retries <= REFUSED_FREE
    }

    /// Forgets a first join that was rate-limited, so that the retry also counts as a first join.
    /// The agent's old connection may still be open. Once that connection closes, the retry is
    /// free.
    fn not_yet(&mut self, topic_hash: u64) {
        self.topics.remove(&topic_hash);
    }
}

impl Socket {
    fn asked_for(&self) -> MappedMutexGuard<'_, AskedFor> {
        MutexGuard::map(self.asked_for.lock(), |history| {
            &mut **history.get_or_insert_default()
        })
    }

    /// Classifies a join, and charges it now unless it may be free.
    ///
    /// # Errors
    /// Fails with `rate_limited` if the join needs a token and none is left.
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

        if is_first && let Topic::Task(Some(task)) = topic {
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
    /// Fails if the join is rate-limited or the store cannot be read.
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

    /// Updates the accounting once the outcome of a join is known. A free rejoin that was rejected
    /// is charged after all. The token of a rejected join covers its retries until one of them
    /// succeeds.
    pub(super) fn settle(&self, cost: &JoinCost, topic: &str, was_accepted: bool) {
        let (Mount::Main, Some(agent)) = (self.mount, self.principal.agent) else {
            return;
        };

        let now_ms = self.core.environment.monotonic_ms();
        match (was_accepted, cost) {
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
