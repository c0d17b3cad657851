//! Closes realtime connections shortly before their tokens expire.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_platform::environment::Environment;
use muster_protocol::base::time::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::socket::PeerSocket;

/// A connection is closed this many milliseconds before its token expires. Clients rely on this
/// margin.
const CLOSE_MARGIN_MS: i64 = 250;
/// The wait for an expiry is split into sleeps of at most this length, because the wall clock may
/// be changed during a sleep.
const SLEEP_MAX_MS: i64 = 1_000;

/// A connection that can be closed when its token expires.
pub trait ExpiringConnection {
    fn expire(&self);
}

/// The connections whose tokens expire, in the order of their deadlines.
pub struct TokenExpiries<C> {
    /// The key is the time to close the connection (Unix ms), followed by the connection id.
    by_deadline: Mutex<BTreeMap<(i64, u64), Weak<C>>>,
    earliest_deadline_changed: Notify,
}

/// Returns the connection's key in `by_deadline`, or `None` if its credential never expires.
fn deadline_key(socket: &PeerSocket) -> Option<(i64, u64)> {
    let close_at_ms = socket.grant.expires_at()? * 1_000 - CLOSE_MARGIN_MS;
    Some((close_at_ms, socket.id))
}

impl<C: ExpiringConnection> TokenExpiries<C> {
    pub(super) fn new() -> Self {
        Self {
            by_deadline: Mutex::default(),
            earliest_deadline_changed: Notify::new(),
        }
    }

    pub(super) fn add(&self, socket: &PeerSocket, connection: &Arc<C>) {
        let Some(key) = deadline_key(socket) else {
            return;
        };
        let mut deadlines = self.by_deadline.lock();
        if deadlines
            .first_key_value()
            .is_none_or(|(first, _)| key < *first)
        {
            self.earliest_deadline_changed.notify_one();
        }
        deadlines.insert(key, Arc::downgrade(connection));
    }

    pub(super) fn remove(&self, socket: &PeerSocket) {
        if let Some(key) = deadline_key(socket) {
            self.by_deadline.lock().remove(&key);
        }
    }

    /// Waits until the earliest deadline may have passed, or until an earlier deadline is added.
    pub async fn wait(&self, environment: &Environment) {
        let earliest_ms = self
            .by_deadline
            .lock()
            .first_key_value()
            .map(|((at_ms, _), _)| *at_ms);
        let deadline_added = self.earliest_deadline_changed.notified();
        let Some(at_ms) = earliest_ms else {
            return deadline_added.await;
        };

        let sleep_ms = (at_ms - environment.now().unix_ms()).clamp(0, SLEEP_MAX_MS);
        let _ = tokio::time::timeout(
            Duration::from_millis(sleep_ms.unsigned_abs()),
            deadline_added,
        )
        .await;
    }

    /// Closes connections whose tokens are about to expire.
    pub fn close_expired(&self, now: Timestamp) {
        let expired = {
            let mut deadlines = self.by_deadline.lock();
            let later = deadlines.split_off(&(now.unix_ms() + 1, 0));
            std::mem::replace(&mut *deadlines, later)
        };
        for connection in expired.into_values().filter_map(|weak| weak.upgrade()) {
            connection.expire();
        }
    }
}
