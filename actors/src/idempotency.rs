//! Records requests by their idempotency key, so that a repeated request gets the same response as
//! the first.

use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency::{KeptAnswer, KeyDecision};
use muster_protocol::base::subjects::Subjects;

use crate::context::Context;
use crate::ports::store::{KeyedRequest, StoreResult};

pub struct Idempotency {
    context: Arc<Context>,
}

impl Idempotency {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
        }
    }

    pub async fn begin(&self, request: KeyedRequest) -> StoreResult<Result<KeyDecision, Refusal>> {
        self.context
            .store
            .begin_request(request, self.context.environment.now())
            .await
    }

    pub async fn end(
        &self,
        request: KeyedRequest,
        response: KeptAnswer,
        subjects: Subjects,
    ) -> StoreResult<()> {
        self.context
            .store
            .end_request(request, response, subjects)
            .await
    }
}
