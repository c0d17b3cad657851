//! Detects that the database was restored from a backup with PostgreSQL's own tools, which do not
//! notify Muster.
//!
//! Nodes keep rewriting the row `origin` in `meta` with facts that a restore does not preserve:
//! * The transaction and the database that wrote the row. After `pg_restore`, the row's
//!   `xmin` no longer matches.
//! * The WAL timeline, which changes in a point-in-time recovery.
//!
//! A failover changes the timeline as well, so a new timeline alone proves nothing. It counts as a
//! restore only if the server also shows that it has recovered from a backup. In any other case,
//! the node warns that writes may be lost.

use muster_actors::ports::store::StoreResult;

use crate::sql::postgres::pool::PostgresPool;
use crate::sql::{Row, Sql, SqlFailure, values};

const DATABASE: &str = "(SELECT oid::bigint FROM pg_database WHERE datname = current_database())";

/// Whether the server shows that it has recovered from a backup, and was not a standby. Every role
/// may evaluate this.
///
/// The condition is true in two cases:
///
/// * The server has a recovery target.
/// * The server has replayed WAL since its start, is configured to read WAL from an archive, and
///   has never requested WAL from a primary.
const SHOWS_RECOVERY: &str = "(EXISTS (SELECT 1 FROM pg_settings WHERE setting <> '' AND name IN
        ('recovery_target', 'recovery_target_lsn', 'recovery_target_name', 'recovery_target_time', 'recovery_target_xid'))
    OR (EXISTS (SELECT 1 FROM pg_settings WHERE setting <> '' AND name = 'restore_command')
        AND pg_last_wal_replay_lsn() IS NOT NULL AND pg_last_wal_receive_lsn() IS NULL))";

/// The current facts about the row `origin` and the database server.
#[derive(Clone, Copy)]
struct CurrentFacts {
    row_xmin: u64,
    database_oid: u64,
    server_started_ms: u64,
    shows_recovery: bool,
}

/// What has happened to the database since the row `origin` was written.
#[derive(Debug, PartialEq, Eq)]
enum History {
    Unchanged,
    /// A failover, or a recovery that left no evidence. Writes may or may not have been lost.
    NewTimeline,
    Restored,
}

/// The current WAL timeline, or `None` if the database does not reveal it.
pub async fn timeline(pool: &PostgresPool) -> Option<u64> {
    // Aurora has no WAL files.
    let query = "SELECT CASE WHEN to_regproc('aurora_version') IS NULL
        THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint ELSE 0 END";
    let found = pool
        .read(|connection| async move { Sql::Postgres(&connection).count(query, &[]).await })
        .await;
    found.ok().filter(|timeline| *timeline > 0)
}

/// Locks the row `origin`, and returns whether the database was restored since the row was last
/// written. Logs a warning if the timeline has changed for a reason that the database does not
/// reveal.
pub async fn check(sql: &Sql<'_>, timeline: Option<u64>) -> Result<bool, SqlFailure> {
    // Lock the row in a separate statement. If this has to wait for another node, the next
    // statement then sees that node's update.
    sql.execute("SELECT 1 FROM meta WHERE key = 'origin' FOR UPDATE", &[])
        .await?;

    // A database that hides its timeline, such as Aurora, may reject the other WAL functions too.
    let shows_recovery = if timeline.is_some() {
        SHOWS_RECOVERY
    } else {
        "false"
    };
    let query = format!(
        "SELECT value, xmin::text::bigint, {DATABASE}, (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint,
            {shows_recovery}
        FROM meta WHERE key = 'origin'"
    );
    let Some((stored, current)) = sql.optional(&query, &[], read_row).await? else {
        return Ok(false);
    };

    let history = history_since(&stored, current, timeline);
    if history == History::NewTimeline {
        tracing::warn!(
            "PostgreSQL is on a new WAL timeline, and Muster cannot tell whether writes were lost. Open tasks \
             continue, which is correct after a failover to a synchronous standby. If you restored a backup or \
             the failover lost writes, stop all nodes, run `muster store mark-restored`, and start them again"
        );
    }
    Ok(history == History::Restored)
}

fn read_row(row: &mut Row<'_>) -> Result<(Vec<u8>, CurrentFacts), SqlFailure> {
    let stored = row.take()?;
    let current = CurrentFacts {
        row_xmin: row.take()?,
        database_oid: row.take()?,
        server_started_ms: row.take()?,
        shows_recovery: row.take()?,
    };
    Ok((stored, current))
}

/// Writes the current transaction id, database id, timeline and time to the row `origin`.
pub async fn renew(sql: &Sql<'_>, timeline: Option<u64>) -> Result<(), SqlFailure> {
    let write = format!(
        "INSERT INTO meta (key, value) VALUES ('origin', convert_to(concat_ws(' ', txid_current() % 4294967296, {DATABASE},
            ?1::bigint, (extract(epoch FROM clock_timestamp()) * 1000)::bigint), 'UTF8'))
        ON CONFLICT (key) DO UPDATE SET value = excluded.value"
    );
    sql.execute(&write, &values![timeline.unwrap_or(0)]).await?;
    Ok(())
}

/// Rewrites the row `origin` with the current facts, and returns `false`. If the database was
/// restored, returns `true` instead and leaves the row unchanged, so that the next node to start
/// also detects the restore.
async fn renew_unless_restored(sql: &Sql<'_>, timeline: Option<u64>) -> Result<bool, SqlFailure> {
    let is_restored = check(sql, timeline).await?;
    if !is_restored {
        renew(sql, timeline).await?;
    }
    Ok(is_restored)
}

/// Compares the stored value of the row with the current facts.
fn history_since(stored: &[u8], current: CurrentFacts, timeline: Option<u64>) -> History {
    let numbers: Vec<u64> = String::from_utf8_lossy(stored)
        .split(' ')
        .filter_map(|word| word.parse().ok())
        .collect();
    // `muster store copy` empties the row, because a copy must not count as a restore.
    let [transaction_id, database_oid, old_timeline, written_ms] = numbers[..] else {
        return History::Unchanged;
    };

    if transaction_id != current.row_xmin || database_oid != current.database_oid {
        return History::Restored;
    }

    let has_new_timeline =
        old_timeline != 0 && timeline.is_some_and(|timeline| timeline != old_timeline);
    if !has_new_timeline {
        return History::Unchanged;
    }

    // `shows_recovery` alone does not prove a restore, because a standby that was promoted in a
    // failover can inherit old recovery settings from its primary. The server's start time tells
    // the two cases apart. A restored server started after the row was written, while a standby was
    // already running.
    if current.shows_recovery && current.server_started_ms > written_ms {
        History::Restored
    } else {
        History::NewTimeline
    }
}

/// Renews the row `origin` on a running node. Logs a warning if the database has been restored in
/// the meantime.
pub async fn keep_current(pool: &PostgresPool) -> StoreResult<()> {
    let timeline = Box::pin(timeline(pool)).await;
    if pool
        .write(|connection| async move {
            Box::pin(renew_unless_restored(&Sql::Postgres(&connection), timeline)).await
        })
        .await?
    {
        tracing::warn!(
            "the database was restored or rewritten while this node was running, so API responses may be \
             incomplete. Stop all nodes, then start them again"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{CurrentFacts, History, history_since};

    /// Transaction 700 wrote this row in database 16384, on timeline 1, at 5000 ms.
    const STORED: &[u8] = b"700 16384 1 5000";

    const RESTARTED: CurrentFacts = CurrentFacts {
        row_xmin: 700,
        database_oid: 16384,
        server_started_ms: 6000,
        shows_recovery: false,
    };

    const RECOVERED: CurrentFacts = CurrentFacts {
        shows_recovery: true,
        ..RESTARTED
    };

    #[test]
    fn loading_a_dump_is_a_restore() {
        let rewritten = CurrentFacts {
            row_xmin: 800,
            ..RESTARTED
        };
        assert_eq!(history_since(STORED, rewritten, Some(1)), History::Restored);
    }

    #[test]
    fn a_point_in_time_recovery_is_a_restore() {
        let history = history_since(STORED, RECOVERED, Some(2));
        assert_eq!(history, History::Restored);
    }

    #[test]
    fn a_failover_is_not_a_restore() {
        let running_with_inherited_settings = CurrentFacts {
            server_started_ms: 4000,
            ..RECOVERED
        };
        for standby in [RESTARTED, running_with_inherited_settings] {
            assert_eq!(
                history_since(STORED, standby, Some(2)),
                History::NewTimeline
            );
        }
    }

    #[test]
    fn a_restart_without_a_new_timeline_changes_nothing() {
        for timeline in [Some(1), None] {
            let history = history_since(STORED, RECOVERED, timeline);
            assert_eq!(history, History::Unchanged);
        }
    }

    #[test]
    fn a_copied_store_is_not_a_restore() {
        let history = history_since(b"", RECOVERED, Some(2));
        assert_eq!(history, History::Unchanged);
    }
}
