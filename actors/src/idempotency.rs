//! Records requests by their idempotency key, so that a repeated request gets the same response as
//! the first.

use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency::{KeyDecision, StoredResponse};
use muster_protocol::base::referenced_records::ReferencedRecords;
use muster_store::StoreResult;
use muster_store::types::KeyedRequest;

use crate::context::Context;

pub struct IdempotentRequests {
    context: Arc<Context>,
}

impl IdempotentRequests {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
        }
    }

    /// Decides whether the request should run, or should get the response of an earlier request.
    pub async fn begin(&self, request: KeyedRequest) -> StoreResult<Result<KeyDecision, Refusal>> {
        self.context
            .store
            .begin_request(request, self.context.environment.now())
            .await
    }

    /// Stores the response. `subjects` are the records that it mentions, so that erasing one of
    /// those records also erases the response.
    pub async fn end(
        &self,
        request: KeyedRequest,
        response: StoredResponse,
        subjects: ReferencedRecords,
    ) -> StoreResult<()> {
        self.context
            .store
            .end_request(request, response, subjects)
            .await
    }
}
