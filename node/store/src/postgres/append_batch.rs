//! A batch of stream appends that are committed together, with the callers that wait for them.
//!
//! A batch is written in one of two ways. The fast way adds one row to this node's journal, and
//! works for streams that are attached to that journal. The node caches those streams' tails in
//! memory. The other way locks the streams' rows and writes to the permanent tables. It also
//! compacts the streams.

use std::collections::{HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use foldhash::fast::RandomState;
use muster_platform::inline;
use muster_protocol::base::ids::TaskId;

use super::append_transaction::{AppendRequest, AppendResults, append_all};
use super::journal_writer::JournalWriter;
use super::tail_cache::{TailCache, is_journalable};
use crate::append::AppendReply;
use crate::sql::Sql;
use crate::sql::locks::LockPolicy;
use crate::sql::postgres::pool::PooledConnection;
use crate::types::StreamAppend;

pub(super) type StreamSet = HashSet<TaskId, RandomState>;

#[derive(Default)]
pub(super) struct AppendBatch {
    appends: Vec<StreamAppend>,
    replies: Vec<AppendReply>,
    /// Callers that append nothing themselves, but wait until this batch's appends to the given
    /// task's stream are done.
    barriers: Vec<(TaskId, AppendReply)>,
    /// The streams in this batch. A stream may be included without an append, just to move its
    /// chunks from the journal to permanent storage.
    pub streams: StreamSet,
}

impl AppendBatch {
    pub fn add(&mut self, append: StreamAppend, reply: AppendReply) {
        self.streams.insert(append.task);
        self.appends.push(append);
        self.replies.push(reply);
    }

    /// Replies once the stream's appends in this batch are done, or immediately if the stream is
    /// not in the batch.
    pub fn add_barrier(&mut self, task: TaskId, reply: AppendReply) {
        if self.streams.contains(&task) {
            self.barriers.push((task, reply));
        } else {
            reply.send(Ok(()));
        }
    }

    /// Writes the appends to the journal. They must already be staged in the writer's cache.
    /// Returns the rejected appends. An append is rejected if another transaction has fenced its
    /// stream, which forbids further journal writes for that stream.
    pub async fn write_to_journal(self, writer: &JournalWriter) -> Self {
        let rows = writer
            .tails
            .lock()
            .encode_rows(self.streams.iter().copied());
        let mut outcomes =
            HashMap::with_capacity_and_hasher(self.streams.len(), RandomState::default());
        for mut row in rows {
            let written = writer.write(&mut row).await;
            if let Err(error) = &written {
                tracing::error!(%error, appends = row.tasks.len(), "store transaction failed");
                // The row may or may not have been committed, so the cached chunks are unreliable.
                for task in &row.tasks {
                    writer.tails.lock().forget(*task);
                }
            }
            outcomes.extend(row.tasks.into_iter().map(|task| (task, written.clone())));
        }

        let results = self
            .appends
            .iter()
            .map(|append| outcomes.get(&append.task).cloned())
            .collect();
        inline::scope(|| self.send_replies(results, StreamSet::default()))
    }

    /// Locks the streams' rows, and then compacts and appends. Returns the part of the batch that
    /// was skipped because of other transactions' locks.
    pub async fn write_locked(self, writer: &JournalWriter, locked: LockPolicy) -> Self {
        let mut request = self.build_request(&writer.tails.lock(), locked);
        let written = async move {
            if !request.to_attach.is_empty() {
                request.journal = Box::pin(writer.current()).await?;
            }

            request.to_attach.retain(|task| {
                request
                    .journal
                    .is_some_and(|journal| writer.tails.lock().accepts(journal, *task))
            });
            let request = &request;
            let run = |connection: PooledConnection| async move {
                Box::pin(append_all(&Sql::Postgres(&connection), request)).await
            };
            writer.pool.write(run).await
        };

        let (results, skipped, attached) = match written.await {
            Ok(outcome) => (outcome.results, outcome.skipped, outcome.attached),
            Err(error) => {
                tracing::error!(%error, appends = self.appends.len(), "store transaction failed");
                (
                    vec![Some(Err(error)); self.appends.len()],
                    StreamSet::default(),
                    Vec::new(),
                )
            }
        };

        let mut tails = writer.tails.lock();
        for task in self.streams.difference(&skipped) {
            tails.forget(*task);
        }
        for tail in attached {
            tails.attach(tail);
        }
        drop(tails);

        inline::scope(|| self.send_replies(results, skipped))
    }

    fn build_request(&self, cache: &TailCache, locked: LockPolicy) -> AppendRequest<'_> {
        let tails: HashMap<_, _> = self
            .streams
            .iter()
            .filter_map(|task| Some((*task, cache.committed_tail(*task)?)))
            .collect();

        // Choose the streams whose future chunks will be written to the journal. Taking a stream
        // out of the journal later costs an extra commit, so choose only streams that are likely to
        // receive more small chunks.
        let mut to_attach: StreamSet = tails
            .iter()
            .filter(|(_, (_, chunks))| !chunks.is_empty())
            .map(|(task, _)| *task)
            .collect();

        for append in &self.appends {
            if !is_journalable(append) {
                to_attach.remove(&append.task);
            } else if is_time_to_attach(append) {
                to_attach.insert(append.task);
            }
        }

        // A barrier is a caller that waits for a stream's appends to finish. That caller needs the
        // stream's chunks in permanent storage, so do not attach the stream to the journal.
        for (task, _) in &self.barriers {
            to_attach.remove(task);
        }

        AppendRequest {
            streams: &self.streams,
            appends: &self.appends,
            tails,
            journal: cache.current(),
            to_attach,
            locked,
        }
    }

    /// Sends the replies, and returns the part of the batch that has no result yet.
    fn send_replies(self, results: AppendResults, skipped: StreamSet) -> Self {
        let mut remaining = Self {
            streams: skipped,
            ..Self::default()
        };

        for ((append, reply), result) in self.appends.into_iter().zip(self.replies).zip(results) {
            let Some(result) = result else {
                remaining.add(append, reply);
                continue;
            };
            // A panicking callback must not affect the other callbacks.
            if catch_unwind(AssertUnwindSafe(|| reply.send(result))).is_err() {
                tracing::error!(
                    "internal error: a callback panicked after a write of stream chunks"
                );
            }
        }

        for (task, reply) in self.barriers {
            remaining.add_barrier(task, reply);
        }
        remaining
    }
}

/// Returns whether this append should attach its stream to the journal, so that later chunks are
/// written there. Attaching reads all of the stream's idempotency keys, which is expensive for a
/// long stream. So the longer a stream with keys is, the less often this returns true.
fn is_time_to_attach(append: &StreamAppend) -> bool {
    const KEYS_READ_PER_CHUNK: u64 = 128;
    let Some(first) = append.chunks.first().filter(|first| first.seq > 1) else {
        return false;
    };

    let interval = match first.idempotency_key {
        Some(_) => (first.seq / KEYS_READ_PER_CHUNK).next_power_of_two(),
        None => 1,
    };
    append
        .chunks
        .iter()
        .any(|chunk| chunk.seq.is_multiple_of(interval))
}
