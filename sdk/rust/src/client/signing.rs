//! Signs an agent's messages, and its offers and acceptances in price negotiations. The text that is
//! signed is always built by this library. If the server supplied that text, a dishonest server could make the agent
//! sign any price.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ed25519_dalek::{Signer as _, SigningKey};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::OnceCell;

use crate::amount::Amount;
use crate::client::transport::api::Api;
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::settings;

const KEY_NAME: &str = "MUSTER_SIGNING_KEY";

const INVALID_KEY: &str = "invalid_signing_key";

#[derive(Deserialize)]
struct AgentKey {
    id: String,
    public_key: Option<String>,
}

/// An agent's signing key. The key is read and registered on first use, because most programs never
/// sign.
#[derive(Default)]
pub struct LazySigner {
    seed: Option<String>,
    signer: OnceCell<Box<Signer>>,
}

impl LazySigner {
    pub fn new(seed: Option<String>) -> Self {
        Self {
            seed,
            signer: OnceCell::new(),
        }
    }

    pub async fn get(&self, api: &Api) -> Result<&Signer> {
        Ok(self
            .signer
            .get_or_try_init(|| self.register_key(api))
            .await?)
    }

    async fn register_key(&self, api: &Api) -> Result<Box<Signer>> {
        let unusable = |message| Error::coded(INVALID_KEY, message).into_fatal();
        let seed = match &self.seed {
            Some(seed) => Some(seed.clone()),
            None => settings::setting(KEY_NAME)?,
        };
        let Some(seed) = seed.and_then(|seed| decode_key(settings::unquoted(&seed))) else {
            return Err(unusable(format!(
                "Offers and signed messages need a signing key. Set {KEY_NAME} to 32 random bytes as base64 or hex, or \
                 run `muster init` to create a key."
            )));
        };

        let key = SigningKey::from_bytes(&seed);
        let public = key.verifying_key().to_bytes();
        let agent: AgentKey = parse_response("an agent", api.get("/api/v1/agents/me").await?)?;
        match agent.public_key.as_deref() {
            None => {
                let body = json!({ "public_key": STANDARD.encode(public) });
                api.request(Method::PUT, "/api/v1/agents/me/public_key", &body)
                    .await?;
            }
            Some(registered) if decode_key(registered) == Some(public) => {}
            Some(registered) => {
                return Err(unusable(format!(
                    "The signing key does not match this agent's public key ({registered}). Set {KEY_NAME} \
                     to the matching key."
                )));
            }
        }

        Ok(Box::new(Signer {
            agent: agent.id,
            key,
        }))
    }
}

/// Returns whether the error says that the program has no usable signing key.
pub fn is_key_error(error: &Error) -> bool {
    error.code() == Some(INVALID_KEY)
}

fn decode_key(text: &str) -> Option<[u8; 32]> {
    let bytes: Vec<u8> = if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        (0..64)
            .step_by(2)
            .map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok())
            .collect::<Option<_>>()?
    } else {
        STANDARD_NO_PAD
            .decode(
                text.trim_end_matches('=')
                    .replace('-', "+")
                    .replace('_', "/"),
            )
            .ok()?
    };
    bytes.try_into().ok()
}

pub struct Signer {
    agent: String,
    key: SigningKey,
}

impl Signer {
    /// Signs an offer. `number` counts the agent's own offers, starting at 1.
    pub fn offer(
        &self,
        session: &str,
        number: usize,
        amount: Amount,
        terms: &Value,
    ) -> Result<String> {
        self.sign("offer", session, &format!("{number}\n{}", amount.0), terms)
    }

    /// Signs an acceptance. `latest` contains the buyer's latest offer, and then the seller's.
    pub fn accept(
        &self,
        session: &str,
        amount: Amount,
        latest: [Option<Amount>; 2],
        terms: &Value,
    ) -> Result<String> {
        let [client, provider] =
            latest.map(|offer| offer.map_or("-".into(), |offer| offer.0.to_string()));
        self.sign(
            "accept",
            session,
            &format!("{}\n{client}\n{provider}", amount.0),
            terms,
        )
    }

    /// Signs a message. `fields` are its recipient, type, protocol version and deduplication key.
    pub fn message(&self, fields: [&str; 4], payload: &Value) -> Result<String> {
        let lines = format!("message\n{}\n{}", self.agent, fields.join("\n"));
        self.sign_statement(&lines, payload)
    }

    fn sign(&self, purpose: &str, session: &str, fields: &str, terms: &Value) -> Result<String> {
        let lines = format!("negotiation.{purpose}\n{session}\n{}\n{fields}", self.agent);
        self.sign_statement(&lines, terms)
    }

    /// Signs the lines of a statement, followed by the hash of a JSON document.
    fn sign_statement(&self, lines: &str, document: &Value) -> Result<String> {
        let hash = Sha256::digest(serde_json_canonicalizer::to_vec(document)?);
        let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        let statement = format!("muster-sig-v1\n{lines}\n{hash}");
        Ok(STANDARD.encode(self.key.sign(statement.as_bytes()).to_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: &str = "7c9e6679-7425-40de-944b-e07fc1f90ae7";

    #[test]
    fn signatures_match_the_documented_vectors() {
        let agent = "01a00000-0000-7000-8000-00000000000a".into();
        let signer = Signer {
            agent,
            key: SigningKey::from_bytes(&[1; 32]),
        };
        let latest = [Some(Amount(80_000_000)), Some(Amount(100_500_000))];
        for terms in [json!({ "days": 3 }), json!({ "days": 3.0 })] {
            assert_eq!(
                signer
                    .offer(SESSION, 1, Amount(80_000_000), &terms)
                    .unwrap(),
                "D1JHq3veIFl3jHCOEu9fNHbVL8gf9vlMlYmZgdGAPTLv5t7TodMu7T/lSwcJpb4pu0bsL7ilNmcYOwxZ07rkDg=="
            );

            assert_eq!(
                signer
                    .accept(SESSION, Amount(90_250_000), latest, &terms)
                    .unwrap(),
                "vymVae+oVEMMGWX8or4CuNaip8z4W5lCHibnInnUDPxS/V20+G18vpum2nZT7m8+i7driGpx8fa2jZCEN+DfCQ=="
            );
        }
    }

    #[test]
    fn a_seed_is_32_bytes_as_hex_or_either_base64() {
        let base64 = STANDARD.encode([0xfb; 32]);
        let base64url = base64.replace('+', "-").replace('/', "_").replace('=', "");
        for seed in ["fb".repeat(32), base64, base64url] {
            assert_eq!(decode_key(&seed), Some([0xfb; 32]), "{seed}");
        }
        for seed in [String::new(), "fb".repeat(31), "é".repeat(32)] {
            assert_eq!(decode_key(&seed), None, "{seed}");
        }
    }
}
