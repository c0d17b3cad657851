//! Checks that an end user's token is still valid. A token stays valid only while its app accepts
//! end users, the agent that serves those users may connect, and the key that issued the token is
//! not revoked. Erasing an end user also ends the tokens that were issued before the erasure.
//!
//! An end user is trusted less than the developer's backend.

use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::agents::account::{CredentialOwner, StoredCredential};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::{AppId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user::{EndUserIdentity, EndUserSettings, TokenIssuer};
use muster_protocol::realtime::app::KeyKind;
use muster_store::{StoreError, StoreResult};

use super::keys::AppKeyCache;
use crate::connections::ConnectionRegistry;
use crate::context::Context;

/// How long a lookup is cached. A revocation or a change of the app invalidates the cache
/// immediately.
const CACHE_TTL_MS: u64 = 1_000;
const CACHE_ENTRIES_MAX: usize = 4_096;

/// An app that accepts end users.
#[derive(Clone)]
pub struct EndUserApp {
    pub owner: UserId,
    pub settings: Arc<EndUserSettings>,
    pub agent: Arc<Agent>,
    pub signing_key: Option<KeyKind>,
}

/// Records when a cache entry was read from the store.
#[derive(Clone, Copy)]
struct CacheStamp {
    ms: u64,
    /// How many credentials and agents this node had revoked by the time the entry was read. Any
    /// later revocation changes the count, which makes the entry invalid.
    revocation_count: u64,
}

pub struct EndUserVerifier {
    context: Arc<Context>,
    connections: Arc<ConnectionRegistry>,
    keys: Arc<AppKeyCache>,
    apps: Cache<AppId, (CacheStamp, Option<EndUserApp>)>,
    agent_keys: Cache<CredentialId, (CacheStamp, Option<StoredCredential>)>,
    erasure_times: Cache<CredentialId, (CacheStamp, Option<Timestamp>)>,
}

impl EndUserVerifier {
    pub(super) fn new(
        context: &Arc<Context>,
        connections: Arc<ConnectionRegistry>,
        keys: Arc<AppKeyCache>,
    ) -> Self {
        Self {
            context: context.clone(),
            connections,
            keys,
            apps: Cache::new(CACHE_ENTRIES_MAX),
            agent_keys: Cache::new(CACHE_ENTRIES_MAX),
            erasure_times: Cache::new(CACHE_ENTRIES_MAX),
        }
    }

    /// Returns the cached value if it is fresh, and otherwise awaits `load`. A missing record is
    /// cached as `None`.
    async fn get_or_load<K: Eq + std::hash::Hash, V: Clone>(
        &self,
        cache: &Cache<K, (CacheStamp, Option<V>)>,
        key: K,
        load: impl Future<Output = StoreResult<V>>,
    ) -> StoreResult<Option<V>> {
        let now = CacheStamp {
            ms: self.context.environment.monotonic_ms(),
            revocation_count: self.connections.revocation_count(),
        };
        if let Some((read_at, value)) = cache.get(&key)
            && read_at.revocation_count == now.revocation_count
            && now.ms < read_at.ms + CACHE_TTL_MS
        {
            return Ok(value);
        }

        let value = match load.await {
            Err(StoreError::NotFound) => None,
            found => Some(found?),
        };
        cache.insert(key, (now, value.clone()));
        Ok(value)
    }

    /// Returns the app, or `None` if it accepts no end users, its owner is suspended, or its agent
    /// is stopped.
    pub async fn app(&self, id: AppId) -> StoreResult<Option<EndUserApp>> {
        let store = &self.context.store;
        let load = async {
            let app = store.app(None, id).await?;
            let settings = Arc::new(app.end_users.ok_or(StoreError::NotFound)?);
            let agent = Arc::new(store.agent(settings.agent_id).await?);
            if !agent.status.may_connect()
                || agent.owner != Some(app.owner)
                || store.user(app.owner).await?.suspended_at.is_some()
            {
                return Err(StoreError::NotFound);
            }

            Ok(EndUserApp {
                owner: app.owner,
                settings,
                agent,
                signing_key: app.signing_key,
            })
        };
        self.get_or_load(&self.apps, id, load).await
    }

    /// Checks an end user's identity, and returns the app that it belongs to. Returns `None` if the
    /// identity has expired, or if the key or identity provider that issued it is no longer valid.
    pub async fn check(&self, identity: &EndUserIdentity) -> StoreResult<Option<EndUserApp>> {
        let now = self.context.environment.now();
        if identity.expires_at <= now {
            return Ok(None);
        }
        let Some(app) = self.app(identity.app).await? else {
            return Ok(None);
        };

        let is_issuer_valid = match &identity.issuer {
            TokenIssuer::AppKey(id) => self.keys.find(*id).await?.is_some(),
            TokenIssuer::AgentKey(id) => {
                let key = self
                    .get_or_load(&self.agent_keys, *id, self.context.store.credential(*id))
                    .await?;
                key.is_some_and(|key| {
                    key.is_live(now) && key.owner == CredentialOwner::Agent(app.agent.id)
                })
            }
            TokenIssuer::Provider(issuer) => app
                .settings
                .jwks
                .as_ref()
                .is_some_and(|provider| provider.issuer == *issuer),
        };
        Ok(is_issuer_valid.then_some(app))
    }

    /// Returns whether the end user with this revocation id has been erased since `issued_at`.
    ///
    /// This is not part of [`Self::check`], which runs every second for each open stream. Instead, an
    /// erasure closes the connections whose principal has this revocation id.
    pub async fn is_erased_since(
        &self,
        revocation_id: CredentialId,
        issued_at: Timestamp,
    ) -> StoreResult<bool> {
        let load = async {
            let erased_at = self.context.store.revocation_time(revocation_id).await?;
            erased_at.ok_or(StoreError::NotFound)
        };
        let erased_at = self
            .get_or_load(&self.erasure_times, revocation_id, load)
            .await?;
        Ok(erased_at.is_some_and(|erased_at| issued_at <= erased_at))
    }

    pub(super) fn evict_app(&self, id: AppId) {
        self.apps.remove(&id);
    }
}
