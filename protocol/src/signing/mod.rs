//! Ed25519 keys and signatures. Agents and the server sign *statements*, which are lines of text
//! whose first two lines name the format and the purpose (see [`statement`]).

pub mod canonical;
pub mod statement;

use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::text::hex;

/// First line of everything that is signed.
const DOMAIN: &str = "muster-sig-v1";

const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, ANY_PADDING);
const BASE64URL: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, ANY_PADDING);

/// An agent's Ed25519 public key. It is always a valid curve point, and never a weak key (a point
/// of small order).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicKey(VerifyingKey);

impl PublicKey {
    /// Parses a key from base64, base64url or hex.
    ///
    /// # Errors
    /// Fails if the key does not have 32 bytes, is not a point on the curve, or has small order. A
    /// key of small order would verify almost any signature.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        let refuse =
            |message: &str| Refusal::field(ErrorCode::InvalidPayload, "public_key", message);
        let bytes: [u8; 32] =
            decode(text).ok_or_else(|| refuse("must be 32 bytes as base64, base64url or hex"))?;
        Self::from_bytes(bytes).ok_or_else(|| refuse("is not a usable Ed25519 key"))
    }

    /// Returns the public key of a private key, which is 32 bytes in base64, base64url or hex.
    #[must_use]
    pub fn of_private_key(text: &str) -> Option<Self> {
        let seed: [u8; 32] = decode(text)?;
        Some(Self(SigningKey::from_bytes(&seed).verifying_key()))
    }

    /// Builds a key from stored bytes. Returns `None` if they are not a usable key.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Option<Self> {
        if !is_canonical(&bytes) {
            return None;
        }
        VerifyingKey::from_bytes(&bytes)
            .ok()
            .filter(|key| !key.is_weak())
            .map(Self)
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// Encodes the key in base64, as the API returns it.
    #[must_use]
    pub fn to_base64(&self) -> String {
        BASE64.encode(self.as_bytes())
    }

    /// Verifies the signature of a statement. The signature is 64 bytes in base64, base64url or
    /// hex. Non-canonical signatures are rejected.
    ///
    /// # Errors
    /// Fails with [`ErrorCode::InvalidSignature`]. The error includes the expected statement, so
    /// that the signer can compare it with the text that it signed.
    pub fn verify(&self, statement: &str, signature: &str) -> Result<(), Refusal> {
        let invalid = || {
            Refusal::new(ErrorCode::InvalidSignature).with_detail("expected_statement", statement)
        };
        let bytes: [u8; 64] = decode(signature).ok_or_else(invalid)?;
        self.0
            .verify_strict(statement.as_bytes(), &Signature::from_bytes(&bytes))
            .map_err(|_| invalid())
    }
}

/// The server's own key, with which it signs agreements. All nodes that share a store use the same
/// key.
#[derive(Clone)]
pub struct ServerKey(SigningKey);

impl ServerKey {
    /// Derives a secret for another purpose. The secret is the same on all nodes, and reveals
    /// nothing about this key.
    #[must_use]
    pub fn derive(&self, purpose: &'static str) -> [u8; 32] {
        use sha2::{Digest, Sha256};
        Sha256::new()
            .chain_update(purpose)
            .chain_update(self.0.as_bytes())
            .finalize()
            .into()
    }

    /// Builds the key from 32 random bytes.
    #[must_use]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(SigningKey::from_bytes(&seed))
    }

    #[must_use]
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.verifying_key())
    }

    /// Returns the signature as base64.
    #[must_use]
    pub fn sign(&self, statement: &str) -> String {
        BASE64.encode(self.0.sign(statement.as_bytes()).to_bytes())
    }
}

impl std::fmt::Debug for ServerKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ServerKey({})", self.public().to_base64())
    }
}

/// Decodes a signature from base64, base64url or hex.
#[must_use]
pub fn signature_bytes(signature: &str) -> Option<[u8; 64]> {
    decode(signature)
}

/// Returns whether a public key is encoded canonically. An Ed25519 key encodes the y coordinate of
/// a curve point, which must be below the prime 2^255 - 19. A larger value would be a second
/// encoding of the same point.
fn is_canonical(bytes: &[u8; 32]) -> bool {
    let all_ones_above = bytes[1..31].iter().all(|byte| *byte == 0xFF) && bytes[31] & 0x7F == 0x7F;
    !(all_ones_above && bytes[0] >= 0xED)
}

pub(crate) fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
    let from_hex = || {
        // Digits only: `from_str_radix` also accepts a leading sign.
        if text.len() != N * 2 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        (0..N)
            .map(|index| u8::from_str_radix(&text[index * 2..index * 2 + 2], 16).ok())
            .collect::<Option<Vec<u8>>>()
    };

    // Try each encoding, and keep the result that has the right length. The order does not matter,
    // because the encodings cannot give different results of that length. For example, a hex text
    // is also valid base64, but decoding it as base64 gives the wrong length.
    [
        from_hex(),
        BASE64.decode(text).ok(),
        BASE64URL.decode(text).ok(),
    ]
    .into_iter()
    .flatten()
    .find_map(|bytes| bytes.try_into().ok())
}

/// Builds the text that an agent signs with its old key in order to replace that key. The text
/// contains the agent's id and the new key in lower-case hex.
#[must_use]
pub fn public_key_statement(agent: AgentId, new_key: &PublicKey) -> String {
    format!(
        "{DOMAIN}\nagent.public_key\n{agent}\n{}",
        hex(new_key.as_bytes())
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Timestamp;

    #[test]
    fn keys_and_signatures_are_read_in_three_spellings() {
        let signer = SigningKey::from_bytes(&[1; 32]);
        let bytes = signer.verifying_key().to_bytes();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        for text in [
            BASE64.encode(bytes),
            BASE64URL.encode(bytes).trim_end_matches('=').to_owned(),
            hex.clone(),
        ] {
            assert_eq!(
                PublicKey::parse(&text).unwrap().as_bytes(),
                &bytes,
                "{text}"
            );
        }

        // The same key with a sign in the place of a zero.
        let signed = hex.replacen("09", "+9", 1);
        assert_ne!(signed, hex);
        for bad in [
            "",
            "AAAA",
            &signed,
            &"zz".repeat(32),
            &BASE64.encode([0; 32]),
            &BASE64.encode([0xFF; 32]),
        ] {
            assert!(PublicKey::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_key_change_is_signed_for_one_agent_and_one_key() {
        let signer = SigningKey::from_bytes(&[1; 32]);
        let old = PublicKey::from_bytes(signer.verifying_key().to_bytes()).unwrap();
        let new =
            PublicKey::from_bytes(SigningKey::from_bytes(&[2; 32]).verifying_key().to_bytes())
                .unwrap();
        let agent = AgentId::new(Timestamp::from_unix_ms(1), [0; 10]);
        let other = AgentId::new(Timestamp::from_unix_ms(1), [1; 10]);
        let signature = BASE64.encode(
            signer
                .sign(public_key_statement(agent, &new).as_bytes())
                .to_bytes(),
        );

        assert_eq!(
            old.verify(&public_key_statement(agent, &new), &signature),
            Ok(())
        );
        assert!(
            old.verify(&public_key_statement(other, &new), &signature)
                .is_err()
        );

        assert!(
            old.verify(&public_key_statement(agent, &old), &signature)
                .is_err()
        );
        assert!(
            new.verify(&public_key_statement(agent, &new), &signature)
                .is_err()
        );

        assert!(
            old.verify(&public_key_statement(agent, &new), "AAAA")
                .is_err()
        );
    }
}
