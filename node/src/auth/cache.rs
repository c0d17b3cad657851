//! Caches credential lookups, so that the node can recognise a returning client without reading the
//! store, even while someone at the same address is guessing secrets.

use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::agents::account::{CredentialKind, SecretHash, StoredCredential};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;

/// The result of a successful credential lookup.
#[derive(Clone)]
pub(super) struct CheckedCredential {
    pub credential: Arc<StoredCredential>,
    /// The record of the agent that owns the credential, if any. The record is cached only during a
    /// lockout of the client's address, or by [`CredentialCache::insert_with_agent`].
    pub agent: Option<Arc<Agent>>,
    /// The user who owns the credential, or who owns its agent.
    pub user: Option<UserId>,
    /// False if the owning agent is suspended or banned.
    pub may_act: bool,
    /// The number of credential and agent revocations that this node had seen when the lookup was
    /// made. When this cached result is reused, only the revocations after that number need to be
    /// checked.
    pub revocation_count: u64,
    /// The node's count of changes to agents at the time of the lookup. If the count has grown
    /// since, `agent` may be stale.
    pub agent_change_count: u64,
    /// Lookup time, on the monotonic clock.
    pub checked_at_ms: u64,
}

/// Identifies one lookup of a credential, by its [`CheckedCredential::checked_at_ms`] and
/// [`CheckedCredential::revocation_count`].
pub(super) type LookupId = (u64, u64);

/// Why a credential is no longer valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InvalidCredential {
    pub id: CredentialId,
    pub kind: CredentialKind,
    /// `revoked` or `expired`.
    pub reason: &'static str,
    /// Expiry time; `None` if it was revoked, which is permanent.
    expired_at: Option<Timestamp>,
}

impl InvalidCredential {
    /// `None` if the credential is still valid.
    pub fn from_credential(credential: &StoredCredential, now: Timestamp) -> Option<Self> {
        let (reason, expired_at) = match credential.revoked_at {
            Some(_) => ("revoked", None),
            None if credential.is_live(now) => return None,
            None => ("expired", credential.expires_at),
        };
        Some(Self {
            id: credential.id,
            kind: credential.kind,
            reason,
            expired_at,
        })
    }

    /// Returns whether the credential is still invalid at `now`. A revoked credential always is. An
    /// expired credential is checked again, because the clock may have been wrong at the first
    /// check.
    pub fn is_still_invalid_at(&self, now: Timestamp) -> bool {
        self.expired_at.is_none_or(|end| end <= now)
    }
}

/// The cached state of a secret.
#[derive(Clone)]
pub(super) enum CachedSecret {
    Live(CheckedCredential),
    RevokedOrExpired(InvalidCredential),
}

pub(super) struct CredentialCache {
    known_secrets: Cache<[u8; 32], CachedSecret>,
    /// Unknown secrets and their lookup times. Kept separately so that guesses cannot evict real
    /// credentials.
    unknown_secrets: Cache<[u8; 32], u64>,
    /// A user's token may act as any agent that the user owns. This cache remembers the successful
    /// ownership checks, by token id and agent id. Each entry records the store lookup from which
    /// the token came. Once the token is read from the store again, it has a new lookup id, so the
    /// entry is ignored.
    verified_ownerships: Cache<(CredentialId, AgentId), LookupId>,
}

const KNOWN_SECRETS_MAX: usize = 65_536;
/// An agent's record is cached only if its metadata and capabilities fit in this many bytes.
const AGENT_BYTES_MAX: usize = 2_048;
/// Bound on cached unknown secrets.
const UNKNOWN_SECRETS_MAX: usize = 16_384;
/// How long a secret is cached as unknown.
const UNKNOWN_SECRET_TTL_MS: u64 = 60_000;

impl CredentialCache {
    pub fn new() -> Self {
        Self {
            known_secrets: Cache::new(KNOWN_SECRETS_MAX),
            unknown_secrets: Cache::new(UNKNOWN_SECRETS_MAX),
            verified_ownerships: Cache::new(KNOWN_SECRETS_MAX),
        }
    }

    pub fn get(&self, hash: &SecretHash) -> Option<CachedSecret> {
        self.known_secrets.get(hash.as_bytes())
    }

    pub fn insert(&self, hash: &SecretHash, entry: CachedSecret) {
        self.known_secrets.insert(*hash.as_bytes(), entry);
    }

    /// Caches the lookup together with the agent's record. Does nothing if the record is missing or
    /// large.
    pub fn insert_with_agent(&self, hash: &SecretHash, checked: &CheckedCredential) {
        let bytes = |agent: &Agent| {
            agent.metadata.as_bytes().len()
                + agent.capabilities.iter().map(String::len).sum::<usize>()
        };
        if checked
            .agent
            .as_deref()
            .is_some_and(|agent| bytes(agent) <= AGENT_BYTES_MAX)
        {
            self.insert(hash, CachedSecret::Live(checked.clone()));
        }
    }

    /// Drops the agents' records. The credentials stay cached, so that returning clients are still
    /// recognised during a lockout.
    pub fn forget_agents(&self) {
        self.known_secrets.retain(|entry| {
            if let CachedSecret::Live(checked) = entry {
                checked.agent = None;
            }
            true
        });
    }

    /// Returns whether the cache confirms that the token's user owns the agent. A confirmation
    /// counts only if it was saved with the same `lookup_id`. So whenever the token is read from
    /// the store again, ownership has to be checked again too.
    pub fn is_ownership_verified(
        &self,
        ownership_key: (CredentialId, AgentId),
        lookup_id: LookupId,
    ) -> bool {
        self.verified_ownerships.get(&ownership_key) == Some(lookup_id)
    }

    pub fn record_ownership(&self, ownership_key: (CredentialId, AgentId), lookup_id: LookupId) {
        self.verified_ownerships.insert(ownership_key, lookup_id);
    }

    pub fn is_cached_as_unknown(&self, hash: &SecretHash, now_ms: u64) -> bool {
        self.unknown_secrets
            .get(hash.as_bytes())
            .is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < UNKNOWN_SECRET_TTL_MS)
    }

    pub fn record_unknown_secret(&self, hash: &SecretHash, now_ms: u64) {
        self.unknown_secrets.insert(*hash.as_bytes(), now_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(n: u32) -> SecretHash {
        SecretHash::from_secret(&n.to_string())
    }

    #[test]
    fn guesses_displace_nobody() {
        let memory = CredentialCache::new();
        let ended = InvalidCredential {
            id: CredentialId::new(Timestamp::from_unix_ms(1), [0; 10]),
            kind: CredentialKind::AgentKey,
            reason: "revoked",
            expired_at: None,
        };
        memory.insert(&hash(0), CachedSecret::RevokedOrExpired(ended));

        for n in 1..40_000 {
            memory.record_unknown_secret(&hash(n), 0);
        }

        assert!(memory.unknown_secrets.count() <= UNKNOWN_SECRETS_MAX);
        assert!(
            memory.is_cached_as_unknown(&hash(39_999), 59_999)
                && !memory.is_cached_as_unknown(&hash(39_999), 60_000)
        );
        assert!(
            matches!(memory.get(&hash(0)), Some(CachedSecret::RevokedOrExpired(end)) if end == ended)
        );
        assert!(memory.get(&hash(1)).is_none());
    }
}
