//! Opens, writes and deletes this node's journals; [`crate::logs::journals`] says what they are.
//!
//! A write is one statement and needs no ticket, since its row's number shows whether it has
//! happened.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_actors::ports::store::StoreResult;
use muster_protocol::base::ids::TaskId;
use parking_lot::Mutex;

use super::clocks::any_writer_before;
use super::tails::{JournalRow, Tails};
use crate::logs::{FORMAT, journals};
use crate::sql::pages::whole;
use crate::sql::postgres::pool::{Connection, Pool};
use crate::sql::postgres::tickets::NEXT_ID;
use crate::sql::{Failure, Sql, Value, values};

/// Tells one run of the server from another. A promoted standby may have missed an attachment or a
/// row, so a journal does not outlive its server.
const SERVER: &str = "extract(epoch FROM pg_postmaster_start_time())::text";

/// After an outage an older node looks gone until it has reconnected, so one that was seen must be
/// missed repeatedly.
const CHECKS_AFTER_OLDER_NODE: u8 = 3;

pub struct JournalWriter {
    pub pool: Arc<Pool>,
    pub tails: Mutex<Tails>,
    /// Held while a journal is opened. Has how many more checks must find no older node.
    opening: tokio::sync::Mutex<u8>,
    /// Whether the next check waits for a rotation.
    is_postponed: AtomicBool,
}

enum Written {
    Yes,
    /// With the fenced streams; `None` if the journal is closed.
    Refused(Option<Vec<TaskId>>),
}

impl JournalWriter {
    pub fn new(pool: Arc<Pool>, bytes_max: usize) -> Self {
        Self {
            pool,
            tails: Tails::new(bytes_max).into(),
            opening: 0.into(),
            is_postponed: false.into(),
        }
    }

    pub fn rotate(&self) {
        self.is_postponed.store(false, Ordering::Relaxed);
        self.tails.lock().rotate();
    }

    /// The current journal, opened if need be. `None` while an older node runs, or another call
    /// opens it.
    pub async fn current(&self) -> StoreResult<Option<i64>> {
        let opening = self.opening.try_lock().ok();
        let current = self.tails.lock().current();
        let Some(mut checks_left) =
            opening.filter(|_| current.is_none() && !self.is_postponed.load(Ordering::Relaxed))
        else {
            return Ok(current);
        };

        let query = &format!("SELECT 1 WHERE {}", any_writer_before(FORMAT));
        let has_older_nodes = self
            .pool
            .read(|c| async move { c.optional(query, &[]).await })
            .await?
            .is_some();
        *checks_left = if has_older_nodes {
            CHECKS_AFTER_OLDER_NODE
        } else {
            checks_left.saturating_sub(1)
        };

        if *checks_left > 0 {
            self.is_postponed.store(true, Ordering::Relaxed);
            return Ok(None);
        }

        // A retry leaves an empty journal behind, which is deleted like that of a dead node.
        let (journal, server) = self.pool.repeatable(open).await?;
        self.tails.lock().opened(journal, server);
        Ok(Some(journal))
    }

    /// Commits a row without the streams that are fenced, which are taken out of it.
    pub async fn write(&self, row: &mut JournalRow) -> StoreResult<()> {
        while !row.tasks.is_empty() {
            let asked = &*row;
            match self
                .pool
                .repeatable(|connection| insert(connection, asked))
                .await?
            {
                Written::Yes => break,
                Written::Refused(fenced) => self.tails.lock().refused(row, fenced),
            }
        }

        self.tails.lock().committed(row);
        Ok(())
    }
}

async fn open(connection: Connection) -> Result<(i64, String), Failure> {
    let row = connection
        .one(&format!("SELECT {NEXT_ID}, {SERVER}"), &[])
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

async fn insert(connection: Connection, row: &JournalRow) -> Result<Written, Failure> {
    let insert = format!(
        "INSERT INTO stream_journal_rows (journal, number, tasks, records) SELECT journal, $2, $3, $4 FROM stream_journals
        WHERE journal = $1 AND NOT closed AND cardinality(fenced) = $5::bigint AND {SERVER} = $6 FOR NO KEY UPDATE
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
                &whole(row.fenced),
                &row.server,
            ],
        )
        .await?
        > 0
    {
        return Ok(Written::Yes);
    }

    let sql = Sql::Postgres(&connection);
    if sql
        .exists(
            "SELECT 1 FROM stream_journal_rows WHERE journal = ?1 AND number = ?2",
            &values![row.journal, row.number],
        )
        .await?
    {
        return Ok(Written::Yes);
    }

    let query = "SELECT unnest(fenced) FROM stream_journals WHERE journal = ?1 AND NOT closed";
    let fenced = sql
        .many(query, &values![row.journal], |row| row.take())
        .await?;
    Ok(Written::Refused(
        (fenced.len() > row.fenced).then_some(fenced),
    ))
}

/// Closes a journal, compacts what is left in it, and deletes it. Any node may do so at any time.
pub async fn retire(pool: &Pool, journal: i64) -> StoreResult<()> {
    let run = |statement: &'static str| {
        pool.repeatable(move |c| async move { c.execute(statement, &[&journal]).await })
    };
    run("UPDATE stream_journals SET closed = true WHERE journal = $1").await?;

    while pool
        .write(
            |c| async move { Box::pin(journals::detach_some(&Sql::Postgres(&c), journal)).await },
        )
        .await?
    {}

    run("DELETE FROM stream_journal_rows WHERE journal = $1").await?;
    run("DELETE FROM stream_journals WHERE journal = $1")
        .await
        .map(drop)
}

/// Retires the journals that their nodes would long have retired if they were running.
pub async fn retire_abandoned(pool: &Pool) -> StoreResult<()> {
    let query = "SELECT journal FROM stream_journals WHERE opened_at < now() - interval '1 minute'";
    for journal in pool
        .read(|c| async move { Sql::Postgres(&c).many(query, &[], |row| row.take()).await })
        .await?
    {
        if let Err(error) = Box::pin(retire(pool, journal)).await {
            tracing::warn!(%error, journal, "cannot compact leftover stream chunks from a stopped node");
        }
    }
    Ok(())
}
