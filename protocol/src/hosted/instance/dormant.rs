//! The compact form of a sleeping instance. Many apps have one instance per user, so every idle
//! connection also costs the memory of one sleeping instance.
//!
//! An instance *sleeps* while no process is running its code. Its clients stay connected.

use std::sync::Arc;

use super::HostedInstance;
use super::clients::CompactClients;
use crate::hosted::names::InstanceKey;
use crate::limits::Limits;

/// A sleeping instance that has nothing to remember except its clients.
#[derive(Debug, Default)]
pub struct DormantInstance(pub(super) CompactClients);

impl DormantInstance {
    /// Restores the full instance.
    #[must_use]
    pub fn revive(self, key: InstanceKey, limits: Arc<Limits>) -> HostedInstance {
        HostedInstance {
            clients: self.0.expand(),
            ..HostedInstance::new(key, limits, true)
        }
    }
}
