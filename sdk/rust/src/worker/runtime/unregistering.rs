//! Tells the server which handlers of earlier deployments the agent no longer has. A worker cannot
//! infer this from its own handlers, because another worker of the agent may serve the rest.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use serde_json::{Value, json};

use super::environment::invalid_option;
use super::registration::HandlerEntry;
use crate::client::transport::api::Api;
use crate::error::Result;

const TRIGGER_PREFIX: &str = "on:";

/// Normalizes a name for comparison. Capabilities ignore case, but message types do not.
fn canonical_name(name: &str) -> String {
    if name.starts_with(TRIGGER_PREFIX) {
        name.to_owned()
    } else {
        name.trim().to_lowercase()
    }
}

/// Removes these capabilities and `on:` handlers from the agent.
pub async fn unregister(api: &Api, names: &[String], served: &[HandlerEntry]) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }

    let names: BTreeSet<String> = names.iter().map(|name| canonical_name(name)).collect();
    let is_unregistered = |name: &String| names.contains(&canonical_name(name));
    if let Some(conflict) = served.iter().find(|entry| is_unregistered(&entry.name)) {
        return Err(invalid_option(format!(
            "the worker has a handler for '{}', and also unregisters it: remove one of the two.",
            conflict.name
        )));
    }

    let mut capabilities = Vec::new();
    let mut triggers = BTreeMap::new();
    for name in &names {
        if name.starts_with(TRIGGER_PREFIX) {
            triggers.insert(name, Value::Null);
        } else {
            capabilities.push(name);
        }
    }

    let body = json!({ "remove_capabilities": capabilities, "handlers": triggers });
    api.request(Method::PUT, "/api/v1/agents/me", &body).await?;
    Ok(())
}
