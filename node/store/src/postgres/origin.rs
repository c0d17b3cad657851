//! Detects that PostgreSQL was restored with its own tools, which tell Muster nothing.
//!
//! Nodes keep rewriting the row `origin` in `meta` with facts that a restore does not preserve:
//! * The transaction and the database that wrote the row. `pg_restore` writes it again, so its
//!   `xmin` no longer matches.
//! * The WAL timeline, which changes in a point-in-time recovery. It also changes in a failover,
//!   but a standby was already running when the row was written, and a recovered server was not.

use muster_actors::ports::store::StoreResult;

use crate::sql::postgres::pool::Pool;
use crate::sql::{Failure, Row, Sql, values};

const DATABASE: &str = "(SELECT oid::bigint FROM pg_database WHERE datname = current_database())";

/// The current WAL timeline, or `None` if the database does not reveal it.
pub async fn timeline(pool: &Pool) -> Option<u64> {
    // Aurora has no WAL files.
    let query = "SELECT CASE WHEN to_regproc('aurora_version') IS NULL
        THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint ELSE 0 END";
    let found = pool
        .read(|c| async move { Sql::Postgres(&c).count(query, &[]).await })
        .await;
    found.ok().filter(|timeline| *timeline > 0)
}

/// Locks the row, and returns whether the database was restored since the row was last written.
pub async fn check(sql: &Sql<'_>, timeline: Option<u64>) -> Result<bool, Failure> {
    fn read(row: &mut Row<'_>) -> Result<(Vec<u8>, [u64; 3]), Failure> {
        Ok((row.take()?, [row.take()?, row.take()?, row.take()?]))
    }

    // The lock has its own statement, so that the next one reads the version of whichever node was
    // first.
    sql.execute("SELECT 1 FROM meta WHERE key = 'origin' FOR UPDATE", &[])
        .await?;
    let query = format!(
        "SELECT value, xmin::text::bigint, {DATABASE}, (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint
        FROM meta WHERE key = 'origin'"
    );
    let found = sql.optional(&query, &[], read).await?;
    Ok(found.is_some_and(|(stored, actual)| was_restored(&stored, actual, timeline)))
}

/// Writes the row with the current facts.
pub async fn renew(sql: &Sql<'_>, timeline: Option<u64>) -> Result<(), Failure> {
    let write = format!(
        "INSERT INTO meta (key, value) VALUES ('origin', convert_to(concat_ws(' ', txid_current() % 4294967296, {DATABASE},
            ?1::bigint, (extract(epoch FROM clock_timestamp()) * 1000)::bigint), 'UTF8'))
        ON CONFLICT (key) DO UPDATE SET value = excluded.value"
    );
    sql.execute(&write, &values![timeline.unwrap_or(0)]).await?;
    Ok(())
}

/// Returns whether the database was restored. The row then stays as it is, so that the next node to
/// start sees that too.
async fn renew_unless_restored(sql: &Sql<'_>, timeline: Option<u64>) -> Result<bool, Failure> {
    let is_restored = check(sql, timeline).await?;
    if !is_restored {
        renew(sql, timeline).await?;
    }
    Ok(is_restored)
}

fn was_restored(
    stored: &[u8],
    [xmin, database, started_ms]: [u64; 3],
    timeline: Option<u64>,
) -> bool {
    let numbers: Vec<u64> = String::from_utf8_lossy(stored)
        .split(' ')
        .filter_map(|word| word.parse().ok())
        .collect();

    // `muster store copy` empties the row.
    let [writer, old_database, old_timeline, written_ms] = numbers[..] else {
        return false;
    };

    let has_new_timeline =
        old_timeline != 0 && timeline.is_some_and(|timeline| timeline != old_timeline);
    (writer, old_database) != (xmin, database) || (has_new_timeline && started_ms > written_ms)
}

/// Renews the row while the node runs, so that the next start does not take a failover for a
/// restore.
pub async fn keep_current(pool: &Pool) -> StoreResult<()> {
    let timeline = Box::pin(timeline(pool)).await;
    if pool
        .write(
            |c| async move { Box::pin(renew_unless_restored(&Sql::Postgres(&c), timeline)).await },
        )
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
    use super::was_restored;

    #[test]
    fn a_dump_or_a_recovery_is_a_restore_but_a_restart_or_a_failover_is_not() {
        let stored = b"700 16384 1 5000";
        assert!(
            was_restored(stored, [800, 16384, 4000], Some(1)),
            "pg_restore"
        );
        assert!(
            was_restored(stored, [700, 16384, 6000], Some(2)),
            "point-in-time recovery"
        );

        assert!(
            !was_restored(stored, [700, 16384, 6000], Some(1)),
            "restart"
        );
        assert!(
            !was_restored(stored, [700, 16384, 4000], Some(2)),
            "failover"
        );

        assert!(
            !was_restored(stored, [700, 16384, 6000], None),
            "unknown timeline"
        );
        assert!(
            !was_restored(b"", [800, 16385, 6000], Some(2)),
            "store copy"
        );
    }
}
