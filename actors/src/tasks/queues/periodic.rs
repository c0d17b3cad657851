//! Periodic queue jobs on each node: handle due work, recover the claims of dead nodes, and poll in case a hint was
//! lost.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::queues::event::Event;

use super::rounds::{DEAD_MS, EVENTS_MAX};
use super::{Command, Queues};
use crate::ports::store::{Orphan, StoreResult};

/// Poll interval for due work.
pub(super) const LOOK_MS: i64 = 1_000;
const SECOND: Duration = Duration::from_secs(1);
/// What falls due within this time shares a transaction.
const GATHER: Duration = Duration::from_millis(20);
/// Every nth poll also covers tasks with a named provider.
const THOROUGH_EVERY: u64 = 5;

fn note<T>(what: &str, done: StoreResult<T>) -> Option<T> {
    // Debug level: store outages are reported elsewhere.
    done.inspect_err(|error| tracing::debug!(what, %error, "periodic queue job failed")).ok()
}

impl Queues {
    /// Runs the jobs that choose their own pauses, until the future is dropped.
    pub async fn run(&self) {
        let sweeps = async {
            loop {
                let pause = note("sweeping", self.sweep().await).unwrap_or(SECOND);
                // Awaited last: by then it has usually passed, and wakes nobody.
                let gathered = tokio::time::sleep(GATHER);
                let _due = tokio::time::timeout(pause, self.due_soon.notified()).await;
                gathered.await;
            }
        };
        tokio::join!(sweeps, self.poll(), self.make_offers());
    }

    /// Call once a second. Never waits, so that a slow store delays no check of silent workers.
    pub fn every_second(&self) {
        self.send(Command::Second);
    }

    /// Frees the claims of dead nodes, and those that their agents no longer qualify for.
    pub async fn check_claims(&self) -> StoreResult<()> {
        let orphans = self.free_orphans().await;
        self.mind_agents().await.and(orphans)
    }

    /// Reads the groups that other nodes have used, and drops cached counts that are stale.
    pub async fn refresh_caches(&self) -> StoreResult<()> {
        self.counts.forget_old(self.context.environment.monotonic_ms());
        self.read_groups().await
    }

    /// Processes due work and returns the delay until the next sweep.
    async fn sweep(&self) -> StoreResult<Duration> {
        let now = self.context.environment.now();
        let horizon = now.plus_ms(LOOK_MS);
        let found = self.context.store.work_due(horizon, EVENTS_MAX).await;
        self.note_store(found.is_ok());
        let found = found?;
        let (due, later) = found.split_at(found.partition_point(|(_, at)| *at <= now));
        self.ask_all(due.iter().map(|(task, _)| (*task, Event::Tick)).collect()).await;
        let next = if due.len() == EVENTS_MAX { now } else { later.first().map_or(horizon, |(_, at)| *at) };
        Ok(Duration::from_millis(
            next.ms_since(self.context.environment.now()).clamp(0, LOOK_MS).unsigned_abs(),
        ))
    }

    async fn free_orphans(&self) -> StoreResult<()> {
        // On a single node, another holder with this name is this node before its restart.
        let name =
            if self.context.cluster.is_alone() { self.context.cluster.me().name.clone() } else { "".into() };
        let me = self.desk.lock().holder;
        let silent_since = self.context.environment.now().plus_ms(-DEAD_MS);
        // After an outage of the store, every node's heartbeat is old.
        let before = if self.serving().since <= silent_since { silent_since } else { Timestamp::default() };
        let orphans = self.context.store.orphans(me, before, name, 20 * EVENTS_MAX).await?;
        let until = self.grace_until();
        let lost = |Orphan { task, holder, load }| (task, Event::HolderLost { holder, until, load });
        self.ask_all(orphans.into_iter().map(lost).collect()).await;
        Ok(())
    }

    /// Polls all lanes in one statement. It scans dead rows, so the interval grows with its duration.
    async fn poll(&self) {
        for nth in 0_u64.. {
            let (lanes, began_ms) = (self.desk.lock().board.lanes(), self.context.environment.monotonic_ms());
            if !lanes.is_empty() {
                let found = self.context.store.lowest_turns(lanes, nth.is_multiple_of(THOROUGH_EVERY)).await;
                self.send(Command::Polled(note("looking for work", found).unwrap_or_default()));
            }
            let took = Duration::from_millis(self.context.environment.monotonic_ms() - began_ms);
            tokio::time::sleep((20 * took).clamp(SECOND, 10 * SECOND)).await;
        }
    }

    async fn mind_agents(&self) -> StoreResult<()> {
        let (changed, rated) = std::mem::take(&mut *self.changed.lock());
        let Ok(tasks) = self.tasks() else { return Ok(()) };
        if !changed.is_empty() {
            let checked = self.check_agents(changed.iter().copied().collect()).await;
            checked.inspect_err(|_| self.changed.lock().0.extend(changed))?;
        }
        let rated: Vec<AgentId> = rated.into_iter().filter(|agent| tasks.online.contains(*agent)).collect();
        if !rated.is_empty() {
            for candidate in
                self.context.store.candidates(rated, self.context.environment.now()).await?.into_values()
            {
                tasks.notices.reputation_changed(&Arc::new(candidate.agent));
            }
        }
        Ok(())
    }

    /// Refreshes the lanes of these agents' workers, and revokes claims they no longer qualify for.
    async fn check_agents(&self, mut agents: Vec<AgentId>) -> StoreResult<()> {
        let claims = self.context.store.claims_of(agents.clone()).await?;
        let mut concerned = self.desk.lock().agents();
        concerned.extend(claims.iter().map(|(_, agent, _)| *agent));
        agents.retain(|agent| concerned.contains(agent));
        let candidates = self.context.store.candidates(agents, self.context.environment.now()).await?;
        let unfit = claims.into_iter().filter(|(_, agent, capability)| {
            candidates.get(agent).is_some_and(|known| !known.may_keep(capability))
        });
        let events = unfit.map(|(task, agent, _)| (task, Event::Disqualify(agent))).collect();
        self.send(Command::Refresh(candidates.into_values().collect()));
        self.ask_all(events).await;
        Ok(())
    }
}
