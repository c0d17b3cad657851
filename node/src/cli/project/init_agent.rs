//! `muster init NAME`: sets up one agent of a fleet, with its owner, keys and opening balance.
//!
//! Each step first looks at what exists, so a second run changes nothing and a run that was
//! interrupted is completed by the next one. The command prints each step when it is done, so the
//! output before an error shows how far the command came.
//!
//! The agent's DID identifies it from one run to the next.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_platform::private_files;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::agent_keys::KeyChanges;
use super::init::{AGENTS_PATH, DEFAULT_NAME};
use super::owner::{self, AgentOwner};
use crate::cli::admin::apps::{
    APPS_PATH, add_agent_to_app, bound_agents, fetch_apps, find_app_by_name,
};
use crate::cli::common::output::format_value;
use crate::cli::{RunError, encode_path_segment, non_empty_items, print};

/// The ledger accepts each reference once for each account, so the deposit cannot be repeated.
const OPENING_REFERENCE: &str = "opening-balance";
const NOT_ALLOWED_IN_DID: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
const ADVICE_FOR_TAKEN_DID: &str = "To create another agent, choose another name or pass --did.";

#[derive(Args)]
pub(crate) struct AgentSetupArguments {
    /// Set up one agent with this name, and write its keys to NAME/.env.
    pub name: Option<String>,
    /// The name or id of the user who owns the agent. The user is created if necessary. Requires the operator token.
    /// Default: the token's user, or `dev` with the operator token.
    #[arg(long, requires = "name", value_parser = NonEmptyStringValueParser::new())]
    owner: Option<String>,
    /// Who may find, message and hire the agent: `everybody`, `owner` (agents of the same owner), or the DIDs or ids of
    /// further agents, separated by commas. Default for a new agent: owner.
    #[arg(long, requires = "name", value_name = "WHO", value_delimiter = ',')]
    open_to: Vec<String>,
    /// An opening balance, such as 20, which is deposited only once. Requires the operator token.
    #[arg(long, requires = "name", value_name = "AMOUNT",
        value_parser = crate::cli::common::input::parse_amount)]
    balance: Option<Amount>,
    /// Let the agent use the realtime channels of the owner's app with this name. The app is created if necessary.
    #[arg(long, requires = "name", value_parser = NonEmptyStringValueParser::new())]
    app: Option<String>,
    /// The agent's decentralized identifier (DID), which is its address. Default: did:web:NAME.
    #[arg(long, requires = "name", value_parser = NonEmptyStringValueParser::new())]
    did: Option<String>,
    /// The folder of the agent's .env file. Default: NAME.
    #[arg(long, requires = "name")]
    folder: Option<PathBuf>,
    /// Create a new signing key if the agent's key is not in the .env file. Processes that have the old key can then no
    /// longer sign offers. Requires the operator token.
    #[arg(long, requires = "name")]
    replace_signing_key: bool,
}

impl AgentSetupArguments {
    fn owner_name(&self) -> &str {
        self.owner.as_deref().map_or(DEFAULT_NAME, str::trim)
    }

    fn did(&self, name: &str) -> String {
        match &self.did {
            Some(did) => did.trim().to_owned(),
            None => format!("did:web:{}", utf8_percent_encode(name, NOT_ALLOWED_IN_DID)),
        }
    }

    fn folder(&self, name: &str) -> Result<PathBuf, RunError> {
        if let Some(folder) = &self.folder {
            return Ok(folder.clone());
        }

        let is_folder_name = Path::new(name).file_name().is_some_and(|last| last == name);
        if !is_folder_name || name.contains(char::is_control) {
            return Err(format!(
                "{name:?} cannot be the name of the agent's folder. Choose a name such as `writer`, or pass the \
                 folder with --folder."
            )
            .into());
        }
        Ok(name.into())
    }

    fn reject_operator_flags(&self) -> Result<(), RunError> {
        for (flag, is_passed) in [
            ("--owner", self.owner.is_some()),
            ("--balance", self.balance.is_some()),
            ("--replace-signing-key", self.replace_signing_key),
        ] {
            if is_passed {
                return Err(format!(
                    "{flag} requires the operator token, but this command has a user token. Omit the flag to \
                     set up an agent of the token's user."
                )
                .into());
            }
        }
        Ok(())
    }
}

pub(crate) async fn run(
    client: &HttpClient,
    name: &str,
    arguments: &AgentSetupArguments,
) -> Result<(), RunError> {
    let name = name.trim();
    let did = arguments.did(name);
    let folder = arguments.folder(name)?;
    if arguments.balance == Some(Amount::ZERO) {
        return Err("--balance must be above zero. Omit the flag to deposit nothing.".into());
    }

    let _lock = lock_current_folder();
    let is_operator = owner::is_operator(client).await?;
    if !is_operator {
        arguments.reject_operator_flags()?;
    }

    // These checks come before the first change, so that a mistyped command leaves nothing behind.
    let audience = resolve_audience(client, &arguments.open_to).await?;
    let existing = find_agent(client, &did).await?;
    if let Some(agent) = &existing {
        let owner_name = is_operator.then(|| arguments.owner_name());
        require_same_agent(client, agent, name, owner_name).await?;
    }
    let key_changes = Box::pin(KeyChanges::find(
        client,
        &folder,
        existing.as_ref(),
        arguments.replace_signing_key,
    ))
    .await?;
    create_folder(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;

    let owner = if is_operator {
        choose_owner(client, arguments.owner_name(), existing.as_ref()).await?
    } else {
        AgentOwner::TokenUser
    };
    let (agent, first_key) = match existing {
        Some(agent) => (agent, None),
        None => {
            let (agent, key) = Box::pin(register(client, &owner, name, &did)).await?;
            (agent, Some(key))
        }
    };
    print(&format!(
        "Agent: {did} ({}), with the id {}",
        new_or_kept(first_key.is_some()),
        format_value(&agent["id"])
    ));

    Box::pin(key_changes.apply(client, &agent, first_key)).await?;
    if let Some(amount) = arguments.balance {
        deposit_opening_balance(client, &agent, amount).await?;
    }
    Box::pin(set_audience(client, &owner, &agent, audience)).await?;
    if let Some(app_name) = &arguments.app {
        Box::pin(bind_to_app(client, &owner, &agent, app_name.trim())).await?;
    }

    if agent["status"] != "active" {
        print(&format!("Status: {}", format_value(&agent["status"])));
    }
    Ok(())
}

/// Waits for other runs in the current folder, and holds them up until the result is dropped. A
/// script may set up its agents in parallel, and the runs would otherwise each create the owner or
/// the app that they share. Some network file systems cannot lock a folder. The runs then go on,
/// and report a duplicate as an error.
fn lock_current_folder() -> Option<File> {
    let folder = File::open(".").ok()?;
    folder.lock().ok()?;
    Some(folder)
}

/// If the command runs as root, as it does in a container, the new folder is given to the owner of
/// the folder above it, so that this user's programs can read the keys.
fn create_folder(folder: &Path) -> std::io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }

    std::fs::create_dir_all(folder)?;
    // An error is ignored, because some mounts have a fixed owner for all files.
    let _ = private_files::give_to_owner_of_folder(&folder.canonicalize()?);
    Ok(())
}

const fn new_or_kept(is_new: bool) -> &'static str {
    if is_new { "new" } else { "kept" }
}

async fn find_agent(client: &HttpClient, did: &str) -> Result<Option<Value>, RunError> {
    if !did.starts_with("did:") {
        return Err(format!("{did:?} is not a DID, which has the form did:<method>:<id>.").into());
    }

    let path = format!("{AGENTS_PATH}/{}", encode_path_segment(did));
    match client.send(Method::GET, &path, None).await {
        Ok(agent) => Ok(Some(agent)),
        Err(RequestError::Refused { status: 404, .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Fails unless the agent that has the DID also has the requested owner and name. `owner_name` is
/// `None` if the command has a user token.
async fn require_same_agent(
    client: &HttpClient,
    agent: &Value,
    name: &str,
    owner_name: Option<&str>,
) -> Result<(), RunError> {
    let did = format_value(&agent["did"]);
    // A user token sees the owner only of the user's own agents.
    let Some(owner_id) = agent["owner_user_id"].as_str() else {
        return Err(taken_did_error(&did));
    };

    if let Some(owner_name) = owner_name {
        let user_ids = owner::matching_user_ids(client, owner_name).await?;
        if !user_ids.iter().any(|id| id == owner_id) {
            return Err(format!(
                "{did} belongs to the user {owner_id}, not to {owner_name}, and an agent's owner cannot change. \
                 If you mean this agent, pass that user's name or id with --owner. {ADVICE_FOR_TAKEN_DID}"
            )
            .into());
        }
    }

    if agent["name"] != name {
        return Err(format!(
            "{did} is the DID of the agent {}. If you mean this agent, pass its name and its --did. \
             {ADVICE_FOR_TAKEN_DID}",
            agent["name"]
        )
        .into());
    }
    Ok(())
}

fn taken_did_error(did: &str) -> RunError {
    format!("an agent of someone else already has the DID {did}. {ADVICE_FOR_TAKEN_DID}").into()
}

/// Returns the owner of the existing agent, or else the user with this name or id.
async fn choose_owner(
    operator: &HttpClient,
    name_or_id: &str,
    existing: Option<&Value>,
) -> Result<AgentOwner, RunError> {
    let (id, is_new) = match existing {
        Some(agent) => (format_value(&agent["owner_user_id"]), false),
        None => owner::find_or_create_user(operator, name_or_id).await?,
    };
    print(&format!("Owner: {name_or_id} ({})", new_or_kept(is_new)));
    Ok(AgentOwner::ChosenUser(id))
}

/// Registers the agent, and returns it with its key. The agent stays closed to other owners until
/// it has its keys and its money.
async fn register(
    client: &HttpClient,
    owner: &AgentOwner,
    name: &str,
    did: &str,
) -> Result<(Value, String), RunError> {
    let request = json!({ "agent": {
        "name": name, "did": did, "capabilities": [], "pricing_model": "fixed",
        "visible_to": "owner", "takes_work_from": "owner",
    }});
    match owner
        .send(client, Method::POST, AGENTS_PATH, &request)
        .await
    {
        Ok(created) => Ok((created["agent"].clone(), format_value(&created["api_key"]))),
        Err(error) if already_exists(&error) => Err(taken_did_error(did)),
        Err(error) => Err(error.into()),
    }
}

fn already_exists(error: &RequestError) -> bool {
    matches!(error, RequestError::Refused { message, .. } if message.starts_with("ALREADY_EXISTS"))
}

async fn deposit_opening_balance(
    operator: &HttpClient,
    agent: &Value,
    amount: Amount,
) -> Result<(), RunError> {
    let request =
        json!({ "agent_id": agent["id"], "amount": amount, "reference": OPENING_REFERENCE });
    let response = operator
        .send(Method::POST, "/api/v1/admin/ledger/credit", Some(&request))
        .await;
    let deposit = match response {
        Err(error) if already_exists(&error) => {
            return Err(format!(
                "the agent has already received an opening balance other than {amount}, so nothing was \
                 deposited. Omit --balance. To add money, run `muster money credit {} AMOUNT`.",
                format_value(&agent["did"])
            )
            .into());
        }
        response => response?,
    };

    print(&format!(
        "Opening balance: {amount} ({}), with {} {} available",
        new_or_kept(deposit["duplicate"] != true),
        format_value(&deposit["balance"]["available"]),
        format_value(&deposit["balance"]["currency"])
    ));
    Ok(())
}

/// Converts `--open-to` to the value of `takes_work_from`. Returns `None` if the flag was omitted.
async fn resolve_audience(
    client: &HttpClient,
    open_to: &[String],
) -> Result<Option<Value>, RunError> {
    if open_to.is_empty() {
        return Ok(None);
    }

    let invalid = "--open-to must be `everybody`, `owner`, or a list of DIDs or agent ids.";
    let items = non_empty_items(open_to);
    match items.as_slice() {
        [] => return Err(invalid.into()),
        [keyword @ ("everybody" | "owner")] => return Ok(Some(json!(keyword))),
        _ => {}
    }

    let mut ids = Vec::new();
    for item in items {
        if let Ok(id) = item.parse::<AgentId>() {
            ids.push(id.to_string());
        } else if !item.starts_with("did:") {
            return Err(invalid.into());
        } else if let Some(agent) = find_agent(client, item).await? {
            ids.push(format_value(&agent["id"]));
        } else {
            return Err(format!(
                "--open-to: no agent that this token can see has the DID {item}. For a hidden agent, pass its id."
            )
            .into());
        }
    }

    // The node stores the list in this form, so an unchanged list compares equal.
    ids.sort_unstable();
    ids.dedup();
    Ok(Some(json!(ids)))
}

/// Sets who may hire the agent. An agent cannot be hired by those from whom it is hidden, so the
/// same agents may also find it.
async fn set_audience(
    client: &HttpClient,
    owner: &AgentOwner,
    agent: &Value,
    requested: Option<Value>,
) -> Result<(), RunError> {
    if let Some(audience) = &requested
        && (agent["takes_work_from"] != *audience || agent["visible_to"] != *audience)
    {
        let path = format!("{AGENTS_PATH}/{}", format_value(&agent["id"]));
        let changes = json!({ "visible_to": audience, "takes_work_from": audience });
        owner.send(client, Method::PUT, &path, &changes).await?;
    }

    let audience = requested.as_ref().unwrap_or(&agent["takes_work_from"]);
    print(&format!("Open to: {}", format_value(audience)));
    Ok(())
}

/// Adds the agent to its owner's app with this name, which is created if necessary.
async fn bind_to_app(
    client: &HttpClient,
    owner: &AgentOwner,
    agent: &Value,
    app_name: &str,
) -> Result<(), RunError> {
    let mut apps = apps_of_owner(client, agent).await?;
    if let Some(app) = apps
        .iter()
        .find(|app| bound_agents(app).contains(&agent["id"]))
    {
        if app["name"] != app_name {
            return Err(format!(
                "the agent is already bound to the app {}, and can be bound to only one. Remove it from that \
                 app with `muster app bind`, or omit --app.",
                app["name"]
            )
            .into());
        }
        print(&format!("App: {app_name} (kept)"));
        return Ok(());
    }

    let is_new = apps.iter().all(|app| app["name"] != app_name);
    if is_new {
        let app = json!({ "name": app_name });
        owner.send(client, Method::POST, APPS_PATH, &app).await?;
        // A command on another machine may have created an app with this name at the same time.
        apps = apps_of_owner(client, agent).await?;
    }

    let Some(app) = find_app_by_name(&apps, app_name)? else {
        return Err(format!(
            "the app {app_name} was removed while this command ran. Run the command again."
        )
        .into());
    };
    add_agent_to_app(client, app, &agent["id"]).await?;
    print(&format!("App: {app_name} ({})", new_or_kept(is_new)));
    Ok(())
}

async fn apps_of_owner(client: &HttpClient, agent: &Value) -> Result<Vec<Value>, RequestError> {
    let mut apps = fetch_apps(client).await?;
    apps.retain(|app| app["owner_user_id"] == agent["owner_user_id"]);
    Ok(apps)
}
