//! Commits the new chunks of all streams to PostgreSQL, using group commit.
//!
//! A commit costs far more than a chunk does. Each commit therefore takes all waiting appends, and
//! the next commit normally begins when the previous one has finished. If a commit takes longer
//! than [`LINGER`], the next commit starts anyway, but leaves out the streams that are still being
//! written.
//!
//! A stream can be attached to this node's journal, which needs only one row for each commit. The
//! small chunks of an attached stream go to the journal. The journal is replaced periodically,
//! which is called *rotation*. Compaction then moves the old journal's chunks to permanent storage.
//!
//! All other appends lock their streams' rows, and so does compaction. A stream's row may already
//! be locked, for example by a paused node. The commit then skips that stream, and a separate
//! transaction waits for the lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use muster_platform::failure_log::FailureLog;
use muster_platform::group_commit;
use muster_platform::group_commit::{BatchLimits, BatchReceiver, LINGER, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use super::append_batch::{AppendBatch, StreamSet};
use super::journal_writer::{self, JournalWriter};
use crate::StoreResult;
use crate::append::{self, AppendReply};
use crate::sql::locks::LockPolicy;
use crate::sql::postgres::pool::PostgresPool;
use crate::types::StreamAppend;

/// How often the journal is replaced. A longer interval gives longer runs of chunks, which compress
/// better. It also slows down reads, which search all rows of the journal for a stream's newest
/// chunks.
const ROTATION_INTERVAL: Duration = Duration::from_secs(10);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The maximum number of concurrent append transactions, each on its own connection.
pub const APPENDERS: usize = 4;
/// Bytes per transaction, measured by [`StreamAppend::weight`]; a single append may exceed it.
const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An append, or a request to wait for earlier appends, that is queued for the next commit.
enum AppendQueueEntry {
    Append(StreamAppend, AppendReply),
    /// A caller that waits for a task's earlier appends. The caller gets its reply when those
    /// appends are done and the task's chunks have been moved from the journal to permanent
    /// storage.
    Barrier(TaskId, AppendReply),
}

impl AppendQueueEntry {
    fn task(&self) -> TaskId {
        match self {
            Self::Append(append, _) => append.task,
            Self::Barrier(task, _) => *task,
        }
    }
}

/// The queue of chunk appends. A background Tokio task, the dispatcher, takes appends from the
/// queue and commits them.
pub struct AppendQueue {
    queue: WriteQueue<AppendQueueEntry>,
    writer: Arc<JournalWriter>,
    dispatcher: Mutex<Option<JoinHandle<()>>>,
}

impl AppendQueue {
    #[must_use]
    pub fn start(pool: &Arc<PostgresPool>, appenders: usize, limits: &Limits) -> Self {
        let (queue, batches) = group_commit::queue(BatchLimits {
            waiting_max: limits.store_queue_writes_max,
            rows_max: limits.store_batch_rows_max,
            bytes_max: BATCH_BYTES_MAX,
        });
        let writer = Arc::new(JournalWriter::new(
            pool.clone(),
            limits.store_journal_bytes_max,
        ));

        let dispatcher = AppendDispatcher {
            writer: writer.clone(),
            appenders,
            batches,
            running: JoinSet::new(),
            busy: HashMap::new(),
        };

        Self {
            queue,
            writer,
            dispatcher: Mutex::new(Some(muster_platform::spawn(dispatcher.run()))),
        }
    }

    /// Queues an append, waiting for capacity.
    pub async fn append(&self, append: StreamAppend, done: AppendReply) {
        self.queue
            .submit(
                append::weight(&append),
                AppendQueueEntry::Append(append, done),
            )
            .await;
    }

    /// Waits until all appends that are already queued for the task are done, and detaches its
    /// stream from the journal. Fails if the store is closed.
    pub async fn flush_task(&self, task: TaskId) -> StoreResult<()> {
        let (reply, settled) = Reply::channel();
        self.queue
            .submit(WriteWeight::row(0), AppendQueueEntry::Barrier(task, reply))
            .await;
        settled.await
    }

    /// Moves the chunks of these tasks from this node's journal to permanent storage, and detaches
    /// their streams from the journal. A transaction can then end the streams without first having
    /// to stop journal writes for them.
    pub async fn detach(&self, mut tasks: Vec<TaskId>) -> StoreResult<()> {
        tasks.retain(|task| self.writer.tails.lock().is_attached(*task));
        try_join_all(tasks.into_iter().map(|task| self.flush_task(task)))
            .await
            .map(drop)
    }

    /// Returns whether the cache proves that the stream has none of these idempotency keys.
    pub fn lacks_keys(&self, task: TaskId, keys: &[SmolStr]) -> bool {
        self.writer.tails.lock().lacks_keys(task, keys)
    }

    /// Returns a function that drops the cached chunks of this node's journals. After commits were
    /// lost, compaction would otherwise store chunks that the node has already reported as missing.
    pub fn cache_dropper(&self) -> impl Fn() + Send + Sync + use<> {
        // The pools keep the function, and the writer keeps a pool.
        let writer = Arc::downgrade(&self.writer);
        move || {
            if let Some(writer) = writer.upgrade() {
                writer.tails.lock().forget_all();
            }
        }
    }

    /// Finishes what is queued and ends the dispatcher.
    pub async fn close(&self) {
        self.queue.close();
        let dispatcher = self.dispatcher.lock().take();
        if let Some(dispatcher) = dispatcher
            && dispatcher.await.is_err()
        {
            tracing::error!(
                "the background job that stores stream chunks did not shut down cleanly"
            );
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CommitKind {
    /// A write to the journal, which locks no streams.
    Journal,
    /// A commit that also moves chunks from an old journal to permanent storage.
    Rotation,
    /// A commit that locks its streams' rows.
    Locked(LockPolicy),
    /// A commit that pauses, and then tries again to lock the streams that were skipped.
    DelayedRetry,
}

struct AppendDispatcher {
    writer: Arc<JournalWriter>,
    appenders: usize,
    batches: BatchReceiver<AppendQueueEntry>,
    /// The running commits. Each returns the part of its batch that it did not write.
    running: JoinSet<AppendBatch>,
    /// The kind and streams of each running commit. A stream is in only one commit at a time, which
    /// keeps its chunks in order.
    busy: HashMap<tokio::task::Id, (CommitKind, StreamSet)>,
}

impl AppendDispatcher {
    async fn run(mut self) {
        let mut rotations = tokio::time::interval(ROTATION_INTERVAL);
        rotations.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if rotations.tick().now_or_never().is_some() {
                self.writer.rotate();
            }

            if self.running.is_empty() && !self.writer.tails.lock().is_rotating() {
                tokio::select! {
                    is_open = self.batches.wait() => if !is_open { return },
                    _ = rotations.tick() => self.writer.rotate(),
                }
            }

            let entries = self.next_entries().await;
            let streams_to_compact = self.advance_rotation();
            let commit = if streams_to_compact.is_empty() {
                CommitKind::Locked(LockPolicy::Skip)
            } else {
                CommitKind::Rotation
            };

            let (journaled, locked) = self.divide(entries, streams_to_compact);
            self.start_commit(journaled, CommitKind::Journal);
            self.start_commit(locked, commit);
            self.wait_for_next_slot().await;
        }
    }

    fn is_running(&self, commit: CommitKind) -> bool {
        self.busy.values().any(|(running, _)| *running == commit)
    }

    /// Chooses how to retry the streams that a commit skipped because their rows were locked. The
    /// retry can either wait for the locks, or pause and try again. Waiting occupies a connection,
    /// so at most half of the connections may wait. The other half stays free for writing other
    /// streams.
    fn commit_for_locked(&self) -> CommitKind {
        let waiting = self
            .busy
            .values()
            .filter(|(commit, _)| *commit == CommitKind::Locked(LockPolicy::Wait))
            .count();
        if waiting < self.appenders.div_ceil(2) {
            CommitKind::Locked(LockPolicy::Wait)
        } else {
            CommitKind::DelayedRetry
        }
    }

    /// Takes the queued entries that can be written now. An entry stays queued if a running commit
    /// is already writing its stream. While a journal write is running, all entries for the journal
    /// stay queued too, because they would only block on that write's lock.
    async fn next_entries(&mut self) -> Vec<AppendQueueEntry> {
        let is_journal_busy = self.is_running(CommitKind::Journal);
        let may_join = |entry: &AppendQueueEntry| {
            is_free(&self.busy, entry.task())
                && !(is_journal_busy && self.writer.tails.lock().is_attached(entry.task()))
        };
        self.batches.next(may_join).await
    }

    /// Continues the replacement of old journals (temporary storage for new chunks). Deletes the
    /// old journals that are already empty. Returns the streams whose chunks should be moved out of
    /// the remaining old journals next.
    fn advance_rotation(&self) -> Vec<TaskId> {
        let mut tails = self.writer.tails.lock();
        if !tails.is_rotating() || self.is_running(CommitKind::Rotation) {
            return Vec::new();
        }

        for journal in tails.take_emptied() {
            let pool = self.writer.pool.clone();
            muster_platform::spawn(async move {
                // If this fails, the store's periodic cleanup deletes the journal later.
                static FAILURES: FailureLog = FailureLog::new("deleting journals");
                FAILURES.record(journal_writer::retire(&pool, journal).await);
            });
        }

        tails.next_to_compact(|task| is_free(&self.busy, task))
    }

    /// Divides entries into a batch for the journal and a batch that locks its streams. All entries
    /// of one stream go into the same batch.
    fn divide(
        &self,
        entries: Vec<AppendQueueEntry>,
        streams_to_compact: Vec<TaskId>,
    ) -> (AppendBatch, AppendBatch) {
        let mut journaled = AppendBatch::default();
        let mut locked = AppendBatch::default();
        locked.streams.extend(streams_to_compact);
        let mut tails = self.writer.tails.lock();
        for entry in &entries {
            let needs_lock = match entry {
                // `stage` adds the chunks to the cached copy of the journal, and returns `false` if
                // they cannot go to the journal.
                AppendQueueEntry::Append(append, _) => {
                    locked.streams.contains(&append.task) || !tails.stage(append)
                }
                AppendQueueEntry::Barrier(task, _) => tails.is_attached(*task),
            };
            if needs_lock {
                locked.streams.insert(entry.task());
            }
        }

        drop(tails);
        for entry in entries {
            match entry {
                AppendQueueEntry::Barrier(task, reply) => locked.add_barrier(task, reply),
                AppendQueueEntry::Append(append, reply)
                    if locked.streams.contains(&append.task) =>
                {
                    locked.add(append, reply)
                }
                AppendQueueEntry::Append(append, reply) => journaled.add(append, reply),
            }
        }

        (journaled, locked)
    }

    fn start_commit(&mut self, batch: AppendBatch, commit: CommitKind) {
        if batch.streams.is_empty() {
            return;
        }

        let writer = self.writer.clone();
        let streams = batch.streams.clone();
        let running = self.running.spawn(async move {
            let locked = match commit {
                CommitKind::Journal => return batch.write_to_journal(&writer).await,
                CommitKind::Rotation => LockPolicy::Skip,
                CommitKind::Locked(locked) => locked,
                CommitKind::DelayedRetry => {
                    tokio::time::sleep(LOCK_RETRY_DELAY).await;
                    LockPolicy::Skip
                }
            };
            Box::pin(batch.write_locked(&writer, locked)).await
        });
        self.busy.insert(running.id(), (commit, streams));
    }

    /// Waits until no commit is running, or until another commit may start concurrently.
    async fn wait_for_next_slot(&mut self) {
        let linger = tokio::time::sleep(LINGER);
        tokio::pin!(linger);
        loop {
            let connections_in_use = self
                .busy
                .values()
                .filter(|(commit, _)| *commit != CommitKind::DelayedRetry)
                .count();
            let has_connection = connections_in_use < self.appenders;

            tokio::select! {
                biased;
                ended = self.running.join_next_with_id() => match ended {
                    None => return,
                    Some(Ok((id, undone))) => {
                        // A journal write returns the appends that the journal rejected. Any other
                        // commit returns the appends whose streams were locked.
                        let was_refused = matches!(self.busy.remove(&id), Some((CommitKind::Journal, _)));
                        let retry = if was_refused {
                            CommitKind::Locked(LockPolicy::Skip)
                        } else {
                            self.commit_for_locked()
                        };
                        self.start_commit(undone, retry);
                    }
                    Some(Err(crashed)) => {
                        if let Some((_, streams)) = self.busy.remove(&crashed.id()) {
                            for task in streams {
                                self.writer.tails.lock().forget(task);
                            }
                        }
                    }
                },
                () = &mut linger, if has_connection => return,
            }
        }
    }
}

fn is_free(busy: &HashMap<tokio::task::Id, (CommitKind, StreamSet)>, task: TaskId) -> bool {
    busy.values().all(|(_, streams)| !streams.contains(&task))
}
