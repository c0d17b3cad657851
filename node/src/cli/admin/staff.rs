//! `muster staff`: manages the named tokens of the people who run the server.

use clap::Subcommand;
use http::Method;
use serde_json::json;

use crate::cli::common::output::print_to_stderr;
use crate::cli::{
    RunError, ServerArguments, encode_path_segment, print, print_all_pages, request_and_print,
};

const TOKENS_PATH: &str = "/api/v1/admin/staff-tokens";

#[derive(Subcommand)]
pub(crate) enum StaffCommand {
    /// Create a staff token (requires the operator token). The token is shown only once.
    Create {
        /// The person's name or email address, which the audit log shows.
        name: String,
        /// A viewer changes nothing and reads no secrets. An operator does everything except create staff tokens.
        #[arg(long, value_parser = ["viewer", "operator"])]
        role: String,
        /// When the token expires, as an ISO 8601 timestamp within 366 days. Default: in 30 days.
        #[arg(long)]
        expires_at: Option<String>,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List the staff tokens, without their secrets.
    List {
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Revoke a staff token. This also ends its console sessions and event streams.
    Revoke {
        /// The id of the token.
        token_id: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List the user tokens, agent keys and app keys that a person has created, and that still work. Also list the
    /// webhooks of the person's expired keys.
    Keys {
        /// The person's name, as the audit log shows it.
        name: String,
        #[command(flatten)]
        server: ServerArguments,
    },
}

pub(crate) async fn run(command: StaffCommand) -> Result<(), RunError> {
    match command {
        StaffCommand::Create {
            name,
            role,
            expires_at,
            server,
        } => {
            let body = json!({ "name": name, "role": role, "expires_at": expires_at });
            request_and_print(&server, Method::POST, TOKENS_PATH, Some(body)).await
        }
        StaffCommand::List { server } => print_all_pages(&server, TOKENS_PATH).await,
        StaffCommand::Revoke { token_id, server } => {
            let path = format!("{TOKENS_PATH}/{}", encode_path_segment(&token_id));
            let response = server.client()?.send(Method::DELETE, &path, None).await?;
            print(&serde_json::to_string_pretty(&response)?);

            if let Some(keys) = response["surviving_keys"].as_array() {
                print_to_stderr(&format!(
                    "Keys that this person has created still work ({} in `surviving_keys`). If the person \
                     may have kept one, find it with `muster staff keys NAME`, and revoke it.",
                    keys.len()
                ));
            }
            Ok(())
        }
        StaffCommand::Keys { name, server } => {
            let path = format!("/api/v1/admin/staff/{}/keys", encode_path_segment(&name));
            request_and_print(&server, Method::GET, &path, None).await
        }
    }
}
