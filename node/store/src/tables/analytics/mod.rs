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
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::{AnalyticsInterval, Figures, global_totals_id};
use smol_str::SmolStr;

use crate::StoreResult;
use crate::sql::postgres::pool::{PooledConnection, PostgresPool};
use crate::sql::{
    ErasedTransaction, Execution, Row, Sql, SqlFailure, Transaction, TypedExecution, Value,
    transaction, values,
};
use crate::sqlite::AnalyticsDatabase;
use crate::types::{
    AnalyticsEntry, AnalyticsQuery, AnalyticsStore, CAPABILITIES_MAX, LOAD_REPORT_TTL_MS,
    OTHER_CAPABILITY,
};

const DAY_MS: i64 = 86_400_000;

/// The primary key of a row of counters. All nodes write rows in the order of this key, to avoid
/// deadlocks.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CounterRowKey {
    agent: AgentId,
    interval_minutes: i64,
    interval_start: Timestamp,
    capability: String,
}

/// Returns an interval's length in minutes, which is the value of the column `span`.
const fn length_in_minutes(interval: AnalyticsInterval) -> i64 {
    interval.ms() / 60_000
}

/// Sums the entries that belong to the same row of counters, so that each row is updated once.
///
/// An agent may have rows for at most [`CAPABILITIES_MAX`] capabilities on one day. Further
/// capabilities are counted as [`OTHER_CAPABILITY`]. `known_capabilities` has the capabilities that
/// already have rows, by agent and day.
fn aggregate_by_row(
    entries: &[AnalyticsEntry],
    mut known_capabilities: HashMap<(AgentId, Timestamp), BTreeSet<String>>,
) -> BTreeMap<CounterRowKey, Figures> {
    let mut rows = BTreeMap::<CounterRowKey, Figures>::new();
    for entry in entries {
        let capabilities = known_capabilities
            .entry((entry.agent, AnalyticsInterval::Day.floor(entry.minute)))
            .or_default();
        let is_known = capabilities.contains(entry.capability.as_str());
        let fits = entry.capability.is_empty() || is_known || capabilities.len() < CAPABILITIES_MAX;
        let capability = if fits {
            entry.capability.as_str()
        } else {
            OTHER_CAPABILITY
        };

        capabilities.insert(capability.to_owned());
        for interval in AnalyticsInterval::ALL {
            let key = CounterRowKey {
                agent: entry.agent,
                interval_minutes: length_in_minutes(*interval),
                interval_start: interval.floor(entry.minute),
                capability: capability.to_owned(),
            };
            rows.entry(key).or_default().add(&entry.stats);
        }
    }

    rows
}

/// Formats each counter column by replacing `{}` in `template` with the column's name, and joins
/// the results with commas.
fn format_counter_columns(template: &str) -> String {
    let columns: Vec<String> = Figures::NAMES
        .iter()
        .map(|name| template.replace("{}", name))
        .collect();
    columns.join(", ")
}

/// Adds the entries to the stored counters.
pub async fn add(sql: &Sql<'_>, entries: &[AnalyticsEntry]) -> Result<(), SqlFailure> {
    let days: BTreeSet<_> = entries
        .iter()
        .map(|entry| (entry.agent, AnalyticsInterval::Day.floor(entry.minute)))
        .collect();
    let list = "SELECT agent, at, capability FROM figures WHERE agent = ANY(?1) AND span = ?2 AND at = ANY(?3)";
    let agents = Value::ids(days.iter().map(|(agent, _)| *agent));
    let times: BTreeSet<i64> = days.iter().map(|(_, day)| day.unix_ms()).collect();
    let values = [
        agents,
        length_in_minutes(AnalyticsInterval::Day).into(),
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
    for (key, counters) in aggregate_by_row(entries, known_capabilities) {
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
        format_counter_columns("{}"),
        placeholders.collect::<Vec<_>>().join(", "),
        format_counter_columns("{} = figures.{} + excluded.{}"),
    );

    sql.execute_for_each(&insert, &rows).await?;
    Ok(())
}

fn read_counters(row: &mut Row<'_>) -> Result<Figures, SqlFailure> {
    let values = Figures::NAMES.iter().map(|_| row.take::<i64>());
    Ok(Figures::from_values(
        values.collect::<Result<Vec<i64>, SqlFailure>>()?,
    ))
}

/// Sums the matching rows, grouped by `group_column`.
pub async fn sum_grouped_by<T: Send + for<'r> crate::sql::FromCell<'r>>(
    sql: &Sql<'_>,
    group_column: &str,
    query: &AnalyticsQuery,
) -> Result<Vec<(T, Figures)>, SqlFailure> {
    let statement = format!(
        "SELECT {group_column}, {} FROM figures WHERE agent = ANY(?1) AND span = ?2 AND at >= ?3 GROUP BY {group_column} ORDER BY {group_column}",
        format_counter_columns("sum({})::bigint")
    );
    let values = [
        Value::ids(query.agents.iter().copied()),
        length_in_minutes(query.interval).into(),
        query.from.into(),
    ];
    sql.many(&statement, &values, |row| {
        Ok((row.take()?, read_counters(row)?))
    })
    .await
}

async fn sum_by_agent_and_capability(
    sql: &Sql<'_>,
    query: &AnalyticsQuery,
) -> Result<Vec<(AgentId, String, Figures)>, SqlFailure> {
    let statement = format!(
        "SELECT agent, capability, {} FROM figures WHERE agent = ANY(?1) AND span = ?2 AND at >= ?3 GROUP BY agent, capability",
        format_counter_columns("sum({})::bigint")
    );
    let values = [
        Value::ids(query.agents.iter().copied()),
        length_in_minutes(query.interval).into(),
        query.from.into(),
    ];
    sql.many(&statement, &values, |row| {
        Ok((row.take()?, row.take()?, read_counters(row)?))
    })
    .await
}

/// Returns the sums of each agent, in the order of the agents' ids.
pub async fn sum_by_agent(
    sql: &Sql<'_>,
    interval: AnalyticsInterval,
    since: Timestamp,
    after: Option<AgentId>,
    limit: usize,
) -> Result<Vec<(AgentId, Figures)>, SqlFailure> {
    let statement = format!(
        "SELECT agent, {} FROM figures WHERE span = ?1 AND at >= ?2 AND agent <> ?3 AND agent > ?4
         GROUP BY agent ORDER BY agent LIMIT ?5",
        format_counter_columns("sum({})::bigint")
    );

    // The all-zero id sorts before every real agent.
    let after = after.unwrap_or(AgentId::from_bytes([0; 16]));
    let values = values![
        length_in_minutes(interval),
        since,
        global_totals_id(),
        after,
        limit
    ];
    sql.many(&statement, &values, |row| {
        Ok((row.take()?, read_counters(row)?))
    })
    .await
}

/// Deletes expired rows.
pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, SqlFailure> {
    let mut deleted = 0;
    for &interval in AnalyticsInterval::ALL {
        let Some(retention_ms) = interval.retention_ms() else {
            continue;
        };

        // Concurrent purges skip each other's rows.
        let purge = "DELETE FROM figures WHERE (agent, span, at, capability) IN (
            SELECT agent, span, at, capability FROM figures WHERE span = ?1 AND at < ?2 LIMIT ?3 FOR UPDATE SKIP LOCKED)";
        deleted += sql
            .execute(
                purge,
                &values![
                    length_in_minutes(interval),
                    now.plus_ms(-retention_ms),
                    rows_max
                ],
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

/// Moves the server-wide counters of these capabilities to [`OTHER_CAPABILITY`], so that their
/// names are no longer stored.
async fn merge_into_other(sql: &Sql<'_>, capabilities: &[SmolStr]) -> Result<(), SqlFailure> {
    let names = capabilities
        .iter()
        .map(SmolStr::as_str)
        .filter(|name| !["", OTHER_CAPABILITY].contains(name));
    let values = values![global_totals_id(), Value::Texts(names.collect())];

    let rows = "figures WHERE agent = ?1 AND capability = ANY(?2)";
    sql.lock(
        &format!("SELECT 1 FROM {rows} ORDER BY span, at, capability FOR UPDATE"),
        &values,
    )
    .await?;

    let merge = format!(
        "INSERT INTO figures (agent, span, at, capability, {}) SELECT agent, span, at, '{OTHER_CAPABILITY}', {} FROM {rows} GROUP BY agent, span, at
         ON CONFLICT (agent, span, at, capability) DO UPDATE SET {}",
        format_counter_columns("{}"),
        format_counter_columns("sum({})"),
        format_counter_columns("{} = figures.{} + excluded.{}"),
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
) -> Result<Vec<f64>, SqlFailure> {
    let upsert = "INSERT INTO loads (node, load, at) VALUES (?1, ?2, ?3)
        ON CONFLICT (node) DO UPDATE SET load = excluded.load, at = excluded.at";
    sql.execute(upsert, &values![node, load, now]).await?;
    sql.many(
        "SELECT load FROM loads WHERE at >= ?1",
        &values![now.plus_ms(-LOAD_REPORT_TTL_MS)],
        |row| row.take(),
    )
    .await
}

/// A node's analytics store.
pub struct SqlAnalytics {
    database: AnalyticsBackend,
}

enum AnalyticsBackend {
    Embedded(AnalyticsDatabase),
    Postgres(Arc<PostgresPool>),
}

impl SqlAnalytics {
    /// Opens the analytics database in the folder of the embedded store. The folder must exist and
    /// be locked. Fails if the database is not writable or its schema is too new.
    pub fn embedded(folder: &Path) -> StoreResult<Self> {
        Ok(Self {
            database: AnalyticsBackend::Embedded(AnalyticsDatabase::open(folder)?),
        })
    }

    /// Stores the analytics in the main PostgreSQL database, through a separate connection pool.
    pub(crate) const fn postgres(pool: Arc<PostgresPool>) -> Self {
        Self {
            database: AnalyticsBackend::Postgres(pool),
        }
    }

    fn read<T>(&self, transaction: Transaction<T>) -> TypedExecution<'_, T> {
        TypedExecution::new(match &self.database {
            AnalyticsBackend::Embedded(database) => database.read(transaction.statements),
            AnalyticsBackend::Postgres(pool) => crate::postgres::read(pool, transaction.statements),
        })
    }

    fn write<T>(&self, transaction: Transaction<T>) -> TypedExecution<'_, T> {
        TypedExecution::new(self.write_unsynced(transaction.statements))
    }

    fn write_unsynced(&self, statements: ErasedTransaction) -> Execution<'_> {
        match &self.database {
            AnalyticsBackend::Embedded(database) => Box::pin(database.write(statements)),
            AnalyticsBackend::Postgres(pool) => Box::pin(async move {
                let statements = &statements;
                let unsynced = |connection: PooledConnection| async move {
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
impl AnalyticsStore for SqlAnalytics {
    async fn add_analytics(&self, entries: Vec<AnalyticsEntry>) -> StoreResult<()> {
        self.write(transaction!(|sql| add(sql, &entries).await))
            .await
    }

    async fn analytics_by_interval(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(Timestamp, Figures)>> {
        self.read(transaction!(|sql| sum_grouped_by(sql, "at", &query).await))
            .await
    }

    async fn analytics_by_capability(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(String, Figures)>> {
        self.read(transaction!(|sql| sum_grouped_by(
            sql,
            "capability",
            &query
        )
        .await))
            .await
    }

    async fn analytics_by_agent_and_capability(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(AgentId, String, Figures)>> {
        self.read(transaction!(
            |sql| sum_by_agent_and_capability(sql, &query).await
        ))
        .await
    }

    async fn analytics_by_agent(
        &self,
        interval: AnalyticsInterval,
        since: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(AgentId, Figures)>> {
        self.read(transaction!(|sql| sum_by_agent(
            sql, interval, since, after, limit
        )
        .await))
            .await
    }

    async fn purge_analytics(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| purge(sql, now, rows_max).await))
            .await
    }

    async fn exchange_load(&self, node: &str, load: f64, now: Timestamp) -> StoreResult<Vec<f64>> {
        let node = node.to_owned();
        self.write(transaction!(|sql| share_load(sql, &node, load, now).await))
            .await
    }

    async fn erase_analytics(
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
            AnalyticsBackend::Embedded(database) => database.truncate_log().await,
            AnalyticsBackend::Postgres(_) => Ok(()),
        }
    }

    async fn close_analytics(&self) {
        match &self.database {
            AnalyticsBackend::Embedded(database) => database.close().await,
            AnalyticsBackend::Postgres(pool) => pool.close(),
        }
    }
}

#[cfg(test)]
mod tests;
