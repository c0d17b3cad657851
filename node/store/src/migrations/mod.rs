//! Migrates the database schema. Migrations only go forward, and each runs in its own transaction.
//! One numbered list covers both SQLite and PostgreSQL.
//!
//! Columns have the same names in both databases. Text and documents from agents are `TEXT` in
//! SQLite and `bytea` in PostgreSQL, whose text type cannot contain U+0000. Ids are `BLOB` and
//! `uuid`. Numbers and times are `INTEGER` and `bigint`.
//!
//! In PostgreSQL, an advisory lock lets only one node migrate at a time. A migration waits only
//! briefly for a table lock, and is then retried. A long wait would block all other queries on the
//! table, because they queue behind the migration. A backup, for example, may lock a table for
//! hours.

pub mod drill;
pub mod filter_indexes;
pub mod node_roles;
pub mod rollback;

use std::collections::BTreeSet;
use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, OptionalExtension};

use crate::sql::pages::saturating_i64;
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{Dialect, Sql, SqlFailure, ready, values};

/// The SQL of one migration for each database. It is `None` if the migration does not apply to that
/// database.
pub struct Migration {
    sqlite: Option<&'static str>,
    postgres: Option<&'static str>,
}

impl Migration {
    const fn text(&self, dialect: Dialect) -> Option<&'static str> {
        match dialect {
            Dialect::Sqlite => self.sqlite,
            Dialect::Postgres => self.postgres,
        }
    }
}

macro_rules! text {
    ($name:literal, $dialect:literal) => {
        Some(include_str!(concat!("./", $name, ".", $dialect, ".sql")))
    };
}

macro_rules! step {
    ($name:literal) => {
        Migration {
            sqlite: text!($name, "sqlite"),
            postgres: text!($name, "postgres"),
        }
    };
    ($name:literal, sqlite) => {
        Migration {
            sqlite: text!($name, "sqlite"),
            postgres: None,
        }
    };
    ($name:literal, postgres) => {
        Migration {
            sqlite: None,
            postgres: text!($name, "postgres"),
        }
    };
}

/// The store's migrations. A database's version is the number of migrations that have been applied
/// to it.
const STORE_MIGRATIONS: &[Migration] = &[
    step!("01_initial"),
    step!("02_chunk_journal", sqlite),
    step!("03_revocations", sqlite),
    step!("04_stopped_agents"),
    step!("05_ledger"),
    step!("06_negotiations"),
    step!("07_messages"),
    step!("08_task_channel"),
    step!("09_idempotency"),
    step!("10_webhooks"),
    step!("11_teams"),
    step!("12_handoffs"),
    step!("13_lists"),
    step!("14_queues"),
    step!("15_makers"),
    step!("16_clocks", postgres),
    step!("17_stream_tickets"),
    step!("18_audiences"),
    step!("19_stalls"),
    step!("20_team_terms"),
    step!("21_capabilities"),
    step!("22_ended_stream_tickets"),
    step!("23_heard_streams"),
    step!("24_heard"),
    step!("25_user_columns", sqlite),
    step!("26_apps"),
    step!("27_app_history"),
    step!("28_interventions"),
    step!("29_app_agents"),
    step!("30_hosted"),
    step!("31_work"),
    step!("32_access"),
    step!("33_row_counts"),
    step!("34_channel_positions"),
    step!("35_large_rows", sqlite),
    step!("36_pending_outcomes"),
    step!("37_work_indexes", postgres),
    step!("38_node_formats", postgres),
    step!("39_conversations"),
    step!("40_turn_messages"),
    step!("41_erasure"),
    step!("42_packed_streams"),
    step!("43_reasons"),
    step!("44_steps"),
    step!("45_chunk_checksums"),
    step!("46_conversation_versions"),
    step!("47_turn_states"),
    step!("48_rules"),
    step!("49_events"),
    step!("50_schedules"),
    step!("51_files"),
    step!("52_retry_chains"),
    step!("53_answer_times"),
    step!("54_allowance_versions"),
    step!("55_transfer_receipts"),
    step!("56_paid_work"),
    step!("57_handlers"),
    step!("58_cleanups"),
    step!("59_members", postgres),
    step!("60_undos"),
    step!("61_owners"),
    step!("62_agreement_lifetimes"),
    step!("63_agreement_withdrawals"),
    step!("64_capability_prices"),
    step!("65_price_changes"),
    step!("66_staff_tokens"),
    step!("67_lost_deliveries"),
    step!("68_class_projects"),
    step!("69_failing_schedules"),
    step!("70_file_holds"),
    step!("71_app_losses"),
];

/// Migrations of the embedded analytics database, which is a separate file.
const ANALYTICS_MIGRATIONS: &[Migration] =
    &[step!("figures_01", sqlite), step!("figures_02", sqlite)];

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

fn all_migrations() -> impl Iterator<Item = &'static Migration> {
    STORE_MIGRATIONS.iter().chain(drill::test_migration())
}

/// Returns the SQL of the migrations that apply to a dialect.
fn migration_sql(dialect: Dialect) -> Vec<&'static str> {
    all_migrations()
        .filter_map(|step| step.text(dialect))
        .collect()
}

/// Returns the version of a fully migrated database.
#[must_use]
pub fn newest_version(dialect: Dialect) -> usize {
    migration_sql(dialect).len()
}

/// Counts how often `phrase` occurs in a database's migrations. This is used for checks at compile
/// time.
pub(crate) const fn occurrences(dialect: Dialect, phrase: &str) -> usize {
    let mut count = 0;
    let mut steps = STORE_MIGRATIONS;
    while let [step, later @ ..] = steps {
        if let Some(text) = step.text(dialect) {
            count += occurrences_in(text.as_bytes(), phrase.as_bytes());
        }
        steps = later;
    }
    count
}

const fn occurrences_in(mut text: &[u8], phrase: &[u8]) -> usize {
    let mut count = 0;
    let mut matched = 0;
    while let [byte, rest @ ..] = text {
        matched = if *byte == phrase[matched] {
            matched + 1
        } else {
            0
        };
        if matched == phrase.len() {
            count += 1;
            matched = 0;
        }
        text = rest;
    }

    count
}

/// Brings a store to the newest version.
///
/// # Errors
/// Fails if the database needs a newer release, or cannot be written.
pub async fn migrate(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    run(sql, &migration_sql(sql.dialect())).await
}

/// Like [`migrate`], but within the caller's PostgreSQL transaction. It writes nothing to a store
/// that is up to date.
pub async fn migrate_uncommitted(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    let migrations = migration_sql(Dialect::Postgres);
    let current = check_copyable(sql).await?;
    for text in &migrations[current..] {
        sql.execute_batch(text).await?;
    }
    Ok(())
}

/// [`migrate`] for the embedded store.
pub fn migrate_sqlite(database: &SqliteConnection) -> StoreResult<()> {
    ready(migrate(&Sql::Sqlite(database)))
}

/// Runs an embedded database's migrations with [`skip_table_checks`], so that the node starts
/// quickly.
pub fn without_table_checks(
    database: &mut SqliteConnection,
    apply: fn(&SqliteConnection) -> StoreResult<()>,
) -> StoreResult<()> {
    database
        .get_mut()
        .authorizer(Some(skip_table_checks))
        .map_err(sql_error)?;
    let migrated = apply(database);
    database
        .get_mut()
        .authorizer(None::<fn(AuthContext<'_>) -> Authorization>)
        .map_err(sql_error)?;
    migrated
}

/// After adding a column to a STRICT table, SQLite checks all its rows, which takes over a second
/// for each million rows. The columns that migrations add are valid for every existing row, so this
/// authorizer skips the check.
fn skip_table_checks(context: AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Pragma {
            pragma_name: "quick_check",
            ..
        } => Authorization::Ignore,
        _ => Authorization::Allow,
    }
}

/// [`migrate`] for the embedded analytics database.
pub fn migrate_analytics(database: &SqliteConnection) -> StoreResult<()> {
    let sql = Sql::Sqlite(database);
    let migrations: Vec<_> = ANALYTICS_MIGRATIONS
        .iter()
        .filter_map(|step| step.sqlite)
        .collect();
    // A newer schema is not an error here, because the main database determines whether this
    // release may run.
    if ready(stored_version(&sql))? > migrations.len() {
        return Ok(());
    }
    ready(run(&sql, &migrations))
}

/// Fails if the database is not an embedded store, or needs a newer release.
pub fn check(connection: &Connection) -> StoreResult<()> {
    let version: usize = connection
        .pragma_query_value(None, "user_version", |row| row.get(0))
        .map_err(sql_error)?;
    let tables_query =
        "SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name IN ('agents', 'meta')";
    let tables: i64 = connection
        .query_row(tables_query, [], |row| row.get(0))
        .map_err(sql_error)?;
    if version == 0 || tables < 2 {
        return Err(StoreError::Unavailable(
            "the database does not contain Muster's tables".into(),
        ));
    }

    if version <= newest_version(Dialect::Sqlite) {
        return Ok(());
    }

    let record: Option<Vec<u8>> = connection
        .query_row(rollback::READ_RECORD, [], |row| row.get(0))
        .optional()
        .map_err(sql_error)?;
    rollback::check_record(record.as_deref()).map(drop)
}

/// Returns the store's schema version. Fails if the schema is newer than this program, because a
/// copy would then leave out the unknown tables and columns.
pub async fn check_copyable(sql: &Sql<'_>) -> Result<usize, SqlFailure> {
    let current = stored_version(sql).await?;
    let newest = newest_version(sql.dialect());
    if current <= newest {
        return Ok(current);
    }
    let problem = format!(
        "the database has version {current}, but this program supports only versions up to {newest}. \
         Use a newer release of Muster"
    );
    Err(StoreError::Unavailable(problem).into())
}

/// Returns the error of a node that finds an older schema and may not migrate it.
#[must_use]
pub fn outdated_error(dialect: Dialect, version: usize) -> StoreError {
    StoreError::Unavailable(format!(
        "the store has schema version {version}, but this release needs version {}, and `store.migrate` is \
         off. Run this release's `muster migrate`",
        newest_version(dialect)
    ))
}

/// Applies all pending migrations.
async fn run(sql: &Sql<'_>, migrations: &[&'static str]) -> Result<(), SqlFailure> {
    let mut is_waiting = false;
    let mut is_first = true;
    loop {
        match run_next(sql, migrations, is_first, is_waiting).await {
            Ok(true) => {
                is_waiting = false;
                is_first = false;
            }
            Ok(false) => return Ok(()),
            Err(failure) if failure.is_lock_conflict() => {
                if !is_waiting {
                    let problem = StoreError::from(failure);
                    tracing::warn!(%problem, "a migration is blocked, because another database session is using a table; \
                        retrying until the table is free");
                }
                is_waiting = true;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Applies the next pending migration. Returns whether there was one.
async fn run_next(
    sql: &Sql<'_>,
    migrations: &[&'static str],
    is_first: bool,
    is_retry: bool,
) -> Result<bool, SqlFailure> {
    let (begin, afterwards) = match sql.dialect() {
        // Foreign keys are off because a migration may replace a table that other tables refer to.
        Dialect::Sqlite => (
            "PRAGMA foreign_keys = OFF; BEGIN IMMEDIATE",
            "; PRAGMA foreign_keys = ON",
        ),
        Dialect::Postgres => (BEGIN_WITHOUT_TIMEOUTS, ""),
    };
    sql.execute_batch(begin).await?;

    let migrated = run_locked(sql, migrations, is_first, is_retry).await;
    let end = if migrated.is_ok() {
        "COMMIT"
    } else {
        "ROLLBACK"
    };

    sql.execute_batch(&format!("{end}{afterwards}")).await?;
    if let Ok(Some(version)) = migrated {
        tracing::info!(version, "store migrated");
    }
    Ok(migrated?.is_some())
}

async fn run_locked(
    sql: &Sql<'_>,
    migrations: &[&'static str],
    is_first: bool,
    is_retry: bool,
) -> Result<Option<usize>, SqlFailure> {
    let current = lock_and_read_version(sql).await?;
    if current > migrations.len() {
        rollback::check(sql).await?;
    }

    let Some(text) = migrations.get(current) else {
        return Ok(None);
    };

    // Check for name conflicts only once, because the check covers all pending migrations.
    if is_first && sql.dialect() == Dialect::Postgres {
        check_name_conflicts(sql, migrations, current).await?;
    }

    if sql.dialect() == Dialect::Postgres && current >= LAST_BLOCKING_VERSION {
        if is_retry {
            interrupt_autovacuum(sql, text).await?;
        }
        sql.execute_batch(SHORT_LOCK_TIMEOUT).await?;
    }

    sql.execute_batch(text).await?;
    let new_version = current + 1;
    match sql.dialect() {
        Dialect::Sqlite => {
            sql.execute_batch(&format!("PRAGMA user_version = {new_version}"))
                .await?
        }
        Dialect::Postgres => {
            sql.execute(
                "INSERT INTO muster_schema (version) VALUES (?1)",
                &values![saturating_i64(new_version)],
            )
            .await?;
            Box::pin(node_roles::grant_to_all(sql, new_version, &[])).await?;
        }
    }

    Ok(Some(new_version))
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

/// Returns the names of the tables, sequences and indexes that these migrations create.
fn relations(migrations: &[&'static str]) -> BTreeSet<&'static str> {
    let name = |line: &'static str| {
        let rest = [
            "CREATE TABLE ",
            "CREATE SEQUENCE ",
            "CREATE INDEX ",
            "CREATE UNIQUE INDEX ",
        ]
        .iter()
        .find_map(|start| line.strip_prefix(start))?;
        rest.split([' ', ';', '(']).next()
    };

    migrations
        .iter()
        .flat_map(|text| text.lines())
        .filter_map(name)
        .collect()
}

/// Returns the names of all of Muster's tables, sequences and indexes in PostgreSQL, separated by
/// commas.
#[must_use]
pub fn postgres_relations() -> String {
    relations(&migration_sql(Dialect::Postgres))
        .into_iter()
        .chain(["muster_schema"])
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns whether the PostgreSQL schema needs to be migrated from version `current`. Fails if it
/// cannot be migrated.
pub async fn check_postgres(sql: &Sql<'_>, current: usize) -> Result<bool, SqlFailure> {
    let migrations = migration_sql(Dialect::Postgres);
    if current > migrations.len() {
        return rollback::check(sql).await.map(|_| false);
    }
    check_name_conflicts(sql, &migrations, current)
        .await
        .map(|()| current < migrations.len())
}

/// Fails if a pending migration needs a name that another application already uses in this schema.
async fn check_name_conflicts(
    sql: &Sql<'_>,
    migrations: &[&'static str],
    current: usize,
) -> Result<(), SqlFailure> {
    let (applied, pending) = migrations.split_at(current);
    let needed: Vec<_> = relations(pending)
        .difference(&relations(applied))
        .copied()
        .collect();
    let taken = "SELECT name::text FROM (SELECT relname, relnamespace FROM pg_class UNION SELECT typname, typnamespace FROM pg_type)
        AS named (name, namespace) WHERE namespace = to_regnamespace(quote_ident(current_schema()))
        AND name = ANY(string_to_array(?1, ',')) ORDER BY 1";
    let taken: Vec<String> = sql
        .many(taken, &values![needed.join(",").as_str()], |row| row.take())
        .await?;
    if taken.is_empty() {
        return Ok(());
    }

    let advice = if current == 0 {
        "Set store.schema, for example to muster, to use a separate schema"
    } else {
        "Move the existing objects to another schema"
    };
    let problem = format!(
        "the schema already has {}, and Muster needs to create objects with the same names. {advice}",
        taken.join(", ")
    );
    Err(StoreError::Unavailable(problem).into())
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

/// Returns the number of migrations that have been applied to the database.
pub async fn stored_version(sql: &Sql<'_>) -> Result<usize, SqlFailure> {
    let query = match sql.dialect() {
        Dialect::Sqlite => "PRAGMA user_version",
        Dialect::Postgres => "SELECT coalesce(max(version), 0) FROM muster_schema",
    };
    sql.one(query, &[], |row| row.take()).await
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Brings a database to the newest of all steps and one more.
    pub async fn migrate_beyond(sql: &Sql<'_>, next: &'static str) -> Result<(), SqlFailure> {
        let mut texts = migration_sql(sql.dialect());
        texts.push(next);
        run(sql, &texts).await
    }

    fn in_memory() -> SqliteConnection {
        SqliteConnection::new(Connection::open_in_memory().unwrap())
    }

    #[test]
    fn migrating_twice_changes_nothing_and_a_newer_database_without_a_record_is_refused() {
        let database = in_memory();
        migrate_sqlite(&database).unwrap();
        migrate_sqlite(&database).unwrap();
        database
            .lock()
            .pragma_update(None, "user_version", newest_version(Dialect::Sqlite) + 1)
            .unwrap();
        let error = migrate_sqlite(&database).unwrap_err();
        assert!(error.to_string().contains("Use a newer release"), "{error}");
    }

    #[test]
    fn adding_a_column_reads_no_rows() {
        let mut database = in_memory();
        // Reading this row would fail the migration.
        let invalid =
            "CREATE TABLE t (a INTEGER CHECK (a > 0)) STRICT; PRAGMA ignore_check_constraints = ON;
            INSERT INTO t VALUES (0); PRAGMA ignore_check_constraints = OFF";
        database.lock().execute_batch(invalid).unwrap();
        without_table_checks(&mut database, |database| {
            ready(run(
                &Sql::Sqlite(database),
                &["ALTER TABLE t ADD COLUMN b TEXT"],
            ))
        })
        .unwrap();

        assert!(
            database
                .lock()
                .execute_batch("ALTER TABLE t ADD COLUMN c TEXT")
                .is_err()
        );
    }

    #[test]
    fn what_was_released_has_the_versions_it_had() {
        let released = |dialect, version: usize, table: &str| {
            let texts = migration_sql(dialect);
            assert!(texts[version - 1].contains(table), "{dialect:?} {version}");
        };
        released(Dialect::Sqlite, 14, "deliveries_by_part");
        released(Dialect::Postgres, 12, "deliveries_by_part");
        released(Dialect::Sqlite, 30, "work_groups_by_use");
        released(Dialect::Postgres, 28, "work_groups_by_use");

        // `tables::agents::outcomes` names this one.
        released(Dialect::Postgres, 32, "CREATE TABLE pending_outcomes");
        released(
            Dialect::Postgres,
            crate::logs::SEGMENTS_FORMAT,
            "CREATE TABLE stream_journals",
        );

        // `tables::rules::allowances` names this one.
        released(Dialect::Postgres, 50, "CREATE TABLE allowance_versions");

        // `postgres::clocks` names this one.
        released(Dialect::Postgres, 51, "CREATE TABLE transfer_receipts");
        released(Dialect::Postgres, 52, "CREATE TABLE paid_budgets");

        // These are the formats of the release 80a154e.
        released(Dialect::Sqlite, 55, "CREATE TABLE cleanups");
        released(Dialect::Postgres, 54, "CREATE TABLE cleanups");

        // `postgres::members` names this one.
        released(Dialect::Postgres, 55, "CREATE TABLE cluster_members");

        // `postgres::clocks` names this one.
        released(Dialect::Postgres, 62, "CREATE TABLE staff_tokens");
    }

    #[test]
    fn tables_that_are_replaced_keep_their_columns_indexes_triggers_and_references() {
        let database = in_memory();
        let all = migration_sql(Dialect::Sqlite);
        let step = all
            .iter()
            .position(|text| text.contains("new_tasks"))
            .unwrap();

        let shape = "SELECT type || name FROM sqlite_schema WHERE sql IS NOT NULL
            UNION SELECT t.name || c.name || c.type || c.\"notnull\" || coalesce(c.dflt_value, '')
                FROM sqlite_schema t, pragma_table_info(t.name) c
            UNION SELECT t.name || k.\"from\" || k.\"table\" FROM sqlite_schema t, pragma_foreign_key_list(t.name) k
            UNION SELECT 'checked' || foreign_keys FROM pragma_foreign_keys";
        let shape_at = |version: usize| -> Vec<String> {
            let sql = Sql::Sqlite(&database);
            ready(run(&sql, &all[..version])).unwrap();
            ready(sql.many(shape, &[], |row| row.take())).unwrap()
        };
        let before = shape_at(step);
        assert!(before.contains(&"checked1".into()));
        assert_eq!(shape_at(step + 1), before);
    }

    #[test]
    fn hirings_of_before_have_the_state_of_their_task() {
        let database = in_memory();
        let all = migration_sql(Dialect::Sqlite);
        ready(run(&Sql::Sqlite(&database), &all[..12])).unwrap();
        let rows = "PRAGMA foreign_keys = OFF;
            INSERT INTO tasks (id, status, client, provider, capability, input, hiring, created_at, updated_at)
            VALUES (zeroblob(16), 'failed', x'01', x'02', 'code', '{}', x'03', 1, 1);
            INSERT INTO hirings (id, client, agent, agent_did, task, created_at, updated_at)
            VALUES (x'03', x'01', x'02', 'did', zeroblob(16), 1, 1);";
        database.lock().execute_batch(rows).unwrap();
        migrate_sqlite(&database).unwrap();

        let status = || -> String {
            database
                .lock()
                .query_row("SELECT status FROM hirings", [], |row| row.get(0))
                .unwrap()
        };
        assert_eq!(status(), "failed");
        database
            .lock()
            .execute("UPDATE tasks SET status = 'cancelled'", [])
            .unwrap();
        assert_eq!(status(), "cancelled", "whoever changes the task");
    }
}
