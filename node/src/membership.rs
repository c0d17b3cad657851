//! Keeps this node's row in the *registry* up to date. The registry is a database table with one
//! row for each running node (see `muster_protocol::cluster::registry`). The row is renewed from
//! before the node links to other nodes, until the node has handed over its work.
//!
//! The renewal is not one of the node's periodic jobs, because those jobs start too late and stop
//! too early.

use std::sync::Arc;
use std::time::Duration;

use muster_actors::ports::cluster::Cluster;
use muster_cluster::links::nodes::ClusterNodes;
use muster_platform::background;
use muster_platform::failure_log::FailureLog;
use muster_store::{Store, StoreResult};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How long a stopping node waits for its row to be deleted. A row that stays behind expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

static FAILURES: FailureLog = FailureLog::new("cluster registry");

/// The tokio task that renews this node's row.
pub struct Renewals {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Renewals {
    /// Registers this node. Call this before the cluster is started, so that other nodes find the
    /// row when this node first contacts them.
    pub async fn start(nodes: Arc<ClusterNodes>, store: Arc<Store>) -> StoreResult<Self> {
        renew(&nodes, store.as_ref()).await?;

        let stop = CancellationToken::new();
        let task =
            muster_platform::spawn(background::scope(renew_until(nodes, store, stop.clone())));
        Ok(Self { stop, task })
    }

    /// Deletes this node's row, so that no other node waits for this one.
    pub async fn leave(self) {
        self.stop.cancel();
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, self.task).await;
    }
}

async fn renew_until(nodes: Arc<ClusterNodes>, store: Arc<Store>, stop: CancellationToken) {
    // Never interrupt a renewal. Its write could still arrive after the deletion below, and would
    // recreate the row.
    while stop
        .run_until_cancelled(nodes.wait_for_renewal())
        .await
        .is_some()
    {
        FAILURES.record(renew(&nodes, store.as_ref()).await);
    }
    FAILURES.record(store.end_registration(nodes.me()).await);
}

async fn renew(nodes: &ClusterNodes, store: &Store) -> StoreResult<()> {
    let rows = store.renew_registration(&nodes.begin_renewal()).await?;
    nodes.finish_renewal(rows);
    Ok(())
}
