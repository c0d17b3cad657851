//! A short-lived cache of the keys of realtime apps. Many connections use the same key, so most
//! lookups need no store query.

use std::sync::Arc;

use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::{AppId, AppKeyId, UserId};
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::app::{App, AppKey};

use crate::connections::Connections;
use crate::context::Context;
use crate::ports::store::{StoreError, StoreResult};
use crate::runtime::cache::Cache;

/// How long a lookup is cached. Revoking a key closes its connections regardless of the cache.
const RECENT_MS: u64 = 1_000;
const REMEMBERED_MAX: usize = 4_096;

/// A key with its app.
#[derive(Clone)]
pub struct KnownKey {
    pub key: Arc<AppKey>,
    pub app: Arc<App>,
    /// The node's count of revoked credentials, taken before the key was read. It lets the
    /// connection registry detect a revocation that happened since.
    pub as_of: u64,
}

impl KnownKey {
    /// Returns the identity under which the key's connections are registered, so that revoking the
    /// key closes them.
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
    /// Valid keys, each with the time at which it was read.
    known: Cache<AppKeyId, (u64, KnownKey)>,
    /// Ids that belong to no valid key. They have their own cache, because a client could otherwise
    /// evict the valid keys by sending made-up ids.
    unknown: Cache<AppKeyId, u64>,
}

impl Keys {
    pub(super) fn new(context: &Arc<Context>, connections: Arc<Connections>) -> Self {
        Self {
            connections,
            context: context.clone(),
            known: Cache::new(REMEMBERED_MAX),
            unknown: Cache::new(REMEMBERED_MAX),
        }
    }

    /// Returns the key, or `None` if it does not exist, is revoked or belongs to a suspended user.
    pub async fn find(&self, id: AppKeyId) -> StoreResult<Option<KnownKey>> {
        let now_ms = self.context.environment.monotonic_ms();
        let is_recent = |at_ms| now_ms.saturating_sub(at_ms) < RECENT_MS;
        let cached_key = self
            .known
            .get(&id)
            .and_then(|(at_ms, cached_key)| is_recent(at_ms).then_some(cached_key));
        let cached_key =
            cached_key.filter(|cached_key| !self.connections.has_ended(&cached_key.principal()));
        if cached_key.is_some() || self.unknown.get(&id).is_some_and(is_recent) {
            return Ok(cached_key);
        }

        // The count is taken before the read, so that a concurrent revocation also closes the
        // connection that is being opened.
        let as_of = self.connections.ends();
        let found = match self.context.store.app_key(id).await {
            Ok((key, app)) if key.revoked_at.is_none() => Some(KnownKey {
                key: Arc::new(key),
                app: Arc::new(app),
                as_of,
            }),
            Ok(_) | Err(StoreError::NotFound) => None,
            // This result is not cached, because the suspension can be lifted.
            Err(StoreError::Suspended) => return Ok(None),
            Err(error) => return Err(error),
        };

        match &found {
            Some(cached_key) => _ = self.known.insert(id, (now_ms, cached_key.clone())),
            None => _ = self.unknown.insert(id, now_ms),
        }
        Ok(found)
    }

    /// Evicts all keys of an app.
    pub(super) fn forget_app(&self, app: AppId) {
        self.known.retain(|(_, known)| known.app.id != app);
    }

    pub fn forget(&self, id: AppKeyId) {
        self.known.remove(&id);
        self.unknown.remove(&id);
    }
}
