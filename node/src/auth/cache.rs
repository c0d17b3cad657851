//! Caches credential lookups, so that the node can recognise a returning client without reading the
//! store, even while someone at the same address is guessing secrets.

use std::sync::Arc;

use muster_actors::runtime::cache::Cache;
use muster_protocol::agents::account::{Credential, CredentialKind, SecretHash};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;

/// The result of a successful credential lookup.
#[derive(Clone)]
pub(super) struct Checked {
    pub credential: Arc<Credential>,
    /// The owning agent, if any. Cached only during a lockout, or by
    /// [`Memory::remember_with_agent`].
    pub agent: Option<Arc<Agent>>,
    /// The user who owns the credential, or who owns its agent.
    pub user: Option<UserId>,
    /// False if the owning agent is suspended or banned.
    pub may_act: bool,
    /// The node's count of revocations (of credentials and agents) at the time of the lookup. Only
    /// later revocations can affect this result.
    pub as_of: u64,
    /// The node's count of changes to agents at the time of the lookup. If the count has grown
    /// since, `agent` may be stale.
    pub changes: u64,
    /// Lookup time, on the monotonic clock.
    pub at_ms: u64,
}

/// Identifies one lookup of a credential, by its [`Checked::at_ms`] and [`Checked::as_of`].
pub(super) type Lookup = (u64, u64);

/// Why a credential is no longer valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct End {
    pub id: CredentialId,
    pub kind: CredentialKind,
    /// `revoked` or `expired`.
    pub how: &'static str,
    /// Expiry time; `None` if it was revoked, which is permanent.
    expired_at: Option<Timestamp>,
}

impl End {
    /// `None` if the credential is still valid.
    pub fn of(credential: &Credential, now: Timestamp) -> Option<Self> {
        let (how, expired_at) = match credential.revoked_at {
            Some(_) => ("revoked", None),
            None if credential.is_live(now) => return None,
            None => ("expired", credential.expires_at),
        };
        Some(Self {
            id: credential.id,
            kind: credential.kind,
            how,
            expired_at,
        })
    }

    /// Whether the credential is still invalid at `now`: the clock may have been briefly wrong when
    /// it was found expired.
    pub fn holds_at(&self, now: Timestamp) -> bool {
        self.expired_at.is_none_or(|end| end <= now)
    }
}

/// The cached state of a secret.
#[derive(Clone)]
pub(super) enum CachedSecret {
    Live(Checked),
    /// Revoked or expired.
    Ended(End),
}

pub(super) struct Memory {
    known: Cache<[u8; 32], CachedSecret>,
    /// Unknown secrets and their lookup times. Kept separately so that guesses cannot evict real
    /// credentials.
    strangers: Cache<[u8; 32], u64>,
    /// Records that a user's token may act as an agent. The value is the lookup of the token after
    /// which the ownership was verified.
    acting: Cache<(CredentialId, AgentId), Lookup>,
}

const KNOWN_MAX: usize = 65_536;
/// An agent's record is cached only if its metadata and capabilities fit in this many bytes.
const AGENT_BYTES_MAX: usize = 2_048;
/// Bound on cached unknown secrets.
const STRANGERS_MAX: usize = 16_384;
/// How long a secret is cached as unknown.
const STRANGER_MS: u64 = 60_000;

impl Memory {
    pub fn new() -> Self {
        Self {
            known: Cache::new(KNOWN_MAX),
            strangers: Cache::new(STRANGERS_MAX),
            acting: Cache::new(KNOWN_MAX),
        }
    }

    pub fn recall(&self, hash: &SecretHash) -> Option<CachedSecret> {
        self.known.get(hash.as_bytes())
    }

    pub fn remember(&self, hash: &SecretHash, entry: CachedSecret) {
        self.known.insert(*hash.as_bytes(), entry);
    }

    /// Caches the lookup together with the agent's record. Does nothing if the record is missing or
    /// large.
    pub fn remember_with_agent(&self, hash: &SecretHash, checked: &Checked) {
        let bytes = |agent: &Agent| {
            agent.metadata.as_bytes().len()
                + agent.capabilities.iter().map(String::len).sum::<usize>()
        };
        if checked
            .agent
            .as_deref()
            .is_some_and(|agent| bytes(agent) <= AGENT_BYTES_MAX)
        {
            self.remember(hash, CachedSecret::Live(checked.clone()));
        }
    }

    /// Drops the agents' records. The credentials stay cached, so that returning clients are still
    /// recognised during a lockout.
    pub fn forget_agents(&self) {
        self.known.retain(|entry| {
            if let CachedSecret::Live(checked) = entry {
                checked.agent = None;
            }
            true
        });
    }

    /// Returns whether the user's ownership of the agent was verified after this lookup of the
    /// token. The verification therefore expires together with the cached lookup.
    pub fn has_acted(&self, ownership_key: (CredentialId, AgentId), lookup_id: Lookup) -> bool {
        self.acting.get(&ownership_key) == Some(lookup_id)
    }

    pub fn note_acting(&self, ownership_key: (CredentialId, AgentId), lookup_id: Lookup) {
        self.acting.insert(ownership_key, lookup_id);
    }

    pub fn is_stranger(&self, hash: &SecretHash, now_ms: u64) -> bool {
        self.strangers
            .get(hash.as_bytes())
            .is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < STRANGER_MS)
    }

    pub fn note_stranger(&self, hash: &SecretHash, now_ms: u64) {
        self.strangers.insert(*hash.as_bytes(), now_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(n: u32) -> SecretHash {
        SecretHash::of(&n.to_string())
    }

    #[test]
    fn guesses_displace_nobody() {
        let memory = Memory::new();
        let ended = End {
            id: CredentialId::new(Timestamp::from_unix_ms(1), [0; 10]),
            kind: CredentialKind::AgentKey,
            how: "revoked",
            expired_at: None,
        };
        memory.remember(&hash(0), CachedSecret::Ended(ended));

        for n in 1..40_000 {
            memory.note_stranger(&hash(n), 0);
        }

        assert!(memory.strangers.count() <= STRANGERS_MAX);
        assert!(
            memory.is_stranger(&hash(39_999), 59_999) && !memory.is_stranger(&hash(39_999), 60_000)
        );
        assert!(matches!(memory.recall(&hash(0)), Some(CachedSecret::Ended(end)) if end == ended));
        assert!(memory.recall(&hash(1)).is_none());
    }
}
