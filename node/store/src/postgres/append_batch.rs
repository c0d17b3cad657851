//! What one commit of appends stores and who waits for it, and its two ways into the database.

use std::collections::{HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use foldhash::fast::RandomState;
use muster_actors::ports::store::Append;
use muster_actors::runtime::inline;
use muster_protocol::base::ids::TaskId;

use super::append_transaction::{Request, Results, append_all};
use super::journal_writer::JournalWriter;
use super::tails::{Tails, is_plain};
use crate::append::{AppendReply, BeginTasks};
use crate::sql::Sql;
use crate::sql::locks::Locks;
use crate::sql::postgres::pool::Connection;

pub(super) type Streams = HashSet<TaskId, RandomState>;

#[derive(Default)]
pub(super) struct Batch {
    appends: Vec<Append>,
    answers: Vec<AppendReply>,
    barriers: Vec<(TaskId, AppendReply)>,
    /// The streams to lock. A stream without an append is only compacted.
    pub streams: Streams,
}

impl Batch {
    pub fn add(&mut self, append: Append, answer: AppendReply) {
        self.streams.insert(append.task);
        self.appends.push(append);
        self.answers.push(answer);
    }

    /// Keeps a barrier until its stream is done. The barrier of a stream outside the batch is
    /// passed at once.
    pub fn add_barrier(&mut self, task: TaskId, reply: AppendReply) {
        if self.streams.contains(&task) {
            self.barriers.push((task, reply));
        } else {
            reply.send(Ok(()));
        }
    }

    /// Writes appends that are staged. Returns those that a fence has refused.
    pub async fn write_to_journal(self, writer: &JournalWriter) -> Self {
        let rows = writer.tails.lock().rows(self.streams.iter().copied());
        let mut outcomes =
            HashMap::with_capacity_and_hasher(self.streams.len(), RandomState::default());
        for mut row in rows {
            let written = writer.write(&mut row).await;
            if let Err(error) = &written {
                tracing::error!(%error, appends = row.tasks.len(), "store transaction failed");
                // Only the database knows whether these tails have grown.
                row.tasks
                    .iter()
                    .for_each(|task| writer.tails.lock().forget(*task));
            }
            outcomes.extend(row.tasks.into_iter().map(|task| (task, written.clone())));
        }

        let results = self
            .appends
            .iter()
            .map(|append| outcomes.get(&append.task).cloned())
            .collect();
        inline::scope(|| self.answer(results, Streams::default()))
    }

    /// Compacts and appends under the locks of the streams' rows. Returns what was skipped.
    pub async fn write_locked(
        self,
        writer: &JournalWriter,
        locked: Locks,
        begin_tasks: BeginTasks,
    ) -> Self {
        let mut request = self.request(&writer.tails.lock(), locked, begin_tasks);
        let written = async move {
            if !request.to_attach.is_empty() {
                request.journal = Box::pin(writer.current()).await?;
            }

            request.to_attach.retain(|task| {
                request
                    .journal
                    .is_some_and(|journal| writer.tails.lock().takes(journal, *task))
            });
            let request = &request;
            let run = |connection: Connection| async move {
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
                    Streams::default(),
                    Vec::new(),
                )
            }
        };

        let mut tails = writer.tails.lock();
        self.streams
            .difference(&skipped)
            .for_each(|task| tails.forget(*task));
        attached.into_iter().for_each(|tail| tails.attach(tail));
        drop(tails);
        inline::scope(|| self.answer(results, skipped))
    }

    fn request(&self, known: &Tails, locked: Locks, begin_tasks: BeginTasks) -> Request<'_> {
        let tails: HashMap<_, _> = self
            .streams
            .iter()
            .filter_map(|task| Some((*task, known.committed_tail(*task)?)))
            .collect();

        // Detaching takes a commit, so attach only the streams that are likely to go on with
        // tokens.
        let mut to_attach: Streams = tails
            .iter()
            .filter(|(_, (_, chunks))| !chunks.is_empty())
            .map(|(task, _)| *task)
            .collect();

        for append in &self.appends {
            if !is_plain(append) {
                to_attach.remove(&append.task);
            } else if is_time_to_attach(append) {
                to_attach.insert(append.task);
            }
        }

        self.barriers
            .iter()
            .for_each(|(task, _)| _ = to_attach.remove(task));
        Request {
            streams: &self.streams,
            appends: &self.appends,
            tails,
            journal: known.current(),
            to_attach,
            locked,
            begin_tasks,
        }
    }

    /// Sends the replies, and returns the part of the batch that has no result yet.
    fn answer(self, results: Results, skipped: Streams) -> Self {
        let mut rest = Self {
            streams: skipped,
            ..Self::default()
        };

        for ((append, answer), result) in self.appends.into_iter().zip(self.answers).zip(results) {
            let Some(result) = result else {
                rest.add(append, answer);
                continue;
            };
            // A panicking callback must not affect the other callbacks.
            if catch_unwind(AssertUnwindSafe(|| answer.send(result))).is_err() {
                tracing::error!(
                    "internal error: a callback panicked after a write of stream chunks"
                );
            }
        }

        self.barriers
            .into_iter()
            .for_each(|(task, reply)| rest.add_barrier(task, reply));
        rest
    }
}

/// Attaching reads all of a stream's keys. So the longer a stream is, the fewer of its chunks may
/// cause that.
fn is_time_to_attach(append: &Append) -> bool {
    const KEYS_READ_PER_CHUNK: u64 = 128;
    let Some(first) = append.chunks.first().filter(|first| first.seq > 1) else {
        return false;
    };

    let interval = first
        .idempotency_key
        .as_ref()
        .map_or(1, |_| (first.seq / KEYS_READ_PER_CHUNK).next_power_of_two());
    append
        .chunks
        .iter()
        .any(|chunk| chunk.seq.is_multiple_of(interval))
}
