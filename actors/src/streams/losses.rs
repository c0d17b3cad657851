//! Finds and reports the chunks that a failover of the database has lost.
//!
//! A *witness* is the newest chunk that this node knows to be committed to a stream. An *era* is a
//! stretch of the database's history without a failover. In each new era, this node compares all of
//! its witnesses with the store. A loaded stream does that by itself. The witnesses of unloaded
//! streams are saved here, and are also compared when their stream is opened again.
//!
//! A *direct* task has no queue, and ends through its stream. The endings of such tasks are saved
//! and compared too, because a provider never ends its task twice.
//!
//! A loss is reported to the work queue, which restarts or fails the task. Until that has happened,
//! this node accepts no chunks for the task, because they would follow a hole.
//!
//! A stream's *head* is its stored state and newest chunks.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::ids::TaskId;
use muster_protocol::cluster::stream_ownership::StoredStream;
use muster_protocol::streams::witness::StreamWitness;
use muster_protocol::tasks::record::Task;
use parking_lot::Mutex;

use super::StreamService;
use super::command::StreamCommand;
use super::registry::StreamRegistry;
use crate::ports::store::{StoreError, StoreResult, StreamHead};
use crate::runtime;
use crate::runtime::cache::Cache;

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

pub(super) struct StreamLosses {
    /// The witnesses of the open tasks whose streams were unloaded most recently.
    saved_witnesses: Cache<TaskId, StreamWitness>,
    /// The ended direct tasks whose streams were unloaded most recently.
    saved_endings: Cache<TaskId, ()>,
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
        self.check_endings_later(self.losses.saved_endings.keys());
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

    pub fn save_witness(&self, task: TaskId, witness: StreamWitness) {
        if witness.marks().next().is_some() {
            self.losses.saved_witnesses.insert(task, witness);
        }
    }

    pub fn saved_witness(&self, task: TaskId) -> Option<StreamWitness> {
        self.losses.saved_witnesses.get(&task)
    }

    pub fn forget_witness(&self, task: TaskId) {
        self.losses.saved_witnesses.remove(&task);
    }

    /// Compares a saved witness with the store in the background, as soon as the store can be read.
    pub fn check_saved_witness_later(self: &Arc<Self>, task: TaskId) {
        let registry = self.clone();
        runtime::spawn(async move {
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

    pub fn save_ending(&self, task: TaskId) {
        self.losses.saved_endings.insert(task, ());
    }

    /// Reports each of these ended direct tasks that the store has as open. The tasks are read one
    /// at a time in the background, so that the checks of paused streams do not wait behind them.
    pub fn check_endings_later(self: &Arc<Self>, tasks: Vec<TaskId>) {
        let registry = self.clone();
        runtime::spawn(async move {
            for task in tasks {
                registry.check_ending(task).await;
            }
        });
    }

    async fn check_ending(self: &Arc<Self>, task: TaskId) {
        let _permit = self.check_permits.acquire().await;
        loop {
            let stored = self.context.store.task_without_input(task).await;
            match stored {
                Ok(record) if !record.status.is_final() => {
                    return self.report_loss(&record, &StreamWitness::default());
                }
                Ok(_) | Err(StoreError::NotFound) => return,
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

    /// Makes the work queue restart or fail a task that has lost chunks. This runs in the background,
    /// because the queue may need the task's stream.
    pub fn report_loss(self: &Arc<Self>, task: &Task, witness: &StreamWitness) {
        let attempt = task.queue.as_ref().map_or(0, |_| witness.attempt);
        let task = task.id;
        let is_new = self.losses.unreported.lock().insert(task);
        self.forget_witness(task);
        if !is_new {
            return;
        }

        tracing::error!(%task, "the database has lost chunks of a task's output that were already acknowledged or delivered");
        self.context.history.report_loss("a stream");
        let registry = self.clone();
        runtime::spawn(async move {
            while let Some(queues) = registry.queues() {
                match queues.chunks_lost(task, attempt).await {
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
