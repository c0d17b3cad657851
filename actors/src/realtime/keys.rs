//! A short-lived cache of app keys, since many connections use the same key.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::{AppId, AppKeyId, UserId};
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::app::{App, AppKey};
use parking_lot::Mutex;

use crate::connections::Connections;
use crate::context::Context;
use crate::ports::store::{StoreError, StoreResult};

/// Cache lifetime. Revoking a key closes its connections regardless of the cache.
const RECENT_MS: u64 = 1_000;
/// Cache capacity. When it is reached, cached misses are evicted first, then everything.
const REMEMBERED_MAX: usize = 4_096;

/// A key with its app.
#[derive(Clone)]
pub struct KnownKey {
    pub key: Arc<AppKey>,
    pub app: Arc<App>,
    /// The value of `Connections::ends` before the key was read.
    pub as_of: u64,
}

impl KnownKey {
    /// The identity under which its connections are registered, so that revoking the key ends them.
    #[must_use]
    pub fn principal(&self) -> Principal {
        key_principal(&self.key, self.app.owner, self.as_of)
    }
}

pub(super) fn key_principal(key: &AppKey, owner: UserId, as_of: u64) -> Principal {
    Principal {
        credential: key.credential(),
        kind: CredentialKind::Session,
        agent: None,
        user: Some(owner),
        scopes: Scopes::ALL,
        expires_at: None,
        as_of,
        address: None,
        tenant: Tenant::User(owner),
    }
}

pub struct Keys {
    context: Arc<Context>,
    connections: Arc<Connections>,
    known: Mutex<HashMap<AppKeyId, (u64, Option<KnownKey>)>>,
}

impl Keys {
    pub(super) fn new(context: &Arc<Context>, connections: Arc<Connections>) -> Self {
        Self { connections, context: context.clone(), known: Mutex::default() }
    }

    /// Returns the key unless it is unknown, revoked or a suspended user's.
    pub async fn find(&self, id: AppKeyId) -> StoreResult<Option<KnownKey>> {
        let now_ms = self.context.environment.monotonic_ms();
        if let Some((at_ms, known)) = self.known.lock().get(&id)
            && now_ms.saturating_sub(*at_ms) < RECENT_MS
            && !known.as_ref().is_some_and(|known| self.connections.has_ended(&known.principal()))
        {
            return Ok(known.clone());
        }
        // Taken before the read, so that a concurrent revocation also closes the connection being opened.
        let as_of = self.connections.ends();
        let found = match self.context.store.app_key(id).await {
            Ok((key, app)) if key.revoked_at.is_none() => {
                Some(KnownKey { key: Arc::new(key), app: Arc::new(app), as_of })
            }
            Ok(_) | Err(StoreError::NotFound) => None,
            // Not cached, since a suspension can end.
            Err(StoreError::Suspended) => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut known = self.known.lock();
        if known.len() >= REMEMBERED_MAX {
            // Evict cached misses first: a client can invent any number of ids.
            known.retain(|_, (_, found)| found.is_some());
        }
        if known.len() >= REMEMBERED_MAX {
            known.clear();
        }
        known.insert(id, (now_ms, found.clone()));
        Ok(found)
    }

    /// Evicts all keys of an app.
    pub(super) fn forget_app(&self, app: AppId) {
        self.known.lock().retain(|_, (_, known)| known.as_ref().is_none_or(|known| known.app.id != app));
    }

    /// Evicts a key.
    pub fn forget(&self, id: AppKeyId) {
        self.known.lock().remove(&id);
    }
}
