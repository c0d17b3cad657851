//! Finds and reports the chunks that a failover of the database has lost.
//!
//! A *witness* is the newest chunk that this node knows to be committed to a stream. An *era* is a
//! stretch of the database's history without a failover. In each new era, this node compares all of
//! its witnesses with the store. A loaded stream does that by itself. The witnesses of unloaded
//! streams are saved here, and are also compared when their stream is opened again.
//!
//! A direct task ends through its stream. The endings of such tasks are saved and compared too,
//! because a provider never ends its task twice.
//!
//! Only a limited number of witnesses and endings are saved. Each has a *mark*, which is a point in
//! the order of this node's commits. The store is told the mark of each one that is dropped.
//!
//! A loss is reported to the work queue, which restarts or fails the task. Until that has happened,
//! this node accepts no chunks for the task, because they would follow a hole.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use muster_platform::cache::Cache;
use muster_protocol::base::ids::TaskId;
use muster_protocol::cluster::stream_ownership::StoredStream;
use muster_protocol::streams::witness::StreamWitness;
use muster_protocol::tasks::lifecycle::era::{LostCommit, has_lost_ending};
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_store::types::StreamHead;
use muster_store::{StoreError, StoreResult};
use parking_lot::Mutex;

use super::StreamService;
use super::command::StreamCommand;
use super::registry::StreamRegistry;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Each saved ending costs one read of the store after a failover.
const SAVED_ENDINGS_MAX: usize = 14_000;

/// A stream's head, after it was compared with a witness.
pub(super) struct CheckedHead {
    pub task: Task,
    pub stored: StoredStream,
}

impl CheckedHead {
    pub fn new(head: StreamHead, has_lost_chunks: bool) -> Self {
        let stored = StoredStream {
            epoch: head.epoch,
            first_seq: head.first_seq,
            last_seq: head.last_seq,
            newest_chunks: head.newest_chunks,
            producer_node: head.producer_node,
            has_ended: head.task.status.is_final(),
            has_lost_chunks,
        };
        Self {
            task: head.task,
            stored,
        }
    }
}

/// What this node knew about a task when the task's stream was unloaded.
#[derive(Clone)]
struct Saved<T> {
    seen: T,
    mark: u64,
}

pub(super) struct StreamLosses {
    /// The witnesses of the open tasks whose streams were unloaded most recently.
    saved_witnesses: Cache<TaskId, Saved<StreamWitness>>,
    /// The statuses of the ended direct tasks whose streams were unloaded most recently.
    saved_endings: Cache<TaskId, Saved<TaskStatus>>,
    /// The tasks whose loss the work queue has not confirmed yet.
    unreported: Mutex<HashSet<TaskId>>,
}

impl StreamLosses {
    pub fn new(witnesses_max: usize) -> Self {
        Self {
            saved_witnesses: Cache::new(witnesses_max),
            saved_endings: Cache::new(SAVED_ENDINGS_MAX),
            unreported: Mutex::default(),
        }
    }
}

impl StreamService {
    /// Starts to compare the streams with the store whenever the database enters a new era.
    pub fn watch_database_history(&self) {
        self.registry.context.history.on_each_new_era(
            &self.registry,
            |history| history.era,
            StreamRegistry::check_all_streams,
        );
    }
}

impl StreamRegistry {
    fn check_all_streams(self: &Arc<Self>) {
        // The failover may have lost the creation of these streams.
        self.unopened.clear();
        self.send_to_all(|| StreamCommand::EraChanged);

        for task in self.losses.saved_witnesses.keys() {
            self.check_saved_witness_later(task);
        }

        let mut endings = Vec::new();
        for task in self.losses.saved_endings.keys() {
            let saved = self.losses.saved_endings.get(&task);
            endings.extend(saved.map(|saved| (task, saved.seen)));
        }
        // A provider may still be working on a task that was cancelled or failed, so those go first.
        endings.sort_by_key(|(_, status)| *status == TaskStatus::Completed);
        self.check_endings_later(endings);
    }

    /// Compares a head with a witness that was taken before the head was read.
    pub async fn check_head(
        &self,
        head: StreamHead,
        witness: &StreamWitness,
    ) -> StoreResult<CheckedHead> {
        let has_lost_chunks = self.has_lost_chunks(&head, witness).await?;
        Ok(CheckedHead::new(head, has_lost_chunks))
    }

    async fn has_lost_chunks(
        &self,
        head: &StreamHead,
        witness: &StreamWitness,
    ) -> StoreResult<bool> {
        // A database that has never failed over has lost nothing, which saves the reads below.
        if self.context.history.era() == 0 {
            return Ok(false);
        }
        if witness.is_contradicted_by(head.last_seq, &head.newest_chunks) {
            return Ok(true);
        }

        let first_loaded_seq = head
            .newest_chunks
            .first()
            .map_or(head.last_seq + 1, |chunk| chunk.seq);
        for mark in witness.marks() {
            if !(head.first_seq..first_loaded_seq).contains(&mark.seq) {
                continue;
            }
            let store = &self.context.store;
            let stored = store
                .read_chunks(head.task.id, mark.seq - 1, mark.seq, 0)
                .await?;
            if witness.is_contradicted_by(head.last_seq, &stored) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Saves what this node has seen. The mark defaults to the current one.
    fn save<T>(&self, cache: &Cache<TaskId, Saved<T>>, task: TaskId, seen: T, mark: Option<u64>) {
        let store = &self.context.store;
        let Some(mark) = mark.or_else(|| store.commit_mark()) else {
            return;
        };
        if let Some(evicted) = cache.insert_evicting(task, Saved { seen, mark }) {
            store.forget_commits_before(evicted.mark);
        }
    }

    pub fn save_witness(&self, task: TaskId, witness: StreamWitness) {
        if witness.marks().next().is_some() {
            self.save(&self.losses.saved_witnesses, task, witness, None);
        }
    }

    pub fn saved_witness(&self, task: TaskId) -> Option<StreamWitness> {
        Some(self.losses.saved_witnesses.get(&task)?.seen)
    }

    pub fn forget_witness(&self, task: TaskId) {
        self.losses.saved_witnesses.remove(&task);
    }

    /// Compares a saved witness with the store in the background, as soon as the store can be read.
    pub fn check_saved_witness_later(self: &Arc<Self>, task: TaskId) {
        let registry = self.clone();
        muster_platform::spawn(async move {
            let _permit = registry.check_permits.acquire().await;
            while let Some(witness) = registry.saved_witness(task) {
                let checked = match registry.context.store.stream_head(task, 0, 0).await {
                    Ok(head) => registry.report_if_lost(&head, &witness).await,
                    Err(error) => Err(error),
                };
                match checked {
                    Ok(()) => return,
                    Err(StoreError::Unavailable(_)) => tokio::time::sleep(RETRY_DELAY).await,
                    Err(StoreError::NotFound) => return registry.forget_witness(task),
                    Err(error) => {
                        return tracing::warn!(%error, %task, "cannot check whether a failover has lost chunks of a stream");
                    }
                }
            }
        });
    }

    pub fn save_ending(&self, task: TaskId, status: TaskStatus, mark: Option<u64>) {
        self.save(&self.losses.saved_endings, task, status, mark);
    }

    /// Reports each of these endings of direct tasks that the store lacks. The tasks are read one
    /// at a time in the background, so that the checks of paused streams do not wait behind them.
    pub fn check_endings_later(self: &Arc<Self>, endings: Vec<(TaskId, TaskStatus)>) {
        let registry = self.clone();
        muster_platform::spawn(async move {
            for (task, status) in endings {
                registry.check_ending(task, status).await;
            }
        });
    }

    async fn check_ending(self: &Arc<Self>, task: TaskId, seen: TaskStatus) {
        let _permit = self.check_permits.acquire().await;
        loop {
            let stored = self.context.store.task_without_input(task).await;
            match stored {
                Ok(record) => return self.report_if_ending_lost(seen, &record),
                Err(StoreError::NotFound) => return,
                Err(StoreError::Unavailable(_)) => tokio::time::sleep(RETRY_DELAY).await,
                Err(error) => {
                    return tracing::warn!(%error, %task, "cannot check whether a failover has lost the ending of a task");
                }
            }
        }
    }

    /// Reports a loss if the head contradicts a saved witness.
    pub async fn report_if_lost(
        self: &Arc<Self>,
        head: &StreamHead,
        witness: &StreamWitness,
    ) -> StoreResult<()> {
        if self.has_lost_chunks(head, witness).await? {
            self.report_loss(&head.task, witness);
        }
        Ok(())
    }

    /// Reports a loss if the stored task lacks the ending that this node has seen.
    pub fn report_if_ending_lost(self: &Arc<Self>, seen: TaskStatus, stored: &Task) {
        if !has_lost_ending(seen, stored) {
            return;
        }

        let commit = if seen == TaskStatus::Cancelled {
            LostCommit::Cancellation
        } else {
            LostCommit::DirectOutput
        };
        self.report(stored.id, commit, 0);
    }

    /// Reports that a task has lost chunks.
    pub fn report_loss(self: &Arc<Self>, task: &Task, witness: &StreamWitness) {
        if task.queue.is_some() && witness.attempt != 0 {
            self.report(task.id, LostCommit::Work, witness.attempt);
        } else {
            self.report(task.id, LostCommit::DirectOutput, 0);
        }
    }

    /// Makes the work queue restart or end a task. This runs in the background, because the queue
    /// may need the task's stream.
    fn report(self: &Arc<Self>, task: TaskId, commit: LostCommit, attempt: u32) {
        let is_new = self.losses.unreported.lock().insert(task);
        self.forget_witness(task);
        if !is_new {
            return;
        }

        tracing::error!(%task, ?commit, "the database has lost chunks of a task's output, or the task's ending, that were already acknowledged or delivered");
        self.context.history.report_loss("a stream");
        let registry = self.clone();
        muster_platform::spawn(async move {
            while let Some(queues) = registry.queues() {
                match queues.commit_lost(task, commit, attempt).await {
                    Err(refusal) if refusal.code.retryable() => {
                        tracing::warn!(%refusal, %task, "cannot restart a task that has lost chunks; retrying");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    // Any other error means that the task has ended or no longer exists.
                    _ => break,
                }
            }
            registry.losses.unreported.lock().remove(&task);
        });
    }

    pub fn has_unreported_loss(&self, task: TaskId) -> bool {
        self.context.history.era() != 0 && self.losses.unreported.lock().contains(&task)
    }
}
