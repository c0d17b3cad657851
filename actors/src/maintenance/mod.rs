//! Upkeep of the store: health check, retention, clock comparison and closing.

pub mod cluster_usage;
pub mod deadlines;
pub mod deal_waits;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use muster_protocol::base::idempotency;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::Clocks;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::expiry_backlog::Expiry;
use crate::ports::store::StoreResult;
use crate::runtime::pacing::Pacer;

/// Rows deleted in one write: few, so that no acknowledgement waits long behind it.
const PURGE_ROWS_MAX: usize = 2_000;
/// How long ended credentials and settled interventions can still be read.
const ENDED_KEPT_MS: i64 = 30 * 86_400_000;

pub struct Maintenance {
    context: Arc<Context>,
    stream_retention_ms: u64,
}

impl Maintenance {
    pub(crate) fn new(context: &Arc<Context>, stream_retention_ms: u64) -> Self {
        Self {
            context: context.clone(),
            stream_retention_ms,
        }
    }

    pub async fn check_store(&self) -> StoreResult<()> {
        self.context
            .store
            .check(self.context.environment.now())
            .await
    }

    pub async fn clean_up(&self) -> StoreResult<()> {
        self.context.store.clean_up().await
    }

    pub async fn close_store(&self) {
        self.context.store.close().await
    }

    /// Reports this node's clock, and reads those of the others.
    pub async fn compare_clocks(&self, clock: fn() -> Timestamp) -> StoreResult<Clocks> {
        self.context
            .store
            .compare_clocks(&self.context.cluster.me().name, clock)
            .await
    }

    /// Gives the embedded store's free room back, until none is left or `stop` is cancelled.
    pub async fn shrink(&self, stop: &CancellationToken) -> StoreResult<()> {
        let mut pacer = Pacer::new(&self.context.environment);
        let mut has_shrunk = false;
        while !stop.is_cancelled() && pacer.run(self.context.store.shrink()).await? {
            has_shrunk = true;
        }

        // The file is cut when its log is written back.
        if has_shrunk {
            self.context.store.clear_journals().await
        } else {
            Ok(())
        }
    }

    /// Deletes expired rows in batches, until none is left or `stop` is cancelled. A table that
    /// fails is logged, and does not keep the others from being purged.
    pub async fn purge(&self, stop: &CancellationToken) {
        let store = &self.context.store;
        let now = self.context.environment.now();
        let before = |kept_ms: i64| now.plus_ms(-kept_ms);
        let stream_retention_ms = i64::try_from(self.stream_retention_ms).unwrap_or(i64::MAX);
        let streams = async {
            let run = self.context.expiry.begin(Expiry::Streams);
            let (chunks, is_done) = purge_all(stop, || {
                store.purge_streams(before(stream_retention_ms), PURGE_ROWS_MAX)
            })
            .await;
            if is_done {
                run.end();
            }
            chunks
        };

        let others = async {
            [
                purge_all(stop, || {
                    store.purge_credentials(before(ENDED_KEPT_MS), PURGE_ROWS_MAX)
                })
                .await
                .0,
                purge_all(stop, || {
                    store.purge_requests(before(idempotency::KEPT_MS), PURGE_ROWS_MAX)
                })
                .await
                .0,
                purge_all(stop, || store.purge_channels(now, PURGE_ROWS_MAX))
                    .await
                    .0,
                purge_all(stop, || {
                    store.purge_interventions(before(ENDED_KEPT_MS), PURGE_ROWS_MAX)
                })
                .await
                .0,
            ]
        };

        // A backlog of streams can take hours, which the others must not wait for.
        let (chunks, [credentials, keys, messages, questions]) = tokio::join!(streams, others);
        if chunks + credentials + keys + messages + questions > 0 {
            tracing::info!(
                chunks,
                credentials,
                keys,
                messages,
                questions,
                "purged expired rows"
            );
        }
    }
}

/// Returns how many rows the batches have deleted, and whether none is left.
async fn purge_all<'a>(
    stop: &CancellationToken,
    batch: impl Fn() -> BoxFuture<'a, StoreResult<usize>>,
) -> (usize, bool) {
    let mut deleted = 0;
    while !stop.is_cancelled() {
        match batch().await {
            Ok(0) => return (deleted, true),
            Ok(rows) => deleted += rows,
            Err(error) => {
                tracing::warn!(%error, "cannot purge expired rows");
                break;
            }
        }
    }

    (deleted, false)
}
