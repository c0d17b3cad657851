//! The transaction that appends to many streams: it locks and reads their heads, decides, and writes with one statement.
//! That makes two round trips, and more only when a chunk starts its task or has a checkpoint.

use std::collections::{BTreeSet, HashMap, HashSet};

use futures_util::future::try_join;
use muster_actors::ports::store::{Append, StoreError, StoreResult};
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::tasks::task::TaskStatus;
use tokio_postgres::types::ToSql;

use crate::append::head::Head;
use crate::append::{BeginTasks, checkpoints};
use crate::sql::pages::whole;
use crate::sql::postgres::pool::LastStatement;
use crate::sql::{Failure, Row, Sql, Value};

/// What a transaction does about a stream whose row another has locked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Locked {
    Skip,
    Wait,
}

/// The result of each append; `None` if its stream was skipped.
pub(super) type Results = Vec<Option<StoreResult<()>>>;

/// Appends to many streams in one transaction. A rejected append does not affect the others.
pub(super) async fn append_all<'a>(
    sql: &Sql<'_>,
    appends: &'a [Append],
    locked: Locked,
    begin_tasks: BeginTasks,
) -> Result<(Results, Option<LastStatement<'a>>), Failure> {
    let streams: BTreeSet<TaskId> = appends.iter().map(|append| append.task).collect();
    // All nodes lock in this order, to avoid deadlocks.
    let lock = "SELECT task, epoch, last_seq, closed FROM streams WHERE task = ANY(?1) ORDER BY task FOR NO KEY UPDATE";
    let lock = &format!("{lock}{}", if locked == Locked::Skip { " SKIP LOCKED" } else { "" });
    let read = |row: &mut Row<'_>| {
        Ok((row.take()?, Head { epoch: row.take()?, last_seq: row.take()?, closed: row.take()? }))
    };
    let streams = [Value::ids(streams)];
    // Pipelined. Reading keys before the lock is held is safe, because the previous owner's writes were all committed
    // by the time of the claim.
    let (heads, taken) = try_join(sql.many(lock, &streams, read), taken_keys(sql, appends)).await?;
    let mut heads: HashMap<TaskId, Head> = heads.into_iter().collect();
    for append in appends {
        if checkpoints::is_too_late(sql, append).await? {
            heads.entry(append.task).and_modify(|head| head.closed = true);
        }
    }
    let mut verdict = AppendPlan::of(appends, &heads, &taken, &HashMap::new());
    if !verdict.begun.is_empty() {
        let asked: Vec<_> =
            verdict.begun.iter().map(|place| (appends[*place].task, appends[*place].now)).collect();
        let wrong = begin_tasks(sql, &asked).await?;
        if !wrong.is_empty() {
            verdict = AppendPlan::of(appends, &heads, &taken, &wrong);
        }
    }
    for (append, result) in appends.iter().zip(&verdict.results) {
        if result.is_ok() {
            checkpoints::save_appended(sql, append).await?;
        }
    }
    let insert = insert(appends, &verdict);
    let is_decided = |append: &Append| locked == Locked::Wait || heads.contains_key(&append.task);
    let results =
        appends.iter().zip(verdict.results).map(|(append, result)| is_decided(append).then_some(result));
    Ok((results.collect(), insert))
}

/// The keys of these appends that stored chunks already use.
async fn taken_keys(sql: &Sql<'_>, appends: &[Append]) -> Result<HashSet<(TaskId, String)>, Failure> {
    let (mut of, mut keys) = (Vec::new(), Vec::new());
    // A first chunk is accepted only by a stream that has none, and so no keys.
    for append in appends.iter().filter(|append| append.chunks.first().is_some_and(|first| first.seq > 1)) {
        for key in append.chunks.iter().filter_map(|chunk| chunk.idempotency_key.as_deref()) {
            of.push(append.task);
            keys.push(key);
        }
    }
    if keys.is_empty() {
        return Ok(HashSet::new());
    }
    // The limit keeps it one lookup for each key; as a join it may walk the whole index.
    let taken = "SELECT x.task, x.key FROM unnest(?1::uuid[], ?2::text[]) x (task, key),
        LATERAL (SELECT FROM chunks WHERE chunks.task = x.task AND chunks.key = x.key LIMIT 1) found";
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

/// The one statement that writes the accepted appends, if they have chunks.
fn insert<'a>(appends: &'a [Append], verdict: &AppendPlan) -> Option<LastStatement<'a>> {
    let accepted = appends.iter().zip(&verdict.results).filter(|(_, result)| result.is_ok());
    let rows = accepted.flat_map(|(append, _)| append.chunks.iter().map(|chunk| (append.task, chunk)));
    let (tasks, chunks): (Vec<TaskId>, Vec<&Chunk>) = rows.unzip();
    if chunks.is_empty() {
        return None;
    }
    let seqs: Vec<i64> = chunks.iter().map(|chunk| whole(chunk.seq)).collect();
    let keys: Vec<Option<&str>> = chunks.iter().map(|chunk| chunk.idempotency_key.as_deref()).collect();
    let bodies: Vec<&[u8]> = chunks.iter().map(|chunk| chunk.body.as_bytes()).collect();
    let (grown, ends): (Vec<TaskId>, Vec<i64>) =
        verdict.ends.iter().map(|(task, seq)| (*task, whole(*seq))).unzip();
    // `= ANY` lets the planner use the key, however small it believes the table to be.
    let sql = "WITH added AS (INSERT INTO chunks (task, seq, key, body)
            SELECT * FROM unnest($1::uuid[], $2::bigint[], $3::text[], $4::bytea[])),
        firsts AS (UPDATE tasks SET has_chunks = true WHERE id = ANY($5) AND NOT has_chunks)
        UPDATE streams SET last_seq = x.seq FROM unnest($6::uuid[], $7::bigint[]) x (task, seq)
        WHERE streams.task = x.task AND streams.task = ANY($6)";
    let parameters: Vec<Box<dyn ToSql + Send + Sync>> = vec![
        Box::new(Value::ids(tasks)),
        Box::new(seqs),
        Box::new(keys),
        Box::new(bodies),
        Box::new(Value::ids(verdict.firsts.iter().copied())),
        Box::new(Value::ids(grown)),
        Box::new(ends),
    ];
    Some(LastStatement { sql, parameters })
}
