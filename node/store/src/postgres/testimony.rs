//! The queries by which a node acts as a witness of its own commits.
//!
//! Every write transaction adds a *ticket* to the table `writes`, which consists of the process's
//! writer id and a serial number. That table therefore also tells which processes were writing.

use muster_protocol::base::database_history::Testimony;

use crate::sql::postgres::witness::OwnCommit;
use crate::sql::{Sql, SqlFailure, values};

/// The ticket that a process adds when it closes the store. If this ticket has survived, so have
/// all of the process's commits. Ordinary tickets start at 1.
const LAST_TICKET: i64 = 0;
/// A running node writes at least twice in this time.
const WRITE_INTERVAL_MAX_MS: u64 = 60_000;

/// Looks for the newest commits of the process `writer`, which may have deleted its tickets below
/// `purged_below`.
pub async fn find_commits(
    sql: &Sql<'_>,
    writer: u64,
    purged_below: i64,
    commits: &[OwnCommit],
) -> Result<Testimony, SqlFailure> {
    let mut testimony = if commits.is_empty() {
        Testimony::NothingSeen
    } else {
        Testimony::Survived
    };

    for commit in commits {
        let found = match *commit {
            OwnCommit::Ticket(number) => find_ticket(sql, writer, purged_below, number).await?,
            OwnCommit::JournalRow { journal, number } => {
                find_journal_row(sql, journal, number).await?
            }
        };
        match found {
            Testimony::Lost => return Ok(Testimony::Lost),
            Testimony::Unknown => testimony = Testimony::Unknown,
            Testimony::Survived | Testimony::NothingSeen => {}
        }
    }
    Ok(testimony)
}

async fn find_ticket(
    sql: &Sql<'_>,
    writer: u64,
    purged_below: i64,
    number: i64,
) -> Result<Testimony, SqlFailure> {
    // A process deletes its old tickets, and may not have received the confirmation of that write.
    // Only later tickets are left in that case, and the deletion itself proves the earlier commit.
    let query = "SELECT 1 WHERE EXISTS (SELECT FROM writes WHERE writer = ?1 AND number = ?2)
        OR ?2 < ?3::bigint AND (SELECT min(number) FROM writes WHERE writer = ?1) >= ?3";
    if sql
        .exists(query, &values![writer, number, purged_below])
        .await?
    {
        Ok(Testimony::Survived)
    } else {
        Ok(Testimony::Lost)
    }
}

async fn find_journal_row(
    sql: &Sql<'_>,
    journal: i64,
    number: i64,
) -> Result<Testimony, SqlFailure> {
    let row = "SELECT 1 FROM stream_journal_rows WHERE journal = ?1 AND number = ?2";
    if sql.exists(row, &values![journal, number]).await? {
        return Ok(Testimony::Survived);
    }

    // Another node deletes a journal's rows only after it has closed the journal.
    let open_journal = "SELECT 1 FROM stream_journals WHERE journal = ?1 AND NOT closed";
    if sql.exists(open_journal, &values![journal]).await? {
        Ok(Testimony::Lost)
    } else {
        Ok(Testimony::Unknown)
    }
}

/// Returns whether the database has everything that the process `writer` committed before it issued
/// the ticket `number`. A database has a prefix of the commits, so any later ticket proves that.
pub async fn has_commits_before(
    sql: &Sql<'_>,
    writer: u64,
    number: u64,
) -> Result<bool, SqlFailure> {
    let query = "SELECT 1 FROM writes WHERE writer = ?1 AND number >= ?2 LIMIT 1";
    Ok(number == 0 || sql.exists(query, &values![writer, number]).await?)
}

/// Returns the processes that were writing at `at_ms` or later, and have not closed the store.
pub async fn active_writers(sql: &Sql<'_>, at_ms: u64) -> Result<Vec<u64>, SqlFailure> {
    let query = "SELECT writer FROM writes GROUP BY writer
        HAVING min(number) <> ?1 AND max(at) > to_timestamp(?2::bigint / 1000)";
    let since_ms = at_ms.saturating_sub(WRITE_INTERVAL_MAX_MS);
    sql.many(query, &values![LAST_TICKET, since_ms], |row| row.take())
        .await
}

/// Returns whether one of the last processes to write, apart from `own_writer`, has not closed the store.
pub async fn has_unfinished_writer(sql: &Sql<'_>, own_writer: u64) -> Result<bool, SqlFailure> {
    let select_last_write = "SELECT coalesce(extract(epoch FROM max(at)) * 1000, 0)::bigint
        FROM writes WHERE writer <> ?1";
    let last_write_ms = sql.count(select_last_write, &values![own_writer]).await?;
    let writers = active_writers(sql, last_write_ms).await?;
    Ok(writers.iter().any(|writer| *writer != own_writer))
}

/// Records that the process `writer` commits nothing more, so that no node waits for its testimony.
pub async fn sign_off(sql: &Sql<'_>, writer: u64) -> Result<(), SqlFailure> {
    let insert = "INSERT INTO writes (writer, number) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
    sql.execute(insert, &values![writer, LAST_TICKET])
        .await
        .map(drop)
}
