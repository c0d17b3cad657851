//! Judges the tasks whose providers work without asking for a claim, after a database failover that
//! some node has not fully witnessed. Nobody can vouch for such a task, and its provider may never call
//! again, because the task's ending may be among the lost commits.
//!
//! Judging a task may hold it. A hold rejects the provider's chunks, and the provider may not retry
//! them. So a task is judged here only once its stream is quiet. If the provider completes the task
//! before then, the state machine judges that call.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_platform::failure_log::FailureLog;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::lifecycle::era::{DoubtfulFailover, LostCommit, NodeEvidence};
use muster_store::if_found;

use super::calls::{TaskCalls, loss_event};
use super::command::BATCH_MAX;
use super::state::QueueState;
use crate::streams::queued::runs_unclaimed;

/// A stream is quiet if it has not grown for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct WatchedTask {
    id: TaskId,
    /// The sequence number of the stream's last chunk at the previous check.
    last_seq: Option<u64>,
}

pub(super) struct UnwitnessedTasks {
    state: Arc<QueueState>,
    calls: Arc<TaskCalls>,
    /// The newest era for which all such tasks from before its failover have been judged.
    judged_era: AtomicU64,
    failures: FailureLog,
}

impl UnwitnessedTasks {
    pub fn new(state: &Arc<QueueState>, calls: &Arc<TaskCalls>) -> Self {
        Self {
            state: state.clone(),
            calls: calls.clone(),
            judged_era: AtomicU64::new(0),
            failures: FailureLog::new("unclaimed tasks without a witness"),
        }
    }

    /// Returns whether a task may still have to be judged because of this failover.
    fn may_remain(&self, failover: DoubtfulFailover) -> bool {
        failover.evidence != NodeEvidence::Complete
            && failover.era > self.judged_era.load(Ordering::Relaxed)
    }

    /// Judges the tasks after each failover. Runs until the future is dropped.
    pub async fn run(&self) {
        let mut changes = self.state.context.history.changes();
        loop {
            let failover = DoubtfulFailover::find(*changes.borrow_and_update());
            let judging = async {
                if let Some(failover) = failover
                    && failover.evidence != NodeEvidence::Awaited
                    && self.may_remain(failover)
                {
                    self.judge_all(failover).await;
                }
                std::future::pending::<()>().await;
            };

            // New evidence, or another failover, starts the work over.
            tokio::select! {
                () = judging => {}
                changed = changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    async fn judge_all(&self, failover: DoubtfulFailover) {
        let mut watched = self.list_tasks(failover).await;
        loop {
            let mut remaining = Vec::new();
            for page in watched.chunks(BATCH_MAX) {
                match self.failures.record(self.judge_quiet(page).await) {
                    Some(busy) => remaining.extend(busy),
                    None => remaining.extend_from_slice(page),
                }
            }

            if remaining.is_empty() {
                self.judged_era.store(failover.era, Ordering::Relaxed);
                return;
            }
            watched = remaining;
            tokio::time::sleep(QUIET_PERIOD).await;
        }
    }

    async fn list_tasks(&self, failover: DoubtfulFailover) -> Vec<WatchedTask> {
        let store = &self.state.context.store;
        let mut watched = Vec::new();
        let mut after = None;
        loop {
            let listed = store
                .open_unclaimed_tasks(failover.noticed_at(), after)
                .await;
            let Some(page) = self.failures.record(listed) else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };

            for id in page.tasks {
                watched.push(WatchedTask { id, last_seq: None });
            }
            after = page.next_after;
            if after.is_none() {
                return watched;
            }
        }
    }

    /// Judges the tasks whose streams have not grown. Returns the tasks that must be checked again.
    async fn judge_quiet(&self, page: &[WatchedTask]) -> Result<Vec<WatchedTask>, Refusal> {
        let store = &self.state.context.store;
        let mut busy = Vec::new();
        let mut events = Vec::new();
        for task in page.iter().copied() {
            let Some(head) = if_found(store.stream_head(task.id, 0, 0).await)? else {
                continue;
            };
            if !runs_unclaimed(&head.task) || head.task.status.is_final() {
                continue;
            }

            let last_seq = Some(head.last_seq);
            if last_seq == task.last_seq {
                events.push((task.id, loss_event(LostCommit::Unknown, 0)));
            } else {
                busy.push(WatchedTask { last_seq, ..task });
            }
        }

        self.calls.apply_reports(events).await?;
        Ok(busy)
    }
}
