//! Migrates the database. Migrations only go forward, and [`list`] has all of them.
//!
//! A database's *version* is the number of migrations that have been applied to it. Some migrations
//! apply to only one kind of database, so SQLite and PostgreSQL have different versions.
//!
//! Columns have the same names in both databases. Text and documents from agents are `TEXT` in
//! SQLite and `bytea` in PostgreSQL, whose text type cannot contain U+0000. Ids are `BLOB` and
//! `uuid`. Numbers and times are `INTEGER` and `bigint`.

pub mod filter_indexes;
mod list;
pub mod node_roles;
mod older_nodes;
mod oldest_release;
mod rewrites;
mod runner;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;

use rusqlite::{Connection, OptionalExtension};

use self::list::{ANALYTICS_MIGRATIONS, Action, Migration, STORE_MIGRATIONS};
pub use self::runner::begin_locked;
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{Dialect, Sql, SqlFailure, ready, values};
use crate::{StoreError, StoreResult};

/// A migration that applies to one kind of database.
#[derive(Clone, Copy)]
struct Step {
    /// The same for both databases, so it stays valid in a copy of the store.
    number: usize,
    /// The version of a database after this step.
    version: usize,
    migration: &'static Migration,
    action: Action,
}

impl Step {
    const fn sql(&self) -> &'static str {
        match self.action {
            Action::Sql(text) => text,
            Action::Rewrite(_) => "",
        }
    }
}

fn steps_of(migrations: &'static [Migration], dialect: Dialect) -> Vec<Step> {
    let mut steps = Vec::new();
    for (number, migration) in (1..).zip(migrations) {
        if let Some(action) = migration.action(dialect) {
            steps.push(Step {
                number,
                version: steps.len() + 1,
                migration,
                action,
            });
        }
    }
    steps
}

fn store_steps(dialect: Dialect) -> Vec<Step> {
    steps_of(STORE_MIGRATIONS, dialect)
}

/// Returns the version of a fully migrated database.
#[must_use]
pub fn newest_version(dialect: Dialect) -> usize {
    store_steps(dialect).len()
}

/// Counts how often `phrase` occurs in a database's migrations. This is used for checks at compile
/// time.
pub(crate) const fn occurrences(dialect: Dialect, phrase: &str) -> usize {
    let mut count = 0;
    let mut steps = STORE_MIGRATIONS;
    while let [step, later @ ..] = steps {
        if let Some(Action::Sql(text)) = step.action(dialect) {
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

/// Returns whether a pending migration stops older nodes, and the store still admits them.
pub async fn will_stop_older_nodes(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let steps = store_steps(sql.dialect());
    let current = stored_version(sql).await?;
    let oldest = oldest_release::admit(sql, current, &steps).await?;
    Ok(oldest_release::last_stopping_step(&steps, current, oldest).is_some())
}

/// Brings a store to the newest version.
///
/// # Errors
/// Fails if the database needs a newer release, is in use by a node that cannot run beside a
/// migration, or cannot be written.
pub async fn migrate(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    runner::run(sql, &store_steps(sql.dialect())).await
}

/// Like [`migrate`], but within the caller's PostgreSQL transaction, which will never be committed.
/// It writes nothing to a store that is up to date.
pub async fn migrate_uncommitted(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    let steps = store_steps(Dialect::Postgres);
    let current = check_copyable(sql).await?;
    let oldest = oldest_release::admit(sql, current, &steps).await?;
    if let Some(last) = oldest_release::last_stopping_step(&steps, current, oldest) {
        oldest_release::raise(sql, last).await?;
    }

    for step in &steps[current..] {
        match step.action {
            Action::Sql(text) => sql.execute_batch(text).await?,
            Action::Rewrite(rewrite) => while rewrite.run_batch(sql).await?.is_some() {},
        }
    }
    Ok(())
}

/// [`migrate`] for the embedded store.
pub fn migrate_sqlite(database: &SqliteConnection) -> StoreResult<()> {
    ready(migrate(&Sql::Sqlite(database)))
}

/// [`migrate`] for the embedded analytics database.
pub fn migrate_analytics(database: &SqliteConnection) -> StoreResult<()> {
    let sql = Sql::Sqlite(database);
    let steps = steps_of(ANALYTICS_MIGRATIONS, Dialect::Sqlite);
    // A newer schema is not an error here, because the main database determines whether this
    // release may run.
    let current = ready(stored_version(&sql))?;
    for step in steps.iter().skip(current) {
        let statements = format!(
            "BEGIN IMMEDIATE; {}; PRAGMA user_version = {}; COMMIT",
            step.sql(),
            step.version
        );
        ready(sql.execute_batch(&statements))?;
    }
    Ok(())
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

    let record: Option<Vec<u8>> = connection
        .query_row(oldest_release::READ_RECORD, [], |row| row.get(0))
        .optional()
        .map_err(sql_error)?;
    let is_newer = version > newest_version(Dialect::Sqlite);
    oldest_release::check_record(record.as_deref(), is_newer).map(drop)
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

/// Returns the names of the tables, sequences and indexes that these migrations create.
fn relations(steps: &[Step]) -> BTreeSet<&'static str> {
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

    steps
        .iter()
        .flat_map(|step| step.sql().lines())
        .filter_map(name)
        .collect()
}

/// Returns the names of all of Muster's tables, sequences and indexes in PostgreSQL, separated by
/// commas.
#[must_use]
pub fn postgres_relations() -> String {
    relations(&store_steps(Dialect::Postgres))
        .into_iter()
        .chain(["muster_schema"])
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns whether the PostgreSQL schema needs to be migrated from version `current`. Fails if it
/// cannot be migrated.
pub async fn check_postgres(sql: &Sql<'_>, current: usize) -> Result<bool, SqlFailure> {
    let steps = store_steps(Dialect::Postgres);
    oldest_release::admit(sql, current, &steps).await?;
    if current >= steps.len() {
        return Ok(false);
    }
    check_name_conflicts(sql, &steps, current).await?;
    Ok(true)
}

/// Fails if a pending migration needs a name that another application already uses in this schema.
async fn check_name_conflicts(
    sql: &Sql<'_>,
    steps: &[Step],
    current: usize,
) -> Result<(), SqlFailure> {
    let (applied, pending) = steps.split_at(current);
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

/// Returns the number of migrations that have been applied to the database.
pub async fn stored_version(sql: &Sql<'_>) -> Result<usize, SqlFailure> {
    let query = match sql.dialect() {
        Dialect::Sqlite => "PRAGMA user_version",
        Dialect::Postgres => "SELECT coalesce(max(version), 0) FROM muster_schema",
    };
    sql.one(query, &[], |row| row.take()).await
}
