//! Finds and reports the chunks that a failover of the database has lost.
//!
//! A *witness* is the newest chunk that this node knows to be committed to a stream. An *era* is a
//! stretch of the database's history without a failover. In each new era, this node compares all of
//! its witnesses with the store. A loaded stream does that by itself. The witnesses of unloaded
//! streams are saved here, and are also compared when their stream is opened again.
//!
//! Only a limited number of witnesses are saved. Each has a *mark*, which is a point in the order of
//! this node's commits. The store is told the mark of each one that is dropped.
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
use muster_protocol::tasks::lifecycle::era::LostCommit;
use muster_protocol::tasks::record::Task;
use muster_store::types::StreamHead;
use muster_store::{StoreError, StoreResult};
use parking_lot::Mutex;

use super::StreamService;
use super::command::StreamCommand;
use super::queued::runs_unclaimed;
use super::registry::StreamRegistry;

const RETRY_DELAY: Duration = Duration::from_millis(500);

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

/// What this node knew about a stream when the stream was unloaded.
#[derive(Clone)]
struct SavedWitness {
    witness: StreamWitness,
    mark: u64,
}

pub(super) struct StreamLosses {
    /// The witnesses of the open tasks whose streams were unloaded most recently.
    saved_witnesses: Cache<TaskId, SavedWitness>,
    /// The tasks whose loss the work queue has not confirmed yet.
    unreported: Mutex<HashSet<TaskId>>,
}

impl StreamLosses {
    pub fn new(witnesses_max: usize) -> Self {
        Self {
            saved_witnesses: Cache::new(witnesses_max),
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
        if witness.marks().next().is_none() {
            return;
        }
        let store = &self.context.store;
        let Some(mark) = store.commit_mark() else {
            return;
        };

        let saved = SavedWitness { witness, mark };
        if let Some(evicted) = self.losses.saved_witnesses.insert_evicting(task, saved) {
            store.forget_commits_before(evicted.mark);
        }
    }

    pub fn saved_witness(&self, task: TaskId) -> Option<StreamWitness> {
        Some(self.losses.saved_witnesses.get(&task)?.witness)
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

    /// Reports that a task has lost chunks, which makes the work queue restart or end the task. This
    /// runs in the background, because the queue may need the task's stream.
    pub fn report_loss(self: &Arc<Self>, task: &Task, witness: &StreamWitness) {
        let commit = if runs_unclaimed(task) {
            LostCommit::UnclaimedOutput
        } else {
            LostCommit::Work
        };
        let attempt = witness.attempt;
        let task = task.id;

        let is_new = self.losses.unreported.lock().insert(task);
        self.forget_witness(task);
        if !is_new {
            return;
        }

        tracing::error!(%task, ?commit, "the database has lost chunks of a task's output that were already acknowledged or delivered");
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
