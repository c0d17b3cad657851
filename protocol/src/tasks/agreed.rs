//! Applies a signed agreement to the request for a task.

use serde::Deserialize;

use super::record::TaskRequest;
use crate::agents::capability::normalized;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::money::negotiation::agreement::Document;

/// The only term that the server enforces. A discount for one capability must not buy another.
#[derive(Deserialize)]
struct AgreedWork {
    capability: String,
}

impl TaskRequest {
    /// Fills in what the agreement says, and refuses a field that contradicts it.
    pub fn apply_agreement(&mut self, agreement: &Document) -> Result<(), Refusal> {
        let invalid = |field, message: &str| Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        if agreement.task_id.is_some() {
            return invalid("agreement_id", "is about a task that already exists");
        }
        if *self.provider_agent_id.get_or_insert(agreement.provider_agent_id) != agreement.provider_agent_id {
            return invalid("provider_agent_id", "is not the provider that has signed the agreement");
        }
        if *self.price.get_or_insert(agreement.amount) != agreement.amount {
            let refusal = Refusal::field(ErrorCode::AmountMismatch, "price", "is not the agreed amount");
            return Err(refusal.with("expected", &agreement.amount));
        }
        let Ok(AgreedWork { capability }) = agreement.terms.parse() else { return Ok(()) };
        if self.capability.is_empty() {
            self.capability = capability;
        } else if normalized(&self.capability) != normalized(&capability) {
            return invalid("capability", "is not the one in the agreement's terms");
        }
        Ok(())
    }
}
