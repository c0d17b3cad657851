//! Verifies the signatures of identity providers, whose public keys (JWK Sets) it fetches and caches.
//!
//! The keys are fetched with the webhook client, so the same restrictions on destination addresses
//! apply.

use std::sync::Arc;

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation, decode, decode_header};
use muster_platform::cache::Cache;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::outbound::webhook::WebhookClient;

/// How long fetched keys are used before they are fetched again.
const FRESH_MS: i64 = 600_000;
/// How long old keys remain in use while the provider cannot be reached.
const USABLE_MS: i64 = 86_400_000;
/// The minimum delay before the keys are fetched again. It applies after a failed fetch, and after
/// a fetch for a token with an unknown key id (`kid`). Without this delay, anybody could cause a
/// flood of fetches by sending made-up key ids.
const FETCH_INTERVAL_MS: i64 = 60_000;
/// The delay to use instead of [`FETCH_INTERVAL_MS`] if none of the provider's keys are cached. It
/// is short, because nobody can sign in until a fetch succeeds.
const FETCH_INTERVAL_WITHOUT_KEYS_MS: i64 = 2_000;
const SET_BYTES_MAX: usize = 256 * 1024;
const KEYS_MAX: usize = 32;
const PROVIDERS_MAX: usize = 1_024;

/// Public keys, each with its key id (`kid`) if it has one.
type PublicKeys = Vec<(Option<String>, DecodingKey)>;

#[derive(Default)]
struct KeySet {
    keys: PublicKeys,
    fetched_at: Timestamp,
    next_fetch_at: Timestamp,
}

impl KeySet {
    /// Returns the usable keys with this key id. If `kid` is `None`, returns all usable keys.
    fn find(&self, kid: Option<&str>, now: Timestamp) -> Vec<DecodingKey> {
        if now.ms_since(self.fetched_at) >= USABLE_MS {
            return Vec::new();
        }

        self.keys
            .iter()
            .filter(|(id, _)| kid.is_none() || id.as_deref() == kid)
            .map(|(_, key)| key.clone())
            .collect()
    }

    fn is_fresh(&self, now: Timestamp) -> bool {
        now.ms_since(self.fetched_at) < FRESH_MS
    }

    fn needs_fetch(&self, kid: Option<&str>, now: Timestamp) -> bool {
        self.next_fetch_at <= now && (!self.is_fresh(now) || self.find(kid, now).is_empty())
    }

    fn begin_fetch(&mut self, now: Timestamp) {
        let has_no_keys = self.find(None, now).is_empty();
        let pause_ms = if has_no_keys {
            FETCH_INTERVAL_WITHOUT_KEYS_MS
        } else {
            FETCH_INTERVAL_MS
        };
        self.next_fetch_at = now.plus_ms(pause_ms);
    }

    fn replace(&mut self, keys: PublicKeys, now: Timestamp) {
        // A routine refresh of stale keys does not count against the rate limit on fetches. The
        // reason is that a token with a new key id (`kid`) may arrive right after the refresh, and
        // must be able to trigger another fetch at once.
        if !self.is_fresh(now) {
            self.next_fetch_at = now;
        }
        self.keys = keys;
        self.fetched_at = now;
    }
}

#[derive(Default)]
struct ProviderKeys {
    set: Mutex<KeySet>,
    fetch_lock: tokio::sync::Mutex<()>,
}

pub enum SignatureError {
    UnsupportedAlgorithm,
    UnknownKey,
    WrongSignature,
}

pub struct Jwks {
    pub client: WebhookClient,
    providers: Cache<(Option<AppId>, String), Arc<ProviderKeys>>,
}

impl Jwks {
    #[must_use]
    pub fn new(client: WebhookClient) -> Self {
        Self {
            client,
            providers: Cache::new(PROVIDERS_MAX),
        }
    }

    /// Returns the claims of a JWT that is signed with one of the keys at `url`. The caller must
    /// check the claims. `app` is the app that uses the provider, or `None` for the staff's provider.
    pub async fn verify(
        &self,
        app: Option<AppId>,
        url: &str,
        jwt: &str,
        now: Timestamp,
    ) -> Result<Json, SignatureError> {
        // Reject HMAC algorithms. A provider's keys are public, so anybody could forge a token that
        // uses one of those keys as an HMAC secret.
        let header = decode_header(jwt)
            .ok()
            .filter(|header| header.alg.family() != AlgorithmFamily::Hmac)
            .ok_or(SignatureError::UnsupportedAlgorithm)?;
        let keys = self.find(app, url, header.kid.as_deref(), now).await;
        if keys.is_empty() {
            return Err(SignatureError::UnknownKey);
        }

        // The JWT library cannot use the node's clock or handle a token without `aud`. So let the
        // library check only the signature.
        let mut validation = Validation::new(header.alg);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_aud = false;
        keys.iter()
            .find_map(|key| decode::<Json>(jwt, key, &validation).ok())
            .map(|verified| verified.claims)
            .ok_or(SignatureError::WrongSignature)
    }

    /// The keys that may have signed a token with this `kid`.
    async fn find(
        &self,
        app: Option<AppId>,
        url: &str,
        kid: Option<&str>,
        now: Timestamp,
    ) -> Vec<DecodingKey> {
        let provider = self
            .providers
            .upsert((app, url.to_owned()), |provider| provider.clone());
        let cached_keys = provider.set.lock().find(kid, now);

        // A request that already has a usable key does not wait for another request's fetch.
        let fetch_guard = if cached_keys.is_empty() {
            Some(provider.fetch_lock.lock().await)
        } else {
            provider.fetch_lock.try_lock().ok()
        };
        if fetch_guard.is_some() && provider.set.lock().needs_fetch(kid, now) {
            provider.set.lock().begin_fetch(now);
            match self
                .client
                .get(url, SET_BYTES_MAX)
                .await
                .and_then(|body| parse_keys(&body))
            {
                Ok(keys) => provider.set.lock().replace(keys, now),
                Err(problem) => {
                    let app = app.map(|app| app.to_string());
                    tracing::warn!(
                        app,
                        problem,
                        "cannot fetch the keys of an identity provider"
                    )
                }
            }
        }

        provider.set.lock().find(kid, now)
    }
}

/// Parses a JWK Set. Encryption keys and keys of unsupported types are skipped, because providers
/// list them beside their signing keys.
fn parse_keys(body: &[u8]) -> Result<PublicKeys, String> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<Json>,
    }

    let Set { keys } = serde_json::from_slice(body).map_err(|_| "the response is not a JWK Set")?;
    let parse_key = |key: &Json| {
        let key = key
            .parse::<Jwk>()
            .ok()
            .filter(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption))?;
        Some((key.common.key_id.clone(), DecodingKey::from_jwk(&key).ok()?))
    };
    Ok(keys.iter().filter_map(parse_key).take(KEYS_MAX).collect())
}
