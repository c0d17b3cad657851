//! Applies an agreement to the request for a task. An agreement is the signed result of a price
//! negotiation. Its *terms* are a JSON document with the details that the two agents agreed on.

use serde::Deserialize;

use super::record::TaskRequest;
use super::record::options::invalid_field;
use crate::agents::capability::normalized;
use crate::agents::handlers::Handlers;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::money::negotiation::agreement::AgreementDocument;

/// The part of an agreement's terms that says which capability the price is for. The server
/// enforces this term, so that a discount for one capability cannot be used for another capability.
/// The server ignores all other terms.
#[derive(Deserialize)]
struct AgreedWork {
    capability: String,
}

/// Returns the `capability` field of a negotiation's terms, if the terms have that field.
#[must_use]
pub fn agreed_capability(terms: &Json) -> Option<String> {
    terms.parse::<AgreedWork>().ok().map(|work| work.capability)
}

impl TaskRequest {
    /// Rejects a discount that the client could use for the wrong capability. Suppose that the
    /// provider has several priced capabilities, and that the agreement names none of them. Without
    /// this check, the client could negotiate the price of a cheap capability, and then use that
    /// price for an expensive one.
    pub fn check_discount(
        &self,
        agreement: &AgreementDocument,
        handlers: &Handlers,
    ) -> Result<(), Refusal> {
        let is_discount = handlers
            .options_for(&self.capability)
            .price
            .is_some_and(|price| agreement.amount < price);
        if is_discount
            && handlers.only_priced_capability().is_none()
            && agreed_capability(&agreement.terms).is_none()
        {
            return Err(invalid_field(
                "agreement_id",
                "the agreed amount is below this capability's price. A lower price applies only if the \
                 agreement's `terms` name the capability. Negotiate a new agreement with those terms",
            ));
        }

        Ok(())
    }

    /// Fills in the provider, price and capability from the agreement. Fails if the request
    /// contradicts the agreement.
    pub fn apply_agreement(&mut self, agreement: &AgreementDocument) -> Result<(), Refusal> {
        let invalid = |field, message: &str| Err(invalid_field(field, message));
        if agreement.task_id.is_some() {
            return invalid(
                "agreement_id",
                "the agreement was negotiated for an existing task, and cannot pay for a new task",
            );
        }

        let provider = *self
            .provider_agent_id
            .get_or_insert(agreement.provider_agent_id);
        if provider != agreement.provider_agent_id {
            return invalid(
                "provider_agent_id",
                "must be the provider that signed the agreement",
            );
        }

        if *self.price.get_or_insert(agreement.amount) != agreement.amount {
            let refusal = Refusal::field(
                ErrorCode::AmountMismatch,
                "price",
                "must equal the agreed amount",
            );
            return Err(refusal.with_detail("expected", &agreement.amount));
        }

        let Some(capability) = agreed_capability(&agreement.terms) else {
            return Ok(());
        };

        if self.capability.is_empty() {
            self.capability = capability;
        } else if normalized(&self.capability) != normalized(&capability) {
            return invalid(
                "capability",
                "must match the capability in the agreement's terms",
            );
        }

        Ok(())
    }
}
