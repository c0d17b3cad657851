//! `muster app`: manages realtime apps, their keys and their namespaces.
//!
//! A *namespace* holds the settings of all channels whose names have a given prefix.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_protocol::base::ids::AppId;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::lists;
use crate::cli::common::output;
use crate::cli::{
    RunError, ServerArguments, encode_path_segment, non_empty_items, parse_restriction, print,
    print_all_pages, request_and_print,
};

pub(crate) const APPS_PATH: &str = "/api/v1/apps";

#[derive(Subcommand)]
pub(crate) enum AppCommand {
    /// Create an app. Its peers, channels and keys are isolated from other apps.
    Create {
        /// The display name.
        name: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List apps. A user token lists that user's apps, and the operator token lists all apps.
    List {
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Remove an app and its keys, and close their connections.
    Remove {
        /// The id or name of the app.
        app: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Create an app key. The key's secret is shown only once, unless the key is publishable.
    Key {
        /// The id or name of the app.
        app: String,
        /// Create a key that is safe to embed in web pages. Requires --channel and --action.
        #[arg(long, requires_all = ["channel", "action"])]
        publishable: bool,
        /// The display name.
        #[arg(long)]
        label: Option<String>,
        /// A channel pattern that the key can access. Repeat the flag or separate patterns with commas. `**` matches
        /// all channels, which is the default for a secret key.
        #[arg(long, value_delimiter = ',')]
        channel: Vec<String>,
        /// The actions that the key allows: publish, subscribe, presence or send. `*` allows all four, which is the
        /// default for a secret key.
        #[arg(long, value_delimiter = ',')]
        action: Vec<String>,
        /// The browser origins that can use the key, such as <https://example.com>. Default: all origins.
        #[arg(long, value_delimiter = ',')]
        origin: Vec<String>,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List the keys of an app, without their secrets.
    Keys {
        /// The id or name of the app.
        app: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Set which of the owner's agents can use an app's channels. This replaces the current list. Pass no ids to unbind
    /// all agents.
    Bind {
        /// The id or name of the app.
        app: String,
        /// The ids of the agents.
        agent: Vec<String>,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Set what an app's end users can chat with. This replaces the current list. Pass no targets to allow nothing.
    Targets {
        /// The id or name of the app.
        app: String,
        /// Capabilities and agent ids. `*` allows every capability.
        target: Vec<String>,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Configure history and consumer groups for the channels whose names start with a prefix. Features that you omit
    /// are turned off.
    Namespace {
        /// The id or name of the app.
        app: String,
        /// The prefix of the channel names.
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        prefix: String,
        /// The number of messages to keep in each channel's history.
        #[arg(long)]
        history_messages: Option<u32>,
        /// How long to keep messages in the history, in milliseconds.
        #[arg(long)]
        history_ms: Option<u64>,
        /// Allow consumer groups. Each message is delivered to only one member of a group.
        #[arg(long)]
        groups: bool,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List the namespaces of an app.
    Namespaces {
        /// The id or name of the app.
        app: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Revoke an app key. This closes all connections that use the key or a token signed with the key.
    Revoke {
        /// The id or name of the app.
        app: String,
        /// The id of the key.
        key: String,
        #[command(flatten)]
        server: ServerArguments,
    },
}

/// Returns all the apps that the client's token can see, oldest first.
pub(crate) async fn fetch_apps(client: &HttpClient) -> Result<Vec<Value>, RequestError> {
    let listing = lists::fetch_list(client, APPS_PATH, "", usize::MAX).await?;
    Ok(listing.rows)
}

/// Finds the app with this name. Apps' names are not unique, so this fails if several match.
pub(crate) fn find_app_by_name<'a>(
    apps: &'a [Value],
    name: &str,
) -> Result<Option<&'a Value>, RunError> {
    let matches: Vec<&Value> = apps.iter().filter(|app| app["name"] == name).collect();
    if matches.len() > 1 {
        let ids: Vec<String> = matches
            .iter()
            .map(|app| output::format_value(&app["id"]))
            .collect();
        return Err(format!(
            "several apps are named {name}. In `muster app` commands, pass one of their ids: {}",
            ids.join(", ")
        )
        .into());
    }
    Ok(matches.first().copied())
}

/// Returns the ids of the agents that are bound to the app.
pub(crate) fn bound_agents(app: &Value) -> &[Value] {
    app["agents"].as_array().map_or(&[], Vec::as_slice)
}

/// Binds one more agent to the app, and keeps the agents that other commands bind meanwhile.
pub(crate) async fn add_agent_to_app(
    client: &HttpClient,
    app: &Value,
    agent_id: &Value,
) -> Result<(), RequestError> {
    let path = format!("{APPS_PATH}/{}", output::format_value(&app["id"]));
    let addition = json!({ "add_agents": [agent_id] });
    client.send(Method::PATCH, &path, Some(&addition)).await?;
    Ok(())
}

/// Returns the path of the app with this id or name.
async fn app_path(server: &ServerArguments, id_or_name: &str) -> Result<String, RunError> {
    let mut id = id_or_name.trim().to_owned();
    if id.parse::<AppId>().is_err() {
        let apps = fetch_apps(&server.client()?).await?;
        if let Some(app) = find_app_by_name(&apps, &id)? {
            id = output::format_value(&app["id"]);
        }
    }
    Ok(format!("{APPS_PATH}/{}", encode_path_segment(&id)))
}

/// Stores a namespace, and warns if its channels lose a feature that they had.
async fn set_namespace(
    server: &ServerArguments,
    app: &str,
    prefix: &str,
    settings: &Value,
) -> Result<(), RunError> {
    let client = server.client()?;
    let list_path = app_path(server, app).await? + "/namespaces";
    // A token may be allowed to write but not to read, and the list is needed only for the warning.
    let earlier = client
        .send(Method::GET, &list_path, None)
        .await
        .unwrap_or_default();

    let path = format!(
        "{list_path}/{}",
        utf8_percent_encode(prefix, NON_ALPHANUMERIC)
    );
    let namespace = client.send(Method::PUT, &path, Some(settings)).await?;
    print(&serde_json::to_string_pretty(&namespace)?);

    let lost = lost_features(&earlier, prefix, &namespace);
    if !lost.is_empty() {
        output::print_to_stderr(&format!(
            "The channels that start with {prefix} no longer have {}. A namespace has only the features that \
             this command sets, so pass all options each time.",
            lost.join(" or ")
        ));
    }
    Ok(())
}

/// Returns the features that `namespace` lacks, and that applied to `prefix` in the `earlier` list.
fn lost_features(earlier: &Value, prefix: &str, namespace: &Value) -> Vec<&'static str> {
    let prefix_of = |entry: &Value| output::format_value(&entry["prefix"]);
    let entries = earlier.as_array().into_iter().flatten();
    let Some(former) = entries
        .filter(|entry| prefix.starts_with(&prefix_of(entry)))
        .max_by_key(|entry| prefix_of(entry).len())
    else {
        return Vec::new();
    };

    let mut lost = Vec::new();
    if former["history_messages"] != 0 && namespace["history_messages"] == 0 {
        lost.push("history");
    }
    if former["groups"] == true && namespace["groups"] == false {
        lost.push("groups");
    }
    lost
}

pub(crate) async fn run(command: AppCommand) -> Result<(), RunError> {
    match command {
        AppCommand::Create { name, server } => {
            request_and_print(
                &server,
                Method::POST,
                APPS_PATH,
                Some(json!({ "name": name })),
            )
            .await
        }
        AppCommand::List { server } => print_all_pages(&server, APPS_PATH).await,
        AppCommand::Remove { app, server } => {
            let path = app_path(&server, &app).await?;
            request_and_print(&server, Method::DELETE, &path, None).await
        }
        AppCommand::Key {
            app,
            publishable,
            label,
            channel,
            action,
            origin,
            server,
        } => {
            let actions = if action == ["*"] {
                Some(vec!["publish", "subscribe", "presence", "send"])
            } else {
                parse_restriction("--action", &action)?
            };
            let body = json!({
                "type": if publishable { "publishable" } else { "secret" },
                "label": label,
                "channel_patterns": parse_restriction("--channel", &channel)?,
                "actions": actions,
                "allowed_origins": parse_restriction("--origin", &origin)?,
            });

            let path = app_path(&server, &app).await? + "/keys";
            request_and_print(&server, Method::POST, &path, Some(body)).await
        }
        AppCommand::Keys { app, server } => {
            let path = app_path(&server, &app).await? + "/keys";
            request_and_print(&server, Method::GET, &path, None).await
        }
        AppCommand::Bind { app, agent, server } => {
            let body = json!({ "agents": non_empty_items(&agent) });
            let path = app_path(&server, &app).await?;
            let client = server.client()?;
            let updated_app = client.send(Method::PATCH, &path, Some(&body)).await?;

            print(&serde_json::to_string_pretty(&updated_app)?);
            output::warn_of_ids(
                "The new list replaces the old one, so these agents are no longer bound to the app",
                &updated_app["unbound_agents"],
            );
            Ok(())
        }
        AppCommand::Targets {
            app,
            target,
            server,
        } => {
            let body = json!({ "end_users": { "targets": non_empty_items(&target) } });
            let path = app_path(&server, &app).await?;
            request_and_print(&server, Method::PATCH, &path, Some(body)).await
        }
        AppCommand::Namespace {
            app,
            prefix,
            history_messages,
            history_ms,
            groups,
            server,
        } => {
            let body = json!({ "history_messages": history_messages, "history_ms": history_ms, "groups": groups });
            set_namespace(&server, &app, &prefix, &body).await
        }
        AppCommand::Namespaces { app, server } => {
            let path = app_path(&server, &app).await? + "/namespaces";
            request_and_print(&server, Method::GET, &path, None).await
        }
        AppCommand::Revoke { app, key, server } => {
            request_and_print(
                &server,
                Method::DELETE,
                &format!(
                    "{}/keys/{}",
                    app_path(&server, &app).await?,
                    encode_path_segment(&key)
                ),
                None,
            )
            .await
        }
    }
}
