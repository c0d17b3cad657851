//! Storage of idempotency keys and the responses recorded for them.

use async_trait::async_trait;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency::{Hash, KeyDecision, StoredResponse};
use muster_protocol::base::referenced_records::ReferencedRecords;
use muster_protocol::base::time::Timestamp;

use super::StoreResult;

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

#[async_trait]
pub trait IdempotencyStore: Send + Sync + 'static {
    /// Decides whether a request with an idempotency key should run. If several attempts of the
    /// request arrive at once, only one runs. The decision is made by
    /// `muster_protocol::base::idempotency::decide`.
    async fn begin_request(
        &self,
        request: KeyedRequest,
        now: Timestamp,
    ) -> StoreResult<Result<KeyDecision, Refusal>>;
    /// Stores the response, unless another attempt has begun since.
    async fn end_request(
        &self,
        request: KeyedRequest,
        response: StoredResponse,
        subjects: ReferencedRecords,
    ) -> StoreResult<()>;
    /// Deletes up to `rows_max` keys first used before `before`. Returns the number deleted.
    async fn purge_requests(&self, before: Timestamp, rows_max: usize) -> StoreResult<usize>;
}
