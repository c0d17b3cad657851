//! Requests that have an idempotency key.

use muster_protocol::base::idempotency::Hash;

/// A request with an idempotency key.
#[derive(Clone, Copy, Debug)]
pub struct KeyedRequest {
    /// Hash of the key, its owner and its scope.
    pub key: Hash,
    /// Hash of the request.
    pub fingerprint: Hash,
    /// A value that is unique to this attempt of the request.
    pub attempt: [u8; 16],
    /// Whether running the request a second time cannot repeat its effect.
    pub is_repeatable: bool,
}
