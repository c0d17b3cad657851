//! Passes a hosted agent's tasks to its code, and appends the output to their streams. Open tasks
//! are read from the store, so none is missed that was assigned or left unfinished while no host or
//! node was running.

use std::borrow::Cow;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::hosted::event::Event;
use muster_protocol::hosted::relay::{Failure, Inquiry, Part};
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::tasks::lifecycle::suspects::limit_after;
use muster_protocol::tasks::record::{Ending, Task, TaskStatus};
use serde_json::json;
use tokio::sync::oneshot;

use super::marketplace::{Running, StandIn};
use crate::ports::store::{PageRequest, StoreError, StoreResult, TaskFilter};
use crate::runtime;
use crate::runtime::failure_log::FailureLog;
use crate::streams::ack::Ack;

/// Attempts at work whose host is lost while running it. Bounded because the work may be what kills
/// the host.
pub(super) const TRIES_MAX: u32 = 3;
/// Poll interval when no event arrives.
const POLL_EVERY: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const OLDER_HOST_DELAY: Duration = Duration::from_secs(2);
/// Open tasks kept from one scan, oldest first.
const BACKLOG_MAX: usize = 10_000;
const TASKS_PER_READ: usize = 100;
/// Unacknowledged chunks per task.
const CHUNKS_IN_FLIGHT_MAX: usize = 64;

/// In place of a chunk: the host wants to know when all earlier ones are stored.
const FLUSH: &str = r#""flush""#;
/// In place of a chunk: the host has parked or failed the task by REST.
const RELEASED: &str = r#""released""#;

type Acknowledgement = oneshot::Receiver<Result<u64, Refusal>>;

static READS: FailureLog = FailureLog::new("tasks of hosted agents");

/// Runs the agent's open tasks, oldest first, until the future is dropped.
pub(super) async fn take_tasks(stand_in: &Arc<StandIn>) {
    let StandIn {
        marketplace, key, ..
    } = &**stand_in;
    let running = &marketplace.running;

    // The other half is for its clients, timers and notices.
    let most = marketplace
        .core
        .limits
        .hosted_events_per_instance_max
        .div_ceil(2);

    loop {
        let open = if marketplace.handovers.may_claim(key).await {
            READS.note(stand_in.open_tasks().await)
        } else {
            None
        };
        let pause = if open.is_some() {
            POLL_EVERY
        } else {
            RETRY_DELAY
        };

        for task in open.into_iter().flatten() {
            while marketplace.load(key).claims as usize >= most {
                let _of_another =
                    tokio::time::timeout(RETRY_DELAY, stand_in.freed.notified()).await;
            }

            if let Entry::Vacant(new) = running.lock().entry(task) {
                new.insert(Running::in_instance(key));
                let stand_in = stand_in.clone();
                runtime::spawn(async move {
                    stand_in.work_on(task).await;
                    stand_in.marketplace.running.lock().remove(&task);

                    // A parked task may have woken while it still counted as running.
                    if stand_in
                        .own_task(task)
                        .await
                        .is_some_and(|task| task.queue.is_some() && is_assigned(&task))
                    {
                        tokio::time::sleep(RETRY_DELAY).await;
                        stand_in.assigned.notify_one();
                    }

                    stand_in.freed.notify_one();
                });
            }
        }

        let _quiet = tokio::time::timeout(pause, stand_in.assigned.notified()).await;
    }
}

fn failed(kind: &str, message: &str) -> Ending {
    Ending::failed(Json::of(&json!({ "type": kind, "message": message })))
}

pub(super) fn refused(refusal: &Refusal) -> Ending {
    failed(refusal.code.reason(), refusal.sentence())
}

/// Whether a task names the agent and is not delayed, parked or held. Others come with a claim.
fn is_assigned(task: &Task) -> bool {
    task.queue.as_ref().is_none_or(|record| {
        record.terms.policy.is_named
            && !task.is_withheld()
            && record.available_at <= task.updated_at
    })
}

async fn acknowledged(acknowledgement: Acknowledgement) -> Result<u64, Refusal> {
    acknowledgement
        .await
        .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))
}

async fn all_acknowledged(in_flight: &mut VecDeque<Acknowledgement>) -> Result<(), Refusal> {
    while let Some(oldest) = in_flight.pop_front() {
        acknowledged(oldest).await?;
    }
    Ok(())
}

impl StandIn {
    async fn open_tasks(&self) -> StoreResult<BTreeSet<TaskId>> {
        let mut open = BTreeSet::new();
        for status in [TaskStatus::Pending, TaskStatus::InProgress] {
            let agent = Some(self.agent);
            let filter = TaskFilter {
                agent,
                provider: agent,
                status: Some(status),
                ..TaskFilter::default()
            };

            let mut next = Some(None);
            while let Some(after) = next {
                let page = PageRequest {
                    limit: TASKS_PER_READ,
                    after,
                };
                let page = self
                    .marketplace
                    .core
                    .store
                    .tasks(filter.clone(), page)
                    .await?;

                open.extend(
                    page.items
                        .iter()
                        .filter(|task| is_assigned(task))
                        .map(|task| task.id),
                );

                while open.len() > BACKLOG_MAX {
                    open.pop_last();
                }
                next = page.next.map(Some);
            }
        }

        Ok(open)
    }

    /// Loads the task, unless it has ended or been reassigned.
    async fn own_task(&self, id: TaskId) -> Option<Task> {
        loop {
            match self.marketplace.core.store.task(id).await {
                Ok(task) => {
                    return Some(task)
                        .filter(|task| !task.status.is_final() && task.provider == self.agent);
                }
                Err(StoreError::NotFound) => return None,
                Err(error) => READS.failed(&error),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// A task that names its provider comes without a claim, so nothing else keeps its records from
    /// an older host.
    async fn may_run(&self, task: &Task, again: bool) -> bool {
        let filter = self.filter();
        let may_have_records = again && filter.records.is_none();
        filter.may_continue(task)
            && (!may_have_records
                || self
                    .marketplace
                    .core
                    .store
                    .step_bytes(task.id)
                    .await
                    .is_ok_and(|bytes| bytes == 0))
    }

    async fn work_on(&self, id: TaskId) {
        let mut withdrawn = self.withdrawn.subscribe();
        let marketplace = &self.marketplace;
        let mut tries = 0;
        let mut suspect_limit = None;
        loop {
            while !marketplace.mark_suspect(id, &self.key, suspect_limit) {
                tokio::time::sleep(RETRY_DELAY).await;
            }

            let Some(task) = self.own_task(id).await.filter(is_assigned) else {
                return;
            };

            let again = suspect_limit.is_some() || task.status == TaskStatus::InProgress;
            if !self.may_run(&task, again).await {
                // An older host is still there. The next scan finds the task again.
                return tokio::time::sleep(OLDER_HOST_DELAY).await;
            }

            let until_withdrawn = async {
                loop {
                    // An ended stand-in receives no events, so it polls more often.
                    let pause = if self.ended.is_cancelled() {
                        4 * RETRY_DELAY
                    } else {
                        POLL_EVERY
                    };
                    let _quiet = tokio::time::timeout(pause, withdrawn.changed()).await;
                    if self.own_task(id).await.is_none() {
                        return;
                    }
                }
            };

            let trying = async {
                let task = marketplace
                    .core
                    .tasks
                    .assignments
                    .with_outcome(Cow::Borrowed(&task))
                    .await?;
                self.try_once(&task, again, None).await
            };

            let tried = tokio::select! {
                tried = Box::pin(trying) => tried,
                () = until_withdrawn => return,
            };
            match tried {
                Ok(Ok(ending)) => return self.finish(id, ending).await,
                Ok(Err(Failure::Moved)) => return,
                Ok(Err(Failure::NotRun)) if self.ended.is_cancelled() => return,
                Ok(Err(Failure::NotRun)) => {}
                Err(refusal) if !refusal.code.retryable() => {
                    return self.finish(id, refused(&refusal)).await;
                }
                // The node could not store a chunk, which is not the task's fault.
                Err(_) => {}
                Ok(Err(_)) => {
                    let others = marketplace.load(&self.key).others(suspect_limit);
                    suspect_limit = Some(limit_after(others));
                    tries += u32::from(others == 0);
                }
            }

            if tries == TRIES_MAX {
                let why = format!(
                    "the agent was interrupted {TRIES_MAX} times while it worked on this task"
                );
                return self.finish(id, failed("interrupted", &why)).await;
            }

            // After the pause, so that all tasks of one interruption count each other.
            tokio::time::sleep(RETRY_DELAY).await;
            marketplace.mark_suspect(id, &self.key, None);
        }
    }

    /// Runs a task once and returns its ending or a retryable failure. The outer error is a
    /// rejected chunk.
    pub(super) async fn try_once(
        &self,
        task: &Task,
        again: bool,
        attempt: Option<u32>,
    ) -> Result<Result<Ending, Failure>, Refusal> {
        let inquiry = Inquiry {
            event: Event::Task(Json::of(&task.view())),
            props: None,
            again,
        };

        // Local only: if the instance has moved, its new owner has its own stand-in.
        let me = self.marketplace.core.cluster.me().clone();
        let mut answering = self.marketplace.requests.send_to(me, &self.key, inquiry);
        let mut in_flight = VecDeque::new();
        let mut output = Json::null();
        let ended = loop {
            match answering.next().await {
                Part::Chunk(chunk) if chunk.as_str() == RELEASED => break Err(Failure::Moved),
                Part::Chunk(chunk) if chunk.as_str() == FLUSH => {
                    all_acknowledged(&mut in_flight).await?;
                    answering.confirm_flush();
                }
                Part::Chunk(chunk) => in_flight.extend(self.emit(task.id, attempt, &chunk).await?),
                Part::Value(value) => output = value,
                Part::Head(_) | Part::Body(_) => {}
                Part::End => break Ok(Ending::completed(output)),
                Part::Failed(failure, _) if failure.is_retryable() => break Err(failure),
                Part::Failed(_, why) => break Ok(failed("failed", &why)),
            }

            let is_full = in_flight.len() >= CHUNKS_IN_FLIGHT_MAX;
            if let Some(oldest) = in_flight.pop_front_if(|_| is_full) {
                acknowledged(oldest).await?;
            }
        };
        all_acknowledged(&mut in_flight).await?;
        Ok(ended)
    }

    /// Emits a chunk as soon as the rate limits allow. Returns its acknowledgement if still
    /// pending.
    async fn emit(
        &self,
        task: TaskId,
        attempt: Option<u32>,
        chunk: &Json,
    ) -> Result<Option<Acknowledgement>, Refusal> {
        let streams = &self.marketplace.core.streams;
        loop {
            let now_ms = self.marketplace.core.environment.monotonic_ms();
            let wait_ms = streams.chunk_wait_ms(&self.principal, task, now_ms);
            if wait_ms == 0 {
                let (ack, mut acknowledgement) = Ack::request(now_ms);
                let chunk = ChunkRequest {
                    attempt,
                    ..read_object(chunk.as_str())?
                };
                streams.emit(&self.principal, task, chunk, None, ack).await;
                match acknowledgement.try_recv() {
                    Err(_) => return Ok(Some(acknowledgement)),
                    Ok(Err(refusal))
                        if matches!(
                            refusal.code,
                            ErrorCode::RateLimited | ErrorCode::Overloaded
                        ) => {}
                    Ok(answer) => return answer.map(|_| None),
                }
            }

            tokio::time::sleep(Duration::from_millis(wait_ms.max(1))).await;
        }
    }

    async fn finish(&self, id: TaskId, mut ending: Ending) {
        let by = Some(self.agent);
        while let Err(refusal) = self
            .marketplace
            .core
            .tasks
            .endings
            .finish(id, ending.clone(), by, by)
            .await
        {
            if self.own_task(id).await.is_none() {
                return;
            }
            if !refusal.code.retryable() {
                // Usually an oversized output. Fail the task, or it would be rerun forever.
                ending = refused(&refusal);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
