//! Builds the indexes for filtering task lists in the background, without blocking writes. They are
//! not part of a migration, because building them would block a large store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use muster_protocol::limits::Limits;

use super::PostgresSettings;
use super::direct::{self, NO_TIMEOUTS};
use crate::StoreResult;
use crate::migrations::filter_indexes;
use crate::sql::Sql;
use crate::sql::postgres::connect::ConnectionTarget;
use crate::sql::postgres::pool::{PostgresPool, SharedPoolState};
use crate::sql::postgres::session::PlanningMode;

/// Builds the indexes, and returns whether they now exist. They may still be missing if a node is
/// currently building them.
///
/// # Errors
/// Fails if the database is unreachable, or if the role does not own the tables.
pub async fn create(settings: &PostgresSettings<'_>) -> StoreResult<bool> {
    let run = async |sql: Sql<'_>, _: Option<&str>| {
        filter_indexes::create_concurrently(&sql).await?;
        filter_indexes::exist(&sql).await
    };
    Ok(Box::pin(direct::with_connection(settings, run)).await?)
}

/// The number of periodic checks between one build and the next, for as long as the indexes are
/// missing. Builds are repeated because a failover or a stopped node may have interrupted the
/// previous one.
const CHECKS_PER_BUILD: usize = 20;

/// Tracks whether the indexes exist, and builds them if they do not.
pub struct FilterIndexes {
    exist: Arc<AtomicBool>,
    checks: AtomicUsize,
    target: ConnectionTarget,
    limits: Limits,
    /// Whether the node leaves the build to `muster migrate`.
    skips_build: bool,
}

async fn refresh_existence(exist: &AtomicBool, pool: &PostgresPool) -> StoreResult<bool> {
    let found = pool
        .read(|connection| async move { filter_indexes::exist(&Sql::Postgres(&connection)).await })
        .await?;
    Ok(exist.fetch_or(found, Ordering::Relaxed) || found)
}

impl FilterIndexes {
    pub(super) fn new(target: &ConnectionTarget, limits: &Limits, skips_build: bool) -> Self {
        Self {
            exist: Arc::default(),
            checks: AtomicUsize::new(0),
            target: target.clone(),
            limits: limits.clone(),
            skips_build,
        }
    }

    pub fn exist(&self) -> bool {
        self.exist.load(Ordering::Relaxed)
    }

    pub(super) async fn check(&self, pool: &PostgresPool) -> StoreResult<()> {
        let are_missing = !self.exist() && !refresh_existence(&self.exist, pool).await?;
        if are_missing
            && self
                .checks
                .fetch_add(1, Ordering::Relaxed)
                .is_multiple_of(CHECKS_PER_BUILD)
        {
            self.build()?;
        }
        Ok(())
    }

    fn build(&self) -> StoreResult<()> {
        const ADVICE: &str = "indexes are missing, so listing tasks by capability or end user scans all tasks. To add the \
            indexes, run `muster migrate` as the tables' owner, without a pooler";

        // The build needs a session without timeouts, which is impossible behind a connection
        // pooler.
        if self.target.is_pooled || self.skips_build {
            tracing::warn!("{ADVICE}");
            return Ok(());
        }

        let pool = PostgresPool::new(
            &self.target,
            1,
            SharedPoolState::default(),
            &self.limits,
            PlanningMode::ByStatistics,
        )?;

        let exist = self.exist.clone();
        muster_platform::spawn(async move {
            let built = pool.run_once(|connection| async move {
                connection.batch(NO_TIMEOUTS).await?;
                filter_indexes::create_concurrently(&Sql::Postgres(&connection)).await
            });
            if let Err(error) = built.await.and(refresh_existence(&exist, &pool).await) {
                tracing::warn!(%error, "{ADVICE}");
            }
            pool.close();
        });
        Ok(())
    }
}
