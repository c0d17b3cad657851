//! `muster message send`: puts a message into an agent's mailbox.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use http::Method;
use muster_protocol::base::ids::AgentId;
use serde_json::{Value, json};

use crate::cli::common::agent_client::{AgentServerArguments, with_agent_key_advice};
use crate::cli::common::{input, output};
use crate::cli::{RunError, encode_path_segment, print};

#[derive(Args)]
pub(crate) struct SendArguments {
    /// The id or DID of the recipient.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    agent: String,
    /// The message's type, which selects the recipient's handler.
    #[arg(value_name = "TYPE")]
    kind: String,
    /// The `text` field of the payload. Use `-` for standard input.
    #[arg(required_unless_present = "payload", allow_negative_numbers = true)]
    text: Vec<String>,
    /// The whole payload, as a JSON object. Use `-` for standard input.
    #[arg(long, value_name = "JSON", conflicts_with = "text")]
    payload: Option<String>,
    /// An idempotency key. If you repeat the command with the same key, the message is sent only once.
    #[arg(long)]
    key: Option<String>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: AgentServerArguments,
}

pub(crate) async fn run(
    SendArguments {
        agent,
        kind,
        text,
        payload,
        key,
        json,
        server,
    }: SendArguments,
) -> Result<(), RunError> {
    let client = server.client()?;
    let payload: Value = match payload {
        Some(payload) => serde_json::from_str(&input::text_or_stdin(&payload)?)
            .map_err(|error| format!("--payload is not JSON: {error}"))?,
        None => json!({ "text": input::text_or_stdin(&text.join(" "))? }),
    };

    // The recipient is given either as an id or as a DID (an agent's unique public name). Only a
    // DID is looked up. An id is used as it is, because the sender may be replying to an agent that
    // is hidden from the sender. Looking up that agent would fail, although it is a valid
    // recipient.
    let recipient = match agent.trim().parse::<AgentId>() {
        Ok(id) => json!(id),
        Err(_) => {
            let path = format!("/api/v1/agents/{}", encode_path_segment(&agent));
            client
                .envelope(&path)
                .await
                .map_err(with_agent_key_advice)?["data"]["id"]
                .clone()
        }
    };

    let message =
        json!({ "to_agent_id": recipient, "type": kind, "payload": payload, "dedup_key": key });
    let receipt = client
        .send(Method::POST, "/api/v1/messages", Some(&message))
        .await
        .map_err(with_agent_key_advice)?;

    if json {
        print(&output::json_array(vec![receipt]));
    } else {
        let verb = if receipt["deduplicated"] == true {
            "Already sent as"
        } else {
            "Sent"
        };
        print(&format!(
            "{verb} message {}",
            output::format_value(&receipt["id"])
        ));
    }

    Ok(())
}
