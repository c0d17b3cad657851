//! Runs the periodic maintenance of a node's queues. The sweeper handles timeouts and other due
//! work, recovers the claims of dead nodes, and polls the queues in case a notification about new
//! work was lost.
//!
//! Terms used here:
//!
//! * An *orphaned* claim belongs to a node whose heartbeat has stopped.
//! * *Singleton jobs* are the periodic jobs that only one node of the cluster runs.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use muster_platform::failure_log::FailureLog;
use muster_platform::reply::Reply;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::ClusterMember;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_store::StoreResult;
use muster_store::types::{DueWork, OrphanedClaim};

use super::Queues;
use super::command::{BATCH_MAX, DispatcherCommand};
use super::dispatcher::HEARTBEAT_TIMEOUT_MS;
use super::offers::TaskOffers;
use super::state::{QueueState, SWEEP_INTERVAL_MS};
use crate::agents::notifications::AgentNotifications;
use crate::presence::online::OnlineTracker;

const SECOND: Duration = Duration::from_secs(1);
/// The minimum time between two sweeps, so that jobs that are due at almost the same time share a
/// transaction.
const MIN_SWEEP_PAUSE: Duration = Duration::from_millis(20);
/// How many nodes of the cluster check for due work even when they have no workers. A node may
/// expire claims only after it has been in contact with the store for a while. So if only one node
/// checked and that node failed, its replacement could not expire claims right away.
const SWEEPING_NODES: usize = 3;
/// How long a node keeps checking for due work (sweeping) after it last had workers or due work.
/// The few nodes that always sweep ignore this setting. Each time a node starts sweeping, it
/// extends the timeouts of all claims. The period is long so that this happens rarely.
const KEEP_SWEEPING_MS: u64 = 600_000;
/// The maximum number of pages of locked jobs that one sweep skips.
const LOCKED_PAGES_MAX: usize = 40;

/// The time at which the next job is due, and the time at which a rule's limit counter must next be
/// checked.
struct NextDue {
    job_at: Timestamp,
    counter_at: Option<Timestamp>,
}

pub struct Sweeper {
    queues: Arc<Queues>,
    online: Arc<OnlineTracker>,
    notices: Arc<AgentNotifications>,
    state: Arc<QueueState>,
    offers: TaskOffers,
}

impl Sweeper {
    #[must_use]
    pub fn new(
        queues: &Arc<Queues>,
        online: &Arc<OnlineTracker>,
        notices: &Arc<AgentNotifications>,
    ) -> Self {
        Self {
            queues: queues.clone(),
            online: online.clone(),
            notices: notices.clone(),
            state: queues.state.clone(),
            offers: TaskOffers::new(queues, online),
        }
    }

    /// Runs the sweeps, the polls, the task offers and the search for lost commits, until the
    /// future is dropped.
    pub async fn run(&self) {
        let sweeps = async {
            let failures = FailureLog::new("due tasks");
            let mut last_needed_ms = None;
            loop {
                let now_ms = self.state.monotonic_ms();
                if self.has_workers() {
                    last_needed_ms = Some(now_ms);
                }

                let should_sweep = self.is_permanent_sweeper()
                    || last_needed_ms.is_some_and(|at_ms| now_ms < at_ms + KEEP_SWEEPING_MS);
                let pause = if should_sweep {
                    failures.record(self.sweep().await)
                } else {
                    None
                };

                // Start the timer for the minimum pause now, so that it runs while we wait for due
                // work below. That wait usually takes longer, so awaiting `min_pause` afterwards
                // causes no extra wake-up.
                let min_pause = tokio::time::sleep(MIN_SWEEP_PAUSE);
                let woken =
                    tokio::time::timeout(pause.unwrap_or(SECOND), self.state.due_soon.notified())
                        .await;
                if woken.is_ok() {
                    last_needed_ms = Some(self.state.monotonic_ms());
                }

                min_pause.await;
            }
        };

        let lost_commits = Box::pin(self.queues.witnesses.run());
        tokio::join!(sweeps, self.poll_lanes(), self.offers.run(), lost_commits);
    }

    /// Checks for workers that have been silent for too long. Call this once a second. It never
    /// waits, so a slow store cannot delay the next check.
    pub fn check_silent_workers(&self) {
        self.state.send(DispatcherCommand::CheckSilentWorkers);
    }

    /// Releases the claims of dead nodes, and the claims of agents that no longer qualify for their
    /// tasks.
    pub async fn check_claims(&self) -> StoreResult<()> {
        // Claims are normally recovered by the node that runs the cluster's singleton jobs. That
        // node may itself have died, so every node with workers recovers claims too.
        let should_recover = self.online.runs_singleton_jobs() || self.has_workers();
        let recovery_result = if should_recover {
            self.recover_orphaned_claims().await
        } else {
            Ok(())
        };
        self.handle_changed_agents().await.and(recovery_result)
    }

    /// Drops stale cached counts, and reads the consumer groups that other nodes have used.
    pub async fn refresh_caches(&self) -> StoreResult<()> {
        let queues = &self.queues;
        queues.stats.remove_expired(self.state.monotonic_ms());
        queues.quota.remove_expired(self.state.monotonic_ms());

        queues.groups.refresh().await
    }

    /// Returns whether this node is one of the few that always look for due work, even without
    /// workers.
    fn is_permanent_sweeper(&self) -> bool {
        let cluster = &self.state.context.cluster;
        let members = cluster.members().borrow().clone();
        let is_ahead = |member: &&ClusterMember| {
            member.can_work && !member.suspect && !member.draining && member.key < *cluster.me()
        };
        members.can_work(cluster.me())
            && members.nodes.iter().filter(is_ahead).count() < SWEEPING_NODES
    }

    fn has_workers(&self) -> bool {
        !self.state.workers.lock().agents().is_empty()
    }

    /// Sends a timer tick to each job that is due, and returns when more work will be due.
    async fn tick_due_jobs(&self, now: Timestamp) -> StoreResult<NextDue> {
        let horizon = now.plus_ms(SWEEP_INTERVAL_MS);

        // If another transaction has locked a job, the job cannot be handled and stays first among
        // the due jobs. Remember such jobs and skip them. Otherwise, the sweep would never reach
        // the jobs behind them.
        let mut locked_tasks = HashSet::new();
        loop {
            let found = self
                .state
                .context
                .store
                .work_due(horizon, locked_tasks.len() + BATCH_MAX)
                .await;
            self.state.record_store_result(found.is_ok());

            let DueWork {
                mut jobs,
                counter_due_at: counter_at,
            } = found?;
            jobs.retain(|(task_id, _)| !locked_tasks.contains(task_id));
            let (due_jobs, later_jobs) = jobs.split_at(jobs.partition_point(|(_, at)| *at <= now));

            let results = self
                .queues
                .calls
                .apply_all(
                    due_jobs
                        .iter()
                        .map(|(task_id, _)| (*task_id, JobEvent::Tick))
                        .collect(),
                )
                .await;

            if due_jobs.len() < BATCH_MAX {
                let job_at = later_jobs.first().map_or(horizon, |(_, at)| *at);
                return Ok(NextDue { job_at, counter_at });
            }

            let locked_before = locked_tasks.len();
            for ((task_id, _), result) in due_jobs.iter().zip(results) {
                if result.is_err_and(|refusal| refusal.code == ErrorCode::StoreUnavailable) {
                    locked_tasks.insert(*task_id);
                }
            }

            if locked_tasks.len() == locked_before
                || locked_tasks.len() >= LOCKED_PAGES_MAX * BATCH_MAX
            {
                return Ok(NextDue {
                    job_at: now,
                    counter_at,
                });
            }
        }
    }

    /// Processes due work and returns the delay until the next sweep.
    pub async fn sweep(&self) -> StoreResult<Duration> {
        let now = self.state.now();
        let NextDue { job_at, counter_at } = self.tick_due_jobs(now).await?;
        if counter_at.is_some_and(|at| at <= now) {
            let (reply, done) = Reply::channel();
            self.state.send(DispatcherCommand::CheckDueCounters(reply));
            if done.await.is_err() {
                return Ok(SECOND);
            }
        }

        let next_due_at = counter_at.map_or(job_at, |at| at.min(job_at));
        let delay_ms = next_due_at
            .ms_since(self.state.now())
            .clamp(0, SWEEP_INTERVAL_MS);
        Ok(Duration::from_millis(delay_ms.unsigned_abs()))
    }

    /// Finds the claims of nodes that have stopped writing their heartbeat, and starts the grace
    /// period in which each claim's worker may reconnect.
    async fn recover_orphaned_claims(&self) -> StoreResult<()> {
        // In a single-node cluster, an older heartbeat row with this node's name can only be left
        // over from before a restart. The claims that refer to that row are recovered without
        // waiting for the heartbeat to time out.
        let restarted_node_name = if self.state.context.cluster.is_alone() {
            self.state.context.cluster.me().name.clone()
        } else {
            "".into()
        };

        let own_holder_id = self.state.workers.lock().holder_id;
        let silent_since = self.state.now().plus_ms(-HEARTBEAT_TIMEOUT_MS);

        // After an outage of the store, every node's heartbeat looks old, although the nodes are
        // alive. So no heartbeat counts as expired until this node has been in contact with the
        // store for a full heartbeat timeout.
        let expired_before = if self.state.serving().since <= silent_since {
            silent_since
        } else {
            Timestamp::default()
        };
        let orphans = self
            .state
            .context
            .store
            .orphaned_claims(
                own_holder_id,
                expired_before,
                restarted_node_name,
                20 * BATCH_MAX,
            )
            .await?;

        let until = self.state.grace_until();
        let to_event = |OrphanedClaim {
                            task,
                            holder_id: holder,
                            load,
                        }| {
            let event = JobEvent::NodeLost {
                node_id: holder,
                until,
                load,
            };
            (task, event)
        };

        self.queues
            .calls
            .apply_all(orphans.into_iter().map(to_event).collect())
            .await;
        Ok(())
    }

    /// Regularly polls the store for waiting jobs in every lane that has workers on this node. The
    /// query can be slow, because it also scans the index entries of deleted rows. The slower the
    /// query is, the longer the pause between polls.
    async fn poll_lanes(&self) {
        let failures = FailureLog::new("queue polls");
        loop {
            let lanes = self.state.workers.lock().planner.lanes();
            let began_ms = self.state.monotonic_ms();
            if !lanes.is_empty() {
                let positions = self.state.context.store.lowest_positions(lanes).await;
                self.state.send(DispatcherCommand::LanesPolled(
                    failures.record(positions).unwrap_or_default(),
                ));
            }

            let duration = Duration::from_millis(self.state.monotonic_ms() - began_ms);
            tokio::time::sleep((20 * duration).clamp(SECOND, 10 * SECOND)).await;
        }
    }

    async fn handle_changed_agents(&self) -> StoreResult<()> {
        let changed_agents = std::mem::take(&mut *self.state.changed_agents.lock());
        if !changed_agents.is_empty() {
            let checked = self
                .check_agents(changed_agents.iter().copied().collect())
                .await;
            checked.inspect_err(|_| self.state.changed_agents.lock().extend(changed_agents))?;
        }

        // The reputation of these agents has changed, because one of their tasks has ended.
        let rated_agents = std::mem::take(&mut *self.state.rated_agents.lock());
        let rated_agents: Vec<AgentId> = rated_agents
            .into_iter()
            .filter(|agent| self.online.contains(*agent))
            .collect();
        if !rated_agents.is_empty() {
            for candidate in self
                .state
                .context
                .store
                .candidates(rated_agents, self.state.now())
                .await?
                .into_values()
            {
                self.notices.reputation_changed(&Arc::new(candidate.agent));
            }
        }

        Ok(())
    }

    /// Updates the lanes of these agents' workers, and revokes the claims for which the agents no
    /// longer qualify.
    async fn check_agents(&self, mut agents: Vec<AgentId>) -> StoreResult<()> {
        let claims = self.state.context.store.claims_of(agents.clone()).await?;
        let mut active_agents = self.state.workers.lock().agents();
        active_agents.extend(claims.iter().map(|(_, agent, _)| *agent));
        agents.retain(|agent| active_agents.contains(agent));

        let candidates = self
            .state
            .context
            .store
            .candidates(agents, self.state.now())
            .await?;

        let disqualified_claims = claims.into_iter().filter(|(_, agent, capability)| {
            candidates
                .get(agent)
                .is_some_and(|candidate| !candidate.may_keep(capability))
        });
        let events = disqualified_claims
            .map(|(task_id, agent, _)| (task_id, JobEvent::Disqualify(agent)))
            .collect();

        self.state.send(DispatcherCommand::RefreshAgents(
            candidates.into_values().collect(),
        ));
        self.queues.calls.apply_all(events).await;
        Ok(())
    }
}
