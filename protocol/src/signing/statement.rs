//! Builds *statements*, the texts that agents sign. A statement has a line that names its purpose,
//! followed by fixed fields, one on each line. Free-form JSON appears only as the SHA-256 of its
//! canonical form (RFC 8785).
//!
//! A message's statement includes the message's `dedup_key`. The request's idempotency header is
//! left out, because the recipient never sees that header.
//!
//! If a request has a signature, the signature is verified even when the protocol version does not
//! require one.
//!
//! In a price negotiation (a *session*), the *client* is the buyer and the *provider* is the
//! seller. `terms` is the hash of the conditions other than the price. A *payment channel* holds
//! the deposits with which two agents pay each other.

use std::fmt::{self, Display, Write};

use serde::{Serialize, Serializer};
use sha2::{Digest as _, Sha256};

use super::canonical::canonical;
use super::{DOMAIN, PublicKey};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::text::hex;
use crate::base::time::Timestamp;

/// A SHA-256, shown as lower-case hex.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    #[must_use]
    pub fn hash_of(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }

    /// Hashes a document's canonical form (RFC 8785). Fails if it has none: see [`canonical`].
    pub fn of_json(document: &Json) -> Result<Self, Refusal> {
        Self::of_field("", document)
    }

    /// Like [`Self::of_json`], naming the request field `name` in the error.
    pub fn of_field(name: &str, document: &Json) -> Result<Self, Refusal> {
        canonical(name, document).map(|canonical_json| Self::hash_of(&canonical_json))
    }

    /// Reads 64 hex digits, with or without `sha256:` before them.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let hex = text.strip_prefix("sha256:").unwrap_or(text);
        if hex.len() != 64
            || !hex
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        {
            return None;
        }

        let mut bytes = [0; 32];
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hex[index * 2..index * 2 + 2], 16).ok()?;
        }
        Some(Self(bytes))
    }

    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

fn lines(purpose: &str, fields: &[&dyn Display]) -> String {
    let mut text = format!("{DOMAIN}\n{purpose}");
    for field in fields {
        // Writing to a String does not fail.
        let _ = write!(text, "\n{field}");
    }
    text
}

/// Builds the text that the author of an offer signs. `own_offer_no` counts that agent's offers in
/// this negotiation, starting at 1.
#[must_use]
pub fn offer(
    session: &dyn Display,
    agent: &dyn Display,
    own_offer_no: u32,
    amount: Amount,
    terms: Digest,
) -> String {
    lines(
        "negotiation.offer",
        &[session, agent, &own_offer_no, &amount.micros(), &terms],
    )
}

/// The placeholder for an absent field.
const ABSENT: &str = "-";

fn or_absent<T: Display>(field: Option<&T>) -> &dyn Display {
    match field {
        Some(field) => field,
        None => &ABSENT,
    }
}

/// Builds the text that an agent signs to accept an offer. The text contains the agreed amount and
/// each side's latest offer. If the accepting agent never made an offer, the text has `-` in that
/// place.
#[must_use]
pub fn accept(
    session: &dyn Display,
    agent: &dyn Display,
    amount: Amount,
    client_offer: Option<Amount>,
    provider_offer: Option<Amount>,
    terms: Digest,
) -> String {
    let client = client_offer.map(Amount::micros);
    let provider = provider_offer.map(Amount::micros);
    let client = or_absent(client.as_ref());
    let provider = or_absent(provider.as_ref());
    lines(
        "negotiation.accept",
        &[session, agent, &amount.micros(), client, provider, &terms],
    )
}

/// The fields that the server signs for an agreement. The server signs every field that the two
/// agents have not signed themselves. The server also signs the hashes of the agents' signatures,
/// so that nobody can swap in other signatures later.
#[derive(Clone, Copy)]
pub struct AgreementFields<'a> {
    pub agreement: &'a dyn Display,
    /// The negotiation's id.
    pub session: &'a dyn Display,
    pub task: Option<&'a dyn Display>,
    /// Agent id and key.
    pub client: (&'a dyn Display, &'a PublicKey),
    /// Agent id and key.
    pub provider: (&'a dyn Display, &'a PublicKey),
    pub base_price: Amount,
    pub amount: Amount,
    pub terms: Digest,
    /// Hashes of the 64-byte signatures on the client's and the provider's offers; `None` for a
    /// side without an offer.
    pub offers: [Option<Digest>; 2],
    /// Hash of the acceptance's signature.
    pub accept: Digest,
    pub created_at: Timestamp,
}

impl AgreementFields<'_> {
    /// Builds the text that the server signs.
    #[must_use]
    pub fn statement(&self) -> String {
        let task = self.task.unwrap_or(&ABSENT);
        let keys = [
            hex(self.client.1.as_bytes()),
            hex(self.provider.1.as_bytes()),
        ];
        let base_price = self.base_price.micros();
        let amount = self.amount.micros();
        let [client_offer, provider_offer] = self
            .offers
            .each_ref()
            .map(|offer| or_absent(offer.as_ref()));
        lines(
            "negotiation.agreement",
            &[
                self.agreement,
                self.session,
                task,
                self.client.0,
                self.provider.0,
                &keys[0],
                &keys[1],
                &base_price,
                &amount,
                &self.terms,
                client_offer,
                provider_offer,
                &self.accept,
                &self.created_at,
            ],
        )
    }
}

/// The signed fields of a payment channel transfer.
#[derive(Clone, Copy)]
pub struct TransferFields<'a> {
    pub channel: &'a dyn Display,
    /// The transfer's sequence number in the channel.
    pub nonce: u64,
    pub from: &'a dyn Display,
    pub to: &'a dyn Display,
    pub amount: Amount,
    /// Balances after the transfer, the opener's first.
    pub balances: (Amount, Amount),
}

impl TransferFields<'_> {
    fn lines(&self, purpose: &str) -> String {
        let balance_a = self.balances.0.micros();
        let balance_b = self.balances.1.micros();
        lines(
            purpose,
            &[
                self.channel,
                &self.nonce,
                self.from,
                self.to,
                &self.amount.micros(),
                &balance_a,
                &balance_b,
            ],
        )
    }

    /// Builds the text that the payer signs.
    #[must_use]
    pub fn propose(&self) -> String {
        self.lines("payment.propose")
    }

    /// Builds the text that the payee signs.
    #[must_use]
    pub fn acknowledge(&self) -> String {
        self.lines("payment.ack")
    }
}

/// Builds the text that both agents sign to close a payment channel.
#[must_use]
pub fn close(channel: &dyn Display, last_nonce: u64, balances: (Amount, Amount)) -> String {
    lines(
        "payment.close",
        &[
            channel,
            &last_nonce,
            &balances.0.micros(),
            &balances.1.micros(),
        ],
    )
}

/// The signed fields of a message.
#[derive(Clone, Copy)]
pub struct MessageFields<'a> {
    pub from: &'a dyn Display,
    pub to: &'a dyn Display,
    pub kind: &'a str,
    pub version: &'a str,
    pub dedup_key: Option<&'a str>,
    pub payload: Digest,
}

impl MessageFields<'_> {
    /// Builds the text that the sender signs.
    ///
    /// # Errors
    /// Fails if a field contains a control character such as a line break, or if `dedup_key` is
    /// `-`, which stands for an absent field. Either would make the statement ambiguous.
    pub fn statement(&self) -> Result<String, Refusal> {
        for (field, text) in [
            ("type", self.kind),
            ("dedup_key", self.dedup_key.unwrap_or_default()),
        ] {
            if text.chars().any(char::is_control) {
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    field,
                    "must have no control characters",
                ));
            }
        }

        if self.dedup_key == Some(ABSENT) {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "dedup_key",
                "cannot be \"-\", which is a reserved value. Choose another key",
            ));
        }

        let key = self.dedup_key.unwrap_or(ABSENT);
        Ok(lines(
            "message",
            &[
                self.from,
                self.to,
                &self.kind,
                &self.version,
                &key,
                &self.payload,
            ],
        ))
    }
}

#[cfg(test)]
mod tests;
