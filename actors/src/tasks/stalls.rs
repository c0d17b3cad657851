//! Stalled tasks: notifies those waiting for a task when its provider has been gone for long, and
//! when it returns.
//!
//! The first node that is not draining does this, and records it in the store so that it happens
//! once. A provider that is offline but sends chunks counts as working. The task itself is left
//! alone: what to do is its client's decision.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::Side;
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::{agent_topic, event, hirer_topic};
use parking_lot::Mutex;

use super::channel::{TaskChannels, stall_payload};
use crate::agents::notices::Notices;
use crate::context::Context;
use crate::ports::store::{StoreResult, UnattendedTask};
use crate::presence::Presence;
use crate::presence::online::Online;

/// Tasks per page; the next check continues after them.
const TASKS_AT_ONCE: usize = 1_000;
/// Pages per check while all their providers are present; such pages need no further queries.
const PARTS_MAX: usize = 10;
/// Tasks watched at once; others wait until these have been reported.
const WATCHED_MAX: usize = 100_000;
/// An offline provider may still be working over REST, so a stall is confirmed only after no chunk
/// has arrived for `provider_absent_ms` divided by this.
const CONFIRMED_AFTER: u64 = 10;

/// Stall detection and its state between rounds.
pub struct Stalls {
    context: Arc<Context>,
    presence: Arc<Presence>,
    online: Arc<Online>,
    notices: Arc<Notices>,
    task_channels: TaskChannels,
    places: Mutex<Places>,
}

#[derive(Default)]
struct Places {
    /// Pagination cursors of the previous rounds.
    alone_after: Option<TaskId>,
    noted_after: Option<TaskId>,
    watched: StallWatch,
}

/// Tasks whose providers are absent. An entry stays until a full pass over the open tasks no longer
/// finds it, however long that takes.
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
    /// Whether a task has had no new chunk for `for_ms`; if so, stops watching it.
    fn is_quiet(&mut self, task: TaskId, chunks: u64, now_ms: u64, for_ms: u64) -> bool {
        let round = self.round;
        if self.tasks.len() >= WATCHED_MAX && !self.tasks.contains_key(&task) {
            return false;
        }

        let known = self.tasks.entry(task).or_insert(LastOutput {
            chunks,
            since_ms: now_ms,
            round,
        });
        if known.chunks != chunks {
            known.chunks = chunks;
            known.since_ms = now_ms;
        }

        known.round = round;
        let is_quiet = now_ms.saturating_sub(known.since_ms) >= for_ms;
        if is_quiet {
            self.tasks.remove(&task);
        }
        is_quiet
    }

    /// Ends a full pass. Tasks it did not see have ended, or their providers are back.
    fn end_round(&mut self) {
        let round = self.round;
        self.tasks.retain(|_, quiet| quiet.round == round);
        self.round += 1;
    }
}

impl Stalls {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        presence: Arc<Presence>,
        online: Arc<Online>,
        notices: Arc<Notices>,
        task_channels: TaskChannels,
    ) -> Self {
        Self {
            context: context.clone(),
            presence,
            online,
            notices,
            task_channels,
            places: Mutex::default(),
        }
    }

    /// Checks the next pages of open tasks whose providers are absent.
    pub async fn look(&self) -> StoreResult<()> {
        if !self.presence.is_first_of_nodes() {
            *self.places.lock() = Places::default();
            return Ok(());
        }

        self.look_at_noted().await?;
        let absent_ms = self.context.limits.provider_absent_ms;

        // Just after startup, providers may still be reconnecting.
        if self.online.up_ms() < absent_ms {
            return Ok(());
        }

        let before = self
            .context
            .environment
            .now()
            .plus_ms(-i64::try_from(absent_ms).unwrap_or(i64::MAX));

        for _ in 0..PARTS_MAX {
            let after = self.places.lock().alone_after;
            let found = self
                .context
                .store
                .tasks_left_alone(before, after, TASKS_AT_ONCE)
                .await?;
            let next = next(&found);
            let mut is_any_gone = false;

            for alone in found {
                // The store records a disconnect only some seconds later.
                let went_lately = self
                    .online
                    .gone_for_ms(alone.provider)
                    .is_some_and(|gone_ms| gone_ms < absent_ms);
                if went_lately || self.is_here(&alone) {
                    self.places.lock().watched.tasks.remove(&alone.task);
                    continue;
                }

                is_any_gone = true;
                let chunks = self.chunks(alone.task).await?;
                let now_ms = self.context.environment.monotonic_ms();
                let for_ms = absent_ms / CONFIRMED_AFTER;
                let is_quiet = self
                    .places
                    .lock()
                    .watched
                    .is_quiet(alone.task, chunks, now_ms, for_ms);
                if is_quiet {
                    self.tell_stalled(UnattendedTask { chunks, ..alone })
                        .await?;
                }
            }

            let mut places = self.places.lock();
            places.alone_after = next;
            if next.is_none() {
                places.watched.end_round();
            }

            if next.is_none() || is_any_gone {
                break;
            }
        }

        Ok(())
    }

    async fn tell_stalled(&self, alone: UnattendedTask) -> StoreResult<()> {
        let noted = self
            .context
            .store
            .note_stall(alone, self.context.environment.now())
            .await?;
        if let Some(task) = noted {
            self.tell(event::TASK_STALLED, &task, alone.since);
            self.notices.stalled(task.id, Some(alone.since));
        }
        Ok(())
    }

    /// Resumes stalled tasks whose providers have returned or sent more chunks.
    async fn look_at_noted(&self) -> StoreResult<()> {
        let after = self.places.lock().noted_after;
        let noted = self.context.store.stalls(after, TASKS_AT_ONCE).await?;
        self.places.lock().noted_after = next(&noted);
        for stall in noted {
            if !self.is_here(&stall) && self.chunks(stall.task).await? == stall.chunks {
                continue;
            }

            let ended = self
                .context
                .store
                .end_stall(stall.task, self.context.environment.now())
                .await?;
            if let Some(task) = ended {
                self.tell(event::TASK_RESUMED, &task, stall.since);
                self.notices.stalled(task.id, None);
            }
        }

        Ok(())
    }

    /// Whether the provider is online or has joined the task's channel, where it may work silently
    /// for long.
    fn is_here(&self, alone: &UnattendedTask) -> bool {
        self.online.contains(alone.provider) || self.task_channels.has_provider(alone.task)
    }

    /// Total chunks that the provider has sent on the task's stream and channel.
    async fn chunks(&self, task: TaskId) -> StoreResult<u64> {
        let stream = self.context.store.stream_head(task, 0, 0).await?;
        let channel = self.context.store.task_channel(task).await?;
        Ok(stream.last_seq + channel.output.chunks)
    }

    /// Notifies the client, on its own topic and on the task's channel, and the client's owner.
    fn tell(&self, event: &'static str, task: &Task, since: Timestamp) {
        let told = stall_payload(task, since);
        self.task_channels
            .relay(task.id, Side::Client, event, told.clone());
        self.context
            .pubsub
            .publish(&agent_topic(task.client), event, told.clone());
        if let Some(owner) = task.client_owner {
            self.context
                .pubsub
                .publish(&hirer_topic(owner), event, told);
        }
    }
}

/// The cursor for the next page, or `None` to start over after the last.
fn next(found: &[UnattendedTask]) -> Option<TaskId> {
    found
        .last()
        .filter(|_| found.len() == TASKS_AT_ONCE)
        .map(|last| last.task)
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
