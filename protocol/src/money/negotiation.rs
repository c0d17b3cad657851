//! Price negotiations. Two agents exchange signed offers until one of them accepts the mean of
//! their latest offers. The *terms* of a negotiation are a JSON object with any conditions other
//! than the price.
//!
//! [`Negotiation`] is the complete state, and [`Negotiation::decide`] applies a command to it. The
//! code does no I/O: the time, the ids and the server's key are arguments.
//!
//! * The negotiation records ("pins") each agent's public key when it opens. If an agent has no key
//!   yet, its key is pinned when it first signs. If the agent later replaces its key, the service
//!   ends the negotiation before the next signed move.
//! * Nobody is bound to the mean with an offer that they have not seen. An acceptance signs both
//!   amounts, and a counteroffer names the offer that it answers in `after_round`. Without that field,
//!   it may answer any earlier offer, so it is averaged only with the most generous one.
//! * An offer beyond the round limit ends the negotiation, but only if the offer is otherwise
//!   valid. An offer with a bad signature therefore cannot end a negotiation.
//! * A repeated offer changes nothing. A repeated acceptance fails with `session_not_open`. If the
//!   request has an idempotency key, the service returns the agreement instead of that error.
//!
//! The *client* is the buyer, and the *provider* is the seller. Each offer is one *round*.

pub mod agreement;
pub mod agreement_status;
mod opening;
pub mod request;
pub mod routing;
mod view;

use crate::limit;
use serde::{Deserialize, Serialize};

use self::agreement::{Acceptance, Agreement};
pub use self::opening::NewNegotiation;
pub use self::view::NegotiationView;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, AgreementId, NegotiationId, TaskId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limits::Limits;
use crate::signing::statement::{self, Digest};
use crate::signing::{PublicKey, ServerKey};

/// Settings under `[negotiation]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NegotiationSettings {
    /// Whether an agent can accept its own latest offer, without waiting for the other agent. Enabling this setting is
    /// risky for sellers, because the agreed price is the mean of both agents' latest offers. For example, if a seller
    /// asks for 100, the buyer could offer 20 and accept immediately. The price would be 60.
    pub allow_self_accept: bool,
    /// The maximum number of offers per negotiation, including the first offer.
    pub rounds_max: usize,
    /// How long a negotiation can stay open before it expires.
    pub timeout_ms: i64,
}

impl Default for NegotiationSettings {
    fn default() -> Self {
        Self {
            allow_self_accept: false,
            rounds_max: 10,
            timeout_ms: 1_800_000,
        }
    }
}

text_forms! {
    /// A side of a negotiation.
    #[derive(
        Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
    )]
    #[serde(rename_all = "lowercase")]
    #[schema(as = Side)]
    pub enum NegotiationSide {
        /// The agent that wants something done.
        Client = "client",
        /// The agent that would do the work.
        Provider = "provider",
    }
}

impl NegotiationSide {
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Client => Self::Provider,
            Self::Provider => Self::Client,
        }
    }
}

text_forms! {
    /// The status of a negotiation. All but `open` are final.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "lowercase")]
    #[schema(as = NegotiationStatus)]
    pub enum NegotiationStatus {
        /// Offers are made.
        Open = "open",
        /// There is an agreement.
        Accepted = "accepted",
        /// A side has ended it.
        Rejected = "rejected",
        /// The time limit or the round limit was exceeded.
        Expired = "expired",
    }
}

/// One side's agent and key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NegotiationParty {
    pub agent: AgentId,
    /// The agent's public key at the time the negotiation opened. If the agent had no key then,
    /// this is the key of its first signature. A newer key ends the negotiation.
    pub key: Option<PublicKey>,
}

/// A recorded offer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = Offer)]
pub struct NegotiationOffer {
    /// The agent that made the offer.
    pub agent_id: AgentId,
    /// Position among all offers, from 1.
    pub round: u32,
    /// Position among this agent's offers, from 1; part of the signed statement.
    pub offer_no: u32,
    /// The amount offered.
    pub amount: Amount,
    /// The signature as it was sent. An unsigned first proposal has no signature.
    pub signature: Option<String>,
    /// The text that is signed.
    pub statement: String,
    /// The round that this offer responds to, if specified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_round: Option<u32>,
    /// When it was recorded.
    pub at: Timestamp,
}

/// A negotiation's full state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Negotiation {
    /// The agent that opens the negotiation may choose this id.
    pub id: NegotiationId,
    /// A second id, which the server generates and by which lists are sorted. `id` cannot be used
    /// for sorting by time, because an agent may have chosen it.
    pub sort_id: NegotiationId,
    /// Incremented on every change.
    pub version: u64,
    pub client: NegotiationParty,
    pub provider: NegotiationParty,
    /// Who made the first proposal.
    pub opened_by: NegotiationSide,
    /// The task being negotiated, if it already exists.
    pub task: Option<TaskId>,
    /// The provider's base price at the start.
    pub base_price: Amount,
    /// Additional terms, as a JSON object.
    pub terms: Json,
    /// Hash of the terms' canonical form.
    pub terms_sha256: Digest,
    /// All recorded offers, in order.
    pub offers: Vec<NegotiationOffer>,
    pub status: NegotiationStatus,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    pub updated_at: Timestamp,
    /// Who rejected or accepted.
    pub ended_by: Option<AgentId>,
    /// Why it was rejected.
    pub reason: Option<String>,
    /// The id of the agreement, once the negotiation has been accepted.
    pub agreement: Option<AgreementId>,
}

/// An action on a negotiation.
#[derive(Clone, Debug)]
pub enum NegotiationCommand {
    Offer {
        by: AgentId,
        amount: Amount,
        after_round: Option<u32>,
        /// The signature of the text that [`statement::offer`] builds.
        signature: Option<String>,
        /// The agent's current public key. It is used only if the negotiation has not recorded a
        /// key for this agent yet.
        key: Option<PublicKey>,
    },
    /// Accepts a price. The price is the mean of both agents' latest offers. If the accepting agent
    /// has made no offer, the price is the other agent's latest offer.
    Accept {
        by: AgentId,
        /// The amount that the agent means to accept. If present, it must equal the amount that the
        /// server calculates.
        amount: Option<Amount>,
        /// The signature of the text that [`statement::accept`] builds.
        signature: Option<String>,
        /// The agent's current public key. It is used only if the negotiation has not recorded a
        /// key for this agent yet.
        key: Option<PublicKey>,
        /// The id for the new agreement.
        agreement: AgreementId,
    },
    Reject {
        by: AgentId,
        reason: Option<String>,
    },
    /// Expires the negotiation if its deadline has passed.
    Expire,
}

#[derive(Clone, Debug)]
pub enum NegotiationEvent {
    /// An offer was appended.
    Offered,
    Accepted(Box<Agreement>),
    Rejected,
    /// The deadline or the round limit was reached.
    Expired,
}

#[derive(Clone, Debug)]
pub struct NegotiationChange {
    pub after: Negotiation,
    pub event: NegotiationEvent,
}

/// The result of a command. A command that fails may still change the state, for example by
/// expiring the negotiation.
#[derive(Clone, Debug)]
pub struct NegotiationDecision {
    pub change: Option<NegotiationChange>,
    pub result: Result<(), Refusal>,
}

impl NegotiationDecision {
    fn changed(after: Negotiation, event: NegotiationEvent) -> Self {
        Self {
            change: Some(NegotiationChange { after, event }),
            result: Ok(()),
        }
    }

    fn refused(refusal: impl Into<Refusal>) -> Self {
        Self {
            change: None,
            result: Err(refusal.into()),
        }
    }
}

impl From<Result<(Negotiation, NegotiationEvent), Refusal>> for NegotiationDecision {
    fn from(decided: Result<(Negotiation, NegotiationEvent), Refusal>) -> Self {
        decided.map_or_else(Self::refused, |(after, event)| Self::changed(after, event))
    }
}

/// Validates a rejection reason.
///
/// # Errors
/// Fails if the reason is too long or contains U+0000, which cannot be stored.
pub fn check_reason(reason: Option<&str>, limits: &Limits) -> Result<(), Refusal> {
    let chars_max = limits.negotiation_reason_chars_max;
    if reason.is_some_and(|reason| reason.chars().count() > chars_max || reason.contains('\0')) {
        let message =
            format!("must have at most {chars_max} characters, and must not contain U+0000");
        return Err(Refusal::field(ErrorCode::InvalidPayload, "reason", message)
            .with_limit(&limit!(limits, negotiation_reason_chars_max)));
    }
    Ok(())
}

/// Returns the highest valid offer, which is twice the base price. Without a base price, there is
/// no maximum.
fn amount_max(base_price: Amount) -> Option<Amount> {
    (base_price != Amount::ZERO).then(|| base_price.doubled())
}

fn check_amount(amount: Amount, base_price: Amount) -> Result<(), Refusal> {
    match amount_max(base_price) {
        Some(max) if amount > max => {
            Err(Refusal::new(ErrorCode::AmountExceedsMaximum).with_detail("max", &max))
        }
        _ => Ok(()),
    }
}

fn verify_signature(
    key: Option<PublicKey>,
    statement: &str,
    signature: Option<&str>,
) -> Result<PublicKey, Refusal> {
    let key = key.ok_or(ErrorCode::NoPublicKey)?;
    match signature {
        Some(signature) => key.verify(statement, signature).map(|()| key),
        None => Err(Refusal::field(
            ErrorCode::InvalidSignature,
            "signature",
            "is missing",
        )),
    }
}

impl Negotiation {
    /// Returns the agent's side, or `None` if the agent does not take part in the negotiation.
    #[must_use]
    pub fn side_of(&self, agent: AgentId) -> Option<NegotiationSide> {
        [NegotiationSide::Client, NegotiationSide::Provider]
            .into_iter()
            .find(|side| self.party(*side).agent == agent)
    }

    #[must_use]
    pub const fn party(&self, side: NegotiationSide) -> &NegotiationParty {
        match side {
            NegotiationSide::Client => &self.client,
            NegotiationSide::Provider => &self.provider,
        }
    }

    /// Returns the latest offer of a side.
    #[must_use]
    pub fn latest_offer(&self, side: NegotiationSide) -> Option<&NegotiationOffer> {
        let agent = self.party(side).agent;
        self.offers
            .iter()
            .rev()
            .find(|offer| offer.agent_id == agent)
    }

    /// If this offer command has already been applied, returns the offer that it created. At most
    /// one offer can match, because each offer's signature covers the offer's number.
    #[must_use]
    pub fn find_recorded_offer(&self, command: &NegotiationCommand) -> Option<&NegotiationOffer> {
        let NegotiationCommand::Offer {
            by,
            amount,
            signature: signature @ Some(_),
            ..
        } = command
        else {
            return None;
        };

        self.offers.iter().find(|offer| {
            (&offer.agent_id, &offer.amount, &offer.signature) == (by, amount, signature)
        })
    }

    /// Returns the status at `now`. An open negotiation that is past its deadline is reported as
    /// expired, even if the store has not recorded that yet.
    #[must_use]
    pub fn status_at(&self, now: Timestamp) -> NegotiationStatus {
        if self.is_past_deadline(now) {
            NegotiationStatus::Expired
        } else {
            self.status
        }
    }

    fn is_past_deadline(&self, now: Timestamp) -> bool {
        self.status == NegotiationStatus::Open && now >= self.expires_at
    }

    /// Returns whether a side's latest offer is worse for the other side than one of its earlier offers.
    fn has_retreated(&self, side: NegotiationSide) -> bool {
        let Some(latest) = self.latest_offer(side) else {
            return false;
        };

        let is_more_generous = |offer: &NegotiationOffer| match side {
            NegotiationSide::Client => offer.amount > latest.amount,
            NegotiationSide::Provider => offer.amount < latest.amount,
        };
        self.offers
            .iter()
            .any(|offer| offer.agent_id == latest.agent_id && is_more_generous(offer))
    }

    fn offer_count(&self, side: NegotiationSide) -> u32 {
        self.latest_offer(side).map_or(0, |offer| offer.offer_no)
    }

    /// Returns the text that a side must sign to make its next offer.
    #[must_use]
    pub fn next_offer_statement(&self, side: NegotiationSide, amount: Amount) -> String {
        let agent = self.party(side).agent;
        statement::offer(
            &self.id,
            &agent,
            self.offer_count(side) + 1,
            amount,
            self.terms_sha256,
        )
    }

    fn add_offer(
        &mut self,
        side: NegotiationSide,
        amount: Amount,
        signature: Option<String>,
        statement: String,
        at: Timestamp,
    ) {
        self.offers.push(NegotiationOffer {
            agent_id: self.party(side).agent,
            round: u32::try_from(self.offers.len() + 1).unwrap_or(u32::MAX),
            offer_no: self.offer_count(side) + 1,
            amount,
            signature,
            statement,
            after_round: None,
            at,
        });
    }

    fn next_version(&self, now: Timestamp) -> Self {
        Self {
            version: self.version + 1,
            updated_at: now,
            ..self.clone()
        }
    }

    fn expired(&self, now: Timestamp) -> NegotiationChange {
        let after = Self {
            status: NegotiationStatus::Expired,
            ..self.next_version(now)
        };
        NegotiationChange {
            after,
            event: NegotiationEvent::Expired,
        }
    }

    /// Records the public key that a side has just signed with. The side must use the same key for
    /// the rest of the negotiation.
    fn with_pinned_key(mut self, side: NegotiationSide, key: PublicKey) -> Self {
        match side {
            NegotiationSide::Client => self.client.key = Some(key),
            NegotiationSide::Provider => self.provider.key = Some(key),
        }
        self
    }

    /// Applies a command. A negotiation past its deadline is marked expired, whatever the command.
    #[must_use]
    pub fn decide(
        &self,
        command: &NegotiationCommand,
        settings: &NegotiationSettings,
        server: &ServerKey,
        now: Timestamp,
    ) -> NegotiationDecision {
        let by = match command {
            NegotiationCommand::Offer { by, .. }
            | NegotiationCommand::Accept { by, .. }
            | NegotiationCommand::Reject { by, .. } => *by,
            NegotiationCommand::Expire => {
                return NegotiationDecision {
                    change: self.is_past_deadline(now).then(|| self.expired(now)),
                    result: Ok(()),
                };
            }
        };

        let Some(side) = self.side_of(by) else {
            return NegotiationDecision::refused(ErrorCode::Forbidden);
        };

        // A repeat of a recorded offer succeeds without adding another offer.
        if self.find_recorded_offer(command).is_some() {
            return NegotiationDecision {
                change: self.is_past_deadline(now).then(|| self.expired(now)),
                result: Ok(()),
            };
        }

        if self.is_past_deadline(now) {
            return NegotiationDecision {
                change: Some(self.expired(now)),
                result: Err(ErrorCode::SessionExpired.into()),
            };
        }

        match self.status {
            NegotiationStatus::Open => {}
            NegotiationStatus::Expired => {
                return NegotiationDecision::refused(ErrorCode::SessionExpired);
            }
            NegotiationStatus::Accepted | NegotiationStatus::Rejected => {
                return NegotiationDecision::refused(Refusal::wrong_status(
                    ErrorCode::SessionNotOpen,
                    self.status.as_str(),
                ));
            }
        }

        match command {
            NegotiationCommand::Offer {
                after_round: Some(round),
                ..
            } if *round as usize != self.offers.len() => {
                NegotiationDecision::refused(Refusal::field(
                    ErrorCode::AmountMismatch,
                    "after_round",
                    "must match the number of the latest round. Read the latest offer before you make yours",
                ))
            }
            NegotiationCommand::Offer {
                amount,
                signature,
                key,
                after_round,
                ..
            } => self.offer(
                side,
                (*amount, *after_round),
                signature.as_ref(),
                *key,
                settings,
                now,
            ),
            NegotiationCommand::Accept {
                amount,
                signature,
                key,
                agreement,
                ..
            } => {
                let signed = SignedAccept {
                    amount: *amount,
                    signature: signature.as_ref(),
                    key: *key,
                };
                self.accept(side, signed, *agreement, server, settings, now)
                    .into()
            }
            NegotiationCommand::Reject { reason, .. } => {
                let ended = Self {
                    status: NegotiationStatus::Rejected,
                    ended_by: Some(by),
                    ..self.next_version(now)
                };
                NegotiationDecision::changed(
                    Self {
                        reason: reason.clone(),
                        ..ended
                    },
                    NegotiationEvent::Rejected,
                )
            }
            NegotiationCommand::Expire => NegotiationDecision {
                change: None,
                result: Ok(()),
            },
        }
    }

    fn offer(
        &self,
        side: NegotiationSide,
        (amount, after_round): (Amount, Option<u32>),
        signature: Option<&String>,
        key: Option<PublicKey>,
        settings: &NegotiationSettings,
        now: Timestamp,
    ) -> NegotiationDecision {
        let statement = self.next_offer_statement(side, amount);
        let verified = check_amount(amount, self.base_price).and_then(|()| {
            verify_signature(
                self.party(side).key.or(key),
                &statement,
                signature.map(String::as_str),
            )
        });
        let key = match verified {
            Ok(key) => key,
            Err(refusal) => return NegotiationDecision::refused(refusal),
        };

        // The round limit is checked last, so that only an otherwise valid offer ends the
        // negotiation.
        if self.offers.len() >= settings.rounds_max {
            let result = Err(ErrorCode::RoundLimitReached.into());
            return NegotiationDecision {
                change: Some(self.expired(now)),
                result,
            };
        }

        let mut after = self.next_version(now).with_pinned_key(side, key);
        after.add_offer(side, amount, signature.cloned(), statement, now);
        if let Some(offer) = after.offers.last_mut() {
            offer.after_round = after_round;
        }
        NegotiationDecision::changed(after, NegotiationEvent::Offered)
    }

    fn accept(
        &self,
        side: NegotiationSide,
        SignedAccept {
            amount,
            signature,
            key,
        }: SignedAccept<'_>,
        id: AgreementId,
        server: &ServerKey,
        settings: &NegotiationSettings,
        now: Timestamp,
    ) -> Result<(Self, NegotiationEvent), Refusal> {
        let by = self.party(side).agent;
        let key = self.party(side).key.or(key).ok_or(ErrorCode::NoPublicKey)?;
        let is_signed = |offer: &&NegotiationOffer| offer.signature.is_some();
        let other_offer = self
            .latest_offer(side.other())
            .filter(is_signed)
            .ok_or(ErrorCode::OffersIncomplete)?;

        let own_offer = self.latest_offer(side);
        if own_offer.is_some_and(|offer| !is_signed(&offer)) {
            return Err(ErrorCode::OffersIncomplete.into());
        }

        let made_last_offer = self
            .offers
            .last()
            .is_some_and(|latest| latest.agent_id == by);
        // An agent that made the last offer normally has to wait for the other agent's response
        // before it can accept. The setting `allow_self_accept` removes this rule.
        //
        // The setting does not apply if the other agent's offer has `after_round`. Such an offer
        // may be averaged only with the offer from that round, and accepting now would average it
        // with this agent's newer offer.
        if made_last_offer && (!settings.allow_self_accept || other_offer.after_round.is_some()) {
            return Err(ErrorCode::CannotAcceptOwnMove.into());
        }

        if !made_last_offer && other_offer.after_round.is_none() && self.has_retreated(side) {
            let message = "the other agent's offer has no `after_round`, so it may answer an earlier and \
                more generous offer of yours. Make a new offer, and let the other agent accept it";
            return Err(Refusal::with_message(ErrorCode::OffersIncomplete, message));
        }

        let agreed_amount = own_offer.map_or(other_offer.amount, |own_offer| {
            own_offer.amount.mean(other_offer.amount)
        });
        if amount.is_some_and(|amount| amount != agreed_amount) {
            return Err(
                Refusal::new(ErrorCode::AmountMismatch).with_detail("expected", &agreed_amount)
            );
        }

        let (client, provider) = match side {
            NegotiationSide::Client => (own_offer, Some(other_offer)),
            NegotiationSide::Provider => (Some(other_offer), own_offer),
        };
        let client_offer = client.map(|offer| offer.amount);
        let provider_offer = provider.map(|offer| offer.amount);
        let statement = statement::accept(
            &self.id,
            &by,
            agreed_amount,
            client_offer,
            provider_offer,
            self.terms_sha256,
        );

        verify_signature(Some(key), &statement, signature.map(String::as_str))?;
        let accept = Acceptance {
            agent_id: by,
            signature: signature.cloned().unwrap_or_default(),
            statement,
        };

        let mut after = self.next_version(now).with_pinned_key(side, key);
        let agreement = Agreement::conclude(
            &after,
            LastOffers { client, provider },
            agreed_amount,
            accept,
            id,
            server,
            now,
        )?;

        after.status = NegotiationStatus::Accepted;
        after.ended_by = Some(by);
        after.agreement = Some(id);
        Ok((after, NegotiationEvent::Accepted(Box::new(agreement))))
    }
}

#[derive(Clone, Copy)]
struct SignedAccept<'a> {
    amount: Option<Amount>,
    signature: Option<&'a String>,
    key: Option<PublicKey>,
}

#[derive(Clone, Copy)]
struct LastOffers<'a> {
    client: Option<&'a NegotiationOffer>,
    provider: Option<&'a NegotiationOffer>,
}

#[cfg(test)]
mod tests;
