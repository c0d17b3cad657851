//! Opens, writes and deletes this node's journals. Each write adds one row to a journal. Another
//! node can stop a stream's writes by adding the stream to the journal's fence.
//! [`crate::logs::journals`] has the details.
//!
//! A write is a single statement, and is safe to retry. The rows of a journal are numbered, so a
//! retry can see whether its row has already been inserted.
//!
//! A journal is written only until the database server restarts or is replaced, because a promoted
//! standby may have missed some of the journal's changes.

use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use parking_lot::Mutex;

use super::tail_cache::{JournalRow, TailCache};
use crate::StoreResult;
use crate::logs::journals;
use crate::sql::pages::saturating_i64;
use crate::sql::postgres::pool::{PooledConnection, PostgresPool};
use crate::sql::postgres::tickets::NEXT_ID;
use crate::sql::postgres::witness::{OwnCommit, SERVER_START_TIME};
use crate::sql::{Sql, SqlFailure, Value, values};

pub struct JournalWriter {
    pub pool: Arc<PostgresPool>,
    pub tails: Mutex<TailCache>,
    /// Locked while a journal is being opened.
    opening: tokio::sync::Mutex<()>,
}

enum InsertOutcome {
    Inserted,
    /// The row was not written. The value lists the streams that may no longer be written to the
    /// journal. It is `None` if the whole journal is closed.
    Rejected(Option<Vec<TaskId>>),
}

impl JournalWriter {
    pub fn new(pool: Arc<PostgresPool>, bytes_max: usize) -> Self {
        Self {
            pool,
            tails: TailCache::new(bytes_max).into(),
            opening: tokio::sync::Mutex::default(),
        }
    }

    pub fn rotate(&self) {
        self.tails.lock().rotate();
    }

    /// Returns the current journal, and opens one if necessary. Returns `None` while another call
    /// is opening the journal.
    pub async fn current(&self) -> StoreResult<Option<i64>> {
        let opening = self.opening.try_lock();
        let current = self.tails.lock().current();
        if current.is_some() || opening.is_err() {
            return Ok(current);
        }

        // A retry may leave an empty journal behind, which is later deleted as abandoned.
        let (journal, server) = self.pool.run_idempotent(open).await?;
        self.tails.lock().record_opened(journal, server);
        Ok(Some(journal))
    }

    /// Writes a row of new chunks to the journal. If the journal no longer accepts one of the row's
    /// streams, that stream's chunks are removed from `row`, and the rest is still written.
    pub async fn write(&self, row: &mut JournalRow) -> StoreResult<()> {
        while !row.tasks.is_empty() {
            let pending_row = &*row;
            let insert_row = |connection: PooledConnection| async move {
                let mark = connection.witness_mark();
                Ok((insert(connection, pending_row).await?, mark))
            };
            let (outcome, mark) = self.pool.run_idempotent(insert_row).await?;

            let commit = OwnCommit::JournalRow {
                journal: row.journal,
                number: row.number,
            };
            match outcome {
                InsertOutcome::Inserted => {
                    // Recording the commit fails if the database server has changed meanwhile. The
                    // loop then runs again, and finds or inserts the row on the new server.
                    if self.pool.witness().record(mark, commit).is_ok() {
                        break;
                    }
                }
                InsertOutcome::Rejected(fenced) => self.tails.lock().record_rejection(row, fenced),
            }
        }

        self.tails.lock().record_commit(row);
        Ok(())
    }
}

async fn open(connection: PooledConnection) -> Result<(i64, String), SqlFailure> {
    let row = connection
        .one(&format!("SELECT {NEXT_ID}, {SERVER_START_TIME}"), &[])
        .await?;
    let journal = row.try_get(0)?;
    connection
        .execute(
            "INSERT INTO stream_journals (journal) VALUES ($1)",
            &[&journal],
        )
        .await?;
    Ok((journal, row.try_get(1)?))
}

async fn insert(
    connection: PooledConnection,
    row: &JournalRow,
) -> Result<InsertOutcome, SqlFailure> {
    let insert = format!(
        "INSERT INTO stream_journal_rows (journal, number, tasks, records) SELECT journal, $2, $3, $4 FROM stream_journals
        WHERE journal = $1 AND NOT closed AND cardinality(fenced) = $5::bigint AND {SERVER_START_TIME} = $6 FOR NO KEY UPDATE
        ON CONFLICT DO NOTHING"
    );
    let tasks = Value::ids(row.tasks.iter().copied());
    if connection
        .execute(
            &insert,
            &[
                &row.journal,
                &row.number,
                &tasks,
                &row.records,
                &saturating_i64(row.fenced_count),
                &row.server,
            ],
        )
        .await?
        > 0
    {
        return Ok(InsertOutcome::Inserted);
    }

    let sql = Sql::Postgres(&connection);
    if sql
        .exists(
            "SELECT 1 FROM stream_journal_rows WHERE journal = ?1 AND number = ?2",
            &values![row.journal, row.number],
        )
        .await?
    {
        return Ok(InsertOutcome::Inserted);
    }

    let query = "SELECT unnest(fenced) FROM stream_journals WHERE journal = ?1 AND NOT closed";
    let fenced = sql
        .many(query, &values![row.journal], |row| row.take())
        .await?;
    Ok(InsertOutcome::Rejected(
        (fenced.len() > row.fenced_count).then_some(fenced),
    ))
}

/// Closes a journal, moves its remaining chunks to permanent storage, and deletes it. Any node may
/// do this at any time.
pub async fn retire(pool: &PostgresPool, journal: i64) -> StoreResult<()> {
    let run = |statement: &'static str| {
        pool.run_idempotent(move |connection| async move {
            connection.execute(statement, &[&journal]).await
        })
    };
    run("UPDATE stream_journals SET closed = true WHERE journal = $1").await?;

    while pool
        .write(|connection| async move {
            Box::pin(journals::detach_batch(&Sql::Postgres(&connection), journal)).await
        })
        .await?
    {}

    run("DELETE FROM stream_journal_rows WHERE journal = $1").await?;
    run("DELETE FROM stream_journals WHERE journal = $1")
        .await
        .map(drop)
}

/// Retires the journals that are so old that their nodes must have stopped.
pub async fn retire_abandoned(pool: &PostgresPool) -> StoreResult<()> {
    let query = "SELECT journal FROM stream_journals WHERE opened_at < now() - interval '1 minute'";
    for journal in pool
        .read(|connection| async move {
            Sql::Postgres(&connection)
                .many(query, &[], |row| row.take())
                .await
        })
        .await?
    {
        if let Err(error) = Box::pin(retire(pool, journal)).await {
            tracing::warn!(%error, journal, "cannot compact leftover stream chunks from a stopped node");
        }
    }
    Ok(())
}
