//! Closes connections whose tokens expire.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::time::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::peer::Peer;
use crate::ports::environment::Environment;

/// How long before its token expires a connection is closed. Clients rely on this margin.
const EARLY_MS: i64 = 250;
/// Longest sleep before the next expiry, because the wall clock may be set meanwhile.
const SLEEP_MAX_MS: i64 = 1_000;

#[derive(Default)]
pub struct Expiries {
    /// Connections by when they are to be closed (Unix ms) and their id.
    due: Mutex<BTreeMap<(i64, u64), Weak<Peer>>>,
    has_new_first: Notify,
}

fn key(peer: &Peer) -> Option<(i64, u64)> {
    Some((peer.grant.expires_at()? * 1_000 - EARLY_MS, peer.id))
}

impl Expiries {
    pub(super) fn add(&self, peer: &Arc<Peer>) {
        let Some(key) = key(peer) else { return };
        let mut due = self.due.lock();
        if due.first_key_value().is_none_or(|(first, _)| key < *first) {
            self.has_new_first.notify_one();
        }
        due.insert(key, Arc::downgrade(peer));
    }

    pub(super) fn remove(&self, peer: &Peer) {
        if let Some(key) = key(peer) {
            self.due.lock().remove(&key);
        }
    }

    /// Returns when [`Self::end_expired`] may have work.
    pub async fn wait(&self, environment: &Environment) {
        let first = self
            .due
            .lock()
            .first_key_value()
            .map(|((at_ms, _), _)| *at_ms);
        let sooner = self.has_new_first.notified();
        let Some(at_ms) = first else {
            return sooner.await;
        };

        let sleep_ms = (at_ms - environment.now().unix_ms()).clamp(0, SLEEP_MAX_MS);
        let _due =
            tokio::time::timeout(Duration::from_millis(sleep_ms.unsigned_abs()), sooner).await;
    }

    /// Closes connections whose tokens are about to expire.
    pub fn end_expired(&self, now: Timestamp) {
        let expired = {
            let mut due = self.due.lock();
            let later = due.split_off(&(now.unix_ms() + 1, 0));
            std::mem::replace(&mut *due, later)
        };
        expired
            .into_values()
            .filter_map(|peer| peer.upgrade())
            .for_each(|peer| peer.expire());
    }
}
