//! The compact form of an idle instance. With one instance per user, its size adds to every idle
//! connection.

use std::sync::Arc;

use super::clients::Client;
use super::{Instance, Reread};
use crate::base::idempotency::Hash;
use crate::hosted::names::Key;
use crate::limits::Limits;

/// A sleeping instance's clients, and the hash of the state they have.
#[derive(Debug, Default)]
pub struct Dormant {
    clients: Box<[(u64, Box<Client>)]>,
    shown: Option<Hash>,
}

impl Instance {
    /// Extracts the compact form if only clients remain. The caller must then drop the instance.
    pub fn make_dormant(&mut self) -> Option<Dormant> {
        let is_plain = self.is_owner && self.failed_starts == 0 && self.doubt == Reread::None;
        (is_plain && self.is_asleep() && self.queue.is_empty()).then(|| Dormant {
            clients: std::mem::take(&mut self.clients).into_iter().collect(),
            shown: self.shown,
        })
    }
}

impl Dormant {
    /// Restores the full instance.
    #[must_use]
    pub fn revive(self, key: Key, limits: Arc<Limits>) -> Instance {
        Instance {
            clients: self.clients.into_iter().collect(),
            shown: self.shown,
            ..Instance::new(key, limits, true)
        }
    }
}
