//! Opening a negotiation.
//!
//! Only the first offer may be unsigned. A later offer without a signature fails with
//! `invalid_signature`, or with `no_public_key` if the agent has no key.
//!
//! The signed text includes the `session_id`. An agent that signs the first offer must therefore
//! know the id in advance, so it may choose the id itself. Such ids are not in time order, so lists
//! are sorted by a separate id that the server generates.

use super::{
    Negotiation, NegotiationParty, NegotiationSettings, NegotiationSide, NegotiationStatus,
    check_amount, verify_signature,
};
use crate::agents::agent::check_not_self;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{NegotiationId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::Limits;
use crate::signing::statement::Digest;

/// The parameters for opening a negotiation.
#[derive(Clone, Debug)]
pub struct NewNegotiation {
    pub id: NegotiationId,
    /// The server-generated id by which lists of negotiations are sorted. It becomes
    /// `Negotiation::sort_id`.
    pub listed_as: NegotiationId,
    pub client: NegotiationParty,
    pub provider: NegotiationParty,
    /// The side that makes the first proposal.
    pub by: NegotiationSide,
    pub task: Option<TaskId>,
    pub base_price: Amount,
    /// Defaults to `{}`.
    pub terms: Option<Json>,
    /// The first proposal.
    pub amount: Amount,
    /// The signature of the first proposal. It is optional, but the other agent cannot accept an
    /// unsigned proposal.
    pub signature: Option<String>,
}

fn validate_and_hash_terms(
    terms: Option<Json>,
    limits: &Limits,
) -> Result<(Json, Digest), Refusal> {
    let terms = terms.unwrap_or_else(Json::empty_object);
    let refuse = |message: String| Refusal::field(ErrorCode::InvalidPayload, "terms", message);
    if !terms.as_bytes().starts_with(b"{") {
        return Err(refuse("must be an object".into()));
    }

    if terms.as_bytes().len() > limits.negotiation_terms_bytes_max {
        return Err(limit!(limits, negotiation_terms_bytes_max).too_large_error(
            ErrorCode::InvalidPayload,
            "terms",
            "bytes of JSON",
        ));
    }

    let digest = Digest::of_field("terms", &terms)?;
    Ok((terms, digest))
}

impl NewNegotiation {
    /// Opens the negotiation, with the first proposal as round 1.
    ///
    /// # Errors
    /// Fails if both sides are the same agent, the terms are invalid or the amount exceeds the
    /// maximum. A signed first offer can also fail with `no_public_key` or `invalid_signature`.
    pub fn open(
        self,
        settings: &NegotiationSettings,
        limits: &Limits,
        now: Timestamp,
    ) -> Result<Negotiation, Refusal> {
        check_not_self(self.client.agent, self.provider.agent, "to_agent_id")?;
        let (terms, terms_sha256) = validate_and_hash_terms(self.terms, limits)?;
        check_amount(self.amount, self.base_price)?;
        let mut negotiation = Negotiation {
            id: self.id,
            sort_id: self.listed_as,
            version: 1,
            client: self.client,
            provider: self.provider,
            opened_by: self.by,
            task: self.task,
            base_price: self.base_price,
            terms,
            terms_sha256,
            offers: Vec::new(),
            status: NegotiationStatus::Open,
            created_at: now,
            expires_at: now.plus_ms(settings.timeout_ms),
            updated_at: now,
            ended_by: None,
            reason: None,
            agreement: None,
        };

        let statement = negotiation.next_offer_statement(self.by, self.amount);
        if self.signature.is_some() {
            verify_signature(
                negotiation.party(self.by).key,
                &statement,
                self.signature.as_deref(),
            )?;
        }

        negotiation.add_offer(self.by, self.amount, self.signature, statement, now);
        Ok(negotiation)
    }
}
