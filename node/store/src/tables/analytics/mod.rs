//! Stores the analytics counters, summed across all nodes.
//!
//! The table `figures` has a row of counters for each agent, time interval and capability. Its
//! column `span` holds the interval's length in minutes, and `at` holds its start. The table
//! `loads` holds each node's latest load.
//!
//! Analytics use their own connections and do not wait for fsync, so they never delay the rest of
//! the store. A power cut may lose the latest counts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use muster_actors::ports::store::figures::{CAPABILITIES_MAX, Entry, LOAD_COUNTS_MS, OTHER, Query};
use muster_actors::ports::store::{FigureStore, StoreResult};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::{Figures, Interval, everybody};
use smol_str::SmolStr;

use crate::sql::postgres::pool::{Connection, Pool};
use crate::sql::{
    Execution, Failure, Row, Sql, Statements, Transaction, Typed, Value, transaction, values,
};
use crate::sqlite::FiguresDatabase;

const DAY_MS: i64 = 86_400_000;

/// The primary key of a row of counters. All nodes write rows in the order of this key, to avoid
/// deadlocks.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CounterKey {
    agent: AgentId,
    interval_minutes: i64,
    interval_start: Timestamp,
    capability: String,
}

/// Returns an interval's length in minutes, which is the value of the column `span`.
const fn span(interval: Interval) -> i64 {
    interval.ms() / 60_000
}

/// Adds up the entries into one increment for each row. `known_capabilities` holds the capabilities
/// that each agent already has rows for on each day. Once an agent has reached
/// [`CAPABILITIES_MAX`], further capabilities are counted as [`OTHER`].
fn spread(
    entries: &[Entry],
    mut known_capabilities: HashMap<(AgentId, Timestamp), BTreeSet<String>>,
) -> BTreeMap<CounterKey, Figures> {
    let mut rows = BTreeMap::<CounterKey, Figures>::new();
    for entry in entries {
        let capabilities = known_capabilities
            .entry((entry.agent, Interval::Day.floor(entry.minute)))
            .or_default();
        let is_known = capabilities.contains(entry.capability.as_str());
        let fits = entry.capability.is_empty() || is_known || capabilities.len() < CAPABILITIES_MAX;
        let capability = if fits {
            entry.capability.as_str()
        } else {
            OTHER
        };

        capabilities.insert(capability.to_owned());
        for interval in Interval::ALL {
            let key = CounterKey {
                agent: entry.agent,
                interval_minutes: span(*interval),
                interval_start: interval.floor(entry.minute),
                capability: capability.to_owned(),
            };
            rows.entry(key).or_default().add(&entry.figures);
        }
    }

    rows
}

/// Formats each counter column by replacing `{}` in `template` with the column's name, and joins
/// the results with commas.
fn columns(template: &str) -> String {
    let columns: Vec<String> = Figures::NAMES
        .iter()
        .map(|name| template.replace("{}", name))
        .collect();
    columns.join(", ")
}

/// Adds the entries to the stored counters.
pub async fn add(sql: &Sql<'_>, entries: &[Entry]) -> Result<(), Failure> {
    let days: BTreeSet<_> = entries
        .iter()
        .map(|entry| (entry.agent, Interval::Day.floor(entry.minute)))
        .collect();
    let list = "SELECT agent, at, capability FROM figures WHERE agent = ANY(?1) AND span = ?2 AND at = ANY(?3)";
    let agents = Value::ids(days.iter().map(|(agent, _)| *agent));
    let times: BTreeSet<i64> = days.iter().map(|(_, day)| day.unix_ms()).collect();
    let values = [
        agents,
        span(Interval::Day).into(),
        Value::Ints(times.into_iter().collect()),
    ];

    let read = |row: &mut Row<'_>| Ok(((row.take()?, row.take()?), row.take::<String>()?));
    let mut known_capabilities: HashMap<_, BTreeSet<String>> = HashMap::new();
    for (day, capability) in sql.many(list, &values, read).await? {
        known_capabilities
            .entry(day)
            .or_default()
            .insert(capability);
    }

    let mut rows = Vec::new();
    for (key, counters) in spread(entries, known_capabilities) {
        let mut row = Vec::from(values![
            key.agent,
            key.interval_minutes,
            key.interval_start,
            key.capability
        ]);
        row.extend(counters.values().into_iter().map(Value::from));
        rows.push(row);
    }

    let placeholders = (5..5 + Figures::NAMES.len()).map(|number| format!("?{number}"));
    let insert = format!(
        "INSERT INTO figures (agent, span, at, capability, {}) VALUES (?1, ?2, ?3, ?4, {})
         ON CONFLICT (agent, span, at, capability) DO UPDATE SET {}",
        columns("{}"),
        placeholders.collect::<Vec<_>>().join(", "),
        columns("{} = figures.{} + excluded.{}"),
    );

    sql.each(&insert, &rows).await?;
    Ok(())
}

fn read_figures(row: &mut Row<'_>) -> Result<Figures, Failure> {
    let values = Figures::NAMES
        .iter()
        .map(|_| Ok(u64::try_from(row.take::<i64>()?).unwrap_or(0)));
    Ok(Figures::from_values(
        values.collect::<Result<Vec<u64>, Failure>>()?,
    ))
}

/// Sums the matching rows, grouped by `group_column`.
pub async fn sums<T: Send + for<'r> crate::sql::Column<'r>>(
    sql: &Sql<'_>,
    group_column: &str,
    query: &Query,
) -> Result<Vec<(T, Figures)>, Failure> {
    let statement = format!(
        "SELECT {group_column}, {} FROM figures WHERE agent = ANY(?1) AND span = ?2 AND at >= ?3 GROUP BY {group_column} ORDER BY {group_column}",
        columns("sum({})::bigint")
    );
    let values = [
        Value::ids(query.agents.iter().copied()),
        span(query.interval).into(),
        query.from.into(),
    ];
    sql.many(&statement, &values, |row| {
        Ok((row.take()?, read_figures(row)?))
    })
    .await
}

/// Returns the sums of each agent, in the order of the agents' ids.
pub async fn by_agent(
    sql: &Sql<'_>,
    interval: Interval,
    since: Timestamp,
    after: Option<AgentId>,
    limit: usize,
) -> Result<Vec<(AgentId, Figures)>, Failure> {
    let statement = format!(
        "SELECT agent, {} FROM figures WHERE span = ?1 AND at >= ?2 AND agent <> ?3 AND agent > ?4
         GROUP BY agent ORDER BY agent LIMIT ?5",
        columns("sum({})::bigint")
    );

    // The all-zero id sorts before every real agent.
    let after = after.unwrap_or(AgentId::from_bytes([0; 16]));
    let values = values![span(interval), since, everybody(), after, limit];
    sql.many(&statement, &values, |row| {
        Ok((row.take()?, read_figures(row)?))
    })
    .await
}

/// Deletes expired rows.
pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, Failure> {
    let mut deleted = 0;
    for &interval in Interval::ALL {
        let Some(retention_ms) = interval.kept_ms() else {
            continue;
        };

        // Concurrent purges skip each other's rows.
        let purge = "DELETE FROM figures WHERE (agent, span, at, capability) IN (
            SELECT agent, span, at, capability FROM figures WHERE span = ?1 AND at < ?2 LIMIT ?3 FOR UPDATE SKIP LOCKED)";
        deleted += sql
            .execute(
                purge,
                &values![span(interval), now.plus_ms(-retention_ms), rows_max],
            )
            .await?;
    }

    sql.execute(
        "DELETE FROM loads WHERE at < ?1",
        &values![now.plus_ms(-DAY_MS)],
    )
    .await?;
    Ok(deleted)
}

/// Moves the server-wide counters of these capabilities to [`OTHER`], so that their names are no
/// longer stored.
async fn merge_into_other(sql: &Sql<'_>, capabilities: &[SmolStr]) -> Result<(), Failure> {
    let names = capabilities
        .iter()
        .map(SmolStr::as_str)
        .filter(|name| !["", OTHER].contains(name));
    let values = values![everybody(), Value::Texts(names.collect())];

    let rows = "figures WHERE agent = ?1 AND capability = ANY(?2)";
    sql.lock(
        &format!("SELECT 1 FROM {rows} ORDER BY span, at, capability FOR UPDATE"),
        &values,
    )
    .await?;

    let merge = format!(
        "INSERT INTO figures (agent, span, at, capability, {}) SELECT agent, span, at, '{OTHER}', {} FROM {rows} GROUP BY agent, span, at
         ON CONFLICT (agent, span, at, capability) DO UPDATE SET {}",
        columns("{}"),
        columns("sum({})"),
        columns("{} = figures.{} + excluded.{}"),
    );
    sql.execute(&merge, &values).await?;
    sql.execute(&format!("DELETE FROM {rows}"), &values)
        .await
        .map(drop)
}

/// Records this node's load and returns the loads of all nodes.
pub async fn share_load(
    sql: &Sql<'_>,
    node: &str,
    load: f64,
    now: Timestamp,
) -> Result<Vec<f64>, Failure> {
    let upsert = "INSERT INTO loads (node, load, at) VALUES (?1, ?2, ?3)
        ON CONFLICT (node) DO UPDATE SET load = excluded.load, at = excluded.at";
    sql.execute(upsert, &values![node, load, now]).await?;
    sql.many(
        "SELECT load FROM loads WHERE at >= ?1",
        &values![now.plus_ms(-LOAD_COUNTS_MS)],
        |row| row.take(),
    )
    .await
}

/// A node's analytics store.
pub struct SqlFigures {
    database: Database,
}

enum Database {
    Embedded(FiguresDatabase),
    Postgres(Arc<Pool>),
}

impl SqlFigures {
    /// Opens the analytics database in the folder of the embedded store. The folder must exist and
    /// be locked. Fails if the database is not writable or its schema is too new.
    pub fn embedded(folder: &Path) -> StoreResult<Self> {
        Ok(Self {
            database: Database::Embedded(FiguresDatabase::open(folder)?),
        })
    }

    /// Stores the analytics in the main PostgreSQL database, through a separate connection pool.
    pub(crate) const fn postgres(pool: Arc<Pool>) -> Self {
        Self {
            database: Database::Postgres(pool),
        }
    }

    fn read<T>(&self, transaction: Transaction<T>) -> Typed<'_, T> {
        Typed::new(match &self.database {
            Database::Embedded(database) => database.read(transaction.statements),
            Database::Postgres(pool) => crate::postgres::read(pool, transaction.statements),
        })
    }

    fn write<T>(&self, transaction: Transaction<T>) -> Typed<'_, T> {
        Typed::new(self.write_unsynced(transaction.statements))
    }

    fn write_unsynced(&self, statements: Statements) -> Execution<'_> {
        match &self.database {
            Database::Embedded(database) => Box::pin(database.write(statements)),
            Database::Postgres(pool) => Box::pin(async move {
                let statements = &statements;
                let unsynced = |connection: Connection| async move {
                    connection
                        .batch("SET LOCAL synchronous_commit = off")
                        .await?;
                    statements.run(&Sql::Postgres(&connection)).await
                };
                pool.write(unsynced).await
            }),
        }
    }
}

#[async_trait]
impl FigureStore for SqlFigures {
    async fn add_figures(&self, entries: Vec<Entry>) -> StoreResult<()> {
        self.write(transaction!(|sql| add(sql, &entries).await))
            .await
    }

    async fn figures_by_interval(&self, query: Query) -> StoreResult<Vec<(Timestamp, Figures)>> {
        self.read(transaction!(|sql| sums(sql, "at", &query).await))
            .await
    }

    async fn figures_by_capability(&self, query: Query) -> StoreResult<Vec<(String, Figures)>> {
        self.read(transaction!(|sql| sums(sql, "capability", &query).await))
            .await
    }

    async fn figures_by_agent(
        &self,
        interval: Interval,
        since: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(AgentId, Figures)>> {
        self.read(transaction!(|sql| by_agent(
            sql, interval, since, after, limit
        )
        .await))
            .await
    }

    async fn purge_figures(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| purge(sql, now, rows_max).await))
            .await
    }

    async fn share_load(&self, node: &str, load: f64, now: Timestamp) -> StoreResult<Vec<f64>> {
        let node = node.to_owned();
        self.write(transaction!(|sql| share_load(sql, &node, load, now).await))
            .await
    }

    async fn erase_figures(
        &self,
        agents: Vec<AgentId>,
        capabilities: Vec<SmolStr>,
    ) -> StoreResult<()> {
        self.write(transaction!(
            |sql| merge_into_other(sql, &capabilities).await
        ))
        .await?;

        for agent in agents {
            self.write(transaction!(|sql| {
                sql.execute("DELETE FROM figures WHERE agent = ?1", &values![agent])
                    .await
            }))
            .await?;
        }

        match &self.database {
            Database::Embedded(database) => database.truncate_log().await,
            Database::Postgres(_) => Ok(()),
        }
    }

    async fn close_figures(&self) {
        match &self.database {
            Database::Embedded(database) => database.close().await,
            Database::Postgres(pool) => pool.close(),
        }
    }
}

#[cfg(test)]
mod tests;
