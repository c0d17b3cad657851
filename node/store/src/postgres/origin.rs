//! Finds out what has happened to the database since a node last used it. PostgreSQL's own tools
//! for restores, failovers and upgrades do not notify Muster.
//!
//! Nodes keep rewriting the row `origin` in `meta` with facts that those operations change:
//!
//! | Operation | Transaction that wrote the row | Timeline | System identifier |
//! | --- | --- | --- | --- |
//! | Loading a dump, logical replication | changes | any | any |
//! | Failover, point-in-time recovery | stays | rises | stays |
//! | `pg_upgrade` | stays | starts at 1 | changes |
//!
//! The row has four numbers. The remaining facts are in a [`Lineage`], which is stored with the
//! record of the database's failovers. A *timeline* is PostgreSQL's number for one branch of the
//! database's history.
//!
//! These facts can only suggest a restore, not prove it. The nodes that kept running can show that
//! there was none, as [`super::history`] describes.

use serde::{Deserialize, Serialize};

use crate::sql::{Row, Sql, SqlFailure, values};

const DATABASE: &str = "(SELECT oid::bigint FROM pg_database WHERE datname = current_database())";
pub const NOW_MS: &str = "(extract(epoch FROM clock_timestamp()) * 1000)::bigint";

/// The row has this transaction id while a restore is suspected. No real transaction has this id,
/// so a starting node resets the open tasks.
const SUSPECTED_RESTORE: u64 = 0;

/// Reads the number of the WAL timeline. The result is null on Aurora, which has no WAL files.
const SELECT_TIMELINE: &str = "SELECT CASE WHEN to_regproc('aurora_version') IS NULL
    THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END";

/// Whether the server shows that it has recovered from a backup, and was not a standby. Every role
/// may evaluate this.
///
/// The condition is true in two cases:
///
/// * The server has a recovery target. PostgreSQL refuses to promote a standby that has not reached
///   its target, so a promoted standby has this setting only if it was restarted with it later.
/// * The server has replayed WAL since its start, is configured to read WAL from an archive, and
///   has never requested WAL from a primary.
const SHOWS_RECOVERY: &str = "(EXISTS (SELECT 1 FROM pg_settings WHERE setting <> '' AND name IN
        ('recovery_target', 'recovery_target_lsn', 'recovery_target_name', 'recovery_target_time', 'recovery_target_xid'))
    OR EXISTS (SELECT 1 FROM pg_settings WHERE setting <> '' AND name = 'restore_command')
        AND pg_last_wal_replay_lsn() IS NOT NULL AND pg_last_wal_receive_lsn() IS NULL)";

/// Identifies a database and its branch of history. A fact that the server hides is `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    system_id: Option<i64>,
    timeline: Option<u64>,
    database_oid: u64,
    /// The id of the table `meta`, which `pg_upgrade` preserves.
    table_oid: u64,
}

/// The value of the row `origin`.
#[derive(Clone, Copy)]
struct StoredOrigin {
    transaction_id: u64,
    database_oid: u64,
    timeline: Option<u64>,
    written_ms: u64,
}

/// The row `origin`, together with the current facts.
#[derive(Clone, Copy)]
pub struct Origin {
    /// `None` in a new store, and in a store that `muster store copy` has written.
    stored: Option<StoredOrigin>,
    row_xmin: u64,
    shows_recovery: bool,
    pub lineage: Lineage,
    /// The time on the database's clock.
    pub now_ms: u64,
}

/// What has happened to the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing that can lose a commit.
    None,
    /// A failover, or a recovery that left no evidence.
    NewTimeline,
    LooksRestored,
}

impl Origin {
    /// Locks the row until the transaction ends, and reads it.
    pub async fn lock(sql: &Sql<'_>) -> Result<Self, SqlFailure> {
        // Lock the row in a separate statement. If this has to wait for another node, the next
        // statement then sees that node's update.
        let create =
            "INSERT INTO meta (key, value) VALUES ('origin', '') ON CONFLICT (key) DO NOTHING";
        sql.execute(create, &[]).await?;
        sql.execute("SELECT 1 FROM meta WHERE key = 'origin' FOR UPDATE", &[])
            .await?;

        let timeline = number_if_allowed(sql, SELECT_TIMELINE).await?;
        let system_id = "SELECT system_identifier FROM pg_control_system()";
        let system_id = number_if_allowed(sql, system_id).await?;

        // A database that hides its timeline may reject the other WAL functions too.
        let shows_recovery = timeline.map_or("false", |_| SHOWS_RECOVERY);
        let query = format!(
            "SELECT value, xmin::text::bigint, {shows_recovery}, {DATABASE}, tableoid::bigint, {NOW_MS}
            FROM meta WHERE key = 'origin'"
        );
        let mut origin = sql.one(&query, &[], read_origin).await?;
        origin.lineage.timeline = timeline.map(i64::cast_unsigned);
        origin.lineage.system_id = system_id;
        Ok(origin)
    }

    /// Writes the current facts to the row.
    pub async fn renew(&self, sql: &Sql<'_>, is_restore_suspected: bool) -> Result<(), SqlFailure> {
        let transaction_id = if is_restore_suspected {
            SUSPECTED_RESTORE.to_string()
        } else {
            "txid_current() % 4294967296".to_owned()
        };
        let write = format!(
            "UPDATE meta SET value = convert_to(concat_ws(' ', {transaction_id}, {DATABASE}, ?1::bigint, {NOW_MS}), 'UTF8')
            WHERE key = 'origin'"
        );
        let timeline = self.lineage.timeline.unwrap_or(0);
        sql.execute(&write, &values![timeline]).await.map(drop)
    }

    /// Returns whether an earlier check has suspected a restore, and no node has run the recovery
    /// yet.
    pub fn is_restore_suspected(&self) -> bool {
        self.stored
            .is_some_and(|stored| stored.transaction_id == SUSPECTED_RESTORE)
    }

    /// Returns when a node last wrote the row, by the clock of the server that it used.
    pub fn written_ms(&self) -> u64 {
        self.stored.map_or(0, |stored| stored.written_ms)
    }

    /// Compares the row and the `recorded` lineage with the current facts.
    pub fn change_since(&self, recorded: Option<Lineage>) -> Change {
        let Some(stored) = self.stored else {
            return Change::None;
        };
        if stored.transaction_id != self.row_xmin && !self.is_restore_suspected() {
            return Change::LooksRestored;
        }

        let current = self.lineage;
        let has_lower_timeline = current.timeline.is_some() && current.timeline < stored.timeline;
        let is_upgraded = match recorded {
            Some(recorded) if recorded.system_id.is_some() && current.system_id.is_some() => {
                recorded.system_id != current.system_id && recorded.table_oid == current.table_oid
            }
            _ => has_lower_timeline,
        };
        if is_upgraded {
            return Change::None;
        }

        let has_new_timeline = are_known_to_differ(stored.timeline, current.timeline);
        if stored.database_oid != current.database_oid || (has_new_timeline && self.shows_recovery)
        {
            return Change::LooksRestored;
        }

        // The row and the lineage are stored separately, so the row may be renewed already.
        let has_new_lineage = recorded.is_some_and(|recorded| {
            are_known_to_differ(recorded.timeline, current.timeline)
                || are_known_to_differ(recorded.system_id, current.system_id)
        });
        if has_new_timeline || has_new_lineage {
            Change::NewTimeline
        } else {
            Change::None
        }
    }
}

fn are_known_to_differ<T: PartialEq>(earlier: Option<T>, current: Option<T>) -> bool {
    earlier.is_some() && current.is_some() && earlier != current
}

/// Runs a query that a hosted database may reject, and returns `None` if it does.
async fn number_if_allowed(sql: &Sql<'_>, query: &str) -> Result<Option<i64>, SqlFailure> {
    sql.execute_batch("SAVEPOINT optional_fact").await?;
    let (number, end) = match sql.one(query, &[], |row| row.take::<Option<i64>>()).await {
        Ok(number) => (number, "RELEASE optional_fact"),
        Err(failure) if failure.is_server_failure() => return Err(failure),
        Err(_) => (None, "ROLLBACK TO optional_fact; RELEASE optional_fact"),
    };
    sql.execute_batch(end).await?;
    Ok(number)
}

/// Returns whether the role can read the WAL timeline, which reveals a point-in-time restore. Do not
/// call this inside a transaction, because a refused query would abort that transaction.
pub(super) async fn shows_timeline(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    match sql
        .one(SELECT_TIMELINE, &[], |row| row.take::<Option<i64>>())
        .await
    {
        Ok(timeline) => Ok(timeline.is_some()),
        Err(failure) if failure.is_server_failure() => Err(failure),
        Err(_) => Ok(false),
    }
}

fn read_origin(row: &mut Row<'_>) -> Result<Origin, SqlFailure> {
    Ok(Origin {
        stored: parse(&row.take::<Vec<u8>>()?),
        row_xmin: row.take()?,
        shows_recovery: row.take()?,
        lineage: Lineage {
            database_oid: row.take()?,
            table_oid: row.take()?,
            ..Lineage::default()
        },
        now_ms: row.take()?,
    })
}

fn parse(value: &[u8]) -> Option<StoredOrigin> {
    let numbers: Vec<u64> = String::from_utf8_lossy(value)
        .split(' ')
        .filter_map(|word| word.parse().ok())
        .collect();
    let [transaction_id, database_oid, timeline, written_ms] = numbers[..] else {
        return None;
    };
    Some(StoredOrigin {
        transaction_id,
        database_oid,
        timeline: (timeline != 0).then_some(timeline),
        written_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::{Change, Lineage, Origin, parse};

    const RECORDED: Lineage = Lineage {
        system_id: Some(42),
        timeline: Some(2),
        database_oid: 16384,
        table_oid: 16400,
    };

    /// Transaction 700 wrote the row in database 16384, on timeline 2.
    fn unchanged() -> Origin {
        Origin {
            stored: parse(b"700 16384 2 5000"),
            row_xmin: 700,
            shows_recovery: false,
            lineage: RECORDED,
            now_ms: 6000,
        }
    }

    fn change_after(edit: impl FnOnce(&mut Origin)) -> Change {
        let mut origin = unchanged();
        edit(&mut origin);
        origin.change_since(Some(RECORDED))
    }

    #[test]
    fn a_loaded_dump_or_a_copy_from_a_template_looks_restored() {
        let loaded = change_after(|origin| origin.row_xmin = 800);
        assert_eq!(loaded, Change::LooksRestored);

        let copied = change_after(|origin| origin.lineage.database_oid = 17000);
        assert_eq!(copied, Change::LooksRestored);
    }

    #[test]
    fn a_new_timeline_looks_restored_only_with_signs_of_a_recovery() {
        for (shows_recovery, expected) in
            [(false, Change::NewTimeline), (true, Change::LooksRestored)]
        {
            let change = change_after(|origin| {
                origin.lineage.timeline = Some(3);
                origin.shows_recovery = shows_recovery;
            });
            assert_eq!(change, expected);
        }
    }

    #[test]
    fn a_restart_changes_nothing() {
        for timeline in [Some(2), None] {
            let change = change_after(|origin| {
                origin.lineage.timeline = timeline;
                origin.shows_recovery = true;
            });
            assert_eq!(change, Change::None);
        }
    }

    #[test]
    fn pg_upgrade_changes_nothing_even_if_it_renumbers_the_database() {
        let mut origin = unchanged();
        origin.lineage.system_id = Some(43);
        origin.lineage.timeline = Some(1);
        origin.lineage.database_oid = 16401;

        assert_eq!(origin.change_since(Some(RECORDED)), Change::None);
        assert_eq!(origin.change_since(None), Change::None);
    }

    #[test]
    fn a_failover_is_found_after_an_older_release_has_renewed_the_row() {
        let change = change_after(|origin| {
            origin.stored = parse(b"700 16384 3 5500");
            origin.lineage.timeline = Some(3);
            origin.shows_recovery = true;
        });
        assert_eq!(change, Change::NewTimeline);
    }

    #[test]
    fn a_suspected_restore_is_not_found_a_second_time() {
        let change = change_after(|origin| origin.stored = parse(b"0 16384 2 5000"));
        assert_eq!(change, Change::None);
    }

    #[test]
    fn a_copied_store_changes_nothing() {
        let change = change_after(|origin| {
            origin.stored = parse(b"");
            origin.lineage = Lineage::default();
        });
        assert_eq!(change, Change::None);
    }
}
