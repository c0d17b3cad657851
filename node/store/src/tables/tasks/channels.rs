//! Stores task channels. A task channel carries two streams of binary chunks (input and output)
//! between a task's client and its provider. The channel also carries the provider's progress and
//! its checkpoints.
//!
//! The sender numbers each chunk (the column `seq`), and chunks may arrive out of order. The column
//! `nth` numbers the chunks in order of arrival. The column `heard_by` is the agent that was last
//! notified of the stream. The sender closes a stream with a *trailer*, which holds the checksum
//! and the size of the whole stream.
//!
//! Chunks, progress and checkpoints are written only after locking the task's row, so the streams,
//! the task's status and its provider cannot change during the transaction.

use std::collections::HashMap;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::batch::{ChannelChunkBatch, ChannelTaskInfo, PutChunk};
use muster_protocol::tasks::channel::{
    AcceptedChunk, ChannelChunk, ChannelDirection, ChannelStreamState, Checksum, StreamBounds,
    StreamTrailer, TaskSide,
};
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::progress::{Checkpoint, TaskProgress};

use super::{damaged, reads};
use crate::sql::pages::saturating_i64;
use crate::sql::row::damaged_row_error;
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::{ChannelState, ChunkRange, CloseStream, NOBODY_NOTIFIED, StoredChunk};
use crate::{Store, StoreError, StoreResult};

/// The maximum number of chunks that one write deletes. Each chunk can have 256 KiB.
const PURGE_ROWS_MAX: usize = 256;

fn read_direction(row: &mut Row<'_>) -> Result<ChannelDirection, SqlFailure> {
    ChannelDirection::from_number(row.take()?).ok_or_else(damaged_row_error)
}

/// A row of `task_channel_streams`.
struct ChannelStreamRow {
    task: TaskId,
    direction: ChannelDirection,
    state: ChannelStreamState,
    notified_agent: Option<AgentId>,
}

fn read_stream(row: &mut Row<'_>) -> Result<ChannelStreamRow, SqlFailure> {
    let task = row.take()?;
    let direction = read_direction(row)?;
    let mut state = ChannelStreamState {
        base_seq: row.take()?,
        last_seq: row.take()?,
        chunks: row.take()?,
        bytes: row.take()?,
        trailer: None,
    };

    let checksum: Option<[u8; 32]> = row.take()?;
    let total_size: Option<u64> = row.take()?;
    if let (Some(checksum), Some(total_size)) = (checksum, total_size) {
        state.trailer = Some(StreamTrailer {
            checksum: Checksum::from_bytes(checksum),
            total_size,
        });
    }

    Ok(ChannelStreamRow {
        task,
        direction,
        state,
        notified_agent: row.take()?,
    })
}

async fn read_streams(
    sql: &Sql<'_>,
    task_ids: Value<'_>,
) -> Result<Vec<ChannelStreamRow>, SqlFailure> {
    let query =
        "SELECT task, direction, base, last_seq, chunks, bytes, checksum, total_size, heard_by
        FROM task_channel_streams WHERE task = ANY(?1)";
    sql.many(query, &[task_ids], read_stream).await
}

/// Returns the newest checkpoint that was saved through the task's channel.
pub async fn checkpoint(sql: &Sql<'_>, task: TaskId) -> Result<Option<Checkpoint>, SqlFailure> {
    let read = |row: &mut Row<'_>| damaged::read_checkpoint(row, "task_checkpoints");
    sql.optional(
        "SELECT task, seq, state FROM task_checkpoints WHERE task = ?1",
        &values![task],
        read,
    )
    .await
}

/// Reads a task together with the state of its channel.
pub async fn read_channel(sql: &Sql<'_>, id: TaskId) -> Result<ChannelState, SqlFailure> {
    // Read the task first: if it has ended, the streams read next are final.
    let task = reads::task(sql, id).await?;
    let stored_streams = read_streams(sql, Value::ids([id])).await?;
    let find_stream = |direction: ChannelDirection| {
        stored_streams
            .iter()
            .find(|stream| stream.direction == direction)
    };

    // A stream without a row has not started.
    let state = |direction| {
        find_stream(direction).map_or_else(ChannelStreamState::default, |stream| stream.state)
    };
    let heard_by = |direction| {
        find_stream(direction).map_or(Some(NOBODY_NOTIFIED), |stream| stream.notified_agent)
    };

    Ok(ChannelState {
        input: state(ChannelDirection::Input),
        output: state(ChannelDirection::Output),
        notified_agents: [
            heard_by(ChannelDirection::Input),
            heard_by(ChannelDirection::Output),
        ],
        checkpoint: checkpoint(sql, id).await?,
        task,
    })
}

/// Locks and reads tasks. To avoid deadlocks, all transactions lock tasks in id order.
async fn lock_tasks(
    sql: &Sql<'_>,
    tasks: Value<'_>,
) -> Result<HashMap<TaskId, ChannelTaskInfo>, SqlFailure> {
    let query = "SELECT id, status, client, provider FROM tasks WHERE id = ANY(?1) ORDER BY id FOR NO KEY UPDATE";
    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        let status = row.parse_name(TaskStatus::parse)?;
        Ok((
            id,
            ChannelTaskInfo {
                status,
                client: row.take()?,
                provider: row.take()?,
            },
        ))
    };
    Ok(sql.many(query, &[tasks], read).await?.into_iter().collect())
}

async fn lock_task(sql: &Sql<'_>, task: TaskId) -> Result<ChannelTaskInfo, SqlFailure> {
    lock_tasks(sql, Value::ids([task]))
        .await?
        .remove(&task)
        .ok_or(SqlFailure::Refused(StoreError::NotFound))
}

/// Returns the checksums of the chunks that are already stored under the sequence numbers in
/// `puts`, so that resent chunks can be recognised.
async fn stored_checksums(
    sql: &Sql<'_>,
    puts: &[PutChunk],
) -> Result<HashMap<(TaskId, ChannelDirection, u64), Checksum>, SqlFailure> {
    let query = "SELECT task, direction, seq, digest FROM task_channel_chunks
        WHERE task = ?1 AND direction = ?2 AND seq = ?3";
    let row = |put: &PutChunk| Vec::from(values![put.task, put.direction.number(), put.chunk.seq]);
    let rows: Vec<_> = puts.iter().map(row).collect();
    let read = |row: &mut Row<'_>| {
        Ok((
            (row.take()?, read_direction(row)?, row.take()?),
            Checksum::from_bytes(row.take()?),
        ))
    };

    Ok(sql
        .query_for_each(query, &rows, read)
        .await?
        .into_iter()
        .collect())
}

/// Stores chunks, which may belong to different tasks, in the given order. [`ChannelChunkBatch`]
/// decides whether each chunk is accepted.
pub async fn put_chunks(
    sql: &Sql<'_>,
    puts: &[PutChunk],
    bounds: StreamBounds,
) -> Result<Vec<Result<AcceptedChunk, Refusal>>, SqlFailure> {
    let mut task_ids: Vec<TaskId> = puts.iter().map(|put| put.task).collect();
    task_ids.sort_unstable();
    task_ids.dedup();
    let task_ids = Value::ids(task_ids);

    // The streams are read after locking, to see rows that another transaction has just added.
    let tasks = lock_tasks(sql, task_ids.clone()).await?;
    let streams = read_streams(sql, task_ids)
        .await?
        .into_iter()
        .map(|stream| ((stream.task, stream.direction), stream.state))
        .collect();

    let mut batch = ChannelChunkBatch {
        tasks,
        streams,
        stored_digests: stored_checksums(sql, puts).await?,
        ..ChannelChunkBatch::default()
    };
    let results: Vec<_> = puts
        .iter()
        .map(|put| batch.accept_chunk(put, bounds))
        .collect();
    let mut new_rows = Vec::new();

    for (put, result) in puts.iter().zip(&results) {
        if let Ok(AcceptedChunk::New(arrival_number)) = result {
            let task = put.task;
            let direction = put.direction.number();
            let chunk = &put.chunk;
            let content = chunk.bytes.as_slice();
            let row = values![
                task,
                direction,
                chunk.seq,
                *arrival_number,
                &put.digest.0,
                chunk.is_base64,
                content
            ];
            new_rows.push(Vec::from(row));
        }
    }

    if new_rows.is_empty() {
        return Ok(results);
    }

    let insert =
        "INSERT INTO task_channel_chunks (task, direction, seq, nth, digest, is_base64, content)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
    sql.execute_for_each(insert, &new_rows).await?;

    for (task, direction) in &batch.changed_streams {
        if let Some(state) = batch.streams.get(&(*task, *direction)) {
            save_stream_state(sql, *task, *direction, state).await?;
        }
    }

    let tasks_with_new_chunks = Value::ids(batch.changed_streams.iter().map(|(task, _)| *task));
    sql.execute(
        "UPDATE tasks SET has_chunks = true WHERE id = ANY(?1) AND has_chunks = false",
        &[tasks_with_new_chunks],
    )
    .await?;

    Ok(results)
}

async fn save_stream_state(
    sql: &Sql<'_>,
    task: TaskId,
    direction: ChannelDirection,
    state: &ChannelStreamState,
) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO task_channel_streams (task, direction, base, last_seq, chunks, bytes, heard_by)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT (task, direction) DO UPDATE
        SET base = excluded.base, last_seq = excluded.last_seq, chunks = excluded.chunks, bytes = excluded.bytes";
    let direction = direction.number();
    let ChannelStreamState {
        base_seq: base,
        last_seq,
        chunks,
        bytes,
        ..
    } = *state;

    sql.execute(
        upsert,
        &values![
            task,
            direction,
            base,
            last_seq,
            chunks,
            bytes,
            NOBODY_NOTIFIED
        ],
    )
    .await?;
    Ok(())
}

/// Reads a range of a stream's chunks, up to about `bytes_max` bytes. The first chunk is returned
/// even if it is larger.
pub async fn read_chunks(
    sql: &Sql<'_>,
    task: TaskId,
    direction: ChannelDirection,
    range: ChunkRange,
    bytes_max: usize,
) -> Result<Vec<StoredChunk>, SqlFailure> {
    let (order_column, after, nth_max, reference_seq) = match range {
        ChunkRange::BySeq {
            after,
            arrival_number_max: nth_max,
        } => (
            "seq",
            after.map_or(-1, saturating_i64),
            saturating_i64(nth_max),
            None,
        ),
        ChunkRange::Late {
            before_seq: reference_seq,
            after,
            arrival_number_max: nth_max,
        } => (
            "seq",
            after.map_or(-1, saturating_i64),
            saturating_i64(nth_max),
            Some(reference_seq),
        ),
        ChunkRange::ByArrival { after } => ("nth", saturating_i64(after), i64::MAX, None),
    };

    // If `reference_seq` is given, select only the chunks that arrived late. A chunk is late if its
    // sequence number is lower than `reference_seq`, but it arrived after the chunk with that
    // number.
    let late_condition = match reference_seq {
        Some(_) => {
            "AND seq < ?5 AND nth > (SELECT nth FROM task_channel_chunks WHERE task = ?1 AND direction = ?2 AND seq = ?5)"
        }
        None => "",
    };

    let mut values = Vec::from(values![task, direction.number(), after, nth_max]);
    values.extend(reference_seq.map(Value::from));
    let chunks_query = format!(
        "SELECT nth, seq, is_base64, content FROM task_channel_chunks
         WHERE task = ?1 AND direction = ?2 AND {order_column} > ?3 AND nth <= ?4 {late_condition} ORDER BY {order_column}"
    );

    let read = |row: &mut Row<'_>| {
        let nth = row.take()?;
        let seq = row.take()?;
        let is_base64 = row.take()?;
        Ok(StoredChunk {
            arrival_number: nth,
            chunk: ChannelChunk {
                seq,
                is_base64,
                bytes: row.take()?,
            },
        })
    };

    let query = match sql.dialect() {
        // SQLite reads rows lazily, so the query needs no byte limit.
        Dialect::Sqlite => chunks_query,
        // PostgreSQL can sum the sizes without reading the values.
        Dialect::Postgres => {
            let rows_parameter = values.len() + 1;
            let bytes_parameter = values.len() + 2;
            values.extend(values![bytes_max / ROW_OVERHEAD_BYTES + 1, bytes_max]);
            format!(
                "SELECT nth, seq, is_base64, content FROM (
                    SELECT *, octet_length(content) + {ROW_OVERHEAD_BYTES} AS weight,
                        sum(octet_length(content) + {ROW_OVERHEAD_BYTES}) OVER (ORDER BY {order_column}) AS bytes
                    FROM ({chunks_query} LIMIT ?{rows_parameter}) x) y
                 WHERE bytes <= ?{bytes_parameter} OR bytes = weight ORDER BY {order_column}"
            )
        }
    };

    // Add a fixed overhead to each chunk's size, so that `bytes_max` also limits the number of
    // empty chunks.
    sql.many_within_bytes(
        &query,
        &values,
        read,
        |stored| stored.chunk.bytes.len() + ROW_OVERHEAD_BYTES,
        bytes_max,
    )
    .await
}

/// Overhead counted per chunk, in addition to its payload.
const ROW_OVERHEAD_BYTES: usize = 64;

/// Closes a stream. Fails with `Conflict` if the stream has changed since the caller checked it.
pub async fn close_stream(
    sql: &Sql<'_>,
    close: &CloseStream,
    now: Timestamp,
) -> Result<Result<(), Refusal>, SqlFailure> {
    let CloseStream {
        task,
        direction,
        by: sender,
        validated_state: checked,
        closing,
    } = *close;
    let task_info = lock_task(sql, task).await?;
    if let Err(refusal) = task_info.check_write(sender, direction.sender()) {
        return Ok(Err(refusal));
    }

    let current_state = read_streams(sql, Value::ids([task]))
        .await?
        .into_iter()
        .find(|stream| stream.direction == direction)
        .map_or_else(ChannelStreamState::default, |stream| stream.state);
    if current_state != checked {
        return Err(StoreError::Conflict.into());
    }

    save_stream_state(sql, task, direction, &checked).await?;
    let update = "UPDATE task_channel_streams SET checksum = ?1, total_size = ?2, closed_at = ?3
        WHERE task = ?4 AND direction = ?5";
    sql.execute(
        update,
        &values![
            &closing.checksum.0,
            closing.total_size,
            now,
            task,
            direction.number()
        ],
    )
    .await?;

    Ok(Ok(()))
}

/// Records which agent was last notified of a stream in a task's channel.
pub async fn record_last_seen(
    sql: &Sql<'_>,
    task: TaskId,
    direction: ChannelDirection,
    agent: AgentId,
) -> Result<(), SqlFailure> {
    let update = "UPDATE task_channel_streams SET heard_by = ?1 WHERE task = ?2 AND direction = ?3";
    sql.execute(update, &values![agent, task, direction.number()])
        .await?;
    Ok(())
}

/// Records the provider's progress.
pub async fn set_progress(
    sql: &Sql<'_>,
    task: TaskId,
    provider: AgentId,
    progress: &TaskProgress,
    now: Timestamp,
) -> Result<Result<(), Refusal>, SqlFailure> {
    let task_info = lock_task(sql, task).await?;
    if let Err(refusal) = task_info.check_write(provider, TaskSide::Provider) {
        return Ok(Err(refusal));
    }

    let update = "UPDATE tasks SET progress_percent = ?1, progress_message = ?2, updated_at = greatest(?3, updated_at + 1)
        WHERE id = ?4";
    sql.execute(
        update,
        &values![progress.percent.get(), progress.message.as_ref(), now, task],
    )
    .await?;
    Ok(Ok(()))
}

/// Stores the provider's checkpoint unless a newer one exists; returns whether it is new.
pub async fn set_checkpoint(
    sql: &Sql<'_>,
    task: TaskId,
    provider: AgentId,
    new_checkpoint: &Checkpoint,
    now: Timestamp,
) -> Result<Result<bool, Refusal>, SqlFailure> {
    let task_info = lock_task(sql, task).await?;
    if let Err(refusal) = task_info.check_write(provider, TaskSide::Provider) {
        return Ok(Err(refusal));
    }

    let is_new = match new_checkpoint.replaces(checkpoint(sql, task).await?.as_ref()) {
        Ok(is_new) => is_new,
        Err(refusal) => return Ok(Err(refusal)),
    };

    if is_new {
        let upsert = "INSERT INTO task_checkpoints (task, seq, state, updated_at) VALUES (?1, ?2, ?3, ?4)
            ON CONFLICT (task) DO UPDATE SET seq = excluded.seq, state = excluded.state, updated_at = excluded.updated_at";
        sql.execute(
            upsert,
            &values![task, new_checkpoint.seq, &new_checkpoint.state, now],
        )
        .await?;
    }

    Ok(Ok(is_new))
}

/// Deletes up to `PURGE_ROWS_MAX` chunks of a task's channel; returns the count.
pub async fn delete_some_chunks(sql: &Sql<'_>, task: TaskId) -> Result<usize, SqlFailure> {
    let delete = "DELETE FROM task_channel_chunks WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM task_channel_chunks WHERE task = ?1 LIMIT ?2))";
    sql.execute(delete, &values![task, PURGE_ROWS_MAX]).await
}

/// Some of these methods return a nested result. An inner `Err` means that the request was
/// rejected, and that nothing has changed.
impl Store {
    pub async fn task_channel(&self, task: TaskId) -> StoreResult<ChannelState> {
        self.read(transaction!(|sql| read_channel(sql, task).await))
            .await
    }

    /// The newest checkpoint of a task.
    pub async fn checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>> {
        self.read(transaction!(|sql| checkpoint(sql, task).await))
            .await
    }

    /// Adds the chunks of any number of tasks in order, in one transaction. The rules for adding
    /// them are in [`muster_protocol::tasks::channel::batch::ChannelChunkBatch`].
    pub async fn put_channel_chunks(
        &self,
        puts: Vec<PutChunk>,
        bounds: StreamBounds,
    ) -> StoreResult<Vec<Result<AcceptedChunk, Refusal>>> {
        self.write(transaction!(|sql| put_chunks(sql, &puts, bounds).await))
            .await
    }

    /// Returns chunks up to about `bytes_max`, but at least one if any exists.
    pub async fn read_channel_chunks(
        &self,
        task: TaskId,
        direction: ChannelDirection,
        range: ChunkRange,
        bytes_max: usize,
    ) -> StoreResult<Vec<StoredChunk>> {
        self.read(transaction!(|sql| read_chunks(
            sql, task, direction, range, bytes_max
        )
        .await))
            .await
    }

    /// Records that an agent was notified of a stream.
    pub async fn record_stream_notification(
        &self,
        task: TaskId,
        direction: ChannelDirection,
        by: AgentId,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| record_last_seen(
            sql, task, direction, by
        )
        .await))
            .await
    }

    /// Closes one stream of a channel. Fails with `Conflict` if the stream has changed since the
    /// request was validated.
    pub async fn close_channel_stream(
        &self,
        closing: CloseStream,
        now: Timestamp,
    ) -> StoreResult<Result<(), Refusal>> {
        self.write(transaction!(|sql| close_stream(sql, &closing, now).await))
            .await
    }

    /// Records progress reported by the provider.
    pub async fn set_progress(
        &self,
        task: TaskId,
        by: AgentId,
        progress: TaskProgress,
        now: Timestamp,
    ) -> StoreResult<Result<(), Refusal>> {
        self.write(transaction!(|sql| set_progress(
            sql, task, by, &progress, now
        )
        .await))
            .await
    }

    /// Stores the provider's checkpoint, unless a newer one exists. Returns whether it is new.
    pub async fn set_checkpoint(
        &self,
        task: TaskId,
        by: AgentId,
        new: Checkpoint,
        now: Timestamp,
    ) -> StoreResult<Result<bool, Refusal>> {
        self.write(transaction!(
            |sql| set_checkpoint(sql, task, by, &new, now).await
        ))
        .await
    }
}
