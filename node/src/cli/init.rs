//! `muster init`: makes what a project needs on a node, and writes its keys to `./.env`. It makes nothing twice.

use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use serde_json::{Value, json};

use super::output::text;
use super::{RunError, bare_token, env_file, lists, output};
use crate::config;

/// The name of the user and of the app.
const NAME: &str = "dev";
const USERS: &str = "/api/v1/admin/users";
const AGENTS: &str = "/api/v1/agents";
const APPS: &str = "/api/v1/apps";
const KEYS: [(&str, &str); 2] = [("MUSTER_KEY", "workers"), ("MUSTER_CLIENT_KEY", "callers")];

pub(super) const DONE: &str =
    "MUSTER_URL, MUSTER_KEY and MUSTER_CLIENT_KEY are in ./.env; keep that file out of git.";

/// `client` has the operator's token or a user's.
pub(super) async fn set_up(client: &HttpClient) -> Result<(), RunError> {
    let mut missing = Vec::new();
    for (variable, role) in KEYS {
        if !has_valid_key(client, variable).await? {
            missing.push((variable, role));
        }
    }
    let keys = if missing.is_empty() { Vec::new() } else { issue_keys(client, &missing).await? };
    let keys = missing.iter().zip(&keys).map(|((variable, _), key)| (*variable, key.as_str()));
    env_file::set(&[("MUSTER_URL", client.url())].into_iter().chain(keys).collect::<Vec<_>>())?;
    for (name, exported) in config::environment()? {
        let is_written = name == "MUSTER_URL" || KEYS.iter().any(|(variable, _)| *variable == name);
        if is_written && !exported.is_empty() && env_file::value(&name)? != config::given(&exported) {
            output::note(&format!(
                "{name} has another value in this shell, which wins over ./.env: unset it."
            ));
        }
    }
    Ok(())
}

async fn has_valid_key(client: &HttpClient, variable: &str) -> Result<bool, RunError> {
    let Some(key) = env_file::value(variable)?.and_then(bare_token) else { return Ok(false) };
    match client.with_token(&key).envelope("/api/v1/agents/me").await {
        Err(error) if error.is_transient() => Err(error.into()),
        found => Ok(found.is_ok()),
    }
}

async fn issue_keys(client: &HttpClient, wanted: &[(&str, &str)]) -> Result<Vec<String>, RequestError> {
    let user = match find_or_create(client, USERS).await {
        Err(RequestError::Refused { status: 401 | 403, .. }) => return issue_as_user(client, wanted).await,
        user => user?,
    };
    let tokens = format!("{USERS}/{}/tokens", text(&user["id"]));
    let token = post(client, &tokens, json!({ "label": "muster init" })).await?;
    let keys = issue_as_user(&client.with_token(&text(&token["token"])), wanted).await;
    client.send(Method::DELETE, &format!("{tokens}/{}", text(&token["credential"]["id"])), None).await?;
    keys
}

async fn issue_as_user(user: &HttpClient, wanted: &[(&str, &str)]) -> Result<Vec<String>, RequestError> {
    let app = find_or_create(user, APPS).await?;
    let mut keys = Vec::new();
    for (_, role) in wanted {
        let (agent, key) = agent_with_key(user, role, &text(&app["owner_user_id"])).await?;
        if *role == "callers" && app["end_users"].is_null() {
            let others = app["agents"].as_array().into_iter().flatten().filter(|bound| **bound != agent);
            let agents: Vec<_> = others.chain([&agent]).collect();
            let changes = json!({ "agents": agents, "end_users": { "agent_id": agent, "targets": ["*"] } });
            user.send(Method::PATCH, &format!("{APPS}/{}", text(&app["id"])), Some(&changes)).await?;
        }
        keys.push(key);
    }
    Ok(keys)
}

/// Returns the id of the user's agent in this role, and a new key of it.
async fn agent_with_key(user: &HttpClient, role: &str, owner: &str) -> Result<(Value, String), RequestError> {
    let did = format!("did:muster:{role}-{owner}");
    if let Some(agent) = find(user, AGENTS, "did", &did).await? {
        let issued = post(user, &format!("{AGENTS}/{did}/credentials"), json!({})).await?;
        return Ok((agent["id"].clone(), text(&issued["api_key"])));
    }
    let agent = json!({
        "name": role, "did": did, "capabilities": [], "pricing_model": "fixed", "base_price": "0",
        "visible_to": "owner", "takes_work_from": "owner",
    });
    let registered = post(user, AGENTS, json!({ "agent": agent })).await?;
    Ok((registered["agent"]["id"].clone(), text(&registered["api_key"])))
}

async fn find_or_create(client: &HttpClient, path: &str) -> Result<Value, RequestError> {
    match find(client, path, "name", NAME).await? {
        Some(found) => Ok(found),
        None => post(client, path, json!({ "name": NAME })).await,
    }
}

async fn find(
    client: &HttpClient,
    path: &str,
    field: &str,
    value: &str,
) -> Result<Option<Value>, RequestError> {
    let listing = lists::fetch_from(client, path, "", usize::MAX).await?;
    Ok(listing.rows.into_iter().rfind(|row| row[field] == value))
}

async fn post(client: &HttpClient, path: &str, body: Value) -> Result<Value, RequestError> {
    client.send(Method::POST, path, Some(&body)).await
}
