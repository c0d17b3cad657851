//! `muster user` and `muster token`: the operator manages users and their tokens.

use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};

use crate::cli::{RunError, Server, restriction, segment, show, show_all};

/// The options of a new token or key.
#[derive(Args)]
pub(crate) struct NewCredential {
    /// The display name.
    #[arg(long)]
    label: Option<String>,
    /// The scopes to grant: connect, read or write. Repeat the flag or separate scopes with commas. Default: all
    /// scopes.
    #[arg(long, value_delimiter = ',')]
    scope: Vec<String>,
    /// When the credential expires, as an ISO 8601 timestamp.
    #[arg(long)]
    expires_at: Option<String>,
}

impl NewCredential {
    pub(crate) fn body(&self) -> Result<Value, RunError> {
        let scopes = restriction("--scope", &self.scope)?;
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
        server: Server,
    },
    /// Suspend or reactivate a user. A suspension also applies to the user's tokens, agents and app keys.
    Status {
        /// The id of the user.
        user: String,
        /// The new status: active or suspended.
        status: String,
        #[command(flatten)]
        server: Server,
    },
    /// Delete a user, including the user's agents, apps and all of their data.
    #[command(alias = "remove")]
    Delete {
        /// The id of the user.
        user: String,
        #[command(flatten)]
        server: Server,
    },
    /// List users.
    List {
        #[command(flatten)]
        server: Server,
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
        server: Server,
    },
    /// List a user's tokens, without their secrets.
    List {
        /// The id of the user.
        user: String,
        #[command(flatten)]
        server: Server,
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
        server: Server,
    },
}

pub(crate) async fn user(command: UserCommand) -> Result<(), RunError> {
    match command {
        UserCommand::Create { name, server } => {
            show(
                &server,
                Method::POST,
                "/api/v1/admin/users",
                Some(json!({ "name": name })),
            )
            .await
        }
        UserCommand::Delete { user, server } => {
            super::actions::erase(&server, "admin/users", user.trim(), &[]).await
        }
        UserCommand::List { server } => show_all(&server, "/api/v1/admin/users").await,
        UserCommand::Status {
            user,
            status,
            server,
        } => {
            let path = format!("/api/v1/admin/users/{}/status", segment(&user));
            show(
                &server,
                Method::PUT,
                &path,
                Some(json!({ "status": status })),
            )
            .await
        }
    }
}

fn tokens_of(user: &str) -> String {
    format!("/api/v1/admin/users/{}/tokens", segment(user))
}

pub(crate) async fn token(command: TokenCommand) -> Result<(), RunError> {
    match command {
        TokenCommand::Create { user, new, server } => {
            show(&server, Method::POST, &tokens_of(&user), Some(new.body()?)).await
        }
        TokenCommand::List { user, server } => {
            show(&server, Method::GET, &tokens_of(&user), None).await
        }
        TokenCommand::Revoke {
            user,
            token_id,
            derived,
            server,
        } => {
            let path = format!(
                "{}/{}?derived={derived}",
                tokens_of(&user),
                segment(&token_id)
            );
            show(&server, Method::DELETE, &path, None).await
        }
    }
}
