//! Idempotency keys: a request runs once however often it is sent. A pure state machine over a
//! key's record.

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::error_code::{ErrorCode, Refusal};
use super::text_forms::text_forms;
use super::time::Timestamp;

/// How long a key is retained, in milliseconds: 24 hours.
pub const KEPT_MS: i64 = 24 * 3_600_000;
/// How long a running request holds its key, in milliseconds. No request takes this long, so
/// afterwards its node is presumed dead and a retry runs.
pub const LEASE_MS: i64 = 60_000;
/// Takes the place of a stored response whose content was erased.
pub const ERASED_BODY: &[u8] = b"";

text_forms! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum KeyState {
        /// The request is in progress.
        Pending = "pending",
        Completed = "completed",
        /// The request was rejected, and a retry would be too.
        FailedFinal = "failed_final",
        /// The request failed transiently: a retry runs again.
        FailedRetriable = "failed_retriable",
    }
}

impl KeyState {
    /// The key's state after a response with this HTTP status.
    #[must_use]
    pub const fn of_status(status: u16) -> Self {
        match status {
            // A retry may bring a valid credential, or find that the condition has cleared.
            401 | 408 | 429 | 500.. => Self::FailedRetriable,
            400..=499 => Self::FailedFinal,
            _ => Self::Completed,
        }
    }
}

/// A SHA-256 hash, of a key with its owner or of a request.
pub type Hash = [u8; 32];

/// Hashes the parts with length prefixes, so their boundaries are unambiguous.
#[must_use]
pub fn hash(parts: &[&[u8]]) -> Hash {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}

/// A hash that is short enough to be kept inside the record that a request creates or changes.
#[must_use]
pub fn short_hash(parts: &[&[u8]]) -> u64 {
    u128::from_be_bytes(id_of(parts)) as u64
}

/// The stored record of an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Hash of the request.
    pub fingerprint: Hash,
    pub state: KeyState,
    /// When the key was first used.
    pub created_at: Timestamp,
    /// When a pending request's lease expires.
    pub lease_until: Timestamp,
    /// The response, once there is one.
    pub answer: Option<KeptAnswer>,
}

/// A response stored for replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptAnswer {
    pub status: u16,
    /// `None` if the body was too large or contains a secret.
    pub body: Option<Vec<u8>>,
}

impl KeptAnswer {
    /// The state of this response's key. A request that lacked money or budget runs again, because
    /// a step keeps its key in a retry after a top-up.
    #[must_use]
    pub fn state(&self) -> KeyState {
        let codes = [ErrorCode::InsufficientBalance, ErrorCode::BudgetSpent];
        let body = self
            .body
            .as_deref()
            .filter(|_| codes.iter().any(|code| self.status == code.http_status()));
        let response = body
            .and_then(|body| serde_json::from_slice::<Value>(body).ok())
            .unwrap_or_default();
        match response.pointer("/errors/0/code") {
            Some(found) if codes.iter().any(|code| found == code.rest_code()) => {
                KeyState::FailedRetriable
            }
            _ => KeyState::of_status(self.status),
        }
    }
}

/// How to handle a request with an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyDecision {
    /// Run the request; the key is now pending.
    Run,
    /// The request already ran: return this response.
    Replay(KeptAnswer),
}

/// Decides whether to run or replay a request, given its key's record.
///
/// # Errors
/// `idempotency_mismatch` if the key was used for another request; `idempotency_pending` if this
/// one is running.
pub fn begin(
    record: Option<&Record>,
    fingerprint: &Hash,
    now: Timestamp,
) -> Result<KeyDecision, Refusal> {
    let Some(record) = record.filter(|record| now < record.created_at.plus_ms(KEPT_MS)) else {
        return Ok(KeyDecision::Run);
    };
    if record.fingerprint != *fingerprint {
        return Err(ErrorCode::IdempotencyMismatch.into());
    }

    match (record.state, &record.answer) {
        (KeyState::Pending, _) if now < record.lease_until => {
            Err(ErrorCode::IdempotencyPending.into())
        }
        (KeyState::Completed | KeyState::FailedFinal, Some(answer)) => {
            Ok(KeyDecision::Replay(answer.clone()))
        }
        _ => Ok(KeyDecision::Run),
    }
}

/// Derives an id by hashing the parts.
#[must_use]
pub fn id_of(parts: &[&[u8]]) -> [u8; 16] {
    hash(parts).first_chunk().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: i64) -> Timestamp {
        Timestamp::from_unix_ms(ms)
    }

    fn record(state: KeyState) -> Record {
        let answer = (state != KeyState::Pending).then(|| KeptAnswer {
            status: 201,
            body: Some(b"{}".to_vec()),
        });
        Record {
            fingerprint: [1; 32],
            state,
            created_at: at(0),
            lease_until: at(LEASE_MS),
            answer,
        }
    }

    #[test]
    fn a_key_stands_for_one_request_for_a_day() {
        let begun = |state, fingerprint, ms| {
            begin(Some(&record(state)), &[fingerprint; 32], at(ms)).map_err(|refusal| refusal.code)
        };
        let replay = Ok(KeyDecision::Replay(KeptAnswer {
            status: 201,
            body: Some(b"{}".to_vec()),
        }));

        assert_eq!(begin(None, &[1; 32], at(0)), Ok(KeyDecision::Run));
        assert_eq!(
            begun(KeyState::Pending, 1, 1),
            Err(ErrorCode::IdempotencyPending)
        );
        assert_eq!(
            begun(KeyState::Pending, 1, LEASE_MS),
            Ok(KeyDecision::Run),
            "its node is gone"
        );

        assert_eq!(begun(KeyState::Completed, 1, KEPT_MS - 1), replay);
        assert_eq!(begun(KeyState::FailedFinal, 1, 1), replay);
        assert_eq!(begun(KeyState::FailedRetriable, 1, 1), Ok(KeyDecision::Run));
        for state in [
            KeyState::Pending,
            KeyState::Completed,
            KeyState::FailedFinal,
            KeyState::FailedRetriable,
        ] {
            assert_eq!(
                begun(state, 2, LEASE_MS),
                Err(ErrorCode::IdempotencyMismatch),
                "{state:?}"
            );
            assert_eq!(begun(state, 2, KEPT_MS), Ok(KeyDecision::Run), "{state:?}");
        }
    }

    #[test]
    fn what_may_pass_is_tried_again() {
        for (status, state) in [
            (200, KeyState::Completed),
            (202, KeyState::Completed),
            (409, KeyState::FailedFinal),
            (422, KeyState::FailedFinal),
            (401, KeyState::FailedRetriable),
            (429, KeyState::FailedRetriable),
            (500, KeyState::FailedRetriable),
            (503, KeyState::FailedRetriable),
        ] {
            assert_eq!(KeyState::of_status(status), state, "{status}");
        }

        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
    }
}
