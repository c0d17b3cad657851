//! The PostgreSQL store, shared by the nodes of a cluster. No code assumes that it is the only
//! writer: comparisons happen under row locks, and a stream's log is fenced by the epoch of its
//! last claim.
//!
//! Transactions use READ COMMITTED, not SERIALIZABLE: the rows to lock are known, and a lock waits
//! where a serialisation failure starts over. Lock a stream before its task, an owner before what
//! is counted for it, and streams in id order. Deadlocks and serialisation failures are still
//! retried within `limits.store_call_timeout_ms`.
//!
//! Acknowledged means durable, so connections turn `synchronous_commit` on where it is `off`. Other
//! values, which concern standbys, are kept.

mod append_batch;
mod append_plan;
mod append_transaction;
pub mod appends;
pub(crate) mod clocks;
pub(crate) mod contention;
pub(crate) mod direct;
pub mod distribute;
mod grants;
pub mod indexes;
pub mod inspect;
mod journal_writer;
pub(crate) mod origin;
pub mod privileges;
mod sharing;
mod tails;
#[cfg(test)]
mod tests;
pub mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::Clocks;
use muster_protocol::limits::Limits;

use self::appends::{APPENDERS, Appends};
use self::contention::Contention;
use self::indexes::FilterIndexes;
use self::sharing::SharedCalls;
use crate::append::BeginTasks;
use crate::migrations;
pub use crate::sql::postgres::connect::Settings;
use crate::sql::postgres::connect::Target;
use crate::sql::postgres::pool::{Pool, Shared};
use crate::sql::postgres::probe::probe;
use crate::sql::postgres::session::{Plans, quoted};
use crate::sql::postgres::tickets::{NEXT_ID, first_writer_of};
use crate::sql::{Dialect, Execution, Failure, Sql, Statements, values};

/// Marks the source of a copy. A comment changes no data, and no later copy takes it along.
pub(crate) const MARK_COPIED: &str = "COMMENT ON TABLE muster_schema IS 'copied'";
pub const UNMARK_COPIED: &str = "COMMENT ON TABLE muster_schema IS NULL";

pub struct Database {
    pub(crate) pool: Arc<Pool>,
    /// A separate pool, so that appends and the batches of queues do not wait for readers.
    pub(crate) append_pool: Arc<Pool>,
    pub(crate) appends: Appends,
    pub(crate) contention: Contention,
    pub(crate) filter_indexes: FilterIndexes,
    pub(crate) shared_reads: SharedCalls,
    pub(crate) shared_writes: SharedCalls,
    /// Whether the upgrade to this release was already finalized when the store was opened.
    pub(crate) was_finalized: bool,
    shared: Shared,
    target: Target,
    sizes: PoolSizes,
}

/// How the connection limit is divided among the pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PoolSizes {
    calls: usize,
    appends: usize,
    /// How many of those the chunks use. The others are for the queues and for usage, which each
    /// run one batch at a time.
    appenders: usize,
    figures: usize,
}

impl PoolSizes {
    /// The sizes add up to `all`, but each is at least 1.
    fn of(all: usize) -> Self {
        // With a small limit, leave more connections for ordinary calls.
        let figures = if all > 2 * APPENDERS { 2 } else { 1 };
        let appenders = APPENDERS.min(all / 3).max(1);
        let appends = appenders + usize::from(all > APPENDERS) + usize::from(all > 3 * APPENDERS);
        Self {
            calls: all.saturating_sub(figures + appends).max(1),
            appends,
            appenders,
            figures,
        }
    }
}

/// How many connections a node opens to a server that allows `granted`: at most half, which leaves
/// room for a second node, and one for each pool at least.
#[must_use]
pub fn connections_used(granted: usize, limits: &Limits) -> usize {
    limits.store_connections_max.min((granted / 2).max(3))
}

impl Database {
    /// Connects and migrates the schema.
    pub(crate) async fn open(
        settings: &Settings<'_>,
        limits: &Limits,
        begin_tasks: BeginTasks,
    ) -> StoreResult<Self> {
        let mut target = Target::new(settings, limits)?;
        let probed = Box::pin(probe(
            &target,
            Duration::from_millis(limits.store_call_timeout_ms),
        ))
        .await;
        let probed = probed.map_err(|error| privileges::explained(error, &target))?;
        target.schema = probed.schema;
        target.is_pooled = probed.is_pooled;

        let used = connections_used(probed.connections_max, limits);
        if used < limits.store_connections_max {
            tracing::warn!(
                allowed = probed.connections_max,
                used,
                "PostgreSQL allows fewer connections than `limits.store_connections_max`, so the node \
                 uses a smaller connection pool"
            );
        }

        let shared = Shared::default();
        let shares = PoolSizes::of(used);
        let pool = Arc::new(Pool::new(
            &target,
            shares.calls,
            shared.clone(),
            limits,
            Plans::ByStatistics,
        )?);

        // The probe's connections may still count against the limit.
        let reached = pool
            .read(|c| async move { c.count("SELECT 1::bigint", &[]).await })
            .await;
        reached.map_err(|error| privileges::explained(error, &target))?;
        let schema = target.schema.as_deref();
        let trusted = settings.trusted_roles;
        let migrated = pool
            .once(|c| async move { migrate(&Sql::Postgres(&c), schema, trusted).await })
            .await;
        migrated.map_err(|error| privileges::explained(error, &target))?;
        if pool
            .read(|c| async move { was_copied(&Sql::Postgres(&c)).await })
            .await?
        {
            tracing::warn!(
                "this store was copied to another database, and may now be out of date. Configure the node \
                 to use that database. If you intend to keep using this store, turn off this warning with \
                 the SQL statement `{UNMARK_COPIED}`"
            );
        }

        let life = &format!(
            "SELECT {} | ({NEXT_ID})",
            first_writer_of(migrations::newest(Dialect::Postgres))
        );
        shared.tickets.begin_life(
            pool.read(|c| async move { c.count(life, &[]).await })
                .await?,
        );

        let was_finalized = Box::pin(upgrade::admit_node(&pool)).await?;
        let append_pool = Arc::new(Pool::new(
            &target,
            shares.appends,
            shared.clone(),
            limits,
            Plans::ByKey,
        )?);

        // Now, before the other pool can take all that a pooler has.
        let reached = append_pool
            .read(|c| async move { c.count("SELECT 1::bigint", &[]).await })
            .await;
        reached.map_err(|error| privileges::explained(error, &target))?;
        let appends = Appends::start(&append_pool, shares.appenders, limits, begin_tasks);
        let filter_indexes = FilterIndexes::new(&target, limits);
        filter_indexes.check(&pool).await?;

        let contention = Contention::new(limits);
        let shared_reads = SharedCalls::reads(&pool);
        let shared_writes = SharedCalls::writes(&pool, contention.lock_wait);
        Ok(Self {
            pool,
            append_pool,
            appends,
            contention,
            filter_indexes,
            shared_reads,
            shared_writes,
            was_finalized,
            shared,
            target,
            sizes: shares,
        })
    }

    /// The connections for ordinary calls.
    pub(crate) const fn readers(&self) -> usize {
        self.sizes.calls
    }

    /// Creates the analytics connection pool.
    pub(crate) fn figures(&self, limits: &Limits) -> StoreResult<Arc<Pool>> {
        Pool::new(
            &self.target,
            self.sizes.figures,
            self.shared.clone(),
            limits,
            Plans::ByStatistics,
        )
        .map(Arc::new)
    }

    pub(crate) fn read(&self, statements: Statements) -> Execution<'_> {
        read(&self.pool, statements)
    }

    /// Runs a transaction, which is applied at most once.
    pub(crate) fn write(&self, statements: Statements) -> Execution<'_> {
        write(&self.pool, statements)
    }

    /// Like [`Self::read`], on a connection that plans [`Plans::ByKey`]. For rare reads only:
    /// chunks wait for these.
    pub(crate) fn read_by_key(&self, statements: Statements) -> Execution<'_> {
        read(&self.append_pool, statements)
    }

    /// Deletes the tickets of this writer's settled writes, and all tickets and clocks older than a
    /// day. Also closes idle connections, and retires the journals of nodes that are gone.
    pub(crate) async fn clean_up(&self) -> StoreResult<()> {
        self.shared.connections.close_idle();
        self.filter_indexes.check(&self.pool).await?;
        Box::pin(origin::keep_current(&self.pool)).await?;
        let (writer, settled) = self.shared.tickets.settled();
        let purge = "WITH gone AS (DELETE FROM clocks WHERE at < now() - interval '1 day')
            DELETE FROM writes WHERE writer = $1 AND number < $2 OR at < now() - interval '1 day'";
        self.pool
            .write(|c| async move { c.execute(purge, &[&writer, &settled]).await.map(drop) })
            .await?;
        Box::pin(journal_writer::retire_abandoned(&self.pool)).await
    }

    pub(crate) async fn compare_clocks(
        &self,
        node: &str,
        clock: fn() -> Timestamp,
    ) -> StoreResult<Clocks> {
        let (ahead_ms, uncertain_ms) = self
            .pool
            .read(|c| async move { clocks::read(&c, clock).await })
            .await?;
        self.pool
            .repeatable(|c| async move { clocks::share(&c, node, ahead_ms, uncertain_ms).await })
            .await
    }

    pub(crate) async fn close(&self) {
        self.appends.close().await;
        self.pool.close();
        self.append_pool.close();
    }
}

async fn was_copied(sql: &Sql<'_>) -> Result<bool, Failure> {
    sql.exists(
        "SELECT 1 WHERE obj_description(to_regclass('muster_schema'), 'pg_class') = 'copied'",
        &[],
    )
    .await
}

pub(crate) fn read(pool: &Pool, statements: Statements) -> Execution<'_> {
    Box::pin(async move {
        let statements = &statements;
        pool.read(|c| async move { statements.run(&Sql::Postgres(&c)).await })
            .await
    })
}

fn write(pool: &Pool, statements: Statements) -> Execution<'_> {
    Box::pin(async move { contention::write(pool, None, &statements).await })
}

pub(crate) async fn migrate(
    sql: &Sql<'_>,
    schema: Option<&str>,
    trusted: &[String],
) -> Result<(), Failure> {
    // Even reads need a transaction behind a pooler.
    sql.batch("BEGIN").await?;
    let encoding: String = sql
        .one("SELECT current_setting('server_encoding')", &[], |row| {
            row.take()
        })
        .await?;
    if encoding != "UTF8" {
        let problem = format!(
            "the database has the encoding {encoding}, but Muster requires UTF8. Create a database with \
            `ENCODING 'UTF8'`"
        );
        return Err(StoreError::Unavailable(problem).into());
    }

    let exists = "SELECT count(*) FROM pg_namespace WHERE nspname = ?1::text";
    let is_missing = sql.count(exists, &values![schema]).await? == 0;
    sql.batch("COMMIT").await?;
    if let Some(schema) = schema
        && is_missing
    {
        migrations::begin_locked(sql).await?;
        sql.batch(&format!(
            "CREATE SCHEMA IF NOT EXISTS {}; COMMIT",
            quoted(schema)
        ))
        .await?;
    }

    migrations::migrate(sql).await?;
    grants::revoke(sql, trusted).await
}
