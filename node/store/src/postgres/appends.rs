//! Commits the chunks of all streams.
//!
//! A transaction costs both sides far more than a chunk does, so it takes everything that waits, and the next begins when
//! it has ended. If it takes longer than [`LINGER`], the next begins beside it, with the streams that it does not
//! have. Streams whose rows are locked, as by a paused node, are skipped and wait in a transaction of their own.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use foldhash::fast::RandomState;
use muster_actors::ports::store::{Append, StoreResult};
use muster_actors::runtime::group_commit::{self, Batches, Bounds, LINGER, Queue, Weight};
use muster_actors::runtime::inline;
use muster_actors::runtime::reply::Reply;
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};

use super::append_transaction::{Locked, Results, append_all};
use crate::append::{self, AppendReply, BeginTasks};
use crate::sql::Sql;
use crate::sql::postgres::pool::{Connection, Pool};

/// The most transactions of appends at once, each on its own connection.
pub const APPENDERS: usize = 4;
/// Bytes per transaction, measured by [`Append::weight`]; a single append may exceed it.
const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An entry in the queue.
enum Waiting {
    Append(Append, AppendReply),
    /// A barrier: signalled when the task's earlier entries are done.
    Settled(TaskId, AppendReply),
}

impl Waiting {
    fn task(&self) -> TaskId {
        match self {
            Self::Append(append, _) => append.task,
            Self::Settled(task, _) => *task,
        }
    }
}

/// Handle to the task that starts the transactions.
pub struct Appends {
    queue: Queue<Waiting>,
    dispatcher: Mutex<Option<JoinHandle<()>>>,
}

impl Appends {
    #[must_use]
    pub fn start(pool: &Arc<Pool>, appenders: usize, limits: &Limits, begin_tasks: BeginTasks) -> Self {
        let (queue, batches) = group_commit::queue(Bounds {
            waiting_max: limits.store_queue_writes_max,
            rows_max: limits.store_batch_rows_max,
            bytes_max: BATCH_BYTES_MAX,
        });
        let dispatcher = Dispatcher {
            pool: pool.clone(),
            appenders,
            begin_tasks,
            batches,
            running: JoinSet::new(),
            busy: Vec::new(),
        };
        Self { queue, dispatcher: Mutex::new(Some(tokio::spawn(dispatcher.run()))) }
    }

    /// Queues an append, waiting for capacity.
    pub async fn append(&self, append: Append, done: AppendReply) {
        self.queue.submit(append::weight(&append), Waiting::Append(append, done)).await;
    }

    /// Waits for all appends already queued for the task. Fails if the store is closed.
    pub async fn settle(&self, task: TaskId) -> StoreResult<()> {
        let (reply, settled) = Reply::channel();
        self.queue.submit(Weight::row(0), Waiting::Settled(task, reply)).await;
        settled.await
    }

    /// Finishes what is queued and ends the dispatcher.
    pub async fn close(&self) {
        self.queue.close();
        let dispatcher = self.dispatcher.lock().take();
        if let Some(dispatcher) = dispatcher
            && dispatcher.await.is_err()
        {
            tracing::error!("the store's appender did not shut down cleanly");
        }
    }
}

type Streams = HashSet<TaskId, RandomState>;

/// What one transaction stores, and who waits for it.
#[derive(Default)]
struct Batch {
    appends: Vec<Append>,
    answers: Vec<AppendReply>,
    barriers: Vec<(TaskId, AppendReply)>,
    streams: Streams,
}

impl Batch {
    fn add(&mut self, append: Append, answer: AppendReply) {
        self.streams.insert(append.task);
        self.appends.push(append);
        self.answers.push(answer);
    }

    /// Keeps a barrier until its stream's appends are done; without any, it is passed at once.
    fn add_barrier(&mut self, task: TaskId, reply: AppendReply) {
        if self.streams.contains(&task) {
            self.barriers.push((task, reply));
        } else {
            reply.send(Ok(()));
        }
    }

    /// Gives the answers, and returns what was skipped.
    fn answer(self, results: StoreResult<Results>) -> Self {
        let results = results.unwrap_or_else(|error| {
            tracing::error!(%error, appends = self.appends.len(), "store transaction failed");
            vec![Some(Err(error)); self.appends.len()]
        });
        let mut skipped = Self::default();
        for ((append, answer), result) in self.appends.into_iter().zip(self.answers).zip(results) {
            let Some(result) = result else {
                skipped.add(append, answer);
                continue;
            };
            // A panicking callback must not affect the other callbacks.
            if catch_unwind(AssertUnwindSafe(|| answer.send(result))).is_err() {
                tracing::error!("an append's completion callback panicked");
            }
        }
        self.barriers.into_iter().for_each(|(task, reply)| skipped.add_barrier(task, reply));
        skipped
    }
}

struct Dispatcher {
    pool: Arc<Pool>,
    appenders: usize,
    begin_tasks: BeginTasks,
    batches: Batches<Waiting>,
    /// Each ends with what it skipped.
    running: JoinSet<Batch>,
    /// The streams of each running transaction. A stream is in one at a time, which keeps its chunks in order.
    busy: Vec<(tokio::task::Id, Streams)>,
}

impl Dispatcher {
    async fn run(mut self) {
        while !self.running.is_empty() || self.batches.wait().await {
            let batch = self.next_batch().await;
            self.begin(batch, Locked::Skip);
            self.pause().await;
        }
    }

    /// Takes the waiting entries of streams that are in no transaction.
    async fn next_batch(&mut self) -> Batch {
        let is_free =
            |waiting: &Waiting| self.busy.iter().all(|(_, streams)| !streams.contains(&waiting.task()));
        let mut batch = Batch::default();
        for waiting in self.batches.next(is_free).await {
            match waiting {
                Waiting::Settled(task, reply) => batch.add_barrier(task, reply),
                Waiting::Append(append, answer) => batch.add(append, answer),
            }
        }
        batch
    }

    fn begin(&mut self, mut batch: Batch, locked: Locked) {
        if batch.appends.is_empty() {
            return;
        }
        let (pool, begin_tasks, streams) =
            (self.pool.clone(), self.begin_tasks, std::mem::take(&mut batch.streams));
        let transaction = self.running.spawn(async move {
            let appends = &batch.appends;
            let run = |connection: Connection| async move {
                append_all(&Sql::Postgres(&connection), appends, locked, begin_tasks).await
            };
            let results = pool.write_pipelined(run).await;
            inline::scope(|| batch.answer(results))
        });
        self.busy.push((transaction.id(), streams));
    }

    /// Waits until no transaction runs, or another may begin beside those that do.
    async fn pause(&mut self) {
        let linger = tokio::time::sleep(LINGER);
        tokio::pin!(linger);
        loop {
            let has_connection = self.running.len() < self.appenders;
            tokio::select! {
                biased;
                ended = self.running.join_next_with_id() => {
                    let Some(ended) = ended else { return };
                    let (id, skipped) = ended.unwrap_or_else(|crashed| (crashed.id(), Batch::default()));
                    self.busy.retain(|(transaction, _)| *transaction != id);
                    self.begin(skipped, Locked::Wait);
                }
                () = &mut linger, if has_connection => return,
            }
        }
    }
}
