//! The request bodies for negotiations, which the REST API and the WebSocket topic share.

use serde::Deserialize;

use super::{Negotiation, NegotiationCommand, NegotiationSettings, check_reason};
use crate::agents::agent::Agent;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, AgreementId, NegotiationId, TaskId};
use crate::base::json::Json;
use crate::limits::Limits;
use crate::signing::statement::Digest;

/// Begins a negotiation.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
#[schema(as = NegotiationRequest)]
pub struct OpenNegotiationRequest {
    /// The agent to negotiate with. If the request has no `task_id`, the caller is the client (the
    /// buyer) and this agent is the provider (the seller).
    pub to_agent_id: Option<AgentId>,
    /// Alias of `to_agent_id`.
    pub provider_agent_id: Option<AgentId>,
    /// The first proposal: round 1.
    pub amount: Amount,
    /// An object with the proposed terms, other than the price. Defaults to `{}`.
    pub terms: Option<Json>,
    /// An existing task between the two agents. It determines which agent is the client and which is the provider.
    pub task_id: Option<TaskId>,
    /// A task that is waiting for this negotiation. The caller must be working on the task. The
    /// task receives the event `muster:deal:<id>` whenever the other agent responds, and when the
    /// negotiation ends. If the task ends before the negotiation does, the negotiation is rejected.
    pub waiting_task_id: Option<TaskId>,
    /// How long the negotiation may stay open before it expires. The setting
    /// `negotiation.timeout_ms` is the default and the maximum.
    pub timeout_ms: Option<u64>,
    /// The id for the new negotiation, which must be an unused UUID. The id is part of the signed
    /// text, so a caller that signs the first proposal must choose the id and send it here.
    pub session_id: Option<String>,
    /// Signature of the first proposal. An unsigned proposal counts as a round but cannot be accepted.
    pub signature: Option<String>,
}

impl OpenNegotiationRequest {
    /// Returns the other agent of the negotiation, if the request names one. Fails if `to_agent_id`
    /// and `provider_agent_id` name different agents.
    pub fn counterparty(&self) -> Result<Option<AgentId>, Refusal> {
        match (self.to_agent_id, self.provider_agent_id) {
            (Some(to), Some(provider)) if to != provider => {
                let message = "must equal `to_agent_id` if you send both. The two fields mean the same, so you can omit one";
                Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "provider_agent_id",
                    message,
                ))
            }
            (to, provider) => Ok(to.or(provider)),
        }
    }

    /// Returns whether this request is a duplicate of the request that opened `negotiation`. `by`
    /// is the agent that sends it. The other agent, the task, the terms and the first offer must
    /// all match.
    #[must_use]
    pub fn is_opening_of(&self, negotiation: &Negotiation, by: AgentId) -> bool {
        let invited = negotiation.party(negotiation.opened_by.other()).agent;
        let terms = self.terms.clone().unwrap_or_else(Json::empty_object);

        let has_same_first_offer = negotiation.offers.first().is_some_and(|first| {
            first.agent_id == by && first.amount == self.amount && first.signature == self.signature
        });
        let has_same_counterparty = || match self.counterparty() {
            Ok(Some(counterparty)) => counterparty == invited,
            // The task determines the other agent.
            Ok(None) => self.task_id.is_some(),
            Err(_) => false,
        };
        let has_same_terms = || {
            Digest::of_field("terms", &terms).is_ok_and(|digest| digest == negotiation.terms_sha256)
        };

        has_same_first_offer
            && self.task_id == negotiation.task
            && has_same_counterparty()
            && has_same_terms()
    }

    /// Returns the server's settings, with the shorter timeout that this request may ask for.
    ///
    /// # Errors
    /// Fails if the timeout is zero.
    pub fn apply_timeout(
        &self,
        settings: &NegotiationSettings,
    ) -> Result<NegotiationSettings, Refusal> {
        if self.timeout_ms == Some(0) {
            let error = Refusal::field(ErrorCode::InvalidPayload, "timeout_ms", "must be positive");
            return Err(error);
        }

        let requested_ms = self.timeout_ms.and_then(|ms| i64::try_from(ms).ok());
        Ok(NegotiationSettings {
            timeout_ms: settings.timeout_ms.min(requested_ms.unwrap_or(i64::MAX)),
            ..settings.clone()
        })
    }

    /// The negotiation id, if the caller chose one.
    ///
    /// # Errors
    /// Fails if the id is not a canonical UUID, or is missing from a signed request.
    pub fn chosen_id(&self) -> Result<Option<NegotiationId>, Refusal> {
        let refuse = |message| Refusal::field(ErrorCode::InvalidPayload, "session_id", message);
        match &self.session_id {
            Some(text) => match text.parse() {
                Ok(id) => Ok(Some(id)),
                Err(_) => Err(refuse("must be a UUID")),
            },
            None if self.signature.is_some() => Err(refuse(
                "is required when you send `signature`, because this field is part of the signed text",
            )),
            None => Ok(None),
        }
    }
}

/// Makes an offer.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
pub struct OfferRequest {
    /// The amount offered.
    pub amount: Amount,
    /// Signature of the `negotiation.offer` statement: 64 bytes as base64, base64url or hex.
    pub signature: Option<String>,
    /// The round that this offer responds to. If a later round exists, the offer fails with `amount_mismatch`. The other
    /// agent can accept only the mean of this offer and the offer in that round. Without this field, the other agent can
    /// accept only if its latest offer is its most generous one.
    pub after_round: Option<u32>,
}

impl OfferRequest {
    #[must_use]
    pub fn command(self, agent: &Agent) -> NegotiationCommand {
        let Self {
            amount,
            signature,
            after_round,
        } = self;
        NegotiationCommand::Offer {
            by: agent.id,
            after_round,
            amount,
            signature,
            key: agent.public_key,
        }
    }
}

/// Accepts, concluding the negotiation with an agreement.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
pub struct AcceptRequest {
    /// The mean of both agents' latest offers. The server calculates it if you omit it.
    pub amount: Option<Amount>,
    /// Signature of the `negotiation.accept` statement: 64 bytes as base64, base64url or hex.
    pub signature: Option<String>,
    /// An idempotency key. With one, a repeat of the acceptance returns the agreement instead of an error.
    pub key: Option<String>,
}

impl AcceptRequest {
    /// Converts the request into an `Accept` command. `agreement` is the id that the resulting
    /// agreement gets.
    #[must_use]
    pub fn command(self, agent: &Agent, agreement: AgreementId) -> NegotiationCommand {
        let Self {
            amount, signature, ..
        } = self;
        NegotiationCommand::Accept {
            by: agent.id,
            amount,
            signature,
            key: agent.public_key,
            agreement,
        }
    }
}

/// Ends a negotiation without an agreement.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
pub struct RejectRequest {
    /// The reason, shown to the other side.
    pub reason: Option<String>,
}

impl RejectRequest {
    /// Converts the request into a `Reject` command. Fails if the reason is invalid.
    pub fn command(self, agent: &Agent, limits: &Limits) -> Result<NegotiationCommand, Refusal> {
        check_reason(self.reason.as_deref(), limits)?;
        Ok(NegotiationCommand::Reject {
            by: agent.id,
            reason: self.reason,
        })
    }
}
