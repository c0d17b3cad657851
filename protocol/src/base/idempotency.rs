//! Idempotency keys, which make a request run only once even if it is sent several times. This
//! module decides from a key's stored record whether to run a request or to replay its response. It
//! does no I/O.

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::error_code::{ErrorCode, Refusal};
use super::text_forms::text_forms;
use super::time::Timestamp;

/// How long a key is retained, in milliseconds: 24 hours.
pub const KEY_RETENTION_MS: i64 = 24 * 3_600_000;
/// How long a running request locks its key, in milliseconds. No request takes this long. If the
/// key is still locked after this time, the node that ran the request is presumed dead, and the
/// request's outcome is unknown.
pub const LEASE_MS: i64 = 60_000;
/// The body that replaces a stored response after its content has been erased.
pub const ERASED_BODY: &[u8] = b"";

text_forms! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum KeyState {
        /// The request is in progress.
        Pending = "pending",
        Completed = "completed",
        /// The request was rejected, and a retry would be rejected too.
        FailedFinal = "failed_final",
        /// The request failed temporarily. A retry runs again, unless that could repeat an effect.
        FailedRetriable = "failed_retriable",
    }
}

impl KeyState {
    /// The key's state after a response with this HTTP status.
    #[must_use]
    pub const fn from_http_status(status: u16) -> Self {
        match status {
            // These failures can be temporary. For example, a retry may have a valid credential, or
            // may no longer exceed a rate limit.
            401 | 408 | 429 | 500.. => Self::FailedRetriable,
            400..=499 => Self::FailedFinal,
            _ => Self::Completed,
        }
    }
}

/// A SHA-256 hash. The type has two uses. One is the hash of a request's content. The other is the
/// hash of an idempotency key together with the key's owner.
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

/// Returns a 64-bit hash of the parts. It is small enough to be stored inside another record, where
/// it identifies the request that created or changed that record.
#[must_use]
pub fn short_hash(parts: &[&[u8]]) -> u64 {
    u128::from_be_bytes(derive_id(parts)) as u64
}

/// The stored record of an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyRecord {
    /// Hash of the request.
    pub fingerprint: Hash,
    pub state: KeyState,
    /// When the key was first used.
    pub created_at: Timestamp,
    /// When a pending request's lease expires.
    pub lease_until: Timestamp,
    /// The response, once there is one.
    pub response: Option<StoredResponse>,
}

/// A response stored for replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredResponse {
    pub status: u16,
    /// `None` if the body was too large or contains a secret.
    pub body: Option<Vec<u8>>,
}

impl StoredResponse {
    /// Returns the state that the key has after this response.
    ///
    /// Most 4xx responses are final, which means that a retry gets the stored response and does not
    /// run. A failure for lack of money or budget is an exception, because the user may add funds
    /// and then retry the task that made the request. The task's handler then sends the request
    /// again with the same idempotency key, and this time the request must be able to succeed.
    #[must_use]
    pub fn key_state(&self) -> KeyState {
        let codes = [ErrorCode::InsufficientBalance, ErrorCode::BudgetSpent];
        let may_lack_funds = codes.iter().any(|code| self.status == code.http_status());

        if may_lack_funds && self.has_error_among(&codes) {
            return KeyState::FailedRetriable;
        }
        KeyState::from_http_status(self.status)
    }

    /// Returns whether the request failed at a point where it may already have changed something.
    /// For example, the database can become unreachable during a commit, or between two commits.
    fn leaves_outcome_open(&self) -> bool {
        let rejections = [ErrorCode::AgentUnavailable, ErrorCode::Overloaded];
        self.status >= 500 && !self.has_error_among(&rejections)
    }

    fn has_error_among(&self, codes: &[ErrorCode]) -> bool {
        let body = self.body.as_deref().unwrap_or_default();
        let response: Value = serde_json::from_slice(body).unwrap_or_default();
        response
            .pointer("/errors/0/code")
            .is_some_and(|rest_code| codes.iter().any(|code| rest_code == code.rest_code()))
    }
}

/// How to handle a request with an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyDecision {
    /// Run the request. The key is now pending.
    Run,
    /// The request has already run, so return this response.
    Replay(StoredResponse),
}

/// Decides whether to run or replay a request, given its key's record. `is_repeatable` says that
/// running the request a second time cannot repeat its effect.
///
/// # Errors
/// Fails with `idempotency_mismatch` if the key was used for a different request, and with
/// `idempotency_pending` if the same request is still running. Fails with `outcome_unknown` if an
/// earlier run was interrupted, and the request is not repeatable.
pub fn decide(
    record: Option<&IdempotencyRecord>,
    fingerprint: &Hash,
    is_repeatable: bool,
    now: Timestamp,
) -> Result<KeyDecision, Refusal> {
    let Some(record) = record.filter(|record| now < record.created_at.plus_ms(KEY_RETENTION_MS))
    else {
        return Ok(KeyDecision::Run);
    };
    if record.fingerprint != *fingerprint {
        return Err(ErrorCode::IdempotencyMismatch.into());
    }

    match (record.state, &record.response) {
        (KeyState::Pending, _) if now < record.lease_until => {
            Err(ErrorCode::IdempotencyPending.into())
        }
        (KeyState::Completed | KeyState::FailedFinal, Some(response)) => {
            Ok(KeyDecision::Replay(response.clone()))
        }
        (KeyState::FailedRetriable, Some(response)) if !response.leaves_outcome_open() => {
            Ok(KeyDecision::Run)
        }
        _ if is_repeatable => Ok(KeyDecision::Run),
        _ => Err(ErrorCode::OutcomeUnknown.into()),
    }
}

/// Derives an id by hashing the parts.
#[must_use]
pub fn derive_id(parts: &[&[u8]]) -> [u8; 16] {
    hash(parts).first_chunk().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: i64) -> Timestamp {
        Timestamp::from_unix_ms(ms)
    }

    fn record(state: KeyState) -> IdempotencyRecord {
        let answer = (state != KeyState::Pending).then(|| StoredResponse {
            status: 201,
            body: Some(b"{}".to_vec()),
        });
        IdempotencyRecord {
            fingerprint: [1; 32],
            state,
            created_at: at(0),
            lease_until: at(LEASE_MS),
            response: answer,
        }
    }

    #[test]
    fn a_key_stands_for_one_request_for_a_day() {
        let begun = |state, fingerprint, ms| {
            decide(Some(&record(state)), &[fingerprint; 32], true, at(ms))
                .map_err(|refusal| refusal.code)
        };
        let replay = Ok(KeyDecision::Replay(StoredResponse {
            status: 201,
            body: Some(b"{}".to_vec()),
        }));

        assert_eq!(decide(None, &[1; 32], false, at(0)), Ok(KeyDecision::Run));
        assert_eq!(
            begun(KeyState::Pending, 1, 1),
            Err(ErrorCode::IdempotencyPending)
        );
        assert_eq!(
            begun(KeyState::Pending, 1, LEASE_MS),
            Ok(KeyDecision::Run),
            "its node is gone"
        );

        assert_eq!(begun(KeyState::Completed, 1, KEY_RETENTION_MS - 1), replay);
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
            assert_eq!(
                begun(state, 2, KEY_RETENTION_MS),
                Ok(KeyDecision::Run),
                "{state:?}"
            );
        }
    }

    #[test]
    fn an_interrupted_request_does_not_run_again_unless_it_is_repeatable() {
        let repeat = |record: &IdempotencyRecord| {
            decide(Some(record), &[1; 32], false, at(LEASE_MS)).map_err(|refusal| refusal.code)
        };
        let unknown = Err(ErrorCode::OutcomeUnknown);
        assert_eq!(repeat(&record(KeyState::Pending)), unknown);

        for (code, expected) in [
            (ErrorCode::StoreUnavailable, unknown.clone()),
            (ErrorCode::Internal, unknown),
            (ErrorCode::Overloaded, Ok(KeyDecision::Run)),
            (ErrorCode::Unauthenticated, Ok(KeyDecision::Run)),
        ] {
            let body = serde_json::json!({ "errors": [{ "code": code.rest_code() }] });
            let failed = IdempotencyRecord {
                response: Some(StoredResponse {
                    status: code.http_status(),
                    body: Some(body.to_string().into_bytes()),
                }),
                ..record(KeyState::FailedRetriable)
            };
            assert_eq!(repeat(&failed), expected, "{code:?}");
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
            assert_eq!(KeyState::from_http_status(status), state, "{status}");
        }

        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
    }
}
