//! Group commit of chunks. Streams are sharded over a few appender tasks. Each stores its queued appends, across
//! streams, in one transaction of a few statements.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use futures_util::future::try_join;
use muster_actors::ports::store::{Append, StoreError, StoreResult};
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Limits;
use muster_protocol::streams::log::Chunk;
use muster_protocol::tasks::task::TaskStatus;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::append::BeginTasks;
use crate::append::answer::AppendAnswer;
use crate::append::head::Head;
use crate::append::queue::{BATCH_LINGER, Queue};
use crate::sql::postgres::pool::Pool;
use crate::sql::{Failure, Row, Sql, Value, values};

/// Number of appender tasks, each with its own connection.
pub const APPENDERS: usize = 4;
/// Bytes per transaction, measured by [`Append::weight`]; a single append may exceed it.
const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An entry in an appender's queue.
enum Waiting {
    Append(Append, AppendAnswer),
    /// A barrier: signalled when all earlier entries are done.
    Settled(oneshot::Sender<()>),
}

impl Waiting {
    fn rows(&self) -> usize {
        match self {
            Self::Append(append, _) => append.chunks.len(),
            Self::Settled(_) => 0,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Append(append, _) => append.weight(),
            Self::Settled(_) => 0,
        }
    }

    fn is_awaited(&self) -> bool {
        match self {
            Self::Append(append, _) => append.is_awaited,
            Self::Settled(_) => true,
        }
    }
}

/// Handles to the appenders.
pub struct Appends {
    queues: Vec<Queue<Waiting>>,
    workers: Mutex<Vec<JoinHandle<()>>>,
}

impl Appends {
    #[must_use]
    pub fn start(pool: &Arc<Pool>, limits: &Limits, begin_tasks: BeginTasks) -> Self {
        let places = (limits.store_queue_writes_max / APPENDERS).max(1);
        let (mut queues, mut workers) = (Vec::new(), Vec::new());
        for _ in 0..APPENDERS {
            let (queue, waiting) = Queue::new(places);
            queues.push(queue);
            let appender =
                Appender { pool: pool.clone(), begin_tasks, waiting, rows_max: limits.store_batch_rows_max };
            workers.push(tokio::spawn(appender.run()));
        }
        Self { queues, workers: Mutex::new(workers) }
    }

    /// Queues an append, waiting for capacity.
    pub async fn append(&self, append: Append, done: AppendAnswer) {
        self.queue(append.task).submit(Waiting::Append(append, done)).await;
    }

    /// Waits for all appends already queued for the task. Fails if the store is closed.
    pub async fn settle(&self, task: TaskId) -> StoreResult<()> {
        let (tell, told) = oneshot::channel();
        self.queue(task).submit(Waiting::Settled(tell)).await;
        told.await.map_err(|_| StoreError::Unavailable("closed".into()))
    }

    fn queue(&self, task: TaskId) -> &Queue<Waiting> {
        // The last byte of an id is random.
        &self.queues[usize::from(task.as_bytes()[15]) % APPENDERS]
    }

    /// Finishes what is queued and ends the appenders.
    pub async fn close(&self) {
        self.queues.iter().for_each(Queue::close);
        let workers = std::mem::take(&mut *self.workers.lock());
        for worker in workers {
            if worker.await.is_err() {
                tracing::error!("a store appender did not shut down cleanly");
            }
        }
    }
}

struct Appender {
    begin_tasks: BeginTasks,
    pool: Arc<Pool>,
    waiting: mpsc::Receiver<Waiting>,
    rows_max: usize,
}

impl Appender {
    async fn run(mut self) {
        while let Some(first) = self.waiting.recv().await {
            let batch = self.gather(first).await;
            self.store(batch).await;
        }
    }

    /// Collects one transaction's batch, lingering briefly if nobody awaits any of it.
    async fn gather(&mut self, first: Waiting) -> Vec<Waiting> {
        let (mut rows, mut bytes) = (first.rows(), first.bytes());
        let mut is_awaited = first.is_awaited();
        let mut batch = vec![first];
        let until = tokio::time::sleep(BATCH_LINGER);
        tokio::pin!(until);
        while rows < self.rows_max && bytes < BATCH_BYTES_MAX {
            let next = match self.waiting.try_recv() {
                Ok(next) => next,
                Err(_) if is_awaited => break,
                Err(_) => {
                    let next = tokio::select! {
                        biased;
                        next = self.waiting.recv() => next,
                        () = &mut until => None,
                    };
                    let Some(next) = next else { break };
                    next
                }
            };
            rows += next.rows();
            bytes += next.bytes();
            is_awaited |= next.is_awaited();
            batch.push(next);
        }
        batch
    }

    async fn store(&self, batch: Vec<Waiting>) {
        let (mut appends, mut answers, mut settled) = (Vec::new(), Vec::new(), Vec::new());
        for waiting in batch {
            match waiting {
                Waiting::Append(append, answer) => {
                    appends.push(append);
                    answers.push(answer);
                }
                Waiting::Settled(tell) => settled.push(tell),
            }
        }
        let results = if appends.is_empty() {
            Ok(Vec::new())
        } else {
            let appends = &appends;
            self.pool
                .write(|c| async move { append_all(&Sql::Postgres(&c), appends, self.begin_tasks).await })
                .await
        };
        if let Err(error) = &results {
            tracing::error!(%error, appends = appends.len(), "store transaction failed");
        }
        let mut results = results.map(Vec::into_iter);
        for answer in answers {
            let result = match &mut results {
                Ok(results) => {
                    results.next().unwrap_or_else(|| Err(StoreError::Unavailable("no answer".into())))
                }
                Err(error) => Err(error.clone()),
            };
            // A panicking callback must not affect the other callbacks or the appender.
            if catch_unwind(AssertUnwindSafe(|| answer.give(result))).is_err() {
                tracing::error!("an append's completion callback panicked");
            }
        }
        for tell in settled {
            let _gone = tell.send(());
        }
    }
}

/// Appends to many streams in one transaction. A rejected append does not affect the others.
async fn append_all(
    sql: &Sql<'_>,
    appends: &[Append],
    begin_tasks: BeginTasks,
) -> Result<Vec<StoreResult<()>>, Failure> {
    let streams: BTreeSet<TaskId> = appends.iter().map(|append| append.task).collect();
    // All nodes lock in this order, to avoid deadlocks.
    let lock = "SELECT task, epoch, last_seq, closed FROM streams WHERE task = ANY(?1) ORDER BY task FOR NO KEY UPDATE";
    let read = |row: &mut Row<'_>| {
        Ok((row.take()?, Head { epoch: row.take()?, last_seq: row.take()?, closed: row.take()? }))
    };
    let streams = [Value::ids(streams)];
    // Pipelined. Reading keys before the lock is held is safe, because the previous owner's writes were all committed
    // by the time of the claim.
    let (heads, taken) = try_join(sql.many(lock, &streams, read), taken_keys(sql, appends)).await?;
    let heads: HashMap<TaskId, Head> = heads.into_iter().collect();
    let mut verdict = AppendPlan::of(appends, &heads, &taken, &HashMap::new());
    if !verdict.begun.is_empty() {
        let asked: Vec<_> =
            verdict.begun.iter().map(|place| (appends[*place].task, appends[*place].now)).collect();
        let wrong = begin_tasks(sql, &asked).await?;
        if !wrong.is_empty() {
            verdict = AppendPlan::of(appends, &heads, &taken, &wrong);
        }
    }
    let accepted: Vec<&Append> = appends
        .iter()
        .zip(&verdict.results)
        .filter(|(_, result)| result.is_ok())
        .map(|(append, _)| append)
        .collect();
    insert(sql, &accepted, &verdict).await?;
    Ok(verdict.results)
}

/// The keys of these appends that stored chunks already use.
async fn taken_keys(sql: &Sql<'_>, appends: &[Append]) -> Result<HashSet<(TaskId, String)>, Failure> {
    let (mut of, mut keys) = (Vec::new(), Vec::new());
    for append in appends {
        for key in append.chunks.iter().filter_map(|chunk| chunk.idempotency_key.as_deref()) {
            of.push(append.task);
            keys.push(key);
        }
    }
    if keys.is_empty() {
        return Ok(HashSet::new());
    }
    let taken = "SELECT chunks.task, chunks.key FROM unnest(?1::uuid[], ?2::text[]) x (task, key)
        JOIN chunks ON chunks.task = x.task AND chunks.key = x.key";
    let asked = [Value::ids(of), Value::Texts(keys)];
    let found = sql.many(taken, &asked, |row| Ok((row.take()?, row.take()?))).await?;
    Ok(found.into_iter().collect())
}

/// Which appends of a batch are accepted, and the resulting changes.
struct AppendPlan {
    results: Vec<StoreResult<()>>,
    /// Indexes of the appends that start their task.
    begun: Vec<usize>,
    /// The new last seq of each stream that grows.
    ends: HashMap<TaskId, u64>,
    /// Streams that get their first chunk.
    firsts: Vec<TaskId>,
}

impl AppendPlan {
    fn of(
        appends: &[Append],
        heads: &HashMap<TaskId, Head>,
        taken: &HashSet<(TaskId, String)>,
        wrong: &HashMap<TaskId, TaskStatus>,
    ) -> Self {
        let mut verdict =
            Self { results: Vec::new(), begun: Vec::new(), ends: HashMap::new(), firsts: Vec::new() };
        let mut keys: HashSet<(TaskId, &str)> = HashSet::new();
        for (place, append) in appends.iter().enumerate() {
            let result = match (heads.get(&append.task), wrong.get(&append.task)) {
                _ if append.chunks.is_empty() => Ok(()),
                (Some(_), Some(status)) if append.begins_task => Err(StoreError::WrongStatus(*status)),
                (Some(head), _) => verdict.admit(place, append, head, taken, &mut keys),
                (None, _) => Err(StoreError::Fenced),
            };
            verdict.results.push(result);
        }
        verdict
    }

    fn admit<'a>(
        &mut self,
        place: usize,
        append: &'a Append,
        head: &Head,
        taken: &HashSet<(TaskId, String)>,
        keys: &mut HashSet<(TaskId, &'a str)>,
    ) -> StoreResult<()> {
        let last_seq = self.ends.get(&append.task).copied().unwrap_or(head.last_seq);
        // A claim is stored before any write under it, so any other epoch is invalid.
        if append.epoch != head.epoch || !(Head { last_seq, ..*head }).admits(append) {
            return Err(StoreError::Fenced);
        }
        let mut own = HashSet::new();
        for key in append.chunks.iter().filter_map(|chunk| chunk.idempotency_key.as_deref()) {
            let known = keys.contains(&(append.task, key)) || taken.contains(&(append.task, key.to_owned()));
            // Another writer used the key, so this one has lost ownership.
            if known || !own.insert((append.task, key)) {
                return Err(StoreError::Fenced);
            }
        }
        keys.extend(own);
        if append.begins_task {
            self.begun.push(place);
        }
        if last_seq == 0 {
            self.firsts.push(append.task);
        }
        self.ends.insert(append.task, last_seq + append.chunks.len() as u64);
        Ok(())
    }
}

/// Writes the rows, all statements in one round trip.
async fn insert<'a>(sql: &Sql<'_>, accepted: &[&'a Append], verdict: &AppendPlan) -> Result<(), Failure> {
    let of_append = |append: &&'a Append| {
        let task = append.task;
        let row = move |chunk: &'a Chunk| {
            Vec::from(values![task, chunk.seq, chunk.idempotency_key.as_deref(), &chunk.body])
        };
        append.chunks.iter().map(row)
    };
    let rows: Vec<_> = accepted.iter().flat_map(of_append).collect();
    if rows.is_empty() {
        return Ok(());
    }
    let ends: Vec<_> = verdict.ends.iter().map(|(task, seq)| Vec::from(values![*task, *seq])).collect();
    let chunks = sql.each("INSERT INTO chunks (task, seq, key, body) VALUES (?1, ?2, ?3, ?4)", &rows);
    let heads = sql.each("UPDATE streams SET last_seq = ?2 WHERE task = ?1", &ends);
    let firsts = async {
        if verdict.firsts.is_empty() {
            return Ok(0);
        }
        let firsts = [Value::ids(verdict.firsts.iter().copied())];
        sql.execute("UPDATE tasks SET has_chunks = true WHERE id = ANY(?1)", &firsts).await
    };
    try_join(chunks, try_join(heads, firsts)).await?;
    Ok(())
}
