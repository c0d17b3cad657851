//! Builds the indexes that a large store does not get from its migration, without blocking its writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_actors::ports::store::StoreResult;
use muster_actors::runtime;

use super::Settings;
use super::direct::{self, NO_TIMEOUTS};
use crate::migrations::filter_indexes;
use crate::sql::Sql;
use crate::sql::postgres::pool::Pool;

/// Returns whether the indexes exist. They may not yet if a node is building them.
///
/// # Errors
/// The database cannot be reached, or the role does not own the tables.
pub async fn create(settings: &Settings<'_>) -> StoreResult<bool> {
    let run = async |sql: Sql<'_>, _: Option<&str>| {
        filter_indexes::create_concurrently(&sql).await?;
        filter_indexes::exist(&sql).await
    };
    Ok(Box::pin(direct::connected(settings, run)).await?)
}

/// Whether the indexes exist, as far as this node knows.
#[derive(Clone, Default)]
pub struct FilterIndexes(Arc<AtomicBool>);

impl FilterIndexes {
    pub fn exist(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) async fn check(&self, pool: &Pool) -> StoreResult<bool> {
        if !self.exist() {
            let exist = pool.read(|c| async move { filter_indexes::exist(&Sql::Postgres(&c)).await }).await?;
            self.0.fetch_or(exist, Ordering::Relaxed);
        }
        Ok(self.exist())
    }

    /// `pool` is for this alone. There is none behind a pooler, where a session cannot turn its timeouts off.
    pub(super) fn build(&self, pool: Option<Pool>) {
        const ADVICE: &str = "listing tasks by capability or end user reads this store's whole history. To add the indexes, run \
                              `muster store index` as the tables' owner, without a pooler";
        let Some(pool) = pool else { return tracing::warn!("{ADVICE}") };
        let indexes = self.clone();
        runtime::spawn(async move {
            let built = pool.once(|c| async move {
                c.batch(NO_TIMEOUTS).await?;
                filter_indexes::create_concurrently(&Sql::Postgres(&c)).await
            });
            if let Err(error) = built.await.and(indexes.check(&pool).await) {
                tracing::warn!(%error, "{ADVICE}");
            }
            pool.close();
        });
    }
}
