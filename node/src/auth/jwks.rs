//! The public keys of identity providers, fetched under the address rules of webhooks.

use std::sync::Arc;

use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use muster_actors::runtime::cache::Cache;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::outbound::webhook::WebhookClient;

const FRESH_MS: i64 = 600_000;
/// How long keys are used while they cannot be fetched again.
const USABLE_MS: i64 = 86_400_000;
/// Between fetches for an unknown `kid`, which anybody can cause, and between those that fail.
const PAUSE_MS: i64 = 60_000;
/// Replaces [`PAUSE_MS`] while there are no keys at all, because nobody can sign in meanwhile.
const PAUSE_WITHOUT_KEYS_MS: i64 = 2_000;
const SET_BYTES_MAX: usize = 256 * 1024;
const KEYS_MAX: usize = 32;
const PROVIDERS_MAX: usize = 1_024;

type Keys = Vec<(Option<String>, DecodingKey)>;

#[derive(Default)]
struct KeySet {
    keys: Keys,
    fetched_at: Timestamp,
    next_fetch_at: Timestamp,
}

impl KeySet {
    /// The usable keys with this `kid`; without a `kid`, all usable keys.
    fn find(&self, kid: Option<&str>, now: Timestamp) -> Vec<DecodingKey> {
        let usable = self
            .keys
            .iter()
            .filter(|_| now.ms_since(self.fetched_at) < USABLE_MS);
        usable
            .filter(|(id, _)| kid.is_none() || id.as_deref() == kid)
            .map(|(_, key)| key.clone())
            .collect()
    }

    fn is_fresh(&self, now: Timestamp) -> bool {
        now.ms_since(self.fetched_at) < FRESH_MS
    }

    fn wants_fetch(&self, kid: Option<&str>, now: Timestamp) -> bool {
        self.next_fetch_at <= now && (!self.is_fresh(now) || self.find(kid, now).is_empty())
    }

    fn begin_fetch(&mut self, now: Timestamp) {
        self.next_fetch_at = now.plus_ms(if self.find(None, now).is_empty() {
            PAUSE_WITHOUT_KEYS_MS
        } else {
            PAUSE_MS
        });
    }

    fn replace(&mut self, keys: Keys, now: Timestamp) {
        // A fetch that was due anyway does not count as one for an unknown `kid`.
        if !self.is_fresh(now) {
            self.next_fetch_at = now;
        }
        self.keys = keys;
        self.fetched_at = now;
    }
}

#[derive(Default)]
struct Provider {
    set: Mutex<KeySet>,
    fetching: tokio::sync::Mutex<()>,
}

pub struct Jwks {
    pub client: WebhookClient,
    providers: Cache<(AppId, String), Arc<Provider>>,
}

impl Jwks {
    #[must_use]
    pub fn new(client: WebhookClient) -> Self {
        Self {
            client,
            providers: Cache::new(PROVIDERS_MAX),
        }
    }

    /// The keys that may have signed a token with this `kid`.
    pub async fn find(
        &self,
        app: AppId,
        url: &str,
        kid: Option<&str>,
        now: Timestamp,
    ) -> Vec<DecodingKey> {
        let provider = self
            .providers
            .upsert((app, url.to_owned()), |provider| provider.clone());
        let known = provider.set.lock().find(kid, now);

        // Only those without a key wait for another's fetch.
        let fetching = if known.is_empty() {
            Some(provider.fetching.lock().await)
        } else {
            provider.fetching.try_lock().ok()
        };
        if fetching.is_some() && provider.set.lock().wants_fetch(kid, now) {
            provider.set.lock().begin_fetch(now);
            match self
                .client
                .get(url, SET_BYTES_MAX)
                .await
                .and_then(|body| read_keys(&body))
            {
                Ok(keys) => provider.set.lock().replace(keys, now),
                Err(problem) => {
                    tracing::warn!(%app, problem, "cannot fetch the keys of an identity provider")
                }
            }
        }

        provider.set.lock().find(kid, now)
    }
}

/// Skips keys of other kinds and for other uses, which providers list beside their signing keys.
fn read_keys(body: &[u8]) -> Result<Keys, String> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<Json>,
    }
    let Set { keys } = serde_json::from_slice(body).map_err(|_| "the response is not a JWK Set")?;
    let read = |key: &Json| {
        let key = key
            .parse::<Jwk>()
            .ok()
            .filter(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption))?;
        Some((key.common.key_id.clone(), DecodingKey::from_jwk(&key).ok()?))
    };
    Ok(keys.iter().filter_map(read).take(KEYS_MAX).collect())
}
