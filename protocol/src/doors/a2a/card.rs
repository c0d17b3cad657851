//! The agent card: the door's own, and what the relay needs of a server's.

use serde_json::json;

use super::VERSION;
use crate::agents::agent::Agent;
use crate::agents::capability::is_same;
use crate::agents::input_schemas::InputSchema;
use crate::doors::object::{Object, object};

/// A2A's skills have no field for a schema, so the card declares them in an extension.
const SCHEMAS_EXTENSION: &str = "urn:muster:input-schemas:1";

/// A model that reads the card sees only the description, so that repeats the schema.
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

fn extensions(schemas: &[InputSchema]) -> Option<[Object; 1]> {
    let by_skill = schemas.iter().fold(Object::default(), |all, found| {
        all.with(&found.capability, &found.schema)
    });
    let description = "The JSON Schema of each skill's input, by the skill's id.";
    Some([
        object! { "uri": SCHEMAS_EXTENSION, "description": description, "params": by_skill.unless_empty()? },
    ])
}

/// The door's card. Unless everybody may see the agent, the card only repeats the target, and so
/// reveals nothing but the `schemas` that its reader may see.
#[must_use]
pub fn card(target: &str, url: &str, public: Option<&Agent>, schemas: &[InputSchema]) -> Object {
    let name = public.map_or(target, |agent| &agent.name);
    let skill = |name: &str| skill(name, schemas);
    let mut skills: Vec<Object> = public
        .iter()
        .flat_map(|agent| &agent.capabilities)
        .map(|name| skill(name))
        .collect();
    skills.extend(skills.is_empty().then(|| skill(target)));
    object! {
        "name": name,
        "description": format!("{name}, served by Muster."),
        "version": "1",
        "capabilities": object! { "streaming": true, "pushNotifications": false, "extensions": extensions(schemas) },
        "supportedInterfaces": [object! { "url": url, "protocolBinding": "JSONRPC", "protocolVersion": VERSION }],
        "securitySchemes": json!({ "bearer": { "httpAuthSecurityScheme": { "scheme": "Bearer" } } }),
        "securityRequirements": json!([{ "schemes": { "bearer": { "list": [] } } }]),
        "defaultInputModes": ["text/plain"],
        "defaultOutputModes": ["text/plain"],
        "skills": skills,
    }
}

/// How to call a server.
#[derive(Clone, Debug)]
pub struct Interface {
    pub url: Option<String>,
    pub(super) tenant: Option<String>,
    pub(super) streams: bool,
}

impl Interface {
    pub const WITHOUT_CARD: Self = Self {
        url: None,
        tenant: None,
        streams: true,
    };

    #[must_use]
    pub fn of(card: &Object) -> Self {
        let is_ours = |interface: &Object| {
            interface
                .text("protocolBinding")
                .eq_ignore_ascii_case("JSONRPC")
                && !interface.text("protocolVersion").starts_with("0.")
        };
        let interface = card
            .objects("supportedInterfaces")
            .into_iter()
            .find(is_ours)
            .unwrap_or_default();

        Self {
            url: interface.string("url"),
            tenant: interface
                .string("tenant")
                .filter(|tenant| !tenant.is_empty()),
            streams: card.object("capabilities").is("streaming"),
        }
    }
}
