//! The transaction that appends chunks to many streams while their rows are locked. It reads where
//! each stream ends, decides which appends to accept, and writes them with one statement. This
//! takes two round trips, or more if it has to read a stream's idempotency keys.
//!
//! This transaction also moves the tails of attached streams from their journal into segments and
//! individual rows. In addition, it attaches streams to this node's current journal.

use std::collections::{HashMap, HashSet};

use futures_util::future::try_join3;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use tokio_postgres::types::ToSql;

use super::append_batch::StreamSet;
use super::append_plan::plan_appends;
use super::tail_cache::{CachedTail, KeyHashes};
use crate::append::checkpoints;
use crate::append::head::StoredStreamHead;
use crate::logs::journals::{self, AttachedStream};
use crate::logs::segments::{self, KEYED_SEQ_MAX, PackedChunks};
use crate::logs::{pending_segments, rows};
use crate::sql::locks::LockPolicy;
use crate::sql::pages::saturating_i64;
use crate::sql::{Row, Sql, SqlFailure, Value};
use crate::types::StreamAppend;
use crate::{StoreError, StoreResult};

/// The result of each append, or `None` if the append was skipped.
pub(super) type AppendResults = Vec<Option<StoreResult<()>>>;

pub(super) struct AppendRequest<'a> {
    pub streams: &'a StreamSet,
    pub appends: &'a [StreamAppend],
    /// Each stream's chunks in the journal, as cached by this node. An entry is valid only if its
    /// `AttachedStream` still matches the stream's row in the database.
    pub tails: HashMap<TaskId, (AttachedStream, Vec<Chunk>)>,
    /// This node's current journal. It is `None` if no journal is open.
    pub journal: Option<i64>,
    pub to_attach: StreamSet,
    /// Whether to wait for streams that another transaction has locked, or to skip them.
    pub locked: LockPolicy,
}

pub(super) struct AppendOutcome {
    pub results: AppendResults,
    pub skipped: StreamSet,
    pub attached: Vec<CachedTail>,
}

/// A stream whose row this transaction has locked.
struct LockedStream {
    /// The end of the stream according to its row.
    head: StoredStreamHead,
    has_segments: bool,
    journal: Option<i64>,
    is_changed: bool,
    /// The chunks that follow `head`. The chunks from the journal come first, followed by the
    /// chunks of the accepted appends.
    chunks: Vec<Chunk>,
}

impl LockedStream {
    const fn last_seq(&self) -> u64 {
        self.head.last_seq + self.chunks.len() as u64
    }
}

type LockedStreams = HashMap<TaskId, LockedStream>;

/// Runs the transaction's statements. A rejected append does not affect the others.
pub(super) async fn append_all(
    sql: &Sql<'_>,
    request: &AppendRequest<'_>,
) -> Result<AppendOutcome, SqlFailure> {
    let appends = request.appends;
    // Send three queries together: lock the streams, read their idempotency keys, and find workers
    // that have lost their tasks. The third query must run after the streams are locked. The keys
    // can be read without the lock, because only a stream's owner can add keys, and this node is
    // the owner.
    sql.prepare(lock_query(request.locked)).await?;
    let (mut streams, mut used_keys, with_ended_claims) = try_join3(
        lock_streams(sql, request),
        keys_in_rows(sql, appends),
        checkpoints::tasks_with_ended_claims(sql, appends),
    )
    .await?;

    // Reject the appends of a worker that no longer holds its task, by treating the stream as
    // closed.
    for task in &with_ended_claims {
        if let Some(stream) = streams.get_mut(task) {
            stream.head.closed = true;
        }
    }
    read_tails(sql, request, &mut streams).await?;

    // On Citus, a stream may have a committed segment (a compressed range of chunks) that is not
    // visible yet. The segment's idempotency keys then cannot be checked, so appends to that stream
    // fail immediately. They do not wait for the segment, because waiting would occupy connections
    // that all other streams need.
    let pending = Box::pin(with_pending_keys(sql, request, &streams)).await?;
    streams.retain(|task, _| !pending.contains(task));

    used_keys.extend(keys_in_segments_and_tails(sql, appends, &streams).await?);
    let mut results = plan_appends(appends, &current_heads(&streams), &used_keys);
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

    // Save the step records and checkpoints (saved worker states) that came with the accepted
    // appends.
    checkpoints::save_appended(sql, &accepted).await?;
    let is_skipped = |task: &TaskId| {
        request.locked == LockPolicy::Skip && !streams.contains_key(task) && !pending.contains(task)
    };
    let skipped: StreamSet = request.streams.iter().copied().filter(is_skipped).collect();
    let results = appends
        .iter()
        .zip(results)
        .map(|(append, result)| (!skipped.contains(&append.task)).then_some(result))
        .collect();

    streams.retain(|_, stream| stream.is_changed);
    let attached = new_tails(sql, request, &streams).await?;
    write_streams(sql, request, &streams).await?;
    Ok(AppendOutcome {
        results,
        skipped,
        attached,
    })
}

/// Returns the query that locks the streams' rows. All nodes lock the rows in the same order, to
/// avoid deadlocks.
///
/// With `LockPolicy::Skip`, the query skips a stream whose row is already locked.
const fn lock_query(locked: LockPolicy) -> &'static str {
    match locked {
        LockPolicy::Wait => {
            "SELECT task, epoch, last_seq, closed, packed_bytes > 0, journal FROM streams WHERE task = ANY(?1)
             ORDER BY task FOR NO KEY UPDATE"
        }
        LockPolicy::Skip => {
            "SELECT task, epoch, last_seq, closed, packed_bytes > 0, journal FROM streams WHERE task = ANY(?1)
             ORDER BY task FOR NO KEY UPDATE SKIP LOCKED"
        }
    }
}

async fn lock_streams(
    sql: &Sql<'_>,
    request: &AppendRequest<'_>,
) -> Result<LockedStreams, SqlFailure> {
    let values = [Value::ids(request.streams.iter().copied())];
    let read = |row: &mut Row<'_>| {
        let task = row.take()?;
        let head = StoredStreamHead {
            epoch: row.take()?,
            last_seq: row.take()?,
            closed: row.take()?,
        };

        Ok((
            task,
            LockedStream {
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

/// Loads the tails of the attached streams, from the cache or from the database. Streams that
/// another node has taken over are left out.
async fn read_tails(
    sql: &Sql<'_>,
    request: &AppendRequest<'_>,
    streams: &mut LockedStreams,
) -> Result<(), SqlFailure> {
    let mut tails = Vec::new();
    let mut uncached = Vec::new();
    for (&task, stream) in &*streams {
        let Some(journal) = stream.journal else {
            continue;
        };

        let attachment = AttachedStream {
            task,
            journal,
            last_seq: stream.head.last_seq,
        };
        if let Some((_, tail)) = request
            .tails
            .get(&task)
            .filter(|(cached, _)| *cached == attachment)
        {
            tails.push((task, tail.clone()));
        } else if request
            .appends
            .iter()
            .any(|append| append.task == task && append.epoch == stream.head.epoch)
        {
            uncached.push(attachment);
        }
    }

    // Before reading a tail from the database, make sure that the journal rejects further writes
    // for the stream. This is called fencing.
    journals::require_fenced(sql, &uncached).await?;
    let stored = journals::read_tails(sql, &uncached).await?;
    tails.extend(uncached.iter().map(|stream| stream.task).zip(stored));
    for (task, tail) in tails {
        if let Some(stream) = streams.get_mut(&task) {
            stream.chunks = tail;
            stream.is_changed = true;
        }
    }

    Ok(())
}

/// Returns the streams whose idempotency keys cannot be checked yet, because the keys may be in a
/// segment that is not visible. On Citus, a segment can be committed some time before it becomes
/// visible.
async fn with_pending_keys(
    sql: &Sql<'_>,
    request: &AppendRequest<'_>,
    streams: &LockedStreams,
) -> Result<Vec<TaskId>, SqlFailure> {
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
    pending_segments::find_tasks(sql, tasks, KEYED_SEQ_MAX).await
}

/// Returns the idempotency keys of these appends that already exist in the table `chunks`.
async fn keys_in_rows(
    sql: &Sql<'_>,
    appends: &[StreamAppend],
) -> Result<HashSet<(TaskId, String)>, SqlFailure> {
    let mut key_tasks = Vec::new();
    let mut keys = Vec::new();

    // An append that starts at sequence number 1 needs no check. It is accepted only if the stream
    // is empty, and an empty stream has no keys.
    for append in appends
        .iter()
        .filter(|append| append.chunks.first().is_some_and(|first| first.seq > 1))
    {
        for key in segments::keys_of(&append.chunks) {
            key_tasks.push(append.task);
            keys.push(key);
        }
    }

    if keys.is_empty() {
        return Ok(HashSet::new());
    }

    // The limit forces one lookup for each key. A plain join might scan the entire index.
    let query = "SELECT x.task, x.key FROM unnest(?1::uuid[], ?2::text[]) x (task, key),
        LATERAL (SELECT FROM chunks WHERE chunks.task = x.task AND chunks.key = x.key LIMIT 1) found";
    let parameters = [Value::ids(key_tasks), Value::Texts(keys)];
    let found = sql
        .many(query, &parameters, |row| Ok((row.take()?, row.take()?)))
        .await?;
    Ok(found.into_iter().collect())
}

/// Returns the idempotency keys of these appends that already exist in segments or tails.
async fn keys_in_segments_and_tails(
    sql: &Sql<'_>,
    appends: &[StreamAppend],
    streams: &LockedStreams,
) -> Result<Vec<(TaskId, String)>, SqlFailure> {
    let mut keys_by_task: HashMap<TaskId, Vec<&str>> = HashMap::new();
    for append in appends {
        keys_by_task
            .entry(append.task)
            .or_default()
            .extend(segments::keys_of(&append.chunks));
    }

    let mut lookups = Vec::new();
    for (task, keys) in keys_by_task {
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

/// Returns where each stream ends, including its tail.
fn current_heads(streams: &LockedStreams) -> HashMap<TaskId, StoredStreamHead> {
    streams
        .iter()
        .map(|(task, stream)| {
            let head = StoredStreamHead {
                last_seq: stream.last_seq(),
                ..stream.head
            };
            (*task, head)
        })
        .collect()
}

/// Builds the cache entries for the streams that are being attached to the journal.
async fn new_tails(
    sql: &Sql<'_>,
    request: &AppendRequest<'_>,
    streams: &LockedStreams,
) -> Result<Vec<CachedTail>, SqlFailure> {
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
        let new_hashes: KeyHashes = segments::keys_of(&stream.chunks)
            .map(segments::hash_key)
            .collect();
        if !new_hashes.is_empty() && stream.last_seq() < KEYED_SEQ_MAX {
            hashes.insert(**task, new_hashes);
            if stream.head.last_seq > 0 {
                with_rows.push(**task);
            }
            if stream.has_segments {
                with_segments.push(**task);
            }
        }
    }

    let mut stored: Vec<(TaskId, Vec<u8>)> = Vec::new();
    if !with_rows.is_empty() {
        let query = "SELECT task, key FROM chunks WHERE task = ANY(?1) AND key IS NOT NULL";
        let read = |row: &mut Row<'_>| Ok((row.take()?, segments::hash_key(row.take()?).to_vec()));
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

    let tail = |(&task, stream): (&TaskId, &LockedStream)| {
        CachedTail::new(
            AttachedStream {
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

async fn write_streams(
    sql: &Sql<'_>,
    request: &AppendRequest<'_>,
    streams: &LockedStreams,
) -> Result<(), SqlFailure> {
    let (Sql::Postgres(connection), false) = (sql, streams.is_empty()) else {
        return Ok(());
    };

    let mut packed = PackedChunks::default();
    let mut packed_bytes = Vec::new();
    for (task, stream) in streams {
        packed_bytes.push(saturating_i64(packed.add(*task, &stream.chunks)));
    }

    packed.insert_segments(sql).await?;
    // `= ANY` makes the planner use the primary key, even if it believes that the table is small.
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
        array_parameter(chunks().map(|chunk| saturating_i64(chunk.seq))),
        array_parameter(
            chunks().map(|chunk| chunk.idempotency_key.as_ref().map(ToString::to_string)),
        ),
        array_parameter(chunks().map(|chunk| chunk.body.as_bytes().to_vec())),
        Box::new(Value::ids(
            streams
                .iter()
                .filter(|(_, stream)| stream.head.last_seq == 0)
                .map(|(task, _)| *task),
        )),
        Box::new(Value::ids(streams.keys().copied())),
        array_parameter(
            streams
                .values()
                .map(|stream| saturating_i64(stream.last_seq())),
        ),
        Box::new(packed_bytes),
        array_parameter(
            streams
                .keys()
                .map(|task| request.journal.filter(|_| request.to_attach.contains(task))),
        ),
        array_parameter(chunks().map(|chunk| rows::checksum(chunk))),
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

fn array_parameter<T: ToSql + Send + Sync + 'static>(
    values: impl Iterator<Item = T>,
) -> Box<dyn ToSql + Send + Sync> {
    Box::new(values.collect::<Vec<_>>())
}
