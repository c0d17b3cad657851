//! Keeps the `.env` file of `muster init NAME` in agreement with the node.
//!
//! The file holds two secrets. The *agent key* authenticates the agent's programs, and an agent
//! can have many of them. The *signing key* signs the agent's offers. An agent has only one, and
//! the node knows only its public half.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_agents::settings::base_url;
use muster_platform::system_clock;
use muster_protocol::signing::PublicKey;
use serde_json::{Value, json};

use super::env_file::{
    CLIENT_KEY_VARIABLE, EnvFile, KEY_VARIABLE, SIGNING_KEY_VARIABLE, URL_VARIABLE,
};
use crate::cli::common::output::format_value;
use crate::cli::{RunError, clean_pasted_token, print};

/// What has to change in an agent's `.env` file.
pub(super) struct KeyChanges {
    folder: PathBuf,
    /// The variables that need a new agent key.
    key_variables: Vec<&'static str>,
    /// The signing key from the file, or a new one.
    signing_key: String,
}

impl KeyChanges {
    /// Compares the file in `folder` with the node, and changes neither. `agent` is `None` if the
    /// agent does not exist yet.
    pub(super) async fn find(
        client: &HttpClient,
        folder: &Path,
        agent: Option<&Value>,
        may_replace_signing_key: bool,
    ) -> Result<Self, RunError> {
        let file = EnvFile::read(folder)?;
        require_same_node(&file, client.url())?;

        let mut key_variables = Vec::new();
        for variable in [KEY_VARIABLE, CLIENT_KEY_VARIABLE] {
            let key = file.value(variable);
            // Without a key of their own, clients use `MUSTER_KEY`.
            if key.is_none() && variable == CLIENT_KEY_VARIABLE {
                continue;
            }

            match agent_of_key(client, key).await? {
                None => key_variables.push(variable),
                Some(holder) if agent.is_some_and(|agent| agent["id"] == holder["id"]) => {}
                Some(holder) => {
                    return Err(format!(
                        "{variable} in {file} belongs to another agent, {}. Choose another folder with --folder.",
                        format_value(&holder["did"])
                    )
                    .into());
                }
            }
        }

        let signing_key = choose_signing_key(&file, agent, may_replace_signing_key)?;
        if !key_variables.is_empty() {
            file.require_writable()?;
        }
        Ok(Self {
            folder: folder.to_owned(),
            key_variables,
            signing_key,
        })
    }

    /// Writes the file, and then registers the public key. In the opposite order, an interruption
    /// would leave the agent with a public key whose private half is lost. `first_key` is the agent
    /// key of an agent that has just been registered.
    pub(super) async fn apply(
        self,
        client: &HttpClient,
        agent: &Value,
        first_key: Option<String>,
    ) -> Result<(), RunError> {
        let agent_id = format_value(&agent["id"]);
        let agent_path = format!("/api/v1/agents/{agent_id}");
        let needs_another_key = first_key.is_none() && !self.key_variables.is_empty();
        let mut new_key = first_key;
        if needs_another_key {
            let path = format!("{agent_path}/credentials");
            let issued = client.send(Method::POST, &path, Some(&json!({}))).await?;
            new_key = Some(format_value(&issued["api_key"]));
        }

        let mut variables = vec![(URL_VARIABLE, client.url().to_owned())];
        if let Some(key) = new_key {
            variables.extend(self.key_variables.iter().map(|name| (*name, key.clone())));
        }
        variables.push((SIGNING_KEY_VARIABLE, self.signing_key.clone()));
        save(&self.folder, &variables)?;
        if needs_another_key {
            print(&format!(
                "The agent's other keys still work. To list them, run `muster agent keys {agent_id}`."
            ));
        }

        let public_key = public_key_of(&self.signing_key);
        if agent["public_key"].as_str() != public_key.as_deref() {
            let request = json!({ "public_key": public_key });
            let path = format!("{agent_path}/public_key");
            client.send(Method::PUT, &path, Some(&request)).await?;
        }
        Ok(())
    }
}

/// Fails if the file names another node. Its agent key must not be sent to this node, and an agent
/// in production must not share its signing key with one in development.
fn require_same_node(file: &EnvFile, url: &str) -> Result<(), RunError> {
    match file.value(URL_VARIABLE) {
        Some(saved_url) if base_url(&saved_url) != url => Err(format!(
            "{file} is for the node at {saved_url}, not for {url}. Pass --url, or choose another folder with \
             --folder. If only the node's address has changed, correct {URL_VARIABLE} in that file."
        )
        .into()),
        _ => Ok(()),
    }
}

/// Returns the agent that a key belongs to, or `None` if the node does not know the key.
async fn agent_of_key(
    client: &HttpClient,
    key: Option<String>,
) -> Result<Option<Value>, RequestError> {
    let Some(key) = key.and_then(clean_pasted_token) else {
        return Ok(None);
    };

    let holder = client.with_token(&key);
    match holder.send(Method::GET, "/api/v1/agents/me", None).await {
        Ok(agent) => Ok(Some(agent)),
        Err(RequestError::Token | RequestError::Refused { status: 401, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn public_key_of(signing_key: &str) -> Option<String> {
    PublicKey::of_private_key(signing_key).map(|key| key.to_base64())
}

/// Returns the file's signing key if the agent can sign with it, or else a new one. A key that is
/// in use is replaced only on request, because the agent's other processes could no longer sign.
fn choose_signing_key(
    file: &EnvFile,
    agent: Option<&Value>,
    may_replace: bool,
) -> Result<String, RunError> {
    let registered = agent.and_then(|agent| agent["public_key"].as_str());
    if let Some(saved) = file.value(SIGNING_KEY_VARIABLE)
        && let Some(public_key) = public_key_of(&saved)
        && registered.is_none_or(|registered| registered == public_key)
    {
        return Ok(saved);
    }

    if registered.is_some() && !may_replace {
        return Err(format!(
            "the agent already has a signing key, which is not in {file}. Copy {SIGNING_KEY_VARIABLE} into that \
             file from the agent's other folder. If the key is lost, the operator can repeat this command with \
             --replace-signing-key."
        )
        .into());
    }
    Ok(STANDARD.encode(system_clock::environment().random::<32>()))
}

/// Sets the variables in the folder's `.env` file, and prints what has changed.
fn save(folder: &Path, variables: &[(&str, String)]) -> Result<(), RunError> {
    // The file is read again, because the user may have edited it while the keys were being
    // created.
    let mut file = EnvFile::read(folder)?;
    let mut has_new_values = false;
    let mut replaced_names = Vec::new();
    for (name, value) in variables {
        match file.value(name) {
            None => has_new_values = true,
            Some(old_value) if old_value != *value => replaced_names.push(*name),
            Some(_) => {}
        }
    }
    file.set(variables)?;

    if has_new_values || !replaced_names.is_empty() {
        print(&format!("Keys: {file} (new). Keep this file out of git."));
        file.warn_if_readable_by_all();
    } else {
        print(&format!("Keys: {file} (kept)"));
    }
    for name in replaced_names {
        print(&format!("The old value of {name} is now commented out."));
    }
    file.warn_about_overrides()
}
