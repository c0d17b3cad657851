//! The compact form of a sleeping instance. Many apps have one instance per user, so its size adds
//! to the memory of every idle connection.

use std::sync::Arc;

use super::Instance;
use super::clients::CompactClients;
use crate::hosted::names::Key;
use crate::limits::Limits;

/// A sleeping instance that has nothing to remember except its clients.
#[derive(Debug, Default)]
pub struct Dormant(pub(super) CompactClients);

impl Dormant {
    /// Restores the full instance.
    #[must_use]
    pub fn revive(self, key: Key, limits: Arc<Limits>) -> Instance {
        Instance {
            clients: self.0.expand(),
            ..Instance::new(key, limits, true)
        }
    }
}
