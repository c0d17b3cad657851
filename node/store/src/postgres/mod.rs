//! The PostgreSQL store, which the nodes of a cluster share. Another node may write at any time, so
//! a transaction locks a row before it checks the row's values. Writes to a stream with the epoch
//! of a former owner are rejected.
//!
//! Transactions use READ COMMITTED rather than SERIALIZABLE. The rows to lock are known, and
//! waiting for a lock is cheaper than restarting after a serialisation failure. Lock a stream
//! before its task, an owner before its counters, and several streams in the order of their ids.
//! Deadlocks and serialisation failures are still retried within `limits.store_call_timeout_ms`.
//!
//! An acknowledged write must be durable, so connections turn `synchronous_commit` on if it is
//! `off`. Other values of that setting concern standbys, and are left unchanged.
//!
//! The module `logs` explains tails and attached streams, and `logs::journals` explains fences.

mod append_batch;
mod append_plan;
mod append_transaction;
pub mod appends;
pub(crate) mod clocks;
mod command_pool;
pub(crate) mod contention;
pub(crate) mod direct;
pub mod distribute;
pub mod error_advice;
mod grants;
pub(crate) mod history;
pub mod indexes;
pub mod inspect;
mod journal_writer;
pub(crate) mod members;
mod origin;
mod requirements;
pub mod separate_migration;
mod sequences;
mod shared_calls;
mod tail_cache;
mod testimony;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::ClockOffsets;
use muster_protocol::limits::Limits;

use self::appends::{APPENDERS, AppendQueue};
use self::contention::LockContention;
use self::history::{HistoryKeeper, Occasion};
use self::indexes::FilterIndexes;
use self::shared_calls::SharedCalls;
use crate::sql::postgres::connect::ConnectionTarget;
pub use crate::sql::postgres::connect::PostgresSettings;
use crate::sql::postgres::pool::{PostgresPool, SharedPoolState};
use crate::sql::postgres::probe::probe;
use crate::sql::postgres::session::{PlanningMode, quote_identifier};
use crate::sql::postgres::tickets::{NEXT_ID, first_writer_id_of_format};
use crate::sql::{Dialect, ErasedTransaction, Execution, Sql, SqlFailure, values};
use crate::{StoreResult, migrations};

/// Marks a store that has been copied to another database. The mark is a table comment, so it
/// changes no data, and is left behind if the store is copied again.
pub(crate) const MARK_COPIED: &str = "COMMENT ON TABLE muster_schema IS 'copied'";
pub const UNMARK_COPIED: &str = "COMMENT ON TABLE muster_schema IS NULL";

/// How long a closing store tries to record that it has stopped writing.
const SIGN_OFF_TIMEOUT: Duration = Duration::from_secs(1);

pub struct PostgresDatabase {
    pub(crate) pool: Arc<PostgresPool>,
    /// A separate pool, so that chunk appends and task queue transactions do not wait for slow
    /// reads.
    pub(crate) append_pool: Arc<PostgresPool>,
    /// The connection that renews this node's row in the registry (the table of running nodes).
    /// Requests cannot occupy that connection, so a busy node stays in its cluster. If the node may
    /// open only three connections, this is the same pool as `pool`.
    pub(crate) registry_pool: Arc<PostgresPool>,
    pub(crate) appends: AppendQueue,
    pub(crate) contention: LockContention,
    pub(crate) filter_indexes: FilterIndexes,
    pub(crate) history: Arc<HistoryKeeper>,
    pub(crate) shared_reads: SharedCalls,
    pub(crate) shared_writes: SharedCalls,
    shared: SharedPoolState,
    target: ConnectionTarget,
    sizes: PoolSizes,
}

/// How the connection limit is divided among the pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PoolSizes {
    calls: usize,
    appends: usize,
    /// How many of the `appends` connections are used for chunks. The remaining ones serve task
    /// queues and usage reports. Each of these two runs only one transaction at a time.
    appenders: usize,
    analytics: usize,
    registry: usize,
}

impl PoolSizes {
    /// Divides `total` connections among the pools. Each pool gets at least one, except that the
    /// registry never takes the last connection for ordinary calls.
    fn divide(total: usize) -> Self {
        // With a small limit, leave more connections for ordinary calls.
        let analytics = if total > 2 * APPENDERS { 2 } else { 1 };
        let appenders = APPENDERS.min(total / 3).max(1);
        let appends =
            appenders + usize::from(total > APPENDERS) + usize::from(total > 3 * APPENDERS);
        let remaining = total.saturating_sub(analytics + appends).max(1);
        let registry = usize::from(remaining > 1);
        Self {
            calls: remaining - registry,
            appends,
            appenders,
            analytics,
            registry,
        }
    }
}

/// Returns how many connections a node opens if the server allows `granted` connections. The node
/// uses at most half of them, to leave capacity for a second node. It always needs three: one each
/// for ordinary calls, appends and analytics.
#[must_use]
pub fn connections_used(granted: usize, limits: &Limits) -> usize {
    limits.store_connections_max.min((granted / 2).max(3))
}

impl PostgresDatabase {
    /// Connects, and migrates the schema or checks that it is migrated.
    pub(crate) async fn open(
        settings: &PostgresSettings<'_>,
        limits: &Limits,
    ) -> StoreResult<Self> {
        let mut target = ConnectionTarget::new(settings, limits)?;
        let probed = Box::pin(probe(
            &target,
            Duration::from_millis(limits.store_call_timeout_ms),
        ))
        .await;
        let probed = probed.map_err(|error| error_advice::with_advice(error, &target))?;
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

        let shared = SharedPoolState::default();
        let sizes = PoolSizes::divide(used);
        let pool = Arc::new(PostgresPool::new(
            &target,
            sizes.calls,
            shared.clone(),
            limits,
            PlanningMode::ByStatistics,
        )?);

        // The server may reject the first connection, because it may still count the connections of
        // the probe above against its limit. So open that connection with a read query, which the
        // pool retries if it fails.
        let connectivity = pool
            .read(|connection| async move { connection.count("SELECT 1::bigint", &[]).await })
            .await;
        connectivity.map_err(|error| error_advice::with_advice(error, &target))?;
        let prepared = Box::pin(prepare_schema(&pool, settings, target.schema.as_deref())).await;
        prepared.map_err(|error| error_advice::with_advice(error, &target))?;
        if pool
            .read(|connection| async move { was_copied(&Sql::Postgres(&connection)).await })
            .await?
        {
            tracing::warn!(
                "this store was copied to another database, and may now be out of date. Configure the node \
                 to use that database. If you intend to keep using this store, turn off this warning with \
                 the SQL statement `{UNMARK_COPIED}`"
            );
        }

        // Choose this process's writer id. After a lost connection, the node must find out whether
        // a write was committed. Each write transaction therefore stores a ticket that the node can
        // look for, which consists of the writer id and a serial number.
        let writer_id_query = &format!(
            "SELECT {} | ({NEXT_ID})",
            first_writer_id_of_format(migrations::newest_version(Dialect::Postgres))
        );
        shared.tickets.set_writer_id(
            pool.read(|connection| async move { connection.count(writer_id_query, &[]).await })
                .await?,
        );

        let append_pool = Arc::new(PostgresPool::new(
            &target,
            sizes.appends,
            shared.clone(),
            limits,
            PlanningMode::ByKey,
        )?);

        // Open one of the append pool's connections now. If a pooler such as PgBouncer limits the
        // connections, the main pool could otherwise take them all.
        let connectivity = append_pool
            .read(|connection| async move { connection.count("SELECT 1::bigint", &[]).await })
            .await;
        connectivity.map_err(|error| error_advice::with_advice(error, &target))?;
        let appends = AppendQueue::start(&append_pool, sizes.appenders, limits);
        let filter_indexes = FilterIndexes::new(&target, limits, settings.skips_migration);
        filter_indexes.check(&pool).await?;

        let registry_pool = if sizes.registry == 0 {
            pool.clone()
        } else {
            Arc::new(PostgresPool::new(
                &target,
                sizes.registry,
                shared.clone(),
                limits,
                PlanningMode::ByStatistics,
            )?)
        };

        let contention = LockContention::new(limits);
        let shared_reads = SharedCalls::reads(&pool);
        let shared_writes = SharedCalls::writes(&pool, contention.lock_wait);
        Ok(Self {
            pool,
            append_pool,
            registry_pool,
            appends,
            contention,
            filter_indexes,
            history: Arc::new(HistoryKeeper::new(shared.tickets.writer_id())),
            shared_reads,
            shared_writes,
            shared,
            target,
            sizes,
        })
    }

    /// Returns the number of connections for ordinary calls.
    pub(crate) const fn call_connection_count(&self) -> usize {
        self.sizes.calls
    }

    /// Creates the analytics connection pool.
    pub(crate) fn open_analytics_pool(&self, limits: &Limits) -> StoreResult<Arc<PostgresPool>> {
        PostgresPool::new(
            &self.target,
            self.sizes.analytics,
            self.shared.clone(),
            limits,
            PlanningMode::ByStatistics,
        )
        .map(|pool| Arc::new(pool.without_durable_writes()))
    }

    pub(crate) fn read(&self, statements: ErasedTransaction) -> Execution<'_> {
        read(&self.pool, statements)
    }

    /// Runs a transaction, which is applied at most once.
    pub(crate) fn write(&self, statements: ErasedTransaction) -> Execution<'_> {
        write(&self.pool, statements)
    }

    /// Performs the periodic maintenance of the database and the connections:
    ///
    /// * Closes idle connections.
    /// * Deletes the tickets (deduplication ids) of this process's finished writes.
    /// * Deletes all tickets, clock records and registrations that are older than a day.
    /// * Moves the stream chunks that stopped nodes left in their journals (temporary storage) to
    ///   the permanent tables.
    pub(crate) async fn clean_up(&self) -> StoreResult<()> {
        self.shared.connections.close_idle();
        self.filter_indexes.check(&self.pool).await?;
        // Record the database's current identity. A node can later compare it to detect that the
        // database was restored from a backup.
        Box::pin(self.history.update(&self.pool, Occasion::Upkeep)).await?;
        let (writer_id, first_open_ticket) = self.shared.tickets.settled_boundary();
        self.history.expect_purge_below(first_open_ticket);
        let purge = "WITH gone AS (DELETE FROM clocks WHERE at < now() - interval '1 day'),
                dead AS (DELETE FROM cluster_members WHERE at < now() - interval '1 day')
            DELETE FROM writes WHERE writer = $1 AND number < $2 OR at < now() - interval '1 day'";
        self.pool
            .write(|connection| async move {
                connection
                    .execute(purge, &[&writer_id, &first_open_ticket])
                    .await
                    .map(drop)
            })
            .await?;
        Box::pin(journal_writer::retire_abandoned(&self.pool)).await
    }

    pub(crate) async fn compare_clocks(
        &self,
        node: &str,
        clock: fn() -> Timestamp,
    ) -> StoreResult<ClockOffsets> {
        let (ahead_ms, uncertain_ms) = self
            .pool
            .read(|connection| async move { clocks::measure_offset(&connection, clock).await })
            .await?;
        self.pool
            .run_idempotent(|connection| async move {
                clocks::exchange_offsets(&connection, node, ahead_ms, uncertain_ms).await
            })
            .await
    }

    pub(crate) async fn close(&self) {
        self.appends.close().await;
        // Record that this node has stopped writing. If that fails, the other nodes still expect
        // this node to check its commits after a failover. A failover within the next minute is
        // then reported as a possible loss.
        let signing_off = Box::pin(self.history.sign_off(&self.pool));
        drop(tokio::time::timeout(SIGN_OFF_TIMEOUT, signing_off).await);
        self.pool.close();
        self.append_pool.close();
        self.registry_pool.close();
    }
}

async fn was_copied(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    sql.exists(
        "SELECT 1 WHERE obj_description(to_regclass('muster_schema'), 'pg_class') = 'copied'",
        &[],
    )
    .await
}

pub(crate) fn read(pool: &PostgresPool, statements: ErasedTransaction) -> Execution<'_> {
    Box::pin(async move {
        let statements = &statements;
        pool.read(|connection| async move { statements.run(&Sql::Postgres(&connection)).await })
            .await
    })
}

fn write(pool: &PostgresPool, statements: ErasedTransaction) -> Execution<'_> {
    Box::pin(async move { contention::write(pool, None, &statements).await })
}

/// Migrates the store unless the settings forbid that, and fails if the node cannot work on it.
async fn prepare_schema(
    pool: &PostgresPool,
    settings: &PostgresSettings<'_>,
    schema: Option<&str>,
) -> StoreResult<()> {
    let trusted_roles = settings.trusted_roles;
    if settings.skips_migration {
        pool.read(|connection| async move {
            let sql = Sql::Postgres(&connection);
            requirements::require_utf8(&sql).await?;
            requirements::require_migrated(&sql, schema, trusted_roles).await
        })
        .await?;
    } else {
        pool.run_once(|connection| async move {
            migrate(&Sql::Postgres(&connection), schema, trusted_roles).await
        })
        .await?;
    }

    pool.read(|connection| async move {
        requirements::check_privileges(&Sql::Postgres(&connection)).await
    })
    .await
}

pub(crate) async fn migrate(
    sql: &Sql<'_>,
    schema: Option<&str>,
    trusted: &[String],
) -> Result<(), SqlFailure> {
    // Behind a pooler, even reads need a transaction.
    sql.execute_batch("BEGIN").await?;
    requirements::require_utf8(sql).await?;

    let exists = "SELECT count(*) FROM pg_namespace WHERE nspname = ?1::text";
    let is_missing = sql.count(exists, &values![schema]).await? == 0;
    sql.execute_batch("COMMIT").await?;
    if let Some(schema) = schema
        && is_missing
    {
        migrations::begin_locked(sql).await?;
        sql.execute_batch(&format!(
            "CREATE SCHEMA IF NOT EXISTS {}; COMMIT",
            quote_identifier(schema)
        ))
        .await?;
    }

    migrations::migrate(sql).await?;
    grants::revoke(sql, trusted).await
}
