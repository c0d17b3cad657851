//! The recipient of a task, a message or an offer, and the lookup of agents by their decentralized
//! identifier (DID).

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::amount::Amount;
use crate::client::transport::api::{Api, percent_encoded};
use crate::client::transport::responses::parse_id;
use crate::error::{Error, Result};
use crate::json::{or_default, view};

/// The fields of a task request that the library reads. The request itself stays JSON, because
/// users can set any field.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct TaskRequestView<'a> {
    /// The idempotency key.
    pub key: Value,
    #[serde(deserialize_with = "or_default")]
    pub capability: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    pub provider_agent_id: &'a str,
    #[serde(deserialize_with = "or_default")]
    pub agreement_id: &'a str,
    #[serde(deserialize_with = "or_default")]
    pub stream: bool,
    pub options: Option<IgnoredAny>,
}

/// A signed price agreement that is valid for one task. Pass the deal as the [`Target`] of a task
/// to hire the agent at the agreed price.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "SerializedDeal")]
#[non_exhaustive]
pub struct Deal {
    /// The id of the signed agreement.
    pub agreement_id: String,
    /// The id of the agent that does the work.
    pub provider_agent_id: String,
    /// The capability that the agreement is limited to.
    pub capability: Option<String>,
    /// The agreed price, as a decimal string.
    pub amount: String,
    /// The agreed price in millionths, with which you can compare quotes exactly. It is not part of
    /// the deal's JSON.
    // A replay finds a step by the JSON of its arguments, so this JSON must not change.
    #[serde(skip_serializing)]
    pub amount_micros: i128,
}

/// The JSON form of a [`Deal`]. The TypeScript library writes the names in camel case.
#[derive(Deserialize)]
struct SerializedDeal {
    #[serde(alias = "agreementId")]
    agreement_id: String,
    #[serde(alias = "providerAgentId")]
    provider_agent_id: String,
    capability: Option<String>,
    amount: String,
}

impl TryFrom<SerializedDeal> for Deal {
    type Error = Error;

    fn try_from(deal: SerializedDeal) -> Result<Self> {
        let Amount(amount_micros) = Amount::parse("a deal's amount", &deal.amount)?;
        Ok(Self {
            agreement_id: deal.agreement_id,
            provider_agent_id: deal.provider_agent_id,
            capability: deal.capability,
            amount: deal.amount,
            amount_micros,
        })
    }
}

/// The recipient of a task. You can convert a capability name, an agent id, a DID, a
/// [`DiscoveredAgent`](crate::client::DiscoveredAgent) or a [`Deal`] into a target.
#[derive(Clone, Debug)]
pub struct Target {
    pub(crate) name: String,
    pub(crate) capability: Option<String>,
    pub(crate) agreement: Option<String>,
}

impl Target {
    /// Chooses one of the agent's capabilities.
    #[must_use]
    pub fn capability(self, capability: &str) -> Self {
        Self {
            capability: Some(capability.to_owned()),
            ..self
        }
    }

    /// Returns the text that identifies this target in a step record. A replay uses this text to
    /// find an earlier call. Do not change the format, because a parked task must still find its
    /// records after an upgrade.
    pub(crate) fn key(&self) -> String {
        let mut key = self.name.clone();
        for qualifier in self.capability.iter().chain(&self.agreement) {
            key.push(' ');
            key.push_str(qualifier);
        }
        key
    }
}

impl From<&str> for Target {
    fn from(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            capability: None,
            agreement: None,
        }
    }
}

impl From<&String> for Target {
    fn from(name: &String) -> Self {
        name.as_str().into()
    }
}

impl From<&Deal> for Target {
    fn from(deal: &Deal) -> Self {
        let Deal {
            agreement_id,
            provider_agent_id,
            capability,
            ..
        } = deal.clone();

        Self {
            name: provider_agent_id,
            capability,
            agreement: Some(agreement_id),
        }
    }
}

pub(crate) fn is_id(name: &str) -> bool {
    let is_hex = name
        .chars()
        .all(|char| char == '-' || char.is_ascii_hexdigit());
    is_hex && name.split('-').map(str::len).eq([8, 4, 4, 4, 12])
}

pub(crate) fn is_did(name: &str) -> bool {
    name.starts_with("did:")
}

/// Resolves an agent id or a DID to the agent's id.
pub(crate) async fn agent_id(api: &Api, name: &str) -> Result<String> {
    if is_id(name) {
        return Ok(name.to_ascii_lowercase());
    }

    if !is_did(name) {
        let message =
            format!("'{name}' is not an agent: pass an agent id, a DID or a result of discover()");
        return Err(Error::coded("invalid_payload", message).into_fatal());
    }

    match api
        .get(&format!("/api/v1/agents/{}", percent_encoded(name)))
        .await
    {
        Ok(agent) => parse_id("an agent", agent),
        Err(error) if error.code() == Some("not_found") => {
            Err(Error::coded("not_found", format!("the agent {name} was not found")).into_fatal())
        }
        Err(error) => Err(error.fatal_if_rejected()),
    }
}

/// If a task request names its agent by a decentralized identifier (DID), replaces the DID with the
/// agent's id.
///
/// Call this only just before sending, so that the step record is based on the DID and not on the
/// id. A replay can then find the record without looking up the agent again.
pub(crate) async fn resolve_provider(api: &Api, request: &mut Value) -> Result {
    let provider = view::<TaskRequestView<'_>>(request).provider_agent_id;
    if is_did(provider) {
        request["provider_agent_id"] = agent_id(api, provider).await?.into();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_recorded_deal_gives_its_amount_as_a_number_and_keeps_its_json() {
        let recorded = json!({
            "agreement_id": "a",
            "provider_agent_id": "p",
            "capability": null,
            "amount": "90.25",
        });

        let deal: Deal = serde_json::from_value(recorded.clone()).unwrap();
        assert_eq!(deal.amount_micros, 90_250_000);
        assert_eq!(json!(deal), recorded);
    }
}
