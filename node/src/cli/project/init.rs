//! `muster init`: creates the user, app and two agents that a project needs on a node, and writes
//! their keys to `./.env`. Anything that already exists is reused, so the command is safe to
//! repeat. With a name, the command sets up one agent of a fleet instead (`init_agent`).
//!
//! A *DID* is an agent's unique public name. An agent can also have a *signing key*, with which it
//! signs its offers in price negotiations.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_platform::system_clock;
use muster_protocol::agents::account::Scopes;
use serde_json::{Value, json};

use super::env_file::{
    CLIENT_KEY_VARIABLE, EnvFile, KEY_VARIABLE, SIGNING_KEY_VARIABLE, URL_VARIABLE,
};
use super::owner::{TemporaryToken, USERS_PATH};
use crate::cli::admin::apps::{APPS_PATH, add_agent_to_app, bound_agents, fetch_apps};
use crate::cli::admin::lists;
use crate::cli::common::output;
use crate::cli::common::output::format_value;
use crate::cli::{RunError, clean_pasted_token};
use crate::config;

/// The name of the user and of the app.
pub(super) const DEFAULT_NAME: &str = "dev";
pub(super) const AGENTS_PATH: &str = "/api/v1/agents";
/// Each pair is a variable that holds an agent's key, and the role of that agent. The `workers`
/// agent runs tasks, and the `callers` agent submits them.
const KEY_ROLES: [(&str, &str); 2] = [(KEY_VARIABLE, "workers"), (CLIENT_KEY_VARIABLE, "callers")];

/// The command that sets up the project.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SetupCommand {
    /// Keeps only those keys in `./.env` that belong to the token's user. End users can reach nothing.
    Init,
    /// Keeps the keys of any user, because it acts for no specific user. End users can reach every
    /// capability.
    Dev,
}

/// The account that the command's token belongs to.
struct TokenAccount {
    is_operator: bool,
    /// The id of the user for whom the project is set up. With a user token, that is the token's
    /// user, and the id is `None` until the user owns an agent. With the operator token, it is the
    /// user named `dev`, and the id is `None` until that user exists.
    user_id: Option<String>,
}

/// The state of one key in `./.env`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SavedKey {
    Usable,
    Missing,
    Rejected,
    OwnedByAnotherUser,
}

impl SavedKey {
    const fn report_text(self) -> &'static str {
        match self {
            Self::Usable => "kept",
            Self::Missing => "new",
            Self::Rejected => {
                "a new key was created, because this node rejected the old key. The old key is now \
                 commented out in ./.env"
            }
            Self::OwnedByAnotherUser => {
                "a new key was created, because the old key does not belong to this user. \
                 The old key is now commented out in ./.env"
            }
        }
    }
}

/// Sets up the project, and returns a report to print. `client` must have the operator token or a
/// user token.
pub(crate) async fn set_up(client: &HttpClient, command: SetupCommand) -> Result<String, RunError> {
    let account = identify_account(client).await?;
    let folder = Path::new(".");
    let mut file = EnvFile::read(folder)?;
    let url_outcome = match file.value(URL_VARIABLE) {
        None => "new",
        Some(old) if old == client.url() => "kept",
        Some(_) => "new; the old value is now commented out",
    };

    let mut report = vec![format!("{URL_VARIABLE}: {url_outcome}")];
    let mut missing_keys = Vec::new();
    for (variable, role) in KEY_ROLES {
        let saved = match check_key(client, file.value(variable), &account).await? {
            SavedKey::OwnedByAnotherUser if command == SetupCommand::Dev => SavedKey::Usable,
            saved => saved,
        };
        report.push(format!("{variable}: {}", saved.report_text()));
        if saved != SavedKey::Usable {
            missing_keys.push((variable, role));
        }
    }

    let mut variables = vec![(URL_VARIABLE, client.url().to_owned())];
    if !missing_keys.is_empty() {
        file.require_writable()?;
        let keys = issue_keys(client, &account, &missing_keys, command).await?;
        variables.extend(missing_keys.iter().map(|(variable, _)| *variable).zip(keys));
    }

    // The file is read again, because the user may have edited it while the keys were being
    // created.
    file = EnvFile::read(folder)?;
    file.set(&variables)?;

    let key = file
        .value(KEY_VARIABLE)
        .and_then(clean_pasted_token)
        .unwrap_or_default();
    let workers_agent = client
        .with_token(&key)
        .send(Method::GET, "/api/v1/agents/me", None)
        .await?;

    // Only `task.publish` needs the app, so a failure here is a warning and does not stop the
    // setup.
    if let Err(error) = bind_to_app(client, &workers_agent).await {
        output::print_to_stderr(&format!(
            "Could not give the workers permission to publish to the realtime channels of the app {DEFAULT_NAME}: \
             {error}"
        ));
    }

    file = EnvFile::read(folder)?;
    let skip_reason = reason_to_skip_signing_key(&file, &workers_agent)?;
    if skip_reason.is_none() {
        file.set(&[(
            SIGNING_KEY_VARIABLE,
            STANDARD.encode(system_clock::environment().random::<32>()),
        )])?;
    }

    report.push(format!(
        "{SIGNING_KEY_VARIABLE}: {}",
        skip_reason.unwrap_or("new")
    ));
    file.warn_about_overrides()?;
    let wrote_secrets = !missing_keys.is_empty() || skip_reason.is_none();
    if wrote_secrets {
        file.warn_if_readable_by_all();
    }

    report.push("These variables are in ./.env. Keep that file out of git.".to_owned());
    Ok(report.join("\n"))
}

/// Decides whether to write a new private signing key to `./.env`. Returns `None` if a key should
/// be written, or else the reason not to write one. The matching public key is not registered here,
/// because the client libraries register it when they first need it.
fn reason_to_skip_signing_key(
    file: &EnvFile,
    workers_agent: &Value,
) -> Result<Option<&'static str>, RunError> {
    Ok(if file.value(SIGNING_KEY_VARIABLE).is_some() {
        Some("kept")
    } else if config::environment()?
        .iter()
        .any(|(name, value)| name == SIGNING_KEY_VARIABLE && !value.is_empty())
    {
        Some("not written, because this shell already sets the variable")
    } else if !workers_agent["public_key"].is_null() {
        Some(
            "not written, because the workers' agent already has a public key; to negotiate, add the \
             matching private key",
        )
    } else if file.require_writable().is_err() {
        Some("not written, because ./.env is read-only")
    } else {
        None
    })
}

/// Binds the workers' agent to the app, which lets the agent publish to the app's channels. Does
/// nothing if `muster init` did not create the agent, or if the agent is already bound to an app.
async fn bind_to_app(client: &HttpClient, workers_agent: &Value) -> Result<(), RequestError> {
    let id = &workers_agent["id"];
    let owner = &workers_agent["owner_user_id"];
    if workers_agent["did"] != agent_did("workers", &format_value(owner)) {
        return Ok(());
    }

    let apps = fetch_apps(client).await?;
    if apps.iter().any(|app| bound_agents(app).contains(id)) {
        return Ok(());
    }

    if let Some(app) = apps
        .iter()
        .rfind(|app| app["name"] == DEFAULT_NAME && app["owner_user_id"] == *owner)
    {
        add_agent_to_app(client, app, id).await?;
    }

    Ok(())
}

fn agent_did(role: &str, owner: &str) -> String {
    format!("did:muster:{role}-{owner}")
}

/// Finds out whose token `client` has. Fails unless it is the operator token or a user token.
async fn identify_account(client: &HttpClient) -> Result<TokenAccount, RequestError> {
    match find_by_field(client, USERS_PATH, "name", DEFAULT_NAME).await {
        Ok(user) => Ok(TokenAccount {
            is_operator: true,
            user_id: user.map(|user| format_value(&user["id"])),
        }),
        Err(RequestError::Refused {
            status: 401 | 403, ..
        }) => {
            let agents = lists::fetch_list(client, AGENTS_PATH, "", 1).await?.rows;
            let user_id = agents
                .first()
                .map(|agent| format_value(&agent["owner_user_id"]));
            Ok(TokenAccount {
                is_operator: false,
                user_id,
            })
        }
        Err(error) => Err(error),
    }
}

async fn check_key(
    client: &HttpClient,
    key: Option<String>,
    account: &TokenAccount,
) -> Result<SavedKey, RequestError> {
    let Some(key) = key else {
        return Ok(SavedKey::Missing);
    };
    let Some(key) = clean_pasted_token(key) else {
        return Ok(SavedKey::Rejected);
    };

    let agent = match client.with_token(&key).envelope("/api/v1/agents/me").await {
        Ok(agent) => agent,
        Err(error) if error.is_transient() => return Err(error),
        Err(_) => return Ok(SavedKey::Rejected),
    };
    let is_own = account
        .user_id
        .as_deref()
        .is_some_and(|user| agent["data"]["owner_user_id"] == user);
    Ok(if is_own {
        SavedKey::Usable
    } else {
        SavedKey::OwnedByAnotherUser
    })
}

/// Creates one agent key for each `(variable, role)` pair. The agents must belong to a user, and
/// the operator is not a user. So if `client` has the operator token, this function creates a
/// temporary token for the user `dev`, and acts as that user.
async fn issue_keys(
    client: &HttpClient,
    account: &TokenAccount,
    missing_keys: &[(&str, &str)],
    command: SetupCommand,
) -> Result<Vec<String>, RequestError> {
    if !account.is_operator {
        return issue_as_user(client, missing_keys, command).await;
    }

    let user = find_or_create(client, USERS_PATH).await?;
    let token = TemporaryToken::create(client, &format_value(&user["id"])).await?;
    let keys = issue_as_user(&token.user, missing_keys, command).await;
    token.revoke(client).await?;
    keys
}

async fn issue_as_user(
    user: &HttpClient,
    missing_keys: &[(&str, &str)],
    command: SetupCommand,
) -> Result<Vec<String>, RequestError> {
    let app = find_or_create(user, APPS_PATH).await?;
    let mut keys = Vec::new();
    for (_, role) in missing_keys {
        let (agent_id, key) =
            agent_with_key(user, role, &format_value(&app["owner_user_id"])).await?;
        // The app's end users submit their tasks through the `callers` agent.
        if *role == "callers" && app["end_users"].is_null() {
            add_agent_to_app(user, &app, &agent_id).await?;
            let targets = match command {
                SetupCommand::Init => json!([]),
                SetupCommand::Dev => json!(["*"]),
            };
            let changes = json!({ "end_users": { "agent_id": agent_id, "targets": targets } });
            user.send(
                Method::PATCH,
                &format!("{APPS_PATH}/{}", format_value(&app["id"])),
                Some(&changes),
            )
            .await?;
        }

        keys.push(key);
    }

    Ok(keys)
}

/// Returns the id of the user's agent for `role`, and a new key for that agent. The agent is
/// registered if it does not exist. Only the clients' key may change rules.
async fn agent_with_key(
    user: &HttpClient,
    role: &str,
    owner: &str,
) -> Result<(Value, String), RequestError> {
    let did = agent_did(role, owner);
    let may_change_rules = role == "callers";
    if let Some(agent) = find_by_field(user, AGENTS_PATH, "did", &did).await? {
        let scopes = may_change_rules.then(|| Scopes::ALL.list());
        let path = format!("{AGENTS_PATH}/{did}/credentials");
        let issued = post(user, &path, json!({ "scopes": scopes })).await?;
        return Ok((agent["id"].clone(), format_value(&issued["api_key"])));
    }

    let agent = json!({
        "name": role, "did": did, "capabilities": [], "pricing_model": "fixed", "base_price": "0",
        "visible_to": "owner", "takes_work_from": "owner",
    });
    let request = json!({ "agent": agent, "rules_scope": may_change_rules });
    let registered = post(user, AGENTS_PATH, request).await?;
    Ok((
        registered["agent"]["id"].clone(),
        format_value(&registered["api_key"]),
    ))
}

async fn find_or_create(client: &HttpClient, path: &str) -> Result<Value, RequestError> {
    match find_by_field(client, path, "name", DEFAULT_NAME).await? {
        Some(found) => Ok(found),
        None => post(client, path, json!({ "name": DEFAULT_NAME })).await,
    }
}

async fn find_by_field(
    client: &HttpClient,
    path: &str,
    field: &str,
    value: &str,
) -> Result<Option<Value>, RequestError> {
    let listing = lists::fetch_list(client, path, "", usize::MAX).await?;
    Ok(listing.rows.into_iter().rfind(|row| row[field] == value))
}

async fn post(client: &HttpClient, path: &str, body: Value) -> Result<Value, RequestError> {
    client.send(Method::POST, path, Some(&body)).await
}
