//! Connects the links to the *registry*, a database table with one row for each running node. In a
//! *renewal*, a node rewrites its own row and reads the other rows. A node's *standing* says
//! whether the node can work in the cluster.
//!
//! The node's binary does the reads and writes, and `muster_protocol::cluster::registry` makes the
//! decisions.

use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::membership::AdmissionError;
use muster_protocol::cluster::registry::{Registration, RegistryRow};
use muster_protocol::cluster::standing::Standing;

use super::ClusterNodes;

/// The shortest time between two renewals, however many unknown processes appear.
const RENEWAL_PAUSE_MIN_MS: u64 = 100;
/// How long a handshake waits for the registry to show that the other node uses the same database.
const LOOKUP_TIMEOUT_MS: u64 = 3_000;
const LOOKUP_POLL: Duration = Duration::from_millis(10);

impl ClusterNodes {
    /// Returns the row that this node must write to the registry. From the first call on, only
    /// registered processes are admitted.
    pub fn begin_renewal(&self) -> Registration {
        self.update_membership(|membership| membership.begin_renewal(self.now_ms()))
    }

    /// Records the rows that a successful renewal has read.
    pub fn finish_renewal(&self, rows: Vec<RegistryRow>) {
        self.update_membership(|membership| membership.finish_renewal(rows, self.now_ms()));
        self.update_standing();
    }

    /// Waits until the next renewal is due.
    pub async fn wait_for_renewal(&self) {
        let pause_ms = self.membership.lock().renewal_pause_ms(self.now_ms());
        let fixed_ms = pause_ms.min(RENEWAL_PAUSE_MIN_MS);
        tokio::time::sleep(Duration::from_millis(fixed_ms)).await;

        let rest = Duration::from_millis(pause_ms - fixed_ms);
        let _ = tokio::time::timeout(rest, self.renewal_wanted.notified()).await;
    }

    /// Returns whether this node can work, and the reason if it cannot.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.membership.lock().standing()
    }

    /// Recomputes this node's standing. If it has changed, tells the operator and the other nodes.
    pub(super) fn update_standing(&self) {
        let change = self.update_membership(|membership| membership.update_standing(self.now_ms()));
        let Some(standing) = change else { return };

        match standing {
            Standing::Joining => {}
            Standing::Working => tracing::info!("this node is a working member of the cluster"),
            Standing::Unlinked => tracing::error!(
                "this node is not ready, because it cannot link to nodes that are running on the same \
                 database. Check the addresses, the firewall, the certificates and the cluster secret"
            ),
            Standing::WithoutStore => tracing::error!(
                "this node is not ready, because it has lost its own connection to the database. Check \
                 the network and any proxy between this node and PostgreSQL"
            ),
        }

        self.renewal_wanted.notify_one();
        self.send_heartbeats();
    }

    /// Checks whether frames from the process `key` may be accepted. An unknown process causes an
    /// early read of the registry.
    pub(crate) fn admits(&self, key: &NodeKey) -> Result<(), AdmissionError> {
        let now_ms = self.now_ms();
        let mut membership = self.membership.lock();
        let admission = membership.check_admission(key, now_ms);
        if admission == Err(AdmissionError::RegistrationUnknown)
            && membership.begin_lookup(key, now_ms)
        {
            self.renewal_wanted.notify_one();
        }
        admission
    }

    /// Like [`Self::admits`], but waits briefly for the registry to decide.
    pub(crate) async fn wait_for_admission(&self, key: &NodeKey) -> Result<(), AdmissionError> {
        let deadline_ms = self.now_ms() + LOOKUP_TIMEOUT_MS;
        loop {
            let admission = self.admits(key);
            if admission != Err(AdmissionError::RegistrationUnknown) || self.now_ms() >= deadline_ms
            {
                return admission;
            }
            tokio::time::sleep(LOOKUP_POLL).await;
        }
    }
}
