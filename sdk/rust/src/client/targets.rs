//! Whom a task, a message or an offer is for.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::api::{Api, escaped};
use super::text;
use crate::error::{Error, Result};

/// A signed price agreement that is valid for one task. Pass the deal as the [`Target`] of a task
/// to hire the agent at the agreed price.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Deal {
    /// The id of the signed agreement.
    #[serde(alias = "agreementId")]
    pub agreement_id: String,
    /// The id of the agent that does the work.
    #[serde(alias = "providerAgentId")]
    pub provider_agent_id: String,
    /// The capability that the agreement is limited to.
    pub capability: Option<String>,
    /// The agreed price, as a decimal string.
    pub amount: String,
}

/// The recipient of a task. You can convert a capability name, an agent id, a DID, a
/// [`DiscoveredAgent`](super::DiscoveredAgent) or a [`Deal`] into a target.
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

    /// What a replay recognises it by. For a plain name this is the name, as in the records of
    /// earlier releases.
    pub(crate) fn key(&self) -> String {
        let qualifiers = self.capability.iter().chain(&self.agreement);
        qualifiers.fold(self.name.clone(), |key, qualifier| {
            format!("{key} {qualifier}")
        })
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

/// The id of the agent with this id or DID.
pub(crate) async fn agent_id(api: &Api, name: &str) -> Result<String> {
    if is_id(name) {
        return Ok(name.to_ascii_lowercase());
    }

    if !is_did(name) {
        let message =
            format!("'{name}' is not an agent: pass an agent id, a DID or a result of discover()");
        return Err(Error::coded("invalid_payload", message).into_fatal());
    }

    match api.get(&format!("/api/v1/agents/{}", escaped(name))).await {
        Ok(agent) => Ok(text(&agent["id"]).to_owned()),
        Err(error) if error.code() == Some("not_found") => {
            Err(Error::coded("not_found", format!("the agent {name} was not found")).into_fatal())
        }
        Err(error) => Err(error.fatal_if_refused()),
    }
}

/// Replaces a DID in a task's request with its agent's id. Call it only before sending, since a
/// replay must not depend on it.
pub(crate) async fn resolve_provider(api: &Api, request: &mut Value) -> Result {
    if let Some(did) = request["provider_agent_id"]
        .as_str()
        .filter(|name| is_did(name))
    {
        request["provider_agent_id"] = agent_id(api, did).await?.into();
    }
    Ok(())
}
