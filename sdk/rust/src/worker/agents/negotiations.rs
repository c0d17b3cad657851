//! Reads a price negotiation, and makes one move in it for the buyer or the seller. A move is a
//! counteroffer, an acceptance or a rejection.

use serde::Deserialize;
use serde_json::{Value, json};

use super::price_strategy::{NegotiationMove, NegotiationState};
use crate::amount::Amount;
use crate::client::transport::api::percent_encoded;
use crate::error::Result;
use crate::worker::attempt::handle::Attempt;

#[derive(Deserialize)]
struct Offer {
    agent_id: String,
    amount: Amount,
    signature: Option<String>,
}

#[derive(Deserialize)]
pub struct Negotiation {
    pub id: String,
    pub status: String,
    pub round: u64,
    pub client_agent_id: String,
    pub provider_agent_id: String,
    /// The conditions of the deal other than the price, such as the capability.
    pub terms: Value,
    pub ended_by: Option<String>,
    pub reason: Option<String>,
    pub agreement_id: Option<String>,
    max_amount: Option<Amount>,
    offers: Vec<Offer>,
}

fn path(id: &str, rest: &str) -> String {
    format!("/api/v1/negotiations/{}{rest}", percent_encoded(id))
}

impl Negotiation {
    /// Fetches a negotiation. Returns `None` if the negotiation no longer exists, which happens
    /// when the buyer or the seller is erased.
    pub async fn read(attempt: &Attempt, id: &str) -> Result<Option<Self>> {
        match attempt.api.get(&path(id, "")).await {
            Err(error) if error.code() == Some("not_found") => Ok(None),
            view => Ok(Some(serde_json::from_value(view?)?)),
        }
    }

    pub fn is_open_at(&self, round: u64) -> bool {
        self.status == "open" && self.round == round
    }

    /// Returns the state of the negotiation as seen by the side that moves next. Returns `None` if
    /// there is no offer yet.
    pub fn position(&self) -> Option<NegotiationState> {
        let last = self.offers.last()?;
        let own = || {
            self.offers
                .iter()
                .filter(|offer| offer.agent_id != last.agent_id)
        };

        Some(NegotiationState {
            theirs: last.amount,
            is_signed: last.signature.is_some(),
            own: own().next_back().map(|offer| offer.amount),
            own_offers: own().count(),
            max_amount: self.max_amount,
        })
    }

    /// Makes the move that `choose` returns, and returns true. If this agent is not the next to
    /// move, does nothing and returns false.
    ///
    /// The move fails if the negotiation has changed in the meantime. This function ignores that
    /// failure, because the server reports the change in an event.
    pub async fn answer(
        &self,
        attempt: &Attempt,
        choose: impl FnOnce(&NegotiationState) -> NegotiationMove,
    ) -> Result<bool> {
        let Self {
            id, terms, round, ..
        } = self;
        let is_own_turn = self.status == "open"
            && self
                .offers
                .last()
                .is_some_and(|last| last.agent_id != attempt.agent.id);
        if !is_own_turn {
            return Ok(false);
        }
        let Some(position) = self.position() else {
            return Ok(false);
        };

        // A rejection is not signed, so a seller without a key can still reject.
        let signer = || attempt.agent.signer(&attempt.api);
        let (action, body) = match choose(&position) {
            NegotiationMove::Accept => {
                let own = position.own;
                let theirs = Some(position.theirs);
                let latest = if self.client_agent_id == attempt.agent.id {
                    [own, theirs]
                } else {
                    [theirs, own]
                };
                let signature = signer()
                    .await?
                    .accept(id, position.price(), latest, terms)?;
                let key = format!("{id}:{round}");
                (
                    "/accept",
                    json!({ "amount": position.price(), "signature": signature, "key": key }),
                )
            }
            NegotiationMove::Counter(amount) => {
                let signature =
                    signer()
                        .await?
                        .offer(id, position.own_offers + 1, amount, terms)?;
                (
                    "/counter",
                    json!({ "amount": amount, "signature": signature, "after_round": round }),
                )
            }
            NegotiationMove::Reject(reason) => ("/reject", json!({ "reason": reason })),
        };

        if let Err(error) = attempt.api.post(&path(id, action), &body).await
            && (error.is_retryable()
                || Self::read(attempt, id)
                    .await?
                    .is_some_and(|current| current.is_open_at(*round)))
        {
            return Err(error);
        }

        Ok(true)
    }
}
