//! `muster user` and `muster token`: the operator manages users and their tokens.

use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};

use crate::cli::common::output::print_to_stderr;
use crate::cli::{
    RunError, ServerArguments, encode_path_segment, parse_restriction, print, print_all_pages,
    request_and_print,
};

/// The options of a new token or key.
#[derive(Args)]
pub(crate) struct NewCredential {
    /// The display name.
    #[arg(long)]
    label: Option<String>,
    /// The scopes to grant: connect, read, write or rules. Repeat the flag or separate scopes with commas. Default:
    /// connect, read and write.
    #[arg(long, value_delimiter = ',')]
    scope: Vec<String>,
    /// When the credential expires, as an ISO 8601 timestamp.
    #[arg(long)]
    expires_at: Option<String>,
}

impl NewCredential {
    pub(crate) fn request_body(&self) -> Result<Value, RunError> {
        let scopes = parse_restriction("--scope", &self.scope)?;
        Ok(json!({ "label": self.label, "scopes": scopes, "expires_at": self.expires_at }))
    }
}

#[derive(Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user.
    Create {
        /// The display name.
        name: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Suspend or reactivate a user. A suspension also applies to the user's tokens, agents and app keys.
    Status {
        /// The id of the user.
        user: String,
        /// The new status: active or suspended.
        status: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Delete a user, including the user's agents, apps and all of their data.
    #[command(alias = "remove")]
    Delete {
        /// The id of the user.
        user: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List users.
    List {
        #[command(flatten)]
        server: ServerArguments,
    },
}

#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a user token. The token is shown only once.
    Create {
        /// The id of the user.
        user: String,
        #[command(flatten)]
        new: NewCredential,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List a user's tokens, without their secrets.
    List {
        /// The id of the user.
        user: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Revoke a token. This closes the token's connections and ends the webhooks that were created with the token.
    Revoke {
        /// The id of the user.
        user: String,
        /// The id of the token.
        token_id: String,
        /// Also revoke all agent keys and app keys that were created with the token, directly or indirectly. Use this
        /// flag if the token was stolen.
        #[arg(long)]
        derived: bool,
        #[command(flatten)]
        server: ServerArguments,
    },
}

pub(crate) async fn run_user_command(command: UserCommand) -> Result<(), RunError> {
    match command {
        UserCommand::Create { name, server } => {
            request_and_print(
                &server,
                Method::POST,
                "/api/v1/admin/users",
                Some(json!({ "name": name })),
            )
            .await
        }
        UserCommand::Delete { user, server } => {
            super::actions::delete_with_data(&server, "admin/users", user.trim(), &[]).await
        }
        UserCommand::List { server } => print_all_pages(&server, "/api/v1/admin/users").await,
        UserCommand::Status {
            user,
            status,
            server,
        } => {
            let path = format!("/api/v1/admin/users/{}/status", encode_path_segment(&user));
            request_and_print(
                &server,
                Method::PUT,
                &path,
                Some(json!({ "status": status })),
            )
            .await
        }
    }
}

fn tokens_path(user: &str) -> String {
    format!("/api/v1/admin/users/{}/tokens", encode_path_segment(user))
}

pub(crate) async fn run_token_command(command: TokenCommand) -> Result<(), RunError> {
    match command {
        TokenCommand::Create { user, new, server } => {
            request_and_print(
                &server,
                Method::POST,
                &tokens_path(&user),
                Some(new.request_body()?),
            )
            .await
        }
        TokenCommand::List { user, server } => {
            request_and_print(&server, Method::GET, &tokens_path(&user), None).await
        }
        TokenCommand::Revoke {
            user,
            token_id,
            derived,
            server,
        } => {
            let path = format!(
                "{}/{}?derived={derived}",
                tokens_path(&user),
                encode_path_segment(&token_id)
            );
            let response = server.client()?.send(Method::DELETE, &path, None).await?;
            print(&serde_json::to_string_pretty(&response)?);

            if let Some(keys) = response["surviving_keys"].as_array() {
                print_to_stderr(&format!(
                    "Keys that were created with this token still work ({} in `surviving_keys`). If the \
                     token has leaked, repeat this command with --derived.",
                    keys.len()
                ));
            }
            Ok(())
        }
    }
}
