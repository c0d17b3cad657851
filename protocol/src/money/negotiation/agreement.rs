//! Agreements. An agreement is the result of an accepted negotiation, and a third party can verify
//! it without access to this server.
//!
//! An agreement contains the latest offers and the acceptance, with the exact texts that the agents
//! signed. The server signs everything else: the base price, the keys, the roles, the time, and
//! which signatures belong together. Because every field is signed, changing any field invalidates
//! a signature. Database triggers also reject changes to a stored agreement. A negotiation has at
//! most one agreement.
//!
//! All nodes share the server's signing key. The key is stored unencrypted. Encrypting it would not
//! help, because the encryption key would have to be stored too.
//!
//! No certificate proves that the signing key belongs to this server. A verifier must therefore
//! compare the agreement's `server_key` with a copy of the key that the verifier already trusts.
//!
//! A *session* is the negotiation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LastOffers, Negotiation, NegotiationOffer, amount_max};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, AgreementId, NegotiationId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::signing::statement::{self, AgreementFields, Digest};
use crate::signing::{PublicKey, ServerKey, signature_bytes};

/// An agreement as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreement {
    pub id: AgreementId,
    pub session: NegotiationId,
    pub client: AgentId,
    pub provider: AgentId,
    pub created_at: Timestamp,
    /// From this time on, no new task can use the agreement. The time is not part of the signed
    /// document, whose fields older verifiers require to be exactly as released.
    pub expires_at: Option<Timestamp>,
    /// An immutable [`AgreementDocument`].
    pub document: Json,
}

/// An offer that has become part of an agreement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SignedOffer {
    /// The amount offered.
    pub amount: Amount,
    /// Position among its author's offers, from 1.
    pub own_offer_no: u32,
    /// The signature as it was sent.
    pub signature: String,
    /// The text that was signed.
    pub statement: String,
}

/// The acceptance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Acceptance {
    /// The agent that accepted.
    pub agent_id: AgentId,
    /// The signature as it was sent.
    pub signature: String,
    /// The text that was signed.
    pub statement: String,
}

/// A signed agreement that can be verified offline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Agreement)]
pub struct AgreementDocument {
    /// Its id.
    pub id: AgreementId,
    /// The negotiation that produced it.
    pub session_id: NegotiationId,
    /// The related task, if any.
    pub task_id: Option<TaskId>,
    /// The client.
    pub client_agent_id: AgentId,
    /// The provider.
    pub provider_agent_id: AgentId,
    /// The provider's base price at the start of the negotiation.
    pub base_price: Amount,
    /// The agreed amount. It is the mean of both offers, rounded down to micro-units. If only one
    /// agent made an offer, it is the amount of that offer.
    pub amount: Amount,
    /// The agreed terms, other than the price.
    pub terms: Json,
    /// SHA-256 of the canonical form (RFC 8785) of the terms, hex.
    pub terms_sha256: String,
    /// The client's latest offer. Null if the client accepted without making an offer.
    pub client_offer: Option<SignedOffer>,
    /// The provider's latest offer. Null if the provider accepted without making an offer.
    pub provider_offer: Option<SignedOffer>,
    /// The signed acceptance.
    pub accept: Acceptance,
    /// The public keys of both agents in base64, by agent id.
    pub public_keys: BTreeMap<AgentId, String>,
    /// When it was made.
    pub created_at: Timestamp,
    /// The server's key, base64.
    pub server_key: String,
    /// The text that the server signed.
    pub server_statement: String,
    /// The server's signature, base64.
    pub server_signature: String,
}

impl Agreement {
    /// Builds the agreement and signs it with the server's key.
    ///
    /// # Errors
    /// Fails with `offers_incomplete` if a side has no key, or if an offer is unsigned.
    pub(super) fn conclude(
        negotiation: &Negotiation,
        offers: LastOffers<'_>,
        amount: Amount,
        accept: Acceptance,
        id: AgreementId,
        server: &ServerKey,
        now: Timestamp,
    ) -> Result<Self, Refusal> {
        let incomplete = || Refusal::new(ErrorCode::OffersIncomplete);
        let to_signed_offer = |offer: &NegotiationOffer| {
            let signature = offer.signature.clone().ok_or_else(incomplete)?;
            let amount = offer.amount;
            let own_offer_no = offer.offer_no;
            let statement = offer.statement.clone();
            Ok::<_, Refusal>(SignedOffer {
                amount,
                own_offer_no,
                signature,
                statement,
            })
        };

        let mut public_keys = BTreeMap::new();
        for party in [negotiation.client, negotiation.provider] {
            public_keys.insert(party.agent, party.key.ok_or_else(incomplete)?.to_base64());
        }

        let mut document = AgreementDocument {
            id,
            session_id: negotiation.id,
            task_id: negotiation.task,
            client_agent_id: negotiation.client.agent,
            provider_agent_id: negotiation.provider.agent,
            base_price: negotiation.base_price,
            amount,
            terms: negotiation.terms.clone(),
            terms_sha256: negotiation.terms_sha256.to_string(),
            client_offer: offers.client.map(to_signed_offer).transpose()?,
            provider_offer: offers.provider.map(to_signed_offer).transpose()?,
            accept,
            public_keys,
            created_at: now,
            server_key: server.public().to_base64(),
            server_statement: String::new(),
            server_signature: String::new(),
        };

        document.server_statement = document
            .build_server_statement()
            .map_err(Refusal::invalid)?;
        document.server_signature = server.sign(&document.server_statement);
        Ok(Self {
            id,
            session: negotiation.id,
            client: document.client_agent_id,
            provider: document.provider_agent_id,
            expires_at: None,
            created_at: now,
            document: Json::from_value(&document),
        })
    }
}

/// Why an agreement fails verification.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidAgreement(pub String);

impl AgreementDocument {
    fn key(&self, agent: AgentId) -> Result<PublicKey, String> {
        let text = self
            .public_keys
            .get(&agent)
            .ok_or_else(|| format!("the public key of {agent} is missing"))?;
        PublicKey::parse(text).map_err(|_| format!("the public key of {agent} is invalid"))
    }

    fn terms_digest(&self) -> Result<Digest, String> {
        Digest::parse(&self.terms_sha256)
            .ok_or_else(|| "`terms_sha256` is not a SHA-256 hash".to_owned())
    }

    /// Builds the text that the server signs.
    fn build_server_statement(&self) -> Result<String, String> {
        let digest = |label: &str, signature: &str| {
            let bytes =
                signature_bytes(signature).ok_or_else(|| format!("{label} has no signature"))?;
            Ok::<_, String>(Digest::hash_of(&bytes))
        };
        let attested = AgreementFields {
            agreement: &self.id,
            session: &self.session_id,
            task: self
                .task_id
                .as_ref()
                .map(|task| task as &dyn std::fmt::Display),
            client: (&self.client_agent_id, &self.key(self.client_agent_id)?),
            provider: (&self.provider_agent_id, &self.key(self.provider_agent_id)?),
            base_price: self.base_price,
            amount: self.amount,
            terms: self.terms_digest()?,
            offers: [
                self.client_offer
                    .as_ref()
                    .map(|offer| digest("client_offer", &offer.signature))
                    .transpose()?,
                self.provider_offer
                    .as_ref()
                    .map(|offer| digest("provider_offer", &offer.signature))
                    .transpose()?,
            ],
            accept: digest("accept", &self.accept.signature)?,
            created_at: self.created_at,
        };
        Ok(attested.statement())
    }

    /// Verifies the agreement offline, and returns a description of each check that passed.
    /// `pinned` is the server's key, if the verifier knows it.
    ///
    /// # Errors
    /// Returns the reason for the first check that fails.
    pub fn verify(&self, pinned: Option<&PublicKey>) -> Result<Vec<String>, InvalidAgreement> {
        self.check(pinned).map_err(InvalidAgreement)
    }

    fn check(&self, pinned: Option<&PublicKey>) -> Result<Vec<String>, String> {
        let client = self.client_agent_id;
        let provider = self.provider_agent_id;
        if client == provider {
            return Err("the client and the provider are the same agent".into());
        }

        if self.public_keys.len() != 2 {
            return Err(
                "`public_keys` must contain only the client's key and the provider's key".into(),
            );
        }

        let terms = self.terms_digest()?;
        if Digest::of_json(&self.terms).ok() != Some(terms) {
            return Err("`terms_sha256` does not match the hash of the terms".into());
        }

        for (label, agent, offer) in [
            ("client_offer", client, &self.client_offer),
            ("provider_offer", provider, &self.provider_offer),
        ] {
            let Some(offer) = offer else {
                // Each agent must have signed something. If this agent made no offer, it must be
                // the one that signed the acceptance.
                if self.accept.agent_id != agent {
                    return Err(format!(
                        "`{label}` is missing, so the agreement has a signature from only one of the two agents"
                    ));
                }
                continue;
            };

            let text = statement::offer(
                &self.session_id,
                &agent,
                offer.own_offer_no,
                offer.amount,
                terms,
            );
            check_statement(label, &offer.statement, &text)?;
            check_signature(label, &self.key(agent)?, &text, &offer.signature)?;
            if amount_max(self.base_price).is_some_and(|max| offer.amount > max) {
                return Err(format!(
                    "{label} is more than twice the base price, which is not allowed"
                ));
            }
        }

        let client_amount = self.client_offer.as_ref().map(|offer| offer.amount);
        let provider_amount = self.provider_offer.as_ref().map(|offer| offer.amount);
        let agreed = match (client_amount, provider_amount) {
            (Some(client), Some(provider)) => Some(client.mean(provider)),
            (one, None) | (None, one) => one,
        };
        if agreed != Some(self.amount) {
            return Err("the agreed amount must equal the mean of the signed offers".into());
        }

        let accepter = self.accept.agent_id;
        if accepter != client && accepter != provider {
            return Err("the accepting agent is neither the client nor the provider".into());
        }

        let text = statement::accept(
            &self.session_id,
            &accepter,
            self.amount,
            client_amount,
            provider_amount,
            terms,
        );
        check_statement("accept", &self.accept.statement, &text)?;
        check_signature(
            "accept",
            &self.key(accepter)?,
            &text,
            &self.accept.signature,
        )?;

        let server =
            PublicKey::parse(&self.server_key).map_err(|_| "`server_key` is invalid".to_owned())?;
        if pinned.is_some_and(|pinned| *pinned != server) {
            return Err("the agreement was signed by another server".into());
        }

        let text = self.build_server_statement()?;
        check_statement("server_statement", &self.server_statement, &text)?;
        check_signature(
            "the server's statement",
            &server,
            &text,
            &self.server_signature,
        )?;

        let role = if accepter == client {
            "client"
        } else {
            "provider"
        };
        let offer = |role: &str, agent: AgentId, amount: Option<Amount>| match amount {
            Some(amount) => format!("{role} {agent} offered {amount} and signed it"),
            None => format!("{role} {agent} made no offer of its own"),
        };

        Ok(vec![
            format!("the terms have the SHA-256 {terms}"),
            offer("client", client, client_amount),
            offer("provider", provider, provider_amount),
            match amount_max(self.base_price) {
                Some(_) => format!(
                    "nothing is above twice the base price of {}",
                    self.base_price
                ),
                None => "there is no base price, and so no bound".to_owned(),
            },
            match (client_amount, provider_amount) {
                (Some(_), Some(_)) => format!("the amount {} is the mean of the two", self.amount),
                _ => format!("the amount {} is what was offered", self.amount),
            },
            format!("the {role} accepted and signed it"),
            match pinned {
                Some(_) => "the server you named signed all of it".to_owned(),
                None => format!("a server signed all of it: {}", server.to_base64()),
            },
        ])
    }
}

fn check_statement(label: &str, stored: &str, rebuilt: &str) -> Result<(), String> {
    if stored == rebuilt {
        Ok(())
    } else {
        Err(format!(
            "{label}: the signed statement does not match the agreement's fields"
        ))
    }
}

fn check_signature(
    label: &str,
    key: &PublicKey,
    text: &str,
    signature: &str,
) -> Result<(), String> {
    key.verify(text, signature)
        .map_err(|_| format!("{label}: the signature does not match"))
}

/// Parses an agreement, bare or in the `data` field of an API response.
pub fn parse_agreement(text: &str) -> Result<AgreementDocument, InvalidAgreement> {
    #[derive(Deserialize)]
    struct Envelope {
        data: AgreementDocument,
    }
    let to_error = |error: serde_json::Error| {
        InvalidAgreement(format!("the data is not an agreement: {error}"))
    };
    let fields: BTreeMap<String, Json> = serde_json::from_str(text).map_err(to_error)?;
    if fields.contains_key("data") {
        return serde_json::from_str::<Envelope>(text)
            .map(|envelope| envelope.data)
            .map_err(to_error);
    }
    serde_json::from_str(text).map_err(to_error)
}
