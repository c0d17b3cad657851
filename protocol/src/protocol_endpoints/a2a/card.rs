//! A2A agent cards. This module builds the card that Muster serves, and parses the card of a server
//! that `muster connect` calls.

use serde_json::json;

use super::VERSION;
use crate::agents::agent::Agent;
use crate::agents::capability::is_same;
use crate::agents::input_schemas::InputSchema;
use crate::base::amount::Amount;
use crate::protocol_endpoints::object::{Object, object};

/// An A2A skill has no field for an input schema, so the card declares the schemas in this
/// extension.
const SCHEMAS_EXTENSION: &str = "urn:muster:input-schemas:1";
/// A skill has no field for a price either.
const PRICES_EXTENSION: &str = "urn:muster:prices:1";

/// Describes a capability as a skill, which is an entry in the agent card. The skill's description
/// includes the input schema, because a model that reads the card sees only the description.
fn skill(name: &str, schemas: &[InputSchema]) -> Object {
    let skill = object! { "id": name, "name": name, "description": format!("Takes tasks for {name}."), "tags": [name] };
    let Some(InputSchema { schema, .. }) = schemas
        .iter()
        .find(|found| is_same(&found.capability, name))
    else {
        return skill;
    };

    let description = format!(
        "Takes tasks for {name}. Send JSON, as a data part or as text, that fits {}",
        schema.as_str()
    );
    skill
        .with("description", &description)
        .with("inputModes", &["application/json", "text/plain"])
}

fn schemas_extension(schemas: &[InputSchema]) -> Option<Object> {
    let mut by_skill = Object::default();
    for input in schemas {
        by_skill.set(&input.capability, &input.schema);
    }

    let description = "The JSON Schema of each skill's input, by the skill's id.";
    Some(
        object! { "uri": SCHEMAS_EXTENSION, "description": description, "params": by_skill.unless_empty()? },
    )
}

fn prices_extension(agent: &Agent) -> Option<Object> {
    let mut by_skill = Object::default();
    for listed in agent.prices() {
        if listed.price != Some(Amount::ZERO) {
            let price = json!({ "price": listed.price, "pricing": listed.pricing });
            by_skill.set(&listed.capability, &price);
        }
    }

    let description = "The price of each skill that is not free, by the skill's id.";
    Some(
        object! { "uri": PRICES_EXTENSION, "description": description, "params": by_skill.unless_empty()? },
    )
}

fn extensions(public_agent: Option<&Agent>, schemas: &[InputSchema]) -> Option<Vec<Object>> {
    let mut extensions = Vec::new();
    extensions.extend(schemas_extension(schemas));
    extensions.extend(public_agent.and_then(prices_extension));
    (!extensions.is_empty()).then_some(extensions)
}

/// Builds the agent card for a target.
///
/// Pass `public_agent` only if the target is an agent that everyone may see. Without
/// `public_agent`, the card contains only the target's name and `schemas`. The caller must have
/// checked that the client may see those schemas.
#[must_use]
pub fn card(
    target: &str,
    url: &str,
    public_agent: Option<&Agent>,
    schemas: &[InputSchema],
) -> Object {
    let name = public_agent.map_or(target, |agent| &agent.name);
    let skill = |name: &str| skill(name, schemas);
    let mut skills: Vec<Object> = public_agent
        .iter()
        .flat_map(|agent| &agent.capabilities)
        .map(|name| skill(name))
        .collect();
    if skills.is_empty() {
        skills.push(skill(target));
    }

    object! {
        "name": name,
        "description": format!("{name}, served by Muster."),
        "version": "1",
        "capabilities": object! { "streaming": true, "pushNotifications": false, "extensions": extensions(public_agent, schemas) },
        "supportedInterfaces": [object! { "url": url, "protocolBinding": "JSONRPC", "protocolVersion": VERSION }],
        "securitySchemes": json!({ "bearer": { "httpAuthSecurityScheme": { "scheme": "Bearer" } } }),
        "securityRequirements": json!([{ "schemes": { "bearer": { "list": [] } } }]),
        "defaultInputModes": ["text/plain"],
        "defaultOutputModes": ["text/plain"],
        "skills": skills,
    }
}

/// How to call an A2A server, according to its agent card.
#[derive(Clone, Debug)]
pub struct ServerInterface {
    pub url: Option<String>,
    pub(super) tenant: Option<String>,
    pub(super) supports_streaming: bool,
}

impl ServerInterface {
    pub const WITHOUT_CARD: Self = Self {
        url: None,
        tenant: None,
        supports_streaming: true,
    };

    #[must_use]
    pub fn from_card(card: &Object) -> Self {
        let is_supported = |interface: &Object| {
            interface
                .text("protocolBinding")
                .eq_ignore_ascii_case("JSONRPC")
                && !interface.text("protocolVersion").starts_with("0.")
        };
        let interface = card
            .objects("supportedInterfaces")
            .into_iter()
            .find(is_supported)
            .unwrap_or_default();

        Self {
            url: interface.string("url"),
            tenant: interface
                .string("tenant")
                .filter(|tenant| !tenant.is_empty()),
            supports_streaming: card.object("capabilities").is_true("streaming"),
        }
    }
}
