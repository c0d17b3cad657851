//! Detects stalled tasks. A task is stalled if its provider has been offline for a long time. The
//! task's client is notified when the task stalls, and again when the provider returns.
//!
//! Only the node that runs the cluster's singleton jobs performs these checks. It records each
//! stall in the store, so that the stall is reported once. An offline provider still counts as
//! working while it sends chunks of output. A stall does not change the task, because it is up to
//! the task's client to decide what to do.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::TaskSide;
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::{agent_topic, event, hirer_topic};
use muster_store::StoreResult;
use muster_store::types::UnattendedTask;
use parking_lot::Mutex;

use super::channel::{TaskChannels, stall_payload};
use crate::agents::notifications::AgentNotifications;
use crate::context::Context;
use crate::presence::Presence;
use crate::presence::online::OnlineTracker;

/// The number of tasks in one page. The next check continues after the last page that was read.
const TASKS_PER_PAGE: usize = 1_000;
/// The maximum number of pages in one check. A task whose provider is absent costs additional
/// queries, so a check stops early after a page that contains such a task.
const PAGES_PER_CHECK_MAX: usize = 10;
/// The maximum number of suspected stalls that are tracked at once. Further tasks are picked up
/// once some of these have been resolved.
const WATCHED_MAX: usize = 100_000;
/// A provider without a connection may still be sending chunks over REST. Its task therefore counts
/// as stalled only after no chunk has arrived for a while. That period is `provider_absent_ms`
/// divided by this number.
const CONFIRMATION_DIVISOR: u64 = 10;

/// Detects stalled tasks, and keeps the state of the detection between checks.
pub struct StallDetector {
    context: Arc<Context>,
    presence: Arc<Presence>,
    online: Arc<OnlineTracker>,
    agent_notifications: Arc<AgentNotifications>,
    task_channels: TaskChannels,
    scan_state: Mutex<StallScanState>,
}

#[derive(Default)]
struct StallScanState {
    /// The pagination cursor for the open tasks whose providers may be absent.
    unattended_cursor: Option<TaskId>,
    /// The pagination cursor for the stalls that are recorded in the store.
    stalled_cursor: Option<TaskId>,
    watched: StallWatch,
}

/// The tasks whose providers are absent, but whose stalls are not confirmed yet. Entries do not
/// expire with age. Instead, each full pass over the open tasks, called a *round*, removes the
/// entries of the tasks that it did not see.
#[derive(Default)]
struct StallWatch {
    tasks: HashMap<TaskId, LastOutput>,
    round: u64,
}

/// A watched task's last observed output.
struct LastOutput {
    chunks: u64,
    /// When `chunks` last changed, in monotonic milliseconds.
    since_ms: u64,
    /// The round that last saw the task.
    round: u64,
}

impl StallWatch {
    /// Records a task's chunk count, and returns whether the task has had no new chunk for
    /// `quiet_ms`. If so, the task is no longer watched.
    fn is_quiet(&mut self, task: TaskId, chunks: u64, now_ms: u64, quiet_ms: u64) -> bool {
        let round = self.round;
        if self.tasks.len() >= WATCHED_MAX && !self.tasks.contains_key(&task) {
            return false;
        }

        let last_output = self.tasks.entry(task).or_insert(LastOutput {
            chunks,
            since_ms: now_ms,
            round,
        });
        if last_output.chunks != chunks {
            last_output.chunks = chunks;
            last_output.since_ms = now_ms;
        }

        last_output.round = round;
        let is_quiet = now_ms.saturating_sub(last_output.since_ms) >= quiet_ms;
        if is_quiet {
            self.tasks.remove(&task);
        }
        is_quiet
    }

    /// Ends a round, and forgets the tasks that it did not see. Those tasks have ended, or their
    /// providers are back.
    fn end_round(&mut self) {
        let round = self.round;
        self.tasks
            .retain(|_, last_output| last_output.round == round);
        self.round += 1;
    }
}

impl StallDetector {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        presence: Arc<Presence>,
        online: Arc<OnlineTracker>,
        agent_notifications: Arc<AgentNotifications>,
        task_channels: TaskChannels,
    ) -> Self {
        Self {
            context: context.clone(),
            presence,
            online,
            agent_notifications,
            task_channels,
            scan_state: Mutex::default(),
        }
    }

    /// Checks the next pages of open tasks whose providers are absent.
    pub async fn check(&self) -> StoreResult<()> {
        if !self.presence.runs_singleton_jobs() {
            *self.scan_state.lock() = StallScanState::default();
            return Ok(());
        }

        self.check_recorded_stalls().await?;
        let absent_ms = self.context.limits.provider_absent_ms;

        // Just after startup, providers may still be reconnecting.
        if self.online.uptime_ms() < absent_ms {
            return Ok(());
        }

        let absent_since = self
            .context
            .environment
            .now()
            .plus_ms(-i64::try_from(absent_ms).unwrap_or(i64::MAX));

        for _ in 0..PAGES_PER_CHECK_MAX {
            let after = self.scan_state.lock().unattended_cursor;
            let page = self
                .context
                .store
                .possibly_stalled_tasks(absent_since, after, TASKS_PER_PAGE)
                .await?;
            let next_cursor = next_page_cursor(&page);
            let mut is_any_provider_absent = false;

            for unattended in page {
                // The store learns of a disconnection only some seconds later, so also check when
                // this node last saw the provider go offline.
                let left_recently = self
                    .online
                    .offline_for_ms(unattended.provider)
                    .is_some_and(|gone_ms| gone_ms < absent_ms);
                if left_recently || self.is_provider_present(&unattended) {
                    self.scan_state
                        .lock()
                        .watched
                        .tasks
                        .remove(&unattended.task);
                    continue;
                }

                is_any_provider_absent = true;
                let chunks = self.count_chunks(unattended.task).await?;
                let now_ms = self.context.environment.monotonic_ms();
                let quiet_ms = absent_ms / CONFIRMATION_DIVISOR;
                let is_quiet = self.scan_state.lock().watched.is_quiet(
                    unattended.task,
                    chunks,
                    now_ms,
                    quiet_ms,
                );
                if is_quiet {
                    self.report_stall(UnattendedTask {
                        chunks,
                        ..unattended
                    })
                    .await?;
                }
            }

            let mut scan_state = self.scan_state.lock();
            scan_state.unattended_cursor = next_cursor;
            if next_cursor.is_none() {
                scan_state.watched.end_round();
            }

            if next_cursor.is_none() || is_any_provider_absent {
                break;
            }
        }

        Ok(())
    }

    async fn report_stall(&self, unattended: UnattendedTask) -> StoreResult<()> {
        let stalled_task = self
            .context
            .store
            .mark_stalled(unattended, self.context.environment.now())
            .await?;
        if let Some(task) = stalled_task {
            self.publish(event::TASK_STALLED, &task, unattended.last_seen_at);
            self.agent_notifications
                .task_stall_changed(task.id, Some(unattended.last_seen_at));
        }
        Ok(())
    }

    /// Checks the stalls that are recorded in the store. A stall ends if the task's provider has
    /// returned or has sent more chunks.
    async fn check_recorded_stalls(&self) -> StoreResult<()> {
        let after = self.scan_state.lock().stalled_cursor;
        let stalls = self.context.store.stalls(after, TASKS_PER_PAGE).await?;
        self.scan_state.lock().stalled_cursor = next_page_cursor(&stalls);
        for stall in stalls {
            if !self.is_provider_present(&stall)
                && self.count_chunks(stall.task).await? == stall.chunks
            {
                continue;
            }

            let resumed_task = self
                .context
                .store
                .end_stall(stall.task, self.context.environment.now())
                .await?;
            if let Some(task) = resumed_task {
                self.publish(event::TASK_RESUMED, &task, stall.last_seen_at);
                self.agent_notifications.task_stall_changed(task.id, None);
            }
        }

        Ok(())
    }

    /// Returns whether the provider is online or has joined the task's channel. A provider on the
    /// channel may work for a long time without sending anything.
    fn is_provider_present(&self, unattended: &UnattendedTask) -> bool {
        self.online.contains(unattended.provider)
            || self.task_channels.has_provider(unattended.task)
    }

    /// Returns the total number of chunks that the provider has sent on the task's stream and
    /// channel.
    async fn count_chunks(&self, task: TaskId) -> StoreResult<u64> {
        let stream = self.context.store.stream_head(task, 0, 0).await?;
        let channel = self.context.store.task_channel(task).await?;
        Ok(stream.last_seq + channel.output.chunks)
    }

    /// Publishes an event on the task's channel, on the client's topic and on the topic of the
    /// client's owner.
    fn publish(&self, event: &'static str, task: &Task, since: Timestamp) {
        let payload = stall_payload(task, since);
        self.task_channels
            .relay(task.id, TaskSide::Client, event, payload.clone());
        self.context
            .pubsub
            .publish(&agent_topic(task.client), event, payload.clone());
        if let Some(owner) = task.client_owner {
            self.context
                .pubsub
                .publish(&hirer_topic(owner), event, payload);
        }
    }
}

/// Returns the cursor for the next page, or `None` if this was the last page.
fn next_page_cursor(page: &[UnattendedTask]) -> Option<TaskId> {
    if page.len() != TASKS_PER_PAGE {
        return None;
    }
    page.last().map(|last| last.task)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOR_MS: u64 = 60_000;

    fn task(n: u32) -> TaskId {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&n.to_be_bytes());
        TaskId::from_bytes(id)
    }

    /// With very many open tasks a round takes hours: each is told of in the second one all the
    /// same.
    #[test]
    fn a_task_is_remembered_for_a_whole_round() {
        let mut watched = StallWatch::default();
        let each_ms = 10_000;
        for n in 0..1_000 {
            assert!(
                !watched.is_quiet(task(n), 0, u64::from(n) * each_ms, FOR_MS),
                "{n} is met first"
            );
        }

        watched.end_round();
        for n in 0..1_000 {
            assert!(
                watched.is_quiet(task(n), 0, u64::from(1_000 + n) * each_ms, FOR_MS),
                "{n}"
            );
        }

        assert!(watched.tasks.is_empty());
    }

    #[test]
    fn a_task_that_is_not_met_again_is_forgotten_and_one_with_output_is_not_quiet() {
        let mut watched = StallWatch::default();
        assert!(
            !watched.is_quiet(task(1), 3, 0, FOR_MS) && !watched.is_quiet(task(2), 0, 0, FOR_MS)
        );
        watched.end_round();
        assert!(
            !watched.is_quiet(task(1), 4, FOR_MS, FOR_MS),
            "it said something"
        );

        watched.end_round();
        assert!(!watched.tasks.contains_key(&task(2)));
        assert!(!watched.is_quiet(task(1), 4, 2 * FOR_MS - 1, FOR_MS));
        assert!(watched.is_quiet(task(1), 4, 2 * FOR_MS, FOR_MS));
    }

    #[test]
    fn watched_tasks_are_bounded_and_others_follow() {
        let mut watched = StallWatch::default();
        let most = u32::try_from(WATCHED_MAX).unwrap();
        for n in 0..most + 10 {
            assert!(!watched.is_quiet(task(n), 0, 0, FOR_MS));
        }

        assert_eq!(watched.tasks.len(), WATCHED_MAX);
        assert!(watched.is_quiet(task(0), 0, FOR_MS, FOR_MS));
        watched.is_quiet(task(most), 0, FOR_MS, FOR_MS);
        assert!(
            watched.tasks.contains_key(&task(most)),
            "there is room for it now"
        );
    }
}
