//! The transaction that appends to many streams under their locks: it reads their heads, decides,
//! and writes with one statement. That makes two round trips, and more when it starts a task or
//! attaches a stream that has rows.

use std::collections::{HashMap, HashSet};

use futures_util::future::try_join3;
use muster_actors::ports::store::{Append, StoreError, StoreResult};
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use tokio_postgres::types::ToSql;

use super::append_batch::Streams;
use super::append_plan::AppendPlan;
use super::tails::{KeyHashes, Tail};
use crate::append::head::Head;
use crate::append::{BeginTasks, checkpoints};
use crate::logs::journals::{self, Attachment};
use crate::logs::segments::{self, KEYED_SEQ_MAX, Packed};
use crate::logs::{pending, rows};
use crate::sql::locks::Locks;
use crate::sql::pages::whole;
use crate::sql::{Failure, Row, Sql, Value};

/// The result of each append; `None` if it has none yet.
pub(super) type Results = Vec<Option<StoreResult<()>>>;

pub(super) struct Request<'a> {
    pub streams: &'a Streams,
    pub appends: &'a [Append],
    /// The tails that this node has in memory. Each counts only if its stream is still attached in
    /// the same way.
    pub tails: HashMap<TaskId, (Attachment, Vec<Chunk>)>,
    /// This node's current journal. There is none while an older node runs.
    pub journal: Option<i64>,
    pub to_attach: Streams,
    pub locked: Locks,
    pub begin_tasks: BeginTasks,
}

pub(super) struct Outcome {
    pub results: Results,
    pub skipped: Streams,
    pub attached: Vec<Tail>,
}

/// A locked stream.
struct Stream {
    /// The head as the stream's row has it.
    head: Head,
    has_segments: bool,
    journal: Option<i64>,
    is_changed: bool,
    /// What follows the head: the tail, and then the accepted appends.
    chunks: Vec<Chunk>,
}

impl Stream {
    const fn last_seq(&self) -> u64 {
        self.head.last_seq + self.chunks.len() as u64
    }
}

type LockedStreams = HashMap<TaskId, Stream>;

/// A rejected append does not affect the others.
pub(super) async fn append_all(sql: &Sql<'_>, request: &Request<'_>) -> Result<Outcome, Failure> {
    let appends = request.appends;
    // Pipelined. Reading keys before the lock is held is safe, because the previous owner's writes
    // were all committed by the time of the claim. The claims have to be read under the lock.
    sql.prepare(lock_query(request.locked)).await?;
    let (mut streams, mut taken, too_late) = try_join3(
        lock(sql, request),
        keys_in_rows(sql, appends),
        checkpoints::too_late(sql, appends),
    )
    .await?;

    too_late.iter().for_each(|task| {
        _ = streams
            .entry(*task)
            .and_modify(|stream| stream.head.closed = true)
    });
    read_tails(sql, request, &mut streams).await?;

    // Appends to streams with pending keys fail at once: waiting would take the connections of all
    // other streams.
    let pending = Box::pin(with_pending_keys(sql, request, &streams)).await?;
    streams.retain(|task, _| !pending.contains(task));
    taken.extend(packed_keys(sql, appends, &streams).await?);
    let mut results = decide(sql, request, &streams, &taken).await?;
    let mut accepted = Vec::new();
    for (append, result) in appends.iter().zip(&mut results) {
        if pending.contains(&append.task) {
            *result = Err(StoreError::Unavailable(
                "the chunks were not stored, because Muster is still processing earlier chunks of the \
                 stream. Retry later"
                    .into(),
            ));
        } else if result.is_ok()
            && let Some(stream) = streams.get_mut(&append.task)
        {
            accepted.push(append);
            stream.is_changed |= !append.chunks.is_empty();
            stream.chunks.extend_from_slice(&append.chunks);
        }
    }

    checkpoints::save_appended(sql, &accepted).await?;
    let is_skipped = |task: &TaskId| {
        request.locked == Locks::Skip && !streams.contains_key(task) && !pending.contains(task)
    };
    let skipped: Streams = request.streams.iter().copied().filter(is_skipped).collect();
    let results = appends
        .iter()
        .zip(results)
        .map(|(append, result)| (!skipped.contains(&append.task)).then_some(result))
        .collect();

    streams.retain(|_, stream| stream.is_changed);
    let attached = new_tails(sql, request, &streams).await?;
    write(sql, request, &streams).await?;
    Ok(Outcome {
        results,
        skipped,
        attached,
    })
}

/// All nodes lock in this order, to avoid deadlocks. An append that starts its task also changes
/// the task's row.
const fn lock_query(locked: Locks) -> &'static str {
    match locked {
        Locks::Wait => {
            "SELECT task, epoch, last_seq, closed, packed_bytes > 0, journal FROM streams WHERE task = ANY(?1)
             ORDER BY task FOR NO KEY UPDATE"
        }
        Locks::Skip => {
            "SELECT task, epoch, last_seq, closed, packed_bytes > 0, journal FROM streams WHERE task = ANY(?1)
             AND (task <> ALL(?2) OR (SELECT true FROM tasks WHERE id = task FOR NO KEY UPDATE SKIP LOCKED))
             ORDER BY task FOR NO KEY UPDATE SKIP LOCKED"
        }
    }
}

async fn lock(sql: &Sql<'_>, request: &Request<'_>) -> Result<LockedStreams, Failure> {
    let mut values = vec![Value::ids(request.streams.iter().copied())];
    if request.locked == Locks::Skip {
        values.push(Value::ids(
            request
                .appends
                .iter()
                .filter(|append| append.begins_task)
                .map(|append| append.task),
        ));
    }

    let read = |row: &mut Row<'_>| {
        let task = row.take()?;
        let head = Head {
            epoch: row.take()?,
            last_seq: row.take()?,
            closed: row.take()?,
        };

        Ok((
            task,
            Stream {
                head,
                has_segments: row.take()?,
                journal: row.take()?,
                is_changed: false,
                chunks: Vec::new(),
            },
        ))
    };

    Ok(sql
        .many(lock_query(request.locked), &values, read)
        .await?
        .into_iter()
        .collect())
}

/// Gives the attached streams their tails, except those that have another owner by now.
async fn read_tails(
    sql: &Sql<'_>,
    request: &Request<'_>,
    streams: &mut LockedStreams,
) -> Result<(), Failure> {
    let mut tails = Vec::new();
    let mut forgotten = Vec::new();
    for (&task, stream) in &*streams {
        let Some(journal) = stream.journal else {
            continue;
        };

        let attachment = Attachment {
            task,
            journal,
            last_seq: stream.head.last_seq,
        };
        if let Some((_, tail)) = request
            .tails
            .get(&task)
            .filter(|(known, _)| *known == attachment)
        {
            tails.push((task, tail.clone()));
        } else if request
            .appends
            .iter()
            .any(|append| append.task == task && append.epoch == stream.head.epoch)
        {
            forgotten.push(attachment);
        }
    }

    journals::require_fenced(sql, &forgotten).await?;
    let stored = journals::tails(sql, &forgotten).await?;
    tails.extend(forgotten.iter().map(|stream| stream.task).zip(stored));
    for (task, tail) in tails {
        if let Some(stream) = streams.get_mut(&task) {
            stream.chunks = tail;
            stream.is_changed = true;
        }
    }

    Ok(())
}

/// The streams whose keys are needed, and may be in a pending segment.
async fn with_pending_keys(
    sql: &Sql<'_>,
    request: &Request<'_>,
    streams: &LockedStreams,
) -> Result<Vec<TaskId>, Failure> {
    let appended = request
        .appends
        .iter()
        .map(|append| (append.task, &append.chunks));
    let tails = request
        .to_attach
        .iter()
        .filter_map(|task| Some((*task, &streams.get(task)?.chunks)));
    let keyed = appended
        .chain(tails)
        .filter(|(_, chunks)| segments::keys_of(chunks).next().is_some());
    let has_segments = |task: &TaskId| streams.get(task).is_some_and(|stream| stream.has_segments);
    let tasks = keyed.map(|(task, _)| task).filter(has_segments).collect();
    pending::find(sql, tasks, KEYED_SEQ_MAX).await
}

/// The keys of these appends that rows already use.
async fn keys_in_rows(
    sql: &Sql<'_>,
    appends: &[Append],
) -> Result<HashSet<(TaskId, String)>, Failure> {
    let mut of = Vec::new();
    let mut keys = Vec::new();

    // A first chunk is accepted only by a stream that has none, and so no keys.
    for append in appends
        .iter()
        .filter(|append| append.chunks.first().is_some_and(|first| first.seq > 1))
    {
        for key in segments::keys_of(&append.chunks) {
            of.push(append.task);
            keys.push(key);
        }
    }

    if keys.is_empty() {
        return Ok(HashSet::new());
    }

    // The limit forces one lookup for each key; a join may walk the whole index.
    let taken = "SELECT x.task, x.key FROM unnest(?1::uuid[], ?2::text[]) x (task, key),
        LATERAL (SELECT FROM chunks WHERE chunks.task = x.task AND chunks.key = x.key LIMIT 1) found";
    let asked = [Value::ids(of), Value::Texts(keys)];
    let found = sql
        .many(taken, &asked, |row| Ok((row.take()?, row.take()?)))
        .await?;
    Ok(found.into_iter().collect())
}

/// The keys of these appends that segments and tails already use.
async fn packed_keys(
    sql: &Sql<'_>,
    appends: &[Append],
    streams: &LockedStreams,
) -> Result<Vec<(TaskId, String)>, Failure> {
    let mut wanted: HashMap<TaskId, Vec<&str>> = HashMap::new();
    appends.iter().for_each(|append| {
        wanted
            .entry(append.task)
            .or_default()
            .extend(segments::keys_of(&append.chunks))
    });

    let mut lookups = Vec::new();
    for (task, keys) in wanted {
        let Some(stream) = streams
            .get(&task)
            .filter(|stream| stream.has_segments || !stream.chunks.is_empty())
        else {
            continue;
        };

        lookups.push(async move {
            let mut found = segments::seqs_in(&stream.chunks, &keys);
            if stream.has_segments {
                found.extend(segments::seqs_of_keys(sql, task, &keys).await?);
            }
            Ok(found
                .into_iter()
                .map(|(key, _)| (task, key.to_string()))
                .collect::<Vec<_>>())
        });
    }

    Ok(sql.pipelined(lookups).await?.concat())
}

/// Judges each append, and starts the tasks that begin with one.
async fn decide(
    sql: &Sql<'_>,
    request: &Request<'_>,
    streams: &LockedStreams,
    taken: &HashSet<(TaskId, String)>,
) -> Result<Vec<StoreResult<()>>, Failure> {
    let appends = request.appends;
    let heads: HashMap<TaskId, Head> = streams
        .iter()
        .map(|(task, stream)| {
            (
                *task,
                Head {
                    last_seq: stream.last_seq(),
                    ..stream.head
                },
            )
        })
        .collect();

    let mut plan = AppendPlan::of(appends, &heads, taken, &HashMap::new());
    if !plan.begun.is_empty() {
        let asked: Vec<_> = plan
            .begun
            .iter()
            .map(|place| (appends[*place].task, appends[*place].now))
            .collect();
        let wrong = (request.begin_tasks)(sql, &asked).await?;
        if !wrong.is_empty() {
            plan = AppendPlan::of(appends, &heads, taken, &wrong);
        }
    }
    Ok(plan.results)
}

/// What the node keeps in memory of the streams that it attaches.
async fn new_tails(
    sql: &Sql<'_>,
    request: &Request<'_>,
    streams: &LockedStreams,
) -> Result<Vec<Tail>, Failure> {
    let Some(journal) = request.journal else {
        return Ok(Vec::new());
    };

    let attached: Vec<_> = streams
        .iter()
        .filter(|(task, _)| request.to_attach.contains(task))
        .collect();
    let mut hashes: HashMap<TaskId, KeyHashes> = HashMap::new();
    let mut with_rows = Vec::new();
    let mut with_segments = Vec::new();

    for (task, stream) in &attached {
        let new: KeyHashes = segments::keys_of(&stream.chunks)
            .map(segments::hash)
            .collect();
        if !new.is_empty() && stream.last_seq() < KEYED_SEQ_MAX {
            hashes.insert(**task, new);
            with_rows.extend((stream.head.last_seq > 0).then_some(**task));
            with_segments.extend(stream.has_segments.then_some(**task));
        }
    }

    let mut stored: Vec<(TaskId, Vec<u8>)> = Vec::new();
    if !with_rows.is_empty() {
        let query = "SELECT task, key FROM chunks WHERE task = ANY(?1) AND key IS NOT NULL";
        let read = |row: &mut Row<'_>| Ok((row.take()?, segments::hash(row.take()?).to_vec()));
        stored = sql.many(query, &[Value::ids(with_rows)], read).await?;
    }

    if !with_segments.is_empty() {
        let query = "SELECT task, key_hashes FROM stream_segments WHERE task = ANY(?1)";
        stored.extend(
            sql.many(query, &[Value::ids(with_segments)], |row| {
                Ok((row.take()?, row.take()?))
            })
            .await?,
        );
    }

    for (task, bytes) in stored {
        hashes.entry(task).or_default().extend(bytes.as_chunks().0);
    }

    let tail = |(&task, stream): (&TaskId, &Stream)| {
        Tail::new(
            Attachment {
                task,
                journal,
                last_seq: stream.last_seq(),
            },
            stream.head.epoch,
            hashes.remove(&task),
        )
    };
    Ok(attached.into_iter().map(tail).collect())
}

async fn write(
    sql: &Sql<'_>,
    request: &Request<'_>,
    streams: &LockedStreams,
) -> Result<(), Failure> {
    let (Sql::Postgres(connection), false) = (sql, streams.is_empty()) else {
        return Ok(());
    };

    let mut packed = Packed::default();
    let mut packed_bytes = Vec::new();
    for (task, stream) in streams {
        // Any journal proves that all nodes can read segments.
        if request.journal.or(stream.journal).is_some() {
            packed_bytes.push(whole(packed.add(*task, &stream.chunks)));
        } else {
            packed
                .rows
                .extend(stream.chunks.iter().map(|chunk| (*task, chunk)));
            packed_bytes.push(0);
        }
    }

    packed.insert_segments(sql).await?;
    // `= ANY` lets the planner use the key, however small it believes the table to be.
    let sql = "WITH added AS (INSERT INTO chunks (task, seq, key, body, checksum)
            SELECT * FROM unnest($1::uuid[], $2::bigint[], $3::text[], $4::bytea[], $10::bigint[])),
        firsts AS (UPDATE tasks SET has_chunks = true WHERE id = ANY($5) AND NOT has_chunks)
        UPDATE streams SET last_seq = x.seq, packed_bytes = packed_bytes + x.bytes, journal = x.journal, journal_epoch = epoch,
            newest_journal = greatest(newest_journal, x.journal)
        FROM unnest($6::uuid[], $7::bigint[], $8::bigint[], $9::bigint[]) x (task, seq, bytes, journal)
        WHERE streams.task = x.task AND streams.task = ANY($6)";

    let chunks = || packed.rows.iter().map(|(_, chunk)| chunk);
    let parameters: Vec<Box<dyn ToSql + Send + Sync>> = vec![
        Box::new(Value::ids(packed.rows.iter().map(|(task, _)| *task))),
        column(chunks().map(|chunk| whole(chunk.seq))),
        column(chunks().map(|chunk| chunk.idempotency_key.as_ref().map(ToString::to_string))),
        column(chunks().map(|chunk| chunk.body.as_bytes().to_vec())),
        Box::new(Value::ids(
            streams
                .iter()
                .filter(|(_, stream)| stream.head.last_seq == 0)
                .map(|(task, _)| *task),
        )),
        Box::new(Value::ids(streams.keys().copied())),
        column(streams.values().map(|stream| whole(stream.last_seq()))),
        Box::new(packed_bytes),
        column(
            streams
                .keys()
                .map(|task| request.journal.filter(|_| request.to_attach.contains(task))),
        ),
        column(chunks().map(|chunk| rows::checksum(chunk))),
    ];

    connection
        .defer(
            sql,
            &parameters
                .iter()
                .map(|value| &**value as _)
                .collect::<Vec<_>>(),
        )
        .await
}

fn column<T: ToSql + Send + Sync + 'static>(
    values: impl Iterator<Item = T>,
) -> Box<dyn ToSql + Send + Sync> {
    Box::new(values.collect::<Vec<_>>())
}
