//! A node's durable store, on SQLite or PostgreSQL. This is the only crate that uses SQL.
//!
//! [`Store`] has one method for each transaction, beside the SQL of its subject in `tables`.
//! `muster-protocol` and the callers decide what to change. The store checks, under its locks, that
//! the change is still valid, and rejects the change otherwise. The current time is always passed
//! as an argument.
//!
//! # Layout
//! From the lowest layer up:
//! * [`types`] has the arguments and results of the methods.
//! * [`damage`] reports unreadable rows, and [`metrics`] measures waits for connections and locks.
//! * [`sql`] has one interface for statements and rows, with a driver for each database.
//! * `migrations` has the schema, and `catalog` says how each table is erased and copied.
//! * `logs` has the storage formats of stream chunks, and the code that reads them.
//! * `verify` searches an entire store for damaged rows.
//! * [`append`] has the types that both backends use to append stream chunks.
//! * [`sqlite`] and [`postgres`] are the backends, which run transactions and group commits.
//! * `tables` has the queries and transactions by subject, written once for both backends.
//! * [`copy`] copies a store from one database to another.
//! * `conformance` has the tests that both backends must pass.

pub mod append;
mod catalog;
#[cfg(test)]
mod conformance;
pub mod copy;
pub mod damage;
mod error;
mod logs;
pub mod metrics;
mod migrations;
pub mod postgres;
pub mod sql;
pub mod sqlite;
mod tables;
mod turn_state_rows;
pub mod types;
mod verify;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::ClockOffsets;
use muster_protocol::cluster::registry::{Registration, RegistryRow};
use muster_protocol::limits::Limits;
use tokio::sync::Semaphore;

pub use self::error::{StoreError, StoreResult, if_found};
pub use self::sqlite::upgrade::SafetyCopy;
pub use self::tables::analytics::SqlAnalytics;
use crate::sql::{ErasedTransaction, Execution, Transaction, TypedExecution, transaction};
use crate::tables::accounts::caller_lookups::CallerLookups;
use crate::tables::hosted::fence::InstanceFence;
use crate::tables::rules::RuleCache;
use crate::tables::{accounts, agents, deadlines};

/// The timeout of a health check. It is shorter than the timeout of an ordinary store call.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Store {
    database: Backend,
    rules: Arc<RuleCache>,
    instance_fence: Arc<InstanceFence>,
    caller_lookups: CallerLookups,
    /// Limits the number of connections that are used for listing, so that slow list queries cannot
    /// block all other reads. `scan_permits` does the same for scans.
    list_permits: Semaphore,
    scan_permits: Semaphore,
    permit_timeout: Duration,
}

enum Backend {
    Embedded(sqlite::SqliteDatabase),
    Postgres(Box<postgres::PostgresDatabase>),
}

impl Store {
    /// Opens the embedded store in a folder. Creates the folder and the store if they do not exist.
    ///
    /// # Errors
    /// Fails if the folder is not writable, is in use by another process or contains a newer
    /// database, or if other users can read its files.
    pub fn embedded(folder: &Path, limits: &Limits) -> StoreResult<Self> {
        Self::embedded_with(folder, limits, false)
    }

    /// Like [`Self::embedded`]. If `allow_readable` is set, the store opens even if its files
    /// cannot be made private.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::embedded`].
    pub fn embedded_with(
        folder: &Path,
        limits: &Limits,
        allow_readable: bool,
    ) -> StoreResult<Self> {
        let database = sqlite::SqliteDatabase::open(folder, limits, allow_readable)?;
        Ok(Self::new(
            sqlite::READERS,
            Backend::Embedded(database),
            limits,
        ))
    }

    /// Connects to the cluster's shared PostgreSQL database and migrates it. `tls_ca` names a PEM
    /// file with the certificates to trust.
    ///
    /// Fails if the settings are invalid, the database is unreachable or read-only, or its schema
    /// is too new.
    pub async fn postgres(url: &str, tls_ca: Option<&Path>, limits: &Limits) -> StoreResult<Self> {
        Self::postgres_with(
            &postgres::PostgresSettings {
                url,
                tls_ca,
                ..postgres::PostgresSettings::default()
            },
            limits,
        )
        .await
    }

    /// Like [`Self::postgres`], with all settings.
    pub async fn postgres_with(
        settings: &postgres::PostgresSettings<'_>,
        limits: &Limits,
    ) -> StoreResult<Self> {
        let database = Box::pin(postgres::PostgresDatabase::open(settings, limits)).await?;
        Ok(Self::new(
            database.call_connection_count(),
            Backend::Postgres(Box::new(database)),
            limits,
        ))
    }

    fn new(connection_count: usize, database: Backend, limits: &Limits) -> Self {
        let permits_for_fraction =
            |divisor: usize| Semaphore::new((connection_count / divisor).max(1));
        Self {
            database,
            rules: Arc::default(),
            instance_fence: Arc::default(),
            caller_lookups: CallerLookups::default(),
            list_permits: permits_for_fraction(2),
            scan_permits: permits_for_fraction(3),
            permit_timeout: Duration::from_millis(limits.store_call_timeout_ms),
        }
    }

    /// Opens the analytics store that belongs to this store.
    pub fn open_analytics(&self, limits: &Limits) -> StoreResult<SqlAnalytics> {
        match &self.database {
            Backend::Embedded(database) => SqlAnalytics::embedded(database.folder()),
            Backend::Postgres(database) => Ok(SqlAnalytics::postgres(
                database.open_analytics_pool(limits)?,
            )),
        }
    }

    /// Returns whether the store is still unused, with no users, agents or ledger entries.
    pub async fn is_empty(&self) -> StoreResult<bool> {
        self.read(transaction!(|sql| copy::is_empty(sql).await))
            .await
    }

    fn has_filter_indexes(&self) -> bool {
        match &self.database {
            Backend::Embedded(database) => database.has_filter_indexes,
            Backend::Postgres(database) => database.filter_indexes.exist(),
        }
    }

    fn read<T>(&self, run: Transaction<T>) -> TypedExecution<'_, T> {
        TypedExecution::new(self.database.read(run.statements))
    }

    /// Like `read`, for a few small rows that are found by their keys. On PostgreSQL, concurrent
    /// calls are pipelined on one connection to save round trips.
    fn read_shared<T>(&self, run: Transaction<T>) -> TypedExecution<'_, T> {
        TypedExecution::new(match &self.database {
            Backend::Embedded(database) => database.read(run.statements),
            Backend::Postgres(database) => {
                Box::pin(database.shared_reads.call(None, run.statements))
            }
        })
    }

    /// Like `read`, for one page of a list. A list query with several filters can be slow, so only
    /// a limited number of these queries run at once.
    fn read_list<T>(&self, run: Transaction<T>) -> TypedExecution<'_, T> {
        TypedExecution::new(self.read_with_permit(&self.list_permits, run.statements))
    }

    /// Like `read`, for one part of a scan over an owner's history. Only a limited number of scans
    /// run at once.
    fn read_scan<T>(&self, run: Transaction<T>) -> TypedExecution<'_, T> {
        TypedExecution::new(self.read_with_permit(&self.scan_permits, run.statements))
    }

    fn read_with_permit<'a>(
        &'a self,
        permits: &'a Semaphore,
        statements: ErasedTransaction,
    ) -> Execution<'a> {
        Box::pin(async move {
            let acquiring =
                metrics::pool_wait(tokio::time::timeout(self.permit_timeout, permits.acquire()));
            let _permit = acquiring.await.map_err(|_| {
                StoreError::Unavailable("too many slow queries are running. Retry later".into())
            })?;
            self.database.read(statements).await
        })
    }

    /// Runs a transaction and returns its result once it is durable.
    fn write<T>(&self, run: Transaction<T>) -> TypedExecution<'_, T> {
        TypedExecution::new(self.database.write(run.statements))
    }

    /// Like `write`, for a small change to a stream's row. It runs after all chunk appends that are
    /// already queued for the task. On PostgreSQL, concurrent calls are combined into one transaction.
    fn write_stream<T>(&self, task: TaskId, run: Transaction<T>) -> TypedExecution<'_, T> {
        let statements = run.statements;
        TypedExecution::new(match &self.database {
            Backend::Embedded(database) => database.write(vec![task], statements),
            Backend::Postgres(database) => Box::pin(async move {
                database.appends.flush_task(task).await?;
                database.shared_writes.call(Some(task), statements).await
            }),
        })
    }
}

impl Backend {
    fn read(&self, statements: ErasedTransaction) -> Execution<'_> {
        match self {
            Self::Embedded(database) => database.read(statements),
            Self::Postgres(database) => database.read(statements),
        }
    }

    fn write(&self, statements: ErasedTransaction) -> Execution<'_> {
        match self {
            Self::Embedded(database) => database.write(Vec::new(), statements),
            Self::Postgres(database) => database.write(statements),
        }
    }
}

impl Store {
    pub async fn count_agents(&self) -> StoreResult<u64> {
        self.read(transaction!(|sql| agents::count(sql).await))
            .await
    }

    /// Health check: performs a write and a read.
    pub async fn check(&self, now: Timestamp) -> StoreResult<()> {
        let check = self.write(transaction!(|sql| accounts::check_writable(sql, now).await));
        if let Backend::Embedded(_) = self.database {
            return check.await;
        }

        let timeout_error = |_| {
            Err(StoreError::Unavailable(
                "the database is not responding".into(),
            ))
        };
        tokio::time::timeout(CHECK_TIMEOUT, check)
            .await
            .unwrap_or_else(timeout_error)
    }

    /// The earliest deadline of any payment channel, negotiation, vote, intervention or schedule.
    pub async fn next_deadline(&self) -> StoreResult<Option<Timestamp>> {
        self.read(transaction!(|sql| deadlines::earliest_deadline(sql).await))
            .await
    }

    /// Releases what this node no longer needs in a shared store. Call it twice a minute.
    pub async fn clean_up(&self) -> StoreResult<()> {
        match &self.database {
            Backend::Embedded(_) => Ok(()),
            Backend::Postgres(database) => database.clean_up().await,
        }
    }

    /// Records how a node's clock compares with the store's, and returns the readings of all nodes
    /// that share the store. A single-node store returns no readings.
    pub async fn compare_clocks(
        &self,
        node: &str,
        clock: fn() -> Timestamp,
    ) -> StoreResult<ClockOffsets> {
        match &self.database {
            Backend::Embedded(_) => Ok(ClockOffsets::default()),
            Backend::Postgres(database) => database.compare_clocks(node, clock).await,
        }
    }

    /// Writes a node's row in the cluster's registry, and returns the other nodes' recent rows. A
    /// single-node store has no registry.
    pub async fn renew_registration(&self, own: &Registration) -> StoreResult<Vec<RegistryRow>> {
        match &self.database {
            Backend::Embedded(_) => Ok(Vec::new()),
            Backend::Postgres(database) => {
                postgres::members::renew(&database.registry_pool, own).await
            }
        }
    }

    /// Deletes a process's row from the cluster's registry.
    pub async fn end_registration(&self, key: &NodeKey) -> StoreResult<()> {
        match &self.database {
            Backend::Embedded(_) => Ok(()),
            Backend::Postgres(database) => {
                postgres::members::remove(&database.registry_pool, key).await
            }
        }
    }

    /// Flushes the queued writes and closes the store. Nothing is written afterwards.
    pub async fn close(&self) {
        match &self.database {
            Backend::Embedded(database) => database.close().await,
            Backend::Postgres(database) => database.close().await,
        }
    }
}
