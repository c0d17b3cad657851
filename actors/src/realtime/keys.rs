//! A short-lived cache of the keys of realtime apps. Many connections use the same key, so most
//! lookups need no store query.

use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::{AppId, AppKeyId, UserId};
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::app::{AppKey, RealtimeApp};
use muster_store::{StoreError, StoreResult};

use crate::connections::ConnectionRegistry;
use crate::context::Context;

/// How long a lookup is cached. Revoking a key closes its connections regardless of the cache.
const CACHE_TTL_MS: u64 = 1_000;
const CACHE_ENTRIES_MAX: usize = 4_096;

/// A key with its app.
#[derive(Clone)]
pub struct KeyWithApp {
    pub key: Arc<AppKey>,
    pub app: Arc<RealtimeApp>,
    /// How many credentials this node had revoked before the key was read. The connection registry
    /// compares this number with the current count to detect a later revocation.
    pub as_of: u64,
}

impl KeyWithApp {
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
        revocations_seen: as_of,
        revocation_id: None,
        staff: None,
        address: None,
        tenant: Tenant::User(owner),
    }
}

pub struct AppKeyCache {
    context: Arc<Context>,
    connections: Arc<ConnectionRegistry>,
    /// Valid keys, each with the time at which it was read.
    valid_keys: Cache<AppKeyId, (u64, KeyWithApp)>,
    /// The ids for which no valid key exists. These ids have a separate cache, so that a client
    /// cannot evict the valid keys by sending made-up ids.
    invalid_ids: Cache<AppKeyId, u64>,
}

impl AppKeyCache {
    pub(super) fn new(context: &Arc<Context>, connections: Arc<ConnectionRegistry>) -> Self {
        Self {
            connections,
            context: context.clone(),
            valid_keys: Cache::new(CACHE_ENTRIES_MAX),
            invalid_ids: Cache::new(CACHE_ENTRIES_MAX),
        }
    }

    /// Returns the key, or `None` if it does not exist, is revoked or belongs to a suspended user.
    pub async fn find(&self, id: AppKeyId) -> StoreResult<Option<KeyWithApp>> {
        let now_ms = self.context.environment.monotonic_ms();
        let is_recent = |at_ms| now_ms.saturating_sub(at_ms) < CACHE_TTL_MS;
        let cached_key = self
            .valid_keys
            .get(&id)
            .and_then(|(at_ms, cached_key)| is_recent(at_ms).then_some(cached_key));
        let cached_key = cached_key
            .filter(|cached_key| !self.connections.may_be_revoked(&cached_key.principal()));
        if cached_key.is_some() || self.invalid_ids.get(&id).is_some_and(is_recent) {
            return Ok(cached_key);
        }

        // Read the revocation count before the key. If the key is revoked during the read, the
        // count changes, and the registry then closes the new connection.
        let as_of = self.connections.revocation_count();
        let found = match self.context.store.app_key(id).await {
            Ok((key, app)) if key.revoked_at.is_none() => Some(KeyWithApp {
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
            Some(cached_key) => _ = self.valid_keys.insert(id, (now_ms, cached_key.clone())),
            None => _ = self.invalid_ids.insert(id, now_ms),
        }
        Ok(found)
    }

    /// Evicts all keys of an app.
    pub(super) fn evict_app(&self, app: AppId) {
        self.valid_keys.retain(|(_, known)| known.app.id != app);
    }

    pub fn evict(&self, id: AppKeyId) {
        self.valid_keys.remove(&id);
        self.invalid_ids.remove(&id);
    }
}
