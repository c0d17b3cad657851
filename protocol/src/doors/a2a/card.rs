//! The agent card: the door's own, and what the relay needs of a server's.

use serde_json::json;

use super::VERSION;
use crate::agents::agent::Agent;
use crate::doors::object::{Object, object};

/// The door's card. Unless everybody may see the agent, the card only repeats the target, and so reveals nothing.
#[must_use]
pub fn card(target: &str, url: &str, public: Option<&Agent>) -> Object {
    let name = public.map_or(target, |agent| &agent.name);
    let skill = |name: &str| object! { "id": name, "name": name, "description": format!("Takes tasks for {name}."), "tags": [name] };
    let mut skills: Vec<Object> =
        public.iter().flat_map(|agent| &agent.capabilities).map(|name| skill(name)).collect();
    skills.extend(skills.is_empty().then(|| skill(target)));
    object! {
        "name": name,
        "description": format!("{name}, served by Muster."),
        "version": "1",
        "capabilities": json!({ "streaming": true, "pushNotifications": false }),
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
    pub const WITHOUT_CARD: Self = Self { url: None, tenant: None, streams: true };

    #[must_use]
    pub fn of(card: &Object) -> Self {
        let is_ours = |interface: &Object| {
            interface.text("protocolBinding").eq_ignore_ascii_case("JSONRPC")
                && !interface.text("protocolVersion").starts_with("0.")
        };
        let interface = card.objects("supportedInterfaces").into_iter().find(is_ours).unwrap_or_default();
        Self {
            url: interface.string("url"),
            tenant: interface.string("tenant").filter(|tenant| !tenant.is_empty()),
            streams: card.object("capabilities").is("streaming"),
        }
    }
}
