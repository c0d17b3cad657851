//! A short-lived cache of app keys, since many connections use the same key.

use std::sync::Arc;

use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::{AppId, AppKeyId, UserId};
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::app::{App, AppKey};

use crate::connections::Connections;
use crate::context::Context;
use crate::ports::store::{StoreError, StoreResult};
use crate::runtime::cache::Cache;

/// Cache lifetime. Revoking a key closes its connections regardless of the cache.
const RECENT_MS: u64 = 1_000;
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
    known: Cache<AppKeyId, (u64, KnownKey)>,
    /// Apart from the others, because a client can invent any number of ids.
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

    /// Returns the key unless it is unknown, revoked or a suspended user's.
    pub async fn find(&self, id: AppKeyId) -> StoreResult<Option<KnownKey>> {
        let now_ms = self.context.environment.monotonic_ms();
        let is_recent = |at_ms| now_ms.saturating_sub(at_ms) < RECENT_MS;
        let known = self
            .known
            .get(&id)
            .and_then(|(at_ms, known)| is_recent(at_ms).then_some(known));
        let known = known.filter(|known| !self.connections.has_ended(&known.principal()));
        if known.is_some() || self.unknown.get(&id).is_some_and(is_recent) {
            return Ok(known);
        }

        // Taken before the read, so that a concurrent revocation also closes the connection being
        // opened.
        let as_of = self.connections.ends();
        let found = match self.context.store.app_key(id).await {
            Ok((key, app)) if key.revoked_at.is_none() => Some(KnownKey {
                key: Arc::new(key),
                app: Arc::new(app),
                as_of,
            }),
            Ok(_) | Err(StoreError::NotFound) => None,
            // Not cached, since a suspension can end.
            Err(StoreError::Suspended) => return Ok(None),
            Err(error) => return Err(error),
        };

        match &found {
            Some(known) => _ = self.known.insert(id, (now_ms, known.clone())),
            None => _ = self.unknown.insert(id, now_ms),
        }
        Ok(found)
    }

    /// Evicts all keys of an app.
    pub(super) fn forget_app(&self, app: AppId) {
        self.known.retain(|(_, known)| known.app.id != app);
    }

    /// Evicts a key.
    pub fn forget(&self, id: AppKeyId) {
        self.known.remove(&id);
        self.unknown.remove(&id);
    }
}
