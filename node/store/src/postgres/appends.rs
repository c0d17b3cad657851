//! Group commit of chunks, across all streams.
//!
//! A transaction costs both sides far more than a chunk does, so it takes everything that waits, and the next begins when
//! it has ended. If it takes longer than [`BATCH_LINGER`], the next begins beside it, with the streams that it does not
//! have. Streams whose rows are locked, as by a paused node, are skipped and wait in a transaction of their own.

use std::collections::{HashSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use foldhash::fast::RandomState;
use muster_actors::ports::store::{Append, StoreError, StoreResult};
use muster_actors::runtime::inline;
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use super::append_transaction::{Locked, Results, append_all};
use crate::append::BeginTasks;
use crate::append::answer::AppendAnswer;
use crate::append::queue::{BATCH_LINGER, Queue, Taker};
use crate::sql::Sql;
use crate::sql::postgres::pool::{Connection, Pool};

/// The most transactions of appends at once, each on its own connection.
pub const APPENDERS: usize = 4;
/// Bytes per transaction, measured by [`Append::weight`]; a single append may exceed it.
const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An entry in the queue.
enum Waiting {
    Append(Append, AppendAnswer),
    /// A barrier: signalled when the task's earlier entries are done.
    Settled(TaskId, oneshot::Sender<()>),
}

impl Waiting {
    fn task(&self) -> TaskId {
        match self {
            Self::Append(append, _) => append.task,
            Self::Settled(task, _) => *task,
        }
    }

    fn is_awaited(&self) -> bool {
        match self {
            Self::Append(append, _) => append.is_awaited,
            Self::Settled(..) => true,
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
        // Half of the places are the dispatcher's own.
        let places = limits.store_queue_writes_max.div_ceil(2).max(1);
        let (queue, taker) = Queue::new(places);
        let dispatcher = Dispatcher {
            pool: pool.clone(),
            appenders,
            begin_tasks,
            taker,
            waiting: VecDeque::new(),
            places,
            rows_max: limits.store_batch_rows_max,
            running: JoinSet::new(),
            busy: Vec::new(),
        };
        Self { queue, dispatcher: Mutex::new(Some(tokio::spawn(dispatcher.run()))) }
    }

    /// Queues an append, waiting for capacity.
    pub async fn append(&self, append: Append, done: AppendAnswer) {
        let is_awaited = append.is_awaited;
        self.queue.submit(Waiting::Append(append, done), is_awaited).await;
    }

    /// Waits for all appends already queued for the task. Fails if the store is closed.
    pub async fn settle(&self, task: TaskId) -> StoreResult<()> {
        let (tell, told) = oneshot::channel();
        self.queue.submit(Waiting::Settled(task, tell), true).await;
        told.await.map_err(|_| StoreError::Unavailable("closed".into()))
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
    answers: Vec<AppendAnswer>,
    barriers: Vec<(TaskId, oneshot::Sender<()>)>,
    streams: Streams,
}

impl Batch {
    fn add(&mut self, append: Append, answer: AppendAnswer) {
        self.streams.insert(append.task);
        self.appends.push(append);
        self.answers.push(answer);
    }

    /// Keeps a barrier until its stream's appends are done; without any, it is passed at once.
    fn add_barrier(&mut self, task: TaskId, tell: oneshot::Sender<()>) {
        if self.streams.contains(&task) {
            self.barriers.push((task, tell));
        } else {
            let _gone = tell.send(());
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
            if catch_unwind(AssertUnwindSafe(|| answer.give(result))).is_err() {
                tracing::error!("an append's completion callback panicked");
            }
        }
        self.barriers.into_iter().for_each(|(task, tell)| skipped.add_barrier(task, tell));
        skipped
    }
}

struct Dispatcher {
    pool: Arc<Pool>,
    appenders: usize,
    begin_tasks: BeginTasks,
    taker: Taker<Waiting>,
    /// Taken from the queue, in its order.
    waiting: VecDeque<Waiting>,
    places: usize,
    rows_max: usize,
    /// Each ends with what it skipped.
    running: JoinSet<Batch>,
    /// The streams of each running transaction. A stream is in one at a time, which keeps its chunks in order.
    busy: Vec<(tokio::task::Id, Streams)>,
}

impl Dispatcher {
    async fn run(mut self) {
        loop {
            if self.waiting.is_empty() && self.running.is_empty() {
                let Some(first) = self.taker.writes.recv().await else { return };
                self.waiting.push_back(first);
            }
            self.take_queued();
            let is_few = (1..self.rows_max.min(self.places)).contains(&self.waiting.len());
            if is_few && !self.waiting.iter().any(Waiting::is_awaited) {
                self.taker.linger().await;
                self.take_queued();
            }
            let batch = self.next_batch();
            self.begin(batch, Locked::Skip);
            self.pause().await;
        }
    }

    fn take_queued(&mut self) {
        while self.waiting.len() < self.places
            && let Ok(next) = self.taker.writes.try_recv()
        {
            self.waiting.push_back(next);
        }
    }

    /// Takes the waiting entries of streams that are in no transaction.
    fn next_batch(&mut self) -> Batch {
        let (mut batch, mut rows, mut bytes) = (Batch::default(), 0, 0);
        for waiting in std::mem::take(&mut self.waiting) {
            let is_full = rows >= self.rows_max || bytes >= BATCH_BYTES_MAX;
            if is_full || self.busy.iter().any(|(_, streams)| streams.contains(&waiting.task())) {
                self.waiting.push_back(waiting);
                continue;
            }
            match waiting {
                Waiting::Settled(task, tell) => batch.add_barrier(task, tell),
                Waiting::Append(append, answer) => {
                    (rows, bytes) = (rows + append.chunks.len(), bytes + append.weight());
                    batch.add(append, answer);
                }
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
        let linger = tokio::time::sleep(BATCH_LINGER);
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
