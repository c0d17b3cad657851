//! Analytics counters, summed across nodes. They have their own tables and connections and do not
//! wait for fsync, so they never delay the store. A power cut may lose the latest counts.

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

/// Row key: agent, interval length, start, capability. All nodes write in this order to avoid
/// deadlocks.
type Place = (AgentId, i64, Timestamp, String);

/// An interval's length in minutes, which identifies it in the table.
const fn span(interval: Interval) -> i64 {
    interval.ms() / 60_000
}

/// Aggregates entries into increments per row. `known` holds each agent's existing capabilities per
/// day; those beyond the limit are grouped under one name.
fn spread(
    entries: &[Entry],
    mut known: HashMap<(AgentId, Timestamp), BTreeSet<String>>,
) -> BTreeMap<Place, Figures> {
    let mut rows = BTreeMap::<Place, Figures>::new();
    for entry in entries {
        let known = known
            .entry((entry.agent, Interval::Day.floor(entry.minute)))
            .or_default();
        let is_known = known.contains(entry.capability.as_str());
        let fits = entry.capability.is_empty() || is_known || known.len() < CAPABILITIES_MAX;
        let capability = if fits {
            entry.capability.as_str()
        } else {
            OTHER
        };

        known.insert(capability.to_owned());
        for interval in Interval::ALL {
            let row = (
                entry.agent,
                span(*interval),
                interval.floor(entry.minute),
                capability.to_owned(),
            );
            rows.entry(row).or_default().add(&entry.figures);
        }
    }

    rows
}

/// The counter columns, each formatted by substituting its name for `{}` in `form`.
fn columns(form: &str) -> String {
    let columns: Vec<String> = Figures::NAMES
        .iter()
        .map(|name| form.replace("{}", name))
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
    let mut known: HashMap<_, BTreeSet<String>> = HashMap::new();
    for (day, capability) in sql.many(list, &values, read).await? {
        known.entry(day).or_default().insert(capability);
    }

    let row = |((agent, span, at, capability), figures): (Place, Figures)| {
        let mut row = Vec::from(values![agent, span, at, capability]);
        row.extend(figures.values().into_iter().map(Value::from));
        row
    };
    let marks = (5..5 + Figures::NAMES.len()).map(|number| format!("?{number}"));
    let insert = format!(
        "INSERT INTO figures (agent, span, at, capability, {}) VALUES (?1, ?2, ?3, ?4, {})
         ON CONFLICT (agent, span, at, capability) DO UPDATE SET {}",
        columns("{}"),
        marks.collect::<Vec<_>>().join(", "),
        columns("{} = figures.{} + excluded.{}"),
    );

    sql.each(
        &insert,
        &spread(entries, known)
            .into_iter()
            .map(row)
            .collect::<Vec<_>>(),
    )
    .await?;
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

/// Sums the matching rows, grouped by the column `by`.
pub async fn sums<T: Send + for<'r> crate::sql::Column<'r>>(
    sql: &Sql<'_>,
    by: &str,
    query: &Query,
) -> Result<Vec<(T, Figures)>, Failure> {
    let sums = format!(
        "SELECT {by}, {} FROM figures WHERE agent = ANY(?1) AND span = ?2 AND at >= ?3 GROUP BY {by} ORDER BY {by}",
        columns("sum({})::bigint")
    );
    let values = [
        Value::ids(query.agents.iter().copied()),
        span(query.interval).into(),
        query.from.into(),
    ];
    sql.many(&sums, &values, |row| Ok((row.take()?, read_figures(row)?)))
        .await
}

/// Sums of each agent, in the order of their ids.
pub async fn by_agent(
    sql: &Sql<'_>,
    interval: Interval,
    since: Timestamp,
    after: Option<AgentId>,
    limit: usize,
) -> Result<Vec<(AgentId, Figures)>, Failure> {
    let sums = format!(
        "SELECT agent, {} FROM figures WHERE span = ?1 AND at >= ?2 AND agent <> ?3 AND agent > ?4
         GROUP BY agent ORDER BY agent LIMIT ?5",
        columns("sum({})::bigint")
    );
    // The all-zero id sorts before every real agent.
    let after = after.unwrap_or(AgentId::from_bytes([0; 16]));
    let values = values![span(interval), since, everybody(), after, limit];
    sql.many(&sums, &values, |row| Ok((row.take()?, read_figures(row)?)))
        .await
}

/// Deletes expired rows.
pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, Failure> {
    let mut dropped = 0;
    for (interval, kept_ms) in Interval::ALL
        .iter()
        .filter_map(|i| Some((*i, i.kept_ms()?)))
    {
        // Concurrent purges skip each other's rows.
        let purge = "DELETE FROM figures WHERE (agent, span, at, capability) IN (
            SELECT agent, span, at, capability FROM figures WHERE span = ?1 AND at < ?2 LIMIT ?3 FOR UPDATE SKIP LOCKED)";
        dropped += sql
            .execute(
                purge,
                &values![span(interval), now.plus_ms(-kept_ms), rows_max],
            )
            .await?;
    }

    sql.execute(
        "DELETE FROM loads WHERE at < ?1",
        &values![now.plus_ms(-DAY_MS)],
    )
    .await?;
    Ok(dropped)
}

/// Counts the global figures of these capabilities as [`OTHER`].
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
    let note = "INSERT INTO loads (node, load, at) VALUES (?1, ?2, ?3)
        ON CONFLICT (node) DO UPDATE SET load = excluded.load, at = excluded.at";
    sql.execute(note, &values![node, load, now]).await?;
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
    /// Opens the database in the embedded store's folder, which must exist and be locked. Fails if
    /// it is not writable or its schema is too new.
    pub fn embedded(folder: &Path) -> StoreResult<Self> {
        Ok(Self {
            database: Database::Embedded(FiguresDatabase::open(folder)?),
        })
    }

    /// Uses the store's database, through a separate pool.
    pub(crate) const fn postgres(pool: Arc<Pool>) -> Self {
        Self {
            database: Database::Postgres(pool),
        }
    }

    fn read<T>(&self, run: Transaction<T>) -> Typed<'_, T> {
        Typed::new(match &self.database {
            Database::Embedded(database) => database.read(run.statements),
            Database::Postgres(pool) => crate::postgres::read(pool, run.statements),
        })
    }

    fn write<T>(&self, run: Transaction<T>) -> Typed<'_, T> {
        Typed::new(self.write_unsynced(run.statements))
    }

    fn write_unsynced(&self, statements: Statements) -> Execution<'_> {
        match &self.database {
            Database::Embedded(database) => Box::pin(database.write(statements)),
            Database::Postgres(pool) => Box::pin(async move {
                let statements = &statements;
                let unsynced = |c: Connection| async move {
                    c.batch("SET LOCAL synchronous_commit = off").await?;
                    statements.run(&Sql::Postgres(&c)).await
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
