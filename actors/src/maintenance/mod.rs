//! Background work that a node's periodic jobs run.
//!
//! This file maintains the store. It checks the store's health, deletes expired rows, compares the
//! clocks of the nodes and closes the store.
//!
//! * [`cluster_usage`] exchanges the usage of cluster-wide limits with the other nodes.
//! * [`deadlines`] determines when the next stored deadline must be processed.
//! * [`deal_waits`] wakes the tasks that wait for a negotiation or a vote.
//! * [`departures`] ends the waits on an agent that was banned or has removed a handler.
//!
//! `expiry.begin` and `run.end` mark the start and end of a purge, for the metric that shows how
//! far behind purging is.

pub mod cluster_usage;
pub mod deadlines;
pub mod deal_waits;
pub mod departures;

use std::sync::Arc;

use muster_protocol::base::idempotency;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::ClockOffsets;
use muster_protocol::usage;
use muster_store::StoreResult;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::expiry_backlog::ExpiringData;
use crate::runtime::pacing::Pacer;

/// The number of rows that one write deletes. It is small, so that other writes do not wait long.
const PURGE_ROWS_MAX: usize = 2_000;
/// How long revoked credentials and settled interventions (requests for a person's decision) can
/// still be read.
const ENDED_RECORD_RETENTION_MS: i64 = 30 * 86_400_000;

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

    /// Records this node's time in the store, and compares it with the times of the other nodes.
    pub async fn compare_clocks(&self, clock: fn() -> Timestamp) -> StoreResult<ClockOffsets> {
        self.context
            .store
            .compare_clocks(&self.context.cluster.me().name, clock)
            .await
    }

    /// Gives the embedded store's free space back to the file system, until none is left or `stop`
    /// is cancelled.
    pub async fn shrink(&self, stop: &CancellationToken) -> StoreResult<()> {
        let mut pacer = Pacer::new(&self.context.environment);
        let mut has_shrunk = false;
        while !stop.is_cancelled() && pacer.run(self.context.store.shrink()).await? {
            has_shrunk = true;
        }

        // The database file shrinks only after a checkpoint of its write-ahead log.
        // `clear_journals` performs that checkpoint.
        if has_shrunk {
            self.context.store.clear_journals().await
        } else {
            Ok(())
        }
    }

    /// Deletes expired rows in batches, until none is left or `stop` is cancelled. If one table
    /// fails, the error is logged and the other tables are still purged.
    pub async fn purge(&self, stop: &CancellationToken) {
        let store = &self.context.store;
        let now = self.context.environment.now();
        let before = |retention_ms: i64| now.plus_ms(-retention_ms);
        let stream_retention_ms = i64::try_from(self.stream_retention_ms).unwrap_or(i64::MAX);
        let streams = async {
            let run = self.context.expiry.begin(ExpiringData::Streams);
            let (chunks, is_done) = purge_all(stop, || {
                store.purge_streams(
                    before(stream_retention_ms),
                    PURGE_ROWS_MAX,
                    self.context.limits.task_document_bytes_max,
                )
            })
            .await;
            if is_done {
                run.end();
            }
            chunks
        };

        let others = async {
            let (webhooks, _) = purge_all(stop, || {
                store.purge_webhooks(before(ENDED_RECORD_RETENTION_MS), PURGE_ROWS_MAX)
            })
            .await;
            let (credentials, _) = purge_all(stop, || {
                store.purge_credentials(before(ENDED_RECORD_RETENTION_MS), PURGE_ROWS_MAX)
            })
            .await;
            let (keys, _) = purge_all(stop, || {
                store.purge_requests(before(idempotency::KEY_RETENTION_MS), PURGE_ROWS_MAX)
            })
            .await;
            let (messages, _) = purge_all(stop, || store.purge_channels(now, PURGE_ROWS_MAX)).await;
            let (questions, _) = purge_all(stop, || {
                store.purge_interventions(before(ENDED_RECORD_RETENTION_MS), PURGE_ROWS_MAX)
            })
            .await;
            let (usage, _) = purge_all(stop, || {
                store.purge_deleted_usage(before(usage::deleted::RETENTION_MS), PURGE_ROWS_MAX)
            })
            .await;
            [webhooks, credentials, keys, messages, questions, usage]
        };

        // Purging a backlog of streams can take hours, so the other tables are purged concurrently.
        let (chunks, [webhooks, credentials, keys, messages, questions, usage]) =
            tokio::join!(streams, others);
        if chunks + webhooks + credentials + keys + messages + questions + usage > 0 {
            tracing::info!(
                chunks,
                webhooks,
                credentials,
                keys,
                messages,
                questions,
                usage,
                "purged expired rows"
            );
        }
    }
}

/// Runs `batch` until it deletes nothing. Returns the number of deleted rows, and whether all
/// expired rows are gone.
async fn purge_all<F: Future<Output = StoreResult<usize>>>(
    stop: &CancellationToken,
    batch: impl Fn() -> F,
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
