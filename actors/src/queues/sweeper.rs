//! Periodic queue jobs on each node: handle due work, recover the claims of dead nodes, and poll in
//! case a hint was lost.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::Member;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::tasks::lifecycle::event::Event;

use super::Queues;
use super::command::{BATCH_MAX, Command};
use super::dispatcher::DEAD_MS;
use super::offers::Offers;
use super::state::{QueueState, SWEEP_MS};
use crate::agents::notices::Notices;
use crate::ports::store::{DueWork, Orphan, StoreResult};
use crate::presence::online::Online;
use crate::runtime::failure_log::FailureLog;
use crate::runtime::reply::Reply;

const SECOND: Duration = Duration::from_secs(1);
/// What falls due within this time shares a transaction.
const GATHER: Duration = Duration::from_millis(20);
/// More than one, because a node may expire claims only after it has heard the store for a while.
const POLLING_NODES: usize = 3;
/// A node that begins to poll gives claims more time, as after a start, so it should begin rarely.
const KEEP_POLLING_MS: u64 = 600_000;
/// Every nth poll also covers tasks with a named provider.
const THOROUGH_EVERY: u64 = 5;
/// How many pages of locked jobs a sweep passes over.
const LOCKED_PAGES_MAX: usize = 40;

pub struct Sweeper {
    queues: Arc<Queues>,
    online: Arc<Online>,
    notices: Arc<Notices>,
    state: Arc<QueueState>,
    offers: Offers,
}

impl Sweeper {
    #[must_use]
    pub fn new(queues: &Arc<Queues>, online: &Arc<Online>, notices: &Arc<Notices>) -> Self {
        Self {
            queues: queues.clone(),
            online: online.clone(),
            notices: notices.clone(),
            state: queues.state.clone(),
            offers: Offers::new(queues, online),
        }
    }

    /// Runs the jobs that choose their own pauses, until the future is dropped.
    pub async fn run(&self) {
        let sweeps = async {
            let failures = FailureLog::new("due tasks");
            let mut needed_at_ms = None;
            loop {
                let now_ms = self.state.monotonic_ms();
                if self.has_workers() {
                    needed_at_ms = Some(now_ms);
                }

                let is_polling = self.is_among_first()
                    || needed_at_ms.is_some_and(|at_ms| now_ms < at_ms + KEEP_POLLING_MS);
                let pause = if is_polling {
                    failures.note(self.sweep().await)
                } else {
                    None
                };

                // Awaited last: by then it has usually passed, and wakes nobody.
                let gathered = tokio::time::sleep(GATHER);
                if tokio::time::timeout(pause.unwrap_or(SECOND), self.state.due_soon.notified())
                    .await
                    .is_ok()
                {
                    needed_at_ms = Some(self.state.monotonic_ms());
                }

                gathered.await;
            }
        };
        tokio::join!(sweeps, self.poll(), self.offers.run());
    }

    /// Call once a second. Never waits, so that a slow store delays no check of silent workers.
    pub fn check_silent_workers(&self) {
        self.state.send(Command::CheckSilent);
    }

    /// Frees the claims of dead nodes, and those that their agents no longer qualify for.
    pub async fn check_claims(&self) -> StoreResult<()> {
        // A node with workers does not rely on the first one, which may be the one that has died.
        let is_concerned = self.online.is_first_of_nodes() || self.has_workers();
        let orphans = if is_concerned {
            self.free_orphans().await
        } else {
            Ok(())
        };
        self.handle_changed_agents().await.and(orphans)
    }

    /// Reads the groups that other nodes have used, drops cached counts that are stale, and looks
    /// for older nodes.
    pub async fn refresh_caches(&self) -> StoreResult<()> {
        let queues = &self.queues;
        queues.stats.forget_old(self.state.monotonic_ms());
        queues.quota.forget_old(self.state.monotonic_ms());
        self.state
            .context
            .upgrades
            .allows(Feature::CreatedStreams)
            .await?;

        self.state
            .context
            .upgrades
            .allows(Feature::Cleanups)
            .await?;
        queues.groups.refresh().await
    }

    /// Whether this node has to look for due work, even if it knows of none.
    fn is_among_first(&self) -> bool {
        let cluster = &self.state.context.cluster;
        let members = cluster.members().borrow().clone();
        let is_ahead =
            |member: &&Member| !member.suspect && !member.draining && member.key < *cluster.me();
        members.nodes.iter().filter(is_ahead).count() < POLLING_NODES
    }

    fn has_workers(&self) -> bool {
        !self.state.workers.lock().agents().is_empty()
    }

    /// Sends the due jobs their ticks. Returns when the next job and the next allowance are due.
    async fn tick_due_jobs(&self, now: Timestamp) -> StoreResult<(Timestamp, Option<Timestamp>)> {
        let horizon = now.plus_ms(SWEEP_MS);
        // The jobs that a lock keeps stay the oldest, and would hide all others.
        let mut locked = HashSet::new();
        loop {
            let found = self
                .state
                .context
                .store
                .work_due(horizon, locked.len() + BATCH_MAX)
                .await;
            self.state.note_store(found.is_ok());

            let DueWork {
                mut jobs,
                allowance_at,
            } = found?;
            jobs.retain(|(task, _)| !locked.contains(task));
            let (due, later) = jobs.split_at(jobs.partition_point(|(_, at)| *at <= now));
            let answers = self
                .queues
                .calls
                .apply_all(due.iter().map(|(task, _)| (*task, Event::Tick)).collect())
                .await;

            if due.len() < BATCH_MAX {
                return Ok((later.first().map_or(horizon, |(_, at)| *at), allowance_at));
            }

            let locked_before = locked.len();
            for ((task, _), answer) in due.iter().zip(answers) {
                locked.extend(
                    answer
                        .is_err_and(|refusal| refusal.code == ErrorCode::StoreUnavailable)
                        .then_some(*task),
                );
            }

            if locked.len() == locked_before || locked.len() >= LOCKED_PAGES_MAX * BATCH_MAX {
                return Ok((now, allowance_at));
            }
        }
    }

    /// Processes due work and returns the delay until the next sweep.
    pub async fn sweep(&self) -> StoreResult<Duration> {
        let now = self.state.now();
        let (next, allowance_at) = self.tick_due_jobs(now).await?;
        if allowance_at.is_some_and(|at| at <= now) {
            let (reply, done) = Reply::channel();
            self.state.send(Command::ServeDueAllowances(reply));
            if done.await.is_err() {
                return Ok(SECOND);
            }
        }

        let next = allowance_at.map_or(next, |at| at.min(next));
        Ok(Duration::from_millis(
            next.ms_since(self.state.now())
                .clamp(0, SWEEP_MS)
                .unsigned_abs(),
        ))
    }

    async fn free_orphans(&self) -> StoreResult<()> {
        // On a single node, another holder with this name is this node before its restart.
        let name = if self.state.context.cluster.is_alone() {
            self.state.context.cluster.me().name.clone()
        } else {
            "".into()
        };

        let me = self.state.workers.lock().holder;
        let silent_since = self.state.now().plus_ms(-DEAD_MS);

        // After an outage of the store, every node's heartbeat is old.
        let before = if self.state.serving().since <= silent_since {
            silent_since
        } else {
            Timestamp::default()
        };
        let orphans = self
            .state
            .context
            .store
            .orphans(me, before, name, 20 * BATCH_MAX)
            .await?;

        let until = self.state.grace_until();
        let lost = |Orphan { task, holder, load }| {
            (
                task,
                Event::HolderLost {
                    holder,
                    until,
                    load,
                },
            )
        };

        self.queues
            .calls
            .apply_all(orphans.into_iter().map(lost).collect())
            .await;
        Ok(())
    }

    /// Polls all lanes at once. That scans dead rows, so the interval grows with its duration.
    async fn poll(&self) {
        let failures = FailureLog::new("queue polls");
        for nth in 0_u64.. {
            let lanes = self.state.workers.lock().planner.lanes();
            let began_ms = self.state.monotonic_ms();
            if !lanes.is_empty() {
                let found = self
                    .state
                    .context
                    .store
                    .lowest_positions(lanes, nth.is_multiple_of(THOROUGH_EVERY))
                    .await;
                self.state
                    .send(Command::Polled(failures.note(found).unwrap_or_default()));
            }

            let took = Duration::from_millis(self.state.monotonic_ms() - began_ms);
            tokio::time::sleep((20 * took).clamp(SECOND, 10 * SECOND)).await;
        }
    }

    async fn handle_changed_agents(&self) -> StoreResult<()> {
        let changed = std::mem::take(&mut *self.state.changed_agents.lock());
        if !changed.is_empty() {
            let checked = self.check_agents(changed.iter().copied().collect()).await;
            checked.inspect_err(|_| self.state.changed_agents.lock().extend(changed))?;
        }

        let rated = std::mem::take(&mut *self.state.rated_agents.lock());
        let rated: Vec<AgentId> = rated
            .into_iter()
            .filter(|agent| self.online.contains(*agent))
            .collect();
        if !rated.is_empty() {
            for candidate in self
                .state
                .context
                .store
                .candidates(rated, self.state.now())
                .await?
                .into_values()
            {
                self.notices.reputation_changed(&Arc::new(candidate.agent));
            }
        }

        Ok(())
    }

    /// Refreshes the lanes of these agents' workers, and revokes claims they no longer qualify for.
    async fn check_agents(&self, mut agents: Vec<AgentId>) -> StoreResult<()> {
        let claims = self.state.context.store.claims_of(agents.clone()).await?;
        let mut concerned = self.state.workers.lock().agents();
        concerned.extend(claims.iter().map(|(_, agent, _)| *agent));
        agents.retain(|agent| concerned.contains(agent));
        let candidates = self
            .state
            .context
            .store
            .candidates(agents, self.state.now())
            .await?;

        let unfit = claims.into_iter().filter(|(_, agent, capability)| {
            candidates
                .get(agent)
                .is_some_and(|known| !known.may_keep(capability))
        });
        let events = unfit
            .map(|(task, agent, _)| (task, Event::Disqualify(agent)))
            .collect();
        self.state
            .send(Command::Refresh(candidates.into_values().collect()));
        self.queues.calls.apply_all(events).await;
        Ok(())
    }
}
