//! The embedded store's only writer thread. It runs the queued writes in one transaction, and
//! replies once that transaction is durable. This group commit lets many writes share one fsync.
//!
//! Stream chunks go through the [`ChunkJournal`]. Every other write has its own savepoint, so its
//! failure does not affect the rest of the batch.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;
use std::time::Duration;

use muster_platform::group_commit;
use muster_platform::group_commit::{BatchLimits, BatchReceiver, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use super::journal::ChunkJournal;
use super::vacuum;
use crate::append::{self, AppendReply};
use crate::sql::sqlite::{SqliteConnection, execute};
use crate::types::StreamAppend;
use crate::{StoreError, StoreResult};

/// Sends the reply to a write. The argument is the commit's error, if there is one.
pub type WriteReplyCallback = Box<dyn FnOnce(Option<&StoreError>) + Send>;

/// Runs a write and returns its result and its reply callback.
pub type WriteCallback =
    Box<dyn FnOnce(&SqliteConnection) -> (StoreResult<()>, WriteReplyCallback) + Send>;

pub enum QueuedWrite {
    /// Chunks of a stream.
    Append {
        append: StreamAppend,
        /// Called once the chunks are durable, or with the error.
        done: AppendReply,
    },
    Rows {
        /// Tasks whose chunks must all be moved from the journal to the permanent tables first.
        tasks_to_flush: Vec<TaskId>,
        /// Applies the write and returns the reply to send after the commit. An error rolls it
        /// back.
        run: WriteCallback,
    },
    /// Compacts the journal, and then truncates the write-ahead log. The reply is `false` if a
    /// reader prevented the truncation.
    ClearJournals(Reply<bool, StoreError>),
}

impl QueuedWrite {
    /// Returns the write's size for batching. Only the bytes that go into the journal count.
    fn weight(&self) -> WriteWeight {
        match self {
            Self::Append { append, .. } => append::weight(append),
            Self::Rows { .. } | Self::ClearJournals(_) => WriteWeight::row(0),
        }
    }
}

/// The limit on the total size of the large appends in one transaction. Further large appends wait
/// for a later transaction.
const LARGE_APPENDS_BYTES: usize = 128 * 1024;
const SMALL_APPEND_BYTES_MAX: usize = 2 * 1024;
/// After large appends of this total size, the write-ahead log is copied into the database before
/// it is full. All writes wait for that copy. A long log only saves work for pages that change
/// repeatedly, and large appends fill new pages.
const EARLY_CHECKPOINT_BYTES: usize = 512 * 1024;

/// Returns a filter that decides which queued writes join a batch. The filter limits the total size
/// of large appends, and leaves the excess for a later batch. A flood of large chunks would
/// otherwise make transactions long, and delay every other write.
///
/// Once a task's append has been left out, the task's later writes are left out too, which
/// preserves their order.
fn large_append_filter() -> impl FnMut(&QueuedWrite) -> bool {
    let mut large_bytes = 0;
    let mut deferred_tasks = HashSet::new();
    move |write| {
        let append = match write {
            QueuedWrite::Append { append, .. } => append,
            QueuedWrite::Rows {
                tasks_to_flush: settled,
                ..
            } => {
                return !settled.iter().any(|task| deferred_tasks.contains(task));
            }
            QueuedWrite::ClearJournals(_) => return true,
        };

        let size = append.weight();
        let is_large = size > SMALL_APPEND_BYTES_MAX;
        if (is_large && large_bytes >= LARGE_APPENDS_BYTES) || deferred_tasks.contains(&append.task)
        {
            deferred_tasks.insert(append.task);
            return false;
        }

        if is_large {
            large_bytes += size;
        }
        true
    }
}

/// A reply to send after the transaction.
enum PendingWriteReply {
    Append(AppendReply, StoreResult<()>),
    Rows(WriteReplyCallback),
}

impl PendingWriteReply {
    fn send(self, commit_error: Option<&StoreError>) {
        match self {
            Self::Append(done, result) => {
                done.send(result.and(commit_error.cloned().map_or(Ok(()), Err)))
            }
            Self::Rows(send_reply) => send_reply(commit_error),
        }
    }
}

/// Handle to the writer thread.
pub struct SqliteWriter {
    queue: WriteQueue<QueuedWrite>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl SqliteWriter {
    /// Spawns the writer thread and its timer.
    pub fn start(
        connection: SqliteConnection,
        journal: ChunkJournal,
        limits: &Limits,
    ) -> std::io::Result<Self> {
        let (queue, writes) = group_commit::queue(BatchLimits {
            waiting_max: limits.store_queue_writes_max,
            rows_max: limits.store_batch_rows_max,
            bytes_max: usize::MAX,
        });
        let (ready, started) = std::sync::mpsc::sync_channel(1);
        let work = WriterThread {
            connection,
            journal,
            needs_reload: false,
            clear_requests: Vec::new(),
            large_append_bytes: 0,
        };

        let thread = std::thread::Builder::new()
            .name("store-writer".into())
            .spawn(move || {
                match tokio::runtime::Builder::new_current_thread()
                    .enable_time()
                    .build()
                {
                    Ok(timer) => {
                        let _ = ready.send(Ok(()));
                        work.run(&timer, writes);
                    }
                    Err(error) => drop(ready.send(Err(error))),
                }
            })?;

        started.recv().map_err(std::io::Error::other)??;
        Ok(Self {
            queue,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Queues a write, waiting for capacity. If the writer is closed, the write's caller gets an
    /// error.
    pub async fn submit(&self, write: QueuedWrite) {
        self.queue.submit(write.weight(), write).await;
    }

    /// Finishes what is queued and ends the thread.
    pub async fn close(&self) {
        self.queue.close();
        let thread = self.thread.lock().take();
        let joined = tokio::task::spawn_blocking(move || thread.map(JoinHandle::join)).await;
        if !matches!(joined, Ok(None | Some(Ok(())))) {
            tracing::error!("the store's writer did not shut down cleanly");
        }
    }
}

/// Interval between compactions while the journal is below its size limit.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
/// Sets the pace at which an idle writer moves chunks out of the journal. Normally, the more bytes
/// a transaction appends, the more it moves. An idle writer appends nothing, so each of its
/// transactions is treated as if it had appended this many bytes.
const IDLE_SLICE_BYTES: usize = 256 * 1024;

/// The writer thread's state.
struct WriterThread {
    connection: SqliteConnection,
    journal: ChunkJournal,
    /// Set after a failed transaction, until the journal has been reloaded.
    needs_reload: bool,
    /// Pending requests to clear the journal. Each request is paired with a journal row id, and is
    /// complete once all rows below that id have been deleted.
    clear_requests: Vec<(i64, Reply<bool, StoreError>)>,
    /// The size of the large appends since the last early checkpoint.
    large_append_bytes: usize,
}

impl WriterThread {
    fn run(mut self, timer: &Runtime, mut batches: BatchReceiver<QueuedWrite>) {
        let mut compaction_timer = {
            let _timers = timer.enter();
            tokio::time::interval(COMPACTION_INTERVAL)
        };

        // Whether to continue a compaction even when there are no writes.
        let mut compacts_while_idle = false;
        loop {
            compacts_while_idle &= self.journal.is_compacting();
            if !compacts_while_idle {
                let is_open = timer.block_on(async {
                    tokio::select! {
                        biased;
                        is_open = batches.wait() => Some(is_open),
                        _ = compaction_timer.tick() => None,
                    }
                });
                match is_open {
                    Some(true) => {}
                    Some(false) => break,
                    None => {
                        self.journal.begin_compaction(true);
                        compacts_while_idle = true;
                        continue;
                    }
                }
            }

            let batch = timer.block_on(batches.next(large_append_filter()));
            let sizes = batch.iter().map(|write| write.weight().bytes);
            self.large_append_bytes += sizes
                .filter(|size| *size > SMALL_APPEND_BYTES_MAX)
                .sum::<usize>();

            // After a failed commit, stop compacting while idle, so that the failure is not retried
            // in a busy loop.
            compacts_while_idle &= self.commit(batch);
            self.checkpoint_after_large_appends();
            self.complete_clear_requests();
            let is_clearing = !self.clear_requests.is_empty();
            compacts_while_idle |= is_clearing;
            self.journal.begin_compaction(is_clearing);
        }

        self.shut_down();
    }

    fn checkpoint_after_large_appends(&mut self) {
        if self.large_append_bytes < EARLY_CHECKPOINT_BYTES {
            return;
        }

        self.large_append_bytes = 0;
        let connection = self.connection.lock();
        if let Err(error) = connection.execute_batch("PRAGMA wal_checkpoint(PASSIVE)") {
            // The log keeps the data, and SQLite tries again when the log is full.
            tracing::debug!(%error, "an early WAL checkpoint failed");
        }
    }

    fn complete_clear_requests(&mut self) {
        let rows = self.journal.row_ids();
        let done: Vec<_> = self
            .clear_requests
            .extract_if(.., |(end, _)| *end <= rows.start || rows.is_empty())
            .collect();
        if !done.is_empty() {
            let emptied = vacuum::truncate_log(&self.connection.lock());
            for (_, reply) in done {
                reply.send(emptied.clone());
            }
        }
    }

    /// Compacts the whole journal, so that the next start has nothing to recover.
    fn shut_down(&mut self) {
        loop {
            self.journal.begin_compaction(true);
            if !self.journal.is_compacting() || !self.commit(Vec::new()) {
                break;
            }
        }

        if let Err(error) = self
            .connection
            .lock()
            .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")
        {
            tracing::warn!(%error, "the WAL checkpoint failed while closing the store");
        }
    }

    /// Runs one transaction, sends its replies and returns whether it committed. With an empty
    /// batch, it only advances the current compaction.
    fn commit(&mut self, batch: Vec<QueuedWrite>) -> bool {
        let mut replies = Vec::with_capacity(batch.len());
        // Catch any panic that occurs outside a write's savepoint, and fail the whole transaction.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            self.run_transaction(batch, &mut replies)
        }));
        let committed = outcome
            .unwrap_or_else(|_| Err(StoreError::Unavailable("a transaction crashed".into())));
        if let Err(error) = &committed {
            tracing::error!(%error, writes = replies.len(), "store transaction failed");
            // Ignore an error here, because SQLite may already have rolled back.
            let _ = execute(&self.connection.lock(), "ROLLBACK");
            self.needs_reload = true;
            for (_, reply) in self.clear_requests.drain(..) {
                reply.send(Err(error.clone()));
            }
        }

        for pending_reply in replies {
            // A panicking callback must not affect the other callbacks or the writer.
            let sent = catch_unwind(AssertUnwindSafe(|| {
                pending_reply.send(committed.as_ref().err())
            }));
            if sent.is_err() {
                tracing::error!("internal error: a callback panicked after a write to the store");
            }
        }

        committed.is_ok()
    }

    fn run_transaction(
        &mut self,
        batch: Vec<QueuedWrite>,
        replies: &mut Vec<PendingWriteReply>,
    ) -> StoreResult<()> {
        let database = &self.connection;
        let journal = &mut self.journal;
        let connection = &*database.lock();
        if self.needs_reload {
            journal.reload(connection)?;
            self.needs_reload = false;
        }

        execute(connection, "BEGIN IMMEDIATE")?;
        let appended_bytes = batch.iter().map(|write| write.weight().bytes).sum();
        journal.compact(
            database,
            if batch.is_empty() {
                IDLE_SLICE_BYTES
            } else {
                appended_bytes
            },
        )?;

        for write in batch {
            match write {
                QueuedWrite::Append { append, done } => {
                    let result = journal.append(database, append);
                    let database_error = result
                        .clone()
                        .err()
                        .filter(|error| matches!(error, StoreError::Unavailable(_)));
                    replies.push(PendingWriteReply::Append(done, result));
                    // A rejected append changes nothing, so the batch can continue. A database
                    // failure leaves the transaction in an unknown state, so it fails the whole
                    // batch.
                    if let Some(error) = database_error {
                        return Err(error);
                    }
                }
                QueuedWrite::ClearJournals(reply) => {
                    self.clear_requests.push((journal.row_ids().end, reply))
                }
                QueuedWrite::Rows {
                    tasks_to_flush: settled,
                    run,
                } => {
                    for task in settled {
                        journal.flush_task(database, task)?;
                    }
                    replies.extend(run_in_savepoint(database, run)?.map(PendingWriteReply::Rows));
                }
            }
        }

        journal.write_row(database)?;
        execute(connection, "COMMIT")?;
        journal.apply_committed();
        Ok(())
    }
}

/// Runs a write in its own savepoint. Returns its reply callback, or `None` if it panicked.
fn run_in_savepoint(
    database: &SqliteConnection,
    run: WriteCallback,
) -> StoreResult<Option<WriteReplyCallback>> {
    let connection = &*database.lock();
    execute(connection, "SAVEPOINT write")?;
    // If the write panics, it is rolled back and the rest of the batch continues. The write's
    // caller notices the failure because its reply channel is dropped.
    let outcome = catch_unwind(AssertUnwindSafe(|| run(database))).ok();
    if !outcome.as_ref().is_some_and(|(result, _)| result.is_ok()) {
        execute(connection, "ROLLBACK TO write")?;
    }
    execute(connection, "RELEASE write")?;
    Ok(outcome.map(|(_, send_reply)| send_reply))
}

#[cfg(test)]
mod tests {
    use muster_platform::group_commit::CommitUrgency;
    use muster_protocol::base::json::Json;
    use muster_protocol::base::time::Timestamp;
    use muster_protocol::streams::chunk::Chunk;

    use super::*;

    fn append(task: u8, bytes: usize) -> QueuedWrite {
        let append = StreamAppend {
            task: TaskId::from_bytes([task; 16]),
            epoch: 1,
            chunks: vec![Chunk {
                seq: 1,
                body: Json::from_value(&"x".repeat(bytes)),
                idempotency_key: None,
            }],
            step_data: None,
            urgency: CommitUrgency::Urgent,
            now: Timestamp::default(),
        };

        QueuedWrite::Append {
            append,
            done: Reply::channel().0,
        }
    }

    fn ending(task: u8) -> QueuedWrite {
        QueuedWrite::Rows {
            tasks_to_flush: vec![TaskId::from_bytes([task; 16])],
            run: Box::new(|_| (Ok(()), Box::new(|_| ()))),
        }
    }

    #[test]
    fn only_the_writes_of_other_tasks_pass_a_large_append_that_has_to_wait() {
        let writes = [
            append(1, LARGE_APPENDS_BYTES),
            append(2, 4_000),
            append(2, 1),
            ending(2),
            append(3, 1),
            ending(1),
        ];
        assert_eq!(
            writes.each_ref().map(large_append_filter()),
            [true, false, false, false, true, true]
        );
    }
}
