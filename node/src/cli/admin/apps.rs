//! `muster app`: manages realtime apps, their keys and their namespaces.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::cli::common::output;
use crate::cli::{RunError, Server, items, restriction, segment, show, show_all};
use crate::config;

#[derive(Subcommand)]
pub(crate) enum AppCommand {
    /// Create an app. Its peers, channels and keys are isolated from other apps.
    Create {
        /// The display name.
        name: String,
        #[command(flatten)]
        server: Server,
    },
    /// List apps. A user token lists that user's apps, and the operator token lists all apps.
    List {
        #[command(flatten)]
        server: Server,
    },
    /// Remove an app and its keys, and close their connections.
    Remove {
        /// The id of the app.
        app: String,
        #[command(flatten)]
        server: Server,
    },
    /// Create an app key. The key's secret is shown only once, unless the key is publishable.
    Key {
        /// The id of the app.
        app: String,
        /// Create a key that is safe to embed in web pages.
        #[arg(long)]
        publishable: bool,
        /// The display name.
        #[arg(long)]
        label: Option<String>,
        /// A channel pattern that the key can access. Repeat the flag or separate patterns with commas. Default: all
        /// channels.
        #[arg(long, value_delimiter = ',')]
        channel: Vec<String>,
        /// The actions that the key allows: publish, subscribe, presence or send. By default, a secret key allows all
        /// four, and a publishable key allows all except send.
        #[arg(long, value_delimiter = ',')]
        action: Vec<String>,
        /// The browser origins that can use the key, such as <https://example.com>. Default: all origins.
        #[arg(long, value_delimiter = ',')]
        origin: Vec<String>,
        #[command(flatten)]
        server: Server,
    },
    /// List the keys of an app, without their secrets.
    Keys {
        /// The id of the app.
        app: String,
        #[command(flatten)]
        server: Server,
    },
    /// Set which of the owner's agents can use an app's channels. This replaces the current list. Pass no ids to unbind
    /// all agents.
    Bind {
        /// The id of the app.
        app: String,
        /// The ids of the agents.
        agent: Vec<String>,
        #[command(flatten)]
        server: Server,
    },
    /// Configure history and consumer groups for the channels whose names start with a prefix. Features that you omit
    /// are turned off.
    Namespace {
        /// The id of the app.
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
        server: Server,
    },
    /// List the namespaces of an app.
    Namespaces {
        /// The id of the app.
        app: String,
        #[command(flatten)]
        server: Server,
    },
    /// Revoke an app key. This closes all connections that use the key or a token signed with the key.
    Revoke {
        /// The id of the app.
        app: String,
        /// The id of the key.
        key: String,
        #[command(flatten)]
        server: Server,
    },
}

fn path_of(app: &str) -> String {
    format!("/api/v1/apps/{}", segment(app))
}

pub(crate) async fn run(command: AppCommand) -> Result<(), RunError> {
    match command {
        AppCommand::Create { name, server } => {
            show(
                &server,
                Method::POST,
                "/api/v1/apps",
                Some(json!({ "name": name })),
            )
            .await
        }
        AppCommand::List { server } => show_all(&server, "/api/v1/apps").await,
        AppCommand::Remove { app, server } => {
            show(&server, Method::DELETE, &path_of(&app), None).await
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
            let body = json!({
                "type": if publishable { "publishable" } else { "secret" },
                "label": label,
                "channel_patterns": restriction("--channel", &channel)?,
                "actions": restriction("--action", &action)?,
                "allowed_origins": restriction("--origin", &origin)?,
            });

            show(
                &server,
                Method::POST,
                &format!("{}/keys", path_of(&app)),
                Some(body),
            )
            .await
        }
        AppCommand::Keys { app, server } => {
            show(
                &server,
                Method::GET,
                &format!("{}/keys", path_of(&app)),
                None,
            )
            .await
        }
        AppCommand::Bind { app, agent, server } => {
            let body = json!({ "agents": items(&agent) });
            show(&server, Method::PATCH, &path_of(&app), Some(body)).await
        }
        AppCommand::Namespace {
            app,
            prefix,
            history_messages,
            history_ms,
            groups,
            server,
        } => {
            if let Some(history_ms) = history_ms
                && history_ms > 0
                && let Some(warning) =
                    config::short_period("--history-ms", history_ms, "messages are deleted")
            {
                output::note(&warning);
            }

            let path = format!(
                "{}/namespaces/{}",
                path_of(&app),
                utf8_percent_encode(&prefix, NON_ALPHANUMERIC)
            );
            let body = json!({ "history_messages": history_messages, "history_ms": history_ms, "groups": groups });
            show(&server, Method::PUT, &path, Some(body)).await
        }
        AppCommand::Namespaces { app, server } => {
            show(
                &server,
                Method::GET,
                &format!("{}/namespaces", path_of(&app)),
                None,
            )
            .await
        }
        AppCommand::Revoke { app, key, server } => {
            show(
                &server,
                Method::DELETE,
                &format!("{}/keys/{}", path_of(&app), segment(&key)),
                None,
            )
            .await
        }
    }
}
