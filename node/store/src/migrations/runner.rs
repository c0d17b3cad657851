//! Applies the pending migrations. Each SQL migration and each batch of a rewrite is one
//! transaction, so a migration that was interrupted resumes where it stopped.
//!
//! In PostgreSQL, an advisory lock lets only one node migrate at a time. A migration waits only
//! briefly for a table lock, and is then retried. A long wait would block all other queries on the
//! table, because they queue behind the migration. A backup, for example, may lock a table for
//! hours.

use std::time::Duration;

use super::list::Action;
use super::older_nodes::{self, OlderNodeWatch};
use super::{Step, check_name_conflicts, node_roles, oldest_release, stored_version};
use crate::StoreError;
use crate::sql::pages::saturating_i64;
use crate::sql::{Dialect, Sql, SqlFailure, values};

/// Key of the advisory lock held while migrating: `muster` in ASCII.
const ADVISORY_LOCK_KEY: i64 = 0x6d_75_73_74_65_72;
/// The default lock timeout of a migration. If an autovacuum holds the lock that a migration needs,
/// PostgreSQL cancels the autovacuum after one second (`deadlock_timeout`). This timeout is a
/// little longer, so that the migration is still waiting by then.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '1500ms'";
/// The lock timeout of newer migrations. It is short, because other queries on the table queue
/// behind a waiting migration.
const SHORT_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '250ms'";
/// The last schema version whose PostgreSQL migration uses the longer [`LOCK_TIMEOUT`]. The
/// migrations up to this version lock many busy tables at once.
const LAST_BLOCKING_VERSION: usize = 47;
/// Begins a transaction without timeouts. With a timeout, a slow migration would be cancelled and
/// restarted forever. A node that waits for another node's slow migration would also keep timing
/// out.
const BEGIN_WITHOUT_TIMEOUTS: &str = "BEGIN; SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0;
    SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) IS NOT NULL";
/// The delay before a migration is retried after a lock timeout. It lets the queries that queued
/// behind the migration run.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// How often to check whether the older nodes have stopped.
const OLDER_NODES_INTERVAL: Duration = Duration::from_secs(1);
/// A rewrite logs its progress once in this many batches.
const BATCHES_PER_LOG_LINE: u64 = 50;

/// What one transaction has achieved.
enum Outcome {
    UpToDate,
    /// Nothing was changed. An older node may still be running, and last wrote at this time.
    OlderNodeWrote {
        at_ms: u64,
    },
    Rewrote {
        step: Step,
        rows: u64,
    },
    Applied(Step),
}

/// What the earlier transactions of a run have left for the next one.
#[derive(Default)]
struct RunState {
    has_checked_names: bool,
    /// Whether the last transaction failed because a table was locked.
    was_blocked: bool,
    /// The version of the step whose start was logged last.
    announced_version: usize,
    /// Whether the run began on an empty database, which has no progress worth logging.
    is_new_store: bool,
}

/// Applies those of `steps` that the database lacks.
pub(super) async fn run(sql: &Sql<'_>, steps: &[Step]) -> Result<(), SqlFailure> {
    let mut state = RunState::default();
    let mut older_nodes = OlderNodeWatch::default();
    let mut batches = 0_u64;

    loop {
        let outcome = match Box::pin(run_transaction(sql, steps, &mut state)).await {
            Err(failure) if failure.is_lock_conflict() => {
                if !state.was_blocked {
                    let problem = StoreError::from(failure);
                    tracing::warn!(%problem, "a migration is blocked, because another database session is using a table; \
                        retrying until the table is free");
                }
                state.was_blocked = true;
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            outcome => outcome?,
        };
        state.was_blocked = false;

        match outcome {
            Outcome::UpToDate => return Ok(()),
            Outcome::OlderNodeWrote { at_ms } => {
                older_nodes.observe(at_ms)?;
                tokio::time::sleep(OLDER_NODES_INTERVAL).await;
            }
            Outcome::Rewrote { step, rows } => {
                batches += 1;
                if batches.is_multiple_of(BATCHES_PER_LOG_LINE) {
                    tracing::info!(migration = step.migration.name, rows, "still migrating");
                }
            }
            Outcome::Applied(step) => tracing::info!(version = step.version, "store migrated"),
        }
    }
}

async fn run_transaction(
    sql: &Sql<'_>,
    steps: &[Step],
    state: &mut RunState,
) -> Result<Outcome, SqlFailure> {
    let (begin, afterwards) = match sql.dialect() {
        // Foreign keys are off because a migration may replace a table that other tables refer to.
        Dialect::Sqlite => (
            "PRAGMA foreign_keys = OFF; BEGIN IMMEDIATE",
            "; PRAGMA foreign_keys = ON",
        ),
        Dialect::Postgres => (BEGIN_WITHOUT_TIMEOUTS, ""),
    };
    sql.execute_batch(begin).await?;

    let outcome = advance(sql, steps, state).await;
    let end = if outcome.is_ok() {
        "COMMIT"
    } else {
        "ROLLBACK"
    };

    // SQLite rolls back by itself if the disk is full, so the first error is the one to report.
    let ended = sql.execute_batch(&format!("{end}{afterwards}")).await;
    outcome.and_then(|outcome| ended.map(|()| outcome))
}

/// Applies the next SQL migration, or the next batch of a rewrite.
async fn advance(
    sql: &Sql<'_>,
    steps: &[Step],
    state: &mut RunState,
) -> Result<Outcome, SqlFailure> {
    let is_postgres = sql.dialect() == Dialect::Postgres;
    let current = lock_and_read_version(sql).await?;
    let oldest = oldest_release::admit(sql, current, steps).await?;
    let Some(&step) = steps.get(current) else {
        return Ok(Outcome::UpToDate);
    };
    state.is_new_store |= current == 0;

    // Check for name conflicts only once, because the check covers all pending migrations.
    if is_postgres && !state.has_checked_names {
        check_name_conflicts(sql, steps, current).await?;
        state.has_checked_names = true;
    }

    // This comes before all pending migrations, so that a refusal leaves the store as it was.
    if let Some(last) = oldest_release::last_stopping_step(steps, current, oldest) {
        if is_postgres {
            if let Some(at_ms) = older_nodes::recent_write_ms(sql).await? {
                return Ok(Outcome::OlderNodeWrote { at_ms });
            }
            older_nodes::fence(sql, last.version).await?;
        }
        oldest_release::raise(sql, last).await?;
    }

    if !state.is_new_store && state.announced_version != step.version {
        announce(sql, step, steps.len()).await?;
        state.announced_version = step.version;
    }

    if is_postgres && current >= LAST_BLOCKING_VERSION {
        if state.was_blocked {
            interrupt_autovacuum(sql, step.sql()).await?;
        }
        sql.execute_batch(SHORT_LOCK_TIMEOUT).await?;
    }

    match step.action {
        Action::Sql(text) => sql.execute_batch(text).await?,
        Action::Rewrite(rewrite) => {
            if let Some(rows) = rewrite.run_batch(sql).await? {
                return Ok(Outcome::Rewrote { step, rows });
            }
        }
    }
    record_version(sql, step.version).await?;
    Ok(Outcome::Applied(step))
}

/// Logs that a migration begins, with the number of rows if it is a rewrite.
async fn announce(sql: &Sql<'_>, step: Step, newest_version: usize) -> Result<(), SqlFailure> {
    let total_rows = match step.action {
        Action::Sql(_) => None,
        Action::Rewrite(rewrite) => Some(rewrite.count_rows(sql).await?),
    };
    tracing::info!(
        migration = step.migration.name,
        total_rows,
        "migrating the store to version {} of {newest_version}",
        step.version
    );
    Ok(())
}

async fn record_version(sql: &Sql<'_>, version: usize) -> Result<(), SqlFailure> {
    if sql.dialect() == Dialect::Sqlite {
        let pragma = format!("PRAGMA user_version = {version}");
        return sql.execute_batch(&pragma).await;
    }

    let insert = "INSERT INTO muster_schema (version) VALUES (?1)";
    sql.execute(insert, &values![saturating_i64(version)])
        .await?;
    Box::pin(node_roles::grant_to_all(sql, version, &[])).await
}

/// Makes PostgreSQL cancel any autovacuum on the tables that a migration changes. To do so, this
/// locks the tables in a mode that conflicts with a vacuum, but not with reads or writes. Other
/// queries therefore keep running while this lock waits.
async fn interrupt_autovacuum(sql: &Sql<'_>, text: &str) -> Result<(), SqlFailure> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let named: Vec<&str> = words
        .windows(2)
        .filter(|pair| matches!(pair[0], "TABLE" | "ON" | "REFERENCES"))
        .map(|pair| pair[1])
        .collect();

    let existing = "SELECT oid::regclass::text FROM pg_class
        WHERE relkind = 'r' AND relname = ANY(string_to_array(?1, ',')) AND pg_table_is_visible(oid)";
    let tables: Vec<String> = sql
        .many(existing, &values![named.join(",").as_str()], |row| {
            row.take()
        })
        .await?;
    if tables.is_empty() {
        return Ok(());
    }

    sql.execute_batch(&format!(
        "LOCK TABLE {} IN SHARE UPDATE EXCLUSIVE MODE",
        tables.join(", ")
    ))
    .await
}

/// Begins a PostgreSQL transaction, during which no other node can change the schema.
pub async fn begin_locked(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    sql.execute_batch(BEGIN_WITHOUT_TIMEOUTS).await?;
    sql.lock(
        "SELECT pg_advisory_xact_lock(?1)",
        &values![ADVISORY_LOCK_KEY],
    )
    .await
}

/// Reads the schema version and locks out other migrations until the transaction ends.
async fn lock_and_read_version(sql: &Sql<'_>) -> Result<usize, SqlFailure> {
    if sql.dialect() == Dialect::Sqlite {
        return stored_version(sql).await;
    }

    sql.lock(
        "SELECT pg_advisory_xact_lock(?1)",
        &values![ADVISORY_LOCK_KEY],
    )
    .await?;
    sql.execute_batch(LOCK_TIMEOUT).await?;

    // Check whether the table exists before creating it, so that a role without the CREATE
    // privilege can use an existing schema.
    if sql
        .count("SELECT count(to_regclass('muster_schema'))", &[])
        .await?
        == 0
    {
        let make = "CREATE TABLE muster_schema (version bigint PRIMARY KEY, at timestamptz NOT NULL DEFAULT now())";
        sql.execute_batch(make).await?;
    }

    stored_version(sql).await
}
