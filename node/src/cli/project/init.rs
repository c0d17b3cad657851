//! `muster init`: makes what a project needs on a node, and writes its keys to `./.env`. It makes
//! nothing twice.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_platform::system_clock;
use serde_json::{Value, json};

use super::env_file::{self, EnvFile};
use crate::cli::admin::lists;
use crate::cli::common::output;
use crate::cli::common::output::text;
use crate::cli::{RunError, bare_token};
use crate::config;

/// The name of the user and of the app.
const NAME: &str = "dev";
const USERS: &str = "/api/v1/admin/users";
const AGENTS: &str = "/api/v1/agents";
const APPS: &str = "/api/v1/apps";
const URL: &str = "MUSTER_URL";
const WORKERS_KEY: &str = "MUSTER_KEY";
const SIGNING_KEY: &str = "MUSTER_SIGNING_KEY";
const KEYS: [(&str, &str); 2] = [(WORKERS_KEY, "workers"), ("MUSTER_CLIENT_KEY", "callers")];

/// Which of the working keys in `./.env` stay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    /// Those of the token's user.
    OwnKeys,
    /// For `muster dev`, which is given no user.
    AnyUsersKeys,
}

/// Who shows the token.
struct Account {
    is_operator: bool,
    /// The token's user, or for the operator the user `dev`. `None` if no agent can be theirs yet.
    user_id: Option<String>,
}

/// What `./.env` has for one of the keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SavedKey {
    Usable,
    Missing,
    Refused,
    OfAnotherUser,
}

impl SavedKey {
    const fn outcome(self) -> &'static str {
        match self {
            Self::Usable => "kept",
            Self::Missing => "new",
            Self::Refused => {
                "a new key was created, because this node rejected the old key. The old key is now \
                 commented out in ./.env"
            }
            Self::OfAnotherUser => {
                "a new key was created, because the old key does not belong to this user. \
                 The old key is now commented out in ./.env"
            }
        }
    }
}

/// `client` has the operator's token or a user's. Returns what was done.
pub(crate) async fn set_up(client: &HttpClient, keep: Keep) -> Result<String, RunError> {
    let account = account_of(client).await?;
    let mut file = EnvFile::read()?;
    let url_outcome = match file.value(URL) {
        None => "new",
        Some(old) if old == client.url() => "kept",
        Some(_) => "new; the old value is now commented out",
    };

    let mut report = vec![format!("{URL}: {url_outcome}")];
    let mut missing = Vec::new();
    for (variable, role) in KEYS {
        let saved = match check_key(client, file.value(variable), &account).await? {
            SavedKey::OfAnotherUser if keep == Keep::AnyUsersKeys => SavedKey::Usable,
            saved => saved,
        };
        report.push(format!("{variable}: {}", saved.outcome()));
        if saved != SavedKey::Usable {
            missing.push((variable, role));
        }
    }

    let mut variables = vec![(URL, client.url().to_owned())];
    if !missing.is_empty() {
        env_file::require_writable()?;
        let keys = issue_keys(client, &account, &missing).await?;
        variables.extend(missing.iter().map(|(variable, _)| *variable).zip(keys));
    }

    // Issuing keys takes a while, in which somebody may have saved the file.
    file = EnvFile::read()?;
    file.set(&variables)?;
    let key = file
        .value(WORKERS_KEY)
        .and_then(bare_token)
        .unwrap_or_default();
    let workers = client
        .with_token(&key)
        .send(Method::GET, "/api/v1/agents/me", None)
        .await?;

    // Only `task.publish` needs this, so a token that cannot change the app does not stop a project
    // from starting.
    if let Err(error) = bind_to_app(client, &workers).await {
        output::note(&format!(
            "Could not give the workers permission to publish to the realtime channels of the app {NAME}: \
             {error}"
        ));
    }

    file = EnvFile::read()?;
    let obstacle = obstacle_to_signing_key(&file, &workers)?;
    if obstacle.is_none() {
        file.set(&[(
            SIGNING_KEY,
            STANDARD.encode(system_clock::environment().random::<32>()),
        )])?;
    }

    report.push(format!("{SIGNING_KEY}: {}", obstacle.unwrap_or("new")));
    note_overrides(&file)?;
    if (!missing.is_empty() || obstacle.is_none()) && env_file::is_readable_by_all() {
        output::note(
            "Every user of this machine can read the keys in ./.env: run `chmod o-r .env`.",
        );
    }

    report.push("These variables are in ./.env. Keep that file out of git.".to_owned());
    Ok(report.join("\n"))
}

/// Why no signing key is written, if there is a reason. The libraries register the public key when
/// they first need it.
fn obstacle_to_signing_key(
    file: &EnvFile,
    workers: &Value,
) -> Result<Option<&'static str>, RunError> {
    Ok(if file.value(SIGNING_KEY).is_some() {
        Some("kept")
    } else if config::environment()?
        .iter()
        .any(|(name, value)| name == SIGNING_KEY && !value.is_empty())
    {
        Some("not written, because this shell already sets the variable")
    } else if !workers["public_key"].is_null() {
        Some(
            "not written, because the workers' agent already has a public key; to negotiate, add the \
             matching private key",
        )
    } else if env_file::require_writable().is_err() {
        Some("not written, because ./.env is read-only")
    } else {
        None
    })
}

/// Lets the workers publish to the app's channels. An agent that was made by hand, or has an app,
/// stays as it is.
async fn bind_to_app(client: &HttpClient, workers: &Value) -> Result<(), RequestError> {
    let id = &workers["id"];
    let owner = &workers["owner_user_id"];
    if workers["did"] != did_of("workers", &text(owner)) {
        return Ok(());
    }

    let apps = lists::fetch_from(client, APPS, "", usize::MAX).await?.rows;
    let agents_of = |app: &Value| app["agents"].as_array().cloned().unwrap_or_default();
    if apps.iter().any(|app| agents_of(app).contains(id)) {
        return Ok(());
    }

    if let Some(app) = apps
        .iter()
        .rfind(|app| app["name"] == NAME && app["owner_user_id"] == *owner)
    {
        let mut agents = agents_of(app);
        agents.push(id.clone());
        client
            .send(
                Method::PATCH,
                &format!("{APPS}/{}", text(&app["id"])),
                Some(&json!({ "agents": agents })),
            )
            .await?;
    }

    Ok(())
}

fn did_of(role: &str, owner: &str) -> String {
    format!("did:muster:{role}-{owner}")
}

fn note_overrides(file: &EnvFile) -> Result<(), RunError> {
    for (name, exported) in config::environment()? {
        let is_written = name == URL
            || name == SIGNING_KEY && file.value(SIGNING_KEY).is_some()
            || KEYS.iter().any(|(variable, _)| *variable == name);
        if is_written && !exported.is_empty() && file.value(&name) != config::given(&exported) {
            output::note(&format!(
                "{name} has another value in this shell, which overrides ./.env. Unset the variable."
            ));
        }
    }

    Ok(())
}

/// Fails unless the token is the operator's or a user's.
async fn account_of(client: &HttpClient) -> Result<Account, RequestError> {
    match find(client, USERS, "name", NAME).await {
        Ok(user) => Ok(Account {
            is_operator: true,
            user_id: user.map(|user| text(&user["id"])),
        }),
        Err(RequestError::Refused {
            status: 401 | 403, ..
        }) => {
            let agents = lists::fetch_from(client, AGENTS, "", 1).await?.rows;
            let user_id = agents.first().map(|agent| text(&agent["owner_user_id"]));
            Ok(Account {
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
    account: &Account,
) -> Result<SavedKey, RequestError> {
    let Some(key) = key else {
        return Ok(SavedKey::Missing);
    };
    let Some(key) = bare_token(key) else {
        return Ok(SavedKey::Refused);
    };

    let agent = match client.with_token(&key).envelope("/api/v1/agents/me").await {
        Ok(agent) => agent,
        Err(error) if error.is_transient() => return Err(error),
        Err(_) => return Ok(SavedKey::Refused),
    };
    let is_own = account
        .user_id
        .as_deref()
        .is_some_and(|user| agent["data"]["owner_user_id"] == user);
    Ok(if is_own {
        SavedKey::Usable
    } else {
        SavedKey::OfAnotherUser
    })
}

async fn issue_keys(
    client: &HttpClient,
    account: &Account,
    wanted: &[(&str, &str)],
) -> Result<Vec<String>, RequestError> {
    if !account.is_operator {
        return issue_as_user(client, wanted).await;
    }

    let user = find_or_create(client, USERS).await?;
    let tokens = format!("{USERS}/{}/tokens", text(&user["id"]));
    let token = post(client, &tokens, json!({ "label": "muster init" })).await?;
    let keys = issue_as_user(&client.with_token(&text(&token["token"])), wanted).await;
    client
        .send(
            Method::DELETE,
            &format!("{tokens}/{}", text(&token["credential"]["id"])),
            None,
        )
        .await?;
    keys
}

async fn issue_as_user(
    user: &HttpClient,
    wanted: &[(&str, &str)],
) -> Result<Vec<String>, RequestError> {
    let app = find_or_create(user, APPS).await?;
    let mut keys = Vec::new();
    for (_, role) in wanted {
        let (agent, key) = agent_with_key(user, role, &text(&app["owner_user_id"])).await?;
        if *role == "callers" && app["end_users"].is_null() {
            let others = app["agents"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|bound| **bound != agent);
            let agents: Vec<_> = others.chain([&agent]).collect();
            let changes =
                json!({ "agents": agents, "end_users": { "agent_id": agent, "targets": ["*"] } });
            user.send(
                Method::PATCH,
                &format!("{APPS}/{}", text(&app["id"])),
                Some(&changes),
            )
            .await?;
        }

        keys.push(key);
    }

    Ok(keys)
}

/// Returns the id of the user's agent in this role, and a new key of it.
async fn agent_with_key(
    user: &HttpClient,
    role: &str,
    owner: &str,
) -> Result<(Value, String), RequestError> {
    let did = did_of(role, owner);
    if let Some(agent) = find(user, AGENTS, "did", &did).await? {
        let issued = post(user, &format!("{AGENTS}/{did}/credentials"), json!({})).await?;
        return Ok((agent["id"].clone(), text(&issued["api_key"])));
    }

    let agent = json!({
        "name": role, "did": did, "capabilities": [], "pricing_model": "fixed", "base_price": "0",
        "visible_to": "owner", "takes_work_from": "owner",
    });
    let registered = post(user, AGENTS, json!({ "agent": agent })).await?;
    Ok((
        registered["agent"]["id"].clone(),
        text(&registered["api_key"]),
    ))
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
