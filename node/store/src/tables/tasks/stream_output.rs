//! Locks and reads a task's output stream, for the transactions that change the task.

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::fold::PartFolder;
use smol_str::SmolStr;

use crate::append::head::StoredStreamHead;
use crate::logs::journals;
use crate::logs::reading::{StreamSnapshot, read_chunks};
use crate::sql::{Row, Sql, SqlFailure, values};

/// Locks a stream and returns its current state, or `None` if it has no row.
///
/// The stream's newest chunks may still be in a journal (a buffer that many streams share), and the
/// row is then out of date. In that case, the stream is first detached from the journal, which
/// moves those chunks to the stream's own rows.
pub async fn lock(sql: &Sql<'_>, task: TaskId) -> Result<Option<StoredStreamHead>, SqlFailure> {
    let query = "SELECT epoch, last_seq, closed, journal IS NOT NULL FROM streams WHERE task = ?1 FOR NO KEY UPDATE";
    let read = |row: &mut Row<'_>| {
        Ok((
            StoredStreamHead {
                epoch: row.take()?,
                last_seq: row.take()?,
                closed: row.take()?,
            },
            row.take()?,
        ))
    };

    loop {
        match sql.optional(query, &values![task], read).await? {
            Some((_, true)) => Box::pin(journals::detach(sql, vec![task])).await?,
            found => return Ok(found.map(|(head, _)| head)),
        }
    }
}

/// Calls `visit` for every chunk, with only a few chunks in memory at a time.
pub async fn each_chunk(
    sql: &Sql<'_>,
    task: TaskId,
    mut visit: impl FnMut(&Chunk),
) -> Result<(), SqlFailure> {
    const BYTES_AT_ONCE: usize = 1024 * 1024;
    let mut after = 0;
    loop {
        let chunks = read_chunks(sql, task, after, u64::MAX, BYTES_AT_ONCE).await?;
        let Some(last) = chunks.last() else {
            return Ok(());
        };
        after = last.seq;
        for chunk in &chunks {
            visit(chunk);
        }
    }
}

/// Combines all of a stream's chunks into complete parts. For example, many chunks of text become
/// one text part.
pub async fn fold(sql: &Sql<'_>, task: TaskId) -> Result<PartFolder, SqlFailure> {
    let mut fold = PartFolder::default();
    each_chunk(sql, task, |chunk| fold.add(chunk)).await?;
    Ok(fold)
}

/// Returns the sequence numbers of the chunks that have these idempotency keys.
pub async fn seqs_of_keys(
    sql: &Sql<'_>,
    task: TaskId,
    keys: &[SmolStr],
) -> Result<Vec<(SmolStr, u64)>, SqlFailure> {
    StreamSnapshot::open(sql, task)
        .await?
        .seqs_of_keys(sql, keys)
        .await
}
