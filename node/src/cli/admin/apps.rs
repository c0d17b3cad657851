//! `muster app`: manages realtime apps, their keys and their namespaces.
//!
//! An app is a developer's product, with its own publish/subscribe channels. The clients of those
//! channels are called *peers*. A *namespace* holds the settings of all channels whose names have a
//! given prefix.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::cli::common::output;
use crate::cli::{
    RunError, ServerArguments, encode_path_segment, non_empty_items, parse_restriction,
    print_all_pages, request_and_print,
};
use crate::config;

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
        /// The id of the app.
        app: String,
        #[command(flatten)]
        server: ServerArguments,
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
        server: ServerArguments,
    },
    /// List the keys of an app, without their secrets.
    Keys {
        /// The id of the app.
        app: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Set which of the owner's agents can use an app's channels. This replaces the current list. Pass no ids to unbind
    /// all agents.
    Bind {
        /// The id of the app.
        app: String,
        /// The ids of the agents.
        agent: Vec<String>,
        #[command(flatten)]
        server: ServerArguments,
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
        server: ServerArguments,
    },
    /// List the namespaces of an app.
    Namespaces {
        /// The id of the app.
        app: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Revoke an app key. This closes all connections that use the key or a token signed with the key.
    Revoke {
        /// The id of the app.
        app: String,
        /// The id of the key.
        key: String,
        #[command(flatten)]
        server: ServerArguments,
    },
}

fn app_path(app: &str) -> String {
    format!("/api/v1/apps/{}", encode_path_segment(app))
}

pub(crate) async fn run(command: AppCommand) -> Result<(), RunError> {
    match command {
        AppCommand::Create { name, server } => {
            request_and_print(
                &server,
                Method::POST,
                "/api/v1/apps",
                Some(json!({ "name": name })),
            )
            .await
        }
        AppCommand::List { server } => print_all_pages(&server, "/api/v1/apps").await,
        AppCommand::Remove { app, server } => {
            request_and_print(&server, Method::DELETE, &app_path(&app), None).await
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
                "channel_patterns": parse_restriction("--channel", &channel)?,
                "actions": parse_restriction("--action", &action)?,
                "allowed_origins": parse_restriction("--origin", &origin)?,
            });

            request_and_print(
                &server,
                Method::POST,
                &format!("{}/keys", app_path(&app)),
                Some(body),
            )
            .await
        }
        AppCommand::Keys { app, server } => {
            request_and_print(
                &server,
                Method::GET,
                &format!("{}/keys", app_path(&app)),
                None,
            )
            .await
        }
        AppCommand::Bind { app, agent, server } => {
            let body = json!({ "agents": non_empty_items(&agent) });
            request_and_print(&server, Method::PATCH, &app_path(&app), Some(body)).await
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
                    config::short_period_warning("--history-ms", history_ms, "messages are deleted")
            {
                output::print_to_stderr(&warning);
            }

            let path = format!(
                "{}/namespaces/{}",
                app_path(&app),
                utf8_percent_encode(&prefix, NON_ALPHANUMERIC)
            );
            let body = json!({ "history_messages": history_messages, "history_ms": history_ms, "groups": groups });
            request_and_print(&server, Method::PUT, &path, Some(body)).await
        }
        AppCommand::Namespaces { app, server } => {
            request_and_print(
                &server,
                Method::GET,
                &format!("{}/namespaces", app_path(&app)),
                None,
            )
            .await
        }
        AppCommand::Revoke { app, key, server } => {
            request_and_print(
                &server,
                Method::DELETE,
                &format!("{}/keys/{}", app_path(&app), encode_path_segment(&key)),
                None,
            )
            .await
        }
    }
}
