//! A negotiation as its parties see it.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{Negotiation, NegotiationOffer, NegotiationParty, NegotiationStatus, amount_max};
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, AgreementId, NegotiationId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::signing::PublicKey;

impl Negotiation {
    #[must_use]
    pub fn view(&self, now: Timestamp) -> NegotiationView<'_> {
        let key =
            |party: &NegotiationParty| (party.agent, party.key.as_ref().map(PublicKey::to_base64));
        NegotiationView {
            id: self.id,
            status: self.status_at(now),
            round: self.offers.len(),
            client_agent_id: self.client.agent,
            provider_agent_id: self.provider.agent,
            opened_by: self.party(self.opened_by).agent,
            task_id: self.task,
            base_price: self.base_price,
            max_amount: amount_max(self.base_price),
            terms: &self.terms,
            terms_sha256: self.terms_sha256.to_string(),
            offers: &self.offers,
            public_keys: BTreeMap::from([key(&self.client), key(&self.provider)]),
            ended_by: self.ended_by,
            reason: self.reason.as_deref(),
            agreement_id: self.agreement,
            created_at: self.created_at,
            updated_at: self.updated_at,
            expires_at: self.expires_at,
        }
    }
}

/// A negotiation as its parties see it.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
#[schema(as = Negotiation)]
pub struct NegotiationView<'a> {
    /// Its id.
    pub id: NegotiationId,
    /// The current status.
    pub status: NegotiationStatus,
    /// The number of offers so far.
    pub round: usize,
    /// The client.
    pub client_agent_id: AgentId,
    /// The provider.
    pub provider_agent_id: AgentId,
    /// Who made the first proposal.
    pub opened_by: AgentId,
    /// The related task, if any.
    pub task_id: Option<TaskId>,
    /// The provider's base price at the start of the negotiation.
    pub base_price: Amount,
    /// The maximum offer, which is twice the base price. Null if there is no base price.
    pub max_amount: Option<Amount>,
    /// The terms, other than the price.
    pub terms: &'a Json,
    /// The SHA-256 of the terms in canonical form (RFC 8785), as hex. It is part of each signed statement.
    pub terms_sha256: String,
    /// All offers, in order.
    pub offers: &'a [NegotiationOffer],
    /// The base64 keys that verify each side's signatures, by agent id.
    pub public_keys: BTreeMap<AgentId, Option<String>>,
    /// Who rejected or accepted.
    pub ended_by: Option<AgentId>,
    /// Why it was rejected.
    pub reason: Option<&'a str>,
    /// The resulting agreement, once accepted.
    pub agreement_id: Option<AgreementId>,
    /// When it began.
    pub created_at: Timestamp,
    /// When it was changed last.
    pub updated_at: Timestamp,
    /// When it expires if still open.
    pub expires_at: Timestamp,
}
