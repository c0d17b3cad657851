//! Decides whether joining a topic on the main socket counts against the agent's rate limit for
//! joins. The limit is a token bucket, and *charging* a join means taking a token from it.
//!
//! A join normally costs one token. It is free if the agent was recently subscribed to the topic on
//! this node, or if the topic belongs to an open task in which the agent takes part. A reconnecting
//! agent can therefore rejoin all of its topics at once.
//!
//! Unlike requests and chunks, joins are counted separately on each node. An agent whose node has
//! died must be able to rejoin everything on another node without waiting for tokens. As a result,
//! an agent can use `limits.joins_per_agent` on every node.
//!
//! The *main socket* (`Mount::Main`) is the WebSocket endpoint for discovery, messages and
//! `task:<id>` topics.

use std::collections::HashMap;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::join_rules::is_party;
use muster_protocol::limit;
use muster_protocol::wire::topic::{Mount, Topic, task_topic};
use muster_store::StoreError;
use parking_lot::{MappedMutexGuard, MutexGuard};

use super::PhoenixSocket;
use crate::connections::rejoins::{FREE_TOPICS_MAX, TopicHashes, hash};

/// Whether a join still has to be counted (charged) against the agent's rate limit.
pub(super) enum JoinCost {
    /// Already charged, or free.
    Paid,
    /// The agent is joining the topic again after a reconnect. The join does not count against the
    /// rate limit, unless the server rejects the join.
    Rejoin,
    /// The topic belongs to a task. The join is free if the task is open and the agent is its
    /// client or provider.
    TaskTopic(TaskId),
    /// A retry of a recently rejected join. The retry is free, because the rejected join was
    /// charged.
    RetryOfRejected,
}

/// How long the retries of a rejected join are free. Clients retry every few seconds, even if they
/// have lost access to the topic. If each retry were charged, the retries would use up the agent's
/// rate limit.
const FREE_RETRY_WINDOW_MS: u64 = 60_000;

/// The topics requested on one connection. Only a topic's first join can be free.
#[derive(Default)]
pub(super) struct JoinHistory {
    topics: TopicHashes,
    /// The topics of the most recent tasks. Unlike `topics`, this set starts over when it is full,
    /// because one connection may serve any number of tasks.
    task_topics: TopicHashes,
    /// The recently rejected joins, by topic hash.
    rejected: HashMap<u64, RejectedJoin>,
}

struct RejectedJoin {
    charged_at_ms: u64,
    /// How often the topic was requested, including the join that was charged.
    joins: u32,
}

impl JoinHistory {
    /// Records a topic and returns whether this is its first join.
    fn record_join(&mut self, topic_hash: u64) -> bool {
        self.topics.len() < FREE_TOPICS_MAX && self.topics.insert(topic_hash)
    }

    /// Records a task's topic and returns whether this is its first recent join.
    fn record_task_join(&mut self, topic_hash: u64) -> bool {
        if self.task_topics.contains(&topic_hash) {
            return false;
        }
        if self.task_topics.len() >= FREE_TOPICS_MAX {
            self.task_topics.clear();
        }
        self.task_topics.insert(topic_hash)
    }

    /// Records a join that was rejected and charged.
    fn record_rejection(&mut self, topic_hash: u64, now_ms: u64) {
        let rejected = &mut self.rejected;
        rejected.retain(|_, join| now_ms.saturating_sub(join.charged_at_ms) < FREE_RETRY_WINDOW_MS);
        if rejected.len() < FREE_TOPICS_MAX {
            rejected.entry(topic_hash).or_insert(RejectedJoin {
                charged_at_ms: now_ms,
                joins: 1,
            });
        }
    }

    /// Returns whether this join is a retry of a recently rejected join, and counts it if it is.
    ///
    /// # Errors
    /// Returns the time to wait if the topic has already been requested `joins_max` times.
    fn take_free_retry(
        &mut self,
        topic_hash: u64,
        joins_max: u32,
        now_ms: u64,
    ) -> Result<bool, u64> {
        let Some(join) = self.rejected.get_mut(&topic_hash) else {
            return Ok(false);
        };
        let age_ms = now_ms.saturating_sub(join.charged_at_ms);
        if age_ms >= FREE_RETRY_WINDOW_MS {
            return Ok(false);
        }
        if join.joins >= joins_max {
            return Err(FREE_RETRY_WINDOW_MS - age_ms);
        }

        join.joins += 1;
        Ok(true)
    }

    /// Removes a topic from the history, so that the next join of the topic counts as the socket's
    /// first. This matters because only the first join of a topic can be free. If that join is
    /// rate-limited, this function gives the retry another chance to be free.
    ///
    /// For example, suppose that an agent reconnects before its old connection has closed. Its
    /// joins are not free yet, so they may be rate-limited. Once the old connection has closed, the
    /// retries are free.
    fn forget_join(&mut self, topic_hash: u64) {
        self.topics.remove(&topic_hash);
        self.task_topics.remove(&topic_hash);
    }
}

impl PhoenixSocket {
    fn join_history(&self) -> MappedMutexGuard<'_, JoinHistory> {
        MutexGuard::map(self.join_history.lock(), |history| {
            &mut **history.get_or_insert_default()
        })
    }

    /// Decides how a join counts against the agent's rate limit. If it is already clear that the
    /// join is not free, this takes a token right away.
    ///
    /// # Errors
    /// Fails with `rate_limited` if the join needs a token and none is left.
    pub(super) fn join_cost(&self, name: &str, topic: Topic) -> Result<JoinCost, Refusal> {
        let (Mount::Main, Some(agent)) = (self.mount, self.principal.agent) else {
            return Ok(JoinCost::Paid);
        };

        let topic_hash = hash(topic.name().as_deref().unwrap_or(name));
        let limit = limit!(self.core.limits, joins_per_agent);
        let now_ms = self.core.environment.monotonic_ms();
        let is_free_retry = self
            .join_history()
            .take_free_retry(topic_hash, limit.value.burst, now_ms)
            .map_err(|wait_ms| limit.exceeded(wait_ms))?;
        if is_free_retry {
            return Ok(JoinCost::RetryOfRejected);
        }

        let is_first = self.join_history().record_join(topic_hash);
        let is_first_of_task = matches!(topic, Topic::Task(Some(_)))
            && self.join_history().record_task_join(topic_hash);
        if is_first && self.core.rejoin_cache.contains(agent, topic_hash, now_ms) {
            return Ok(JoinCost::Rejoin);
        }

        if is_first_of_task && let Topic::Task(Some(task)) = topic {
            return Ok(JoinCost::TaskTopic(task));
        }

        let paid = self.check_join_rate().map(|()| JoinCost::Paid);
        if is_first && paid.is_err() {
            self.join_history().forget_join(topic_hash);
        }
        paid
    }

    /// Charges a join of a task's topic. The join is free if the task is open and the agent is its
    /// client or provider.
    ///
    /// # Errors
    /// Fails if the join is rate-limited or the store cannot be read.
    pub(super) async fn charge_task_join(&self, cost: &JoinCost) -> Result<(), Refusal> {
        let JoinCost::TaskTopic(task) = cost else {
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

        self.check_join_rate()
            .inspect_err(|_| self.join_history().forget_join(hash(&task_topic(*task))))
    }

    /// Updates the rate limit once a join has been accepted or rejected. Joining a topic again
    /// after a reconnect costs no token, but only if the join is accepted. If such a join was
    /// rejected, it takes a token now. Every rejection is also recorded, so that retries of the
    /// rejected join cost no further tokens.
    pub(super) fn record_join_outcome(&self, cost: &JoinCost, topic: &str, was_accepted: bool) {
        let (Mount::Main, Some(agent)) = (self.mount, self.principal.agent) else {
            return;
        };

        let now_ms = self.core.environment.monotonic_ms();
        match (was_accepted, cost) {
            (true, JoinCost::RetryOfRejected) => {
                self.join_history().rejected.remove(&hash(topic));
            }
            (true, _) | (false, JoinCost::RetryOfRejected) => {}
            (false, _) => {
                if matches!(cost, JoinCost::Rejoin) {
                    self.core.join_buckets.charge(agent, 1, now_ms);
                }
                self.join_history().record_rejection(hash(topic), now_ms);
            }
        }
    }

    /// Remembers the joined topics, so that rejoining them after a reconnect is free.
    pub(super) fn remember_topics_for_rejoin<'a>(&self, topics: impl Iterator<Item = &'a str>) {
        if let (Mount::Main, Some(agent)) = (self.mount, self.principal.agent) {
            self.core
                .rejoin_cache
                .record(agent, topics, self.core.environment.monotonic_ms());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_has_one_first_join_however_many_tasks_came_before() {
        let mut history = JoinHistory::default();
        for topic_hash in 0..3 * FREE_TOPICS_MAX as u64 {
            assert!(history.record_task_join(topic_hash));
            assert!(!history.record_task_join(topic_hash));
        }
        assert!(history.task_topics.len() <= FREE_TOPICS_MAX);
    }
}
