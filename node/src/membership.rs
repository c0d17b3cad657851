//! Keeps this node's row in the cluster's registry up to date, from before the node links to other
//! nodes until it has handed over its work. See `muster_protocol::cluster::registry`.
//!
//! This is not a periodic job, because those jobs start later and stop earlier.

use std::sync::Arc;
use std::time::Duration;

use muster_actors::ports::cluster::Cluster;
use muster_actors::ports::store::{Store, StoreResult};
use muster_actors::runtime;
use muster_actors::runtime::background;
use muster_actors::runtime::failure_log::FailureLog;
use muster_cluster::links::nodes::ClusterNodes;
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
    pub async fn start(nodes: Arc<ClusterNodes>, store: Arc<dyn Store>) -> StoreResult<Self> {
        renew(&nodes, store.as_ref()).await?;

        let stop = CancellationToken::new();
        let task = runtime::spawn(background::scope(renew_until(nodes, store, stop.clone())));
        Ok(Self { stop, task })
    }

    /// Deletes this node's row, so that no other node waits for this one.
    pub async fn leave(self) {
        self.stop.cancel();
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, self.task).await;
    }
}

async fn renew_until(nodes: Arc<ClusterNodes>, store: Arc<dyn Store>, stop: CancellationToken) {
    // A renewal is never interrupted, because the write could then follow the deletion.
    while stop
        .run_until_cancelled(nodes.wait_for_renewal())
        .await
        .is_some()
    {
        FAILURES.record(renew(&nodes, store.as_ref()).await);
    }
    FAILURES.record(store.end_registration(nodes.me()).await);
}

async fn renew(nodes: &ClusterNodes, store: &dyn Store) -> StoreResult<()> {
    let rows = store.renew_registration(&nodes.begin_renewal()).await?;
    nodes.finish_renewal(rows);
    Ok(())
}
