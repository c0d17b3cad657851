//! `muster message`, `connection`, `class`, `instance` and `end-user`: commands that show, change
//! or delete a single resource.

use clap::{Args, Subcommand};
use http::Method;
use muster_agents::http_client::read_data;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::cli::common::output;
use crate::cli::fleet::send;
use crate::cli::{RunError, ServerArguments, encode_path_segment, print, request_and_print};

#[derive(Subcommand)]
pub(crate) enum ActionCommand {
    /// Send a message to an agent, or redeliver a failed message.
    #[command(subcommand)]
    Message(MessageCommand),
    /// Close a client's connection.
    #[command(subcommand)]
    Connection(ConnectionCommand),
    /// Show, assign or remove a class of hosted agents.
    #[command(subcommand)]
    Class(ClassCommand),
    /// Show or remove an instance of a hosted agent.
    #[command(subcommand)]
    Instance(InstanceCommand),
    /// Delete an end user's data.
    #[command(subcommand, alias = "external-client")]
    EndUser(EndUserCommand),
}

#[derive(Subcommand)]
pub(crate) enum EndUserCommand {
    /// Delete all conversations and tasks of one end user.
    #[command(alias = "remove")]
    Delete {
        /// The end user's name. This is the `sub` claim of their token, and the `external_client` field of their tasks.
        name: String,
        /// The id of the agent that the end user belongs to. You can omit it if --token is that agent's key.
        #[arg(long)]
        agent: Option<String>,
        #[command(flatten)]
        server: ServerArguments,
    },
}

#[derive(Subcommand)]
pub(crate) enum MessageCommand {
    /// Send a message to an agent. The sender is the agent whose key is in MUSTER_CLIENT_KEY.
    Send(send::SendArguments),
    /// Queue a dead letter (a message whose delivery failed) for delivery again.
    Redeliver {
        /// The id of the message.
        id: String,
        #[command(flatten)]
        server: ServerArguments,
    },
}

#[derive(Subcommand)]
pub(crate) enum ConnectionCommand {
    /// Close a connection on any node. The client can reconnect unless you also revoke its key.
    Disconnect {
        /// The id of the connection.
        id: String,
        #[command(flatten)]
        server: ServerArguments,
    },
}

#[derive(Subcommand)]
pub(crate) enum ClassCommand {
    /// Show a class's owner, access rule, instances and hosts. Requires the operator token.
    Show {
        /// The name of the class.
        class: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Reserve a class for an owner, or transfer it to a new owner. Instances are transferred, but their timers are
    /// not. The next project that hosts the class gets its instances. Requires the operator token.
    Assign {
        /// The name of the class.
        class: String,
        /// The id of the user or agent that will own the class.
        owner: String,
        /// Allow the new owner's code to make the existing instances accessible to more clients than before.
        #[arg(long)]
        reset_access: bool,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Delete a class and all of its instances. Requires the operator token.
    Remove {
        /// The name of the class.
        class: String,
        #[command(flatten)]
        server: ServerArguments,
    },
}

#[derive(Subcommand)]
pub(crate) enum InstanceCommand {
    /// Show an instance's state and timers, and the size of its database.
    Show(InstanceArguments),
    /// Delete an instance with its state, database and timers.
    #[command(alias = "delete")]
    Remove(InstanceArguments),
}

#[derive(Args)]
pub(crate) struct InstanceArguments {
    /// The name of the class.
    class: String,
    /// The name of the instance.
    name: String,
    #[command(flatten)]
    server: ServerArguments,
}

fn instance_path(class: &str, name: &str) -> String {
    format!(
        "/api/v1/admin/instances/{}/{}",
        encode_path_segment(class),
        utf8_percent_encode(name, NON_ALPHANUMERIC)
    )
}

fn class_path(class: &str) -> String {
    format!("/api/v1/admin/agent-classes/{}", encode_path_segment(class))
}

pub(crate) async fn run(command: ActionCommand) -> Result<(), RunError> {
    let (server, method, path, body) = match command {
        ActionCommand::EndUser(EndUserCommand::Delete {
            name,
            agent,
            server,
        }) => {
            let agent_header = agent.as_deref().map(|agent| ("x-agent-id", agent.trim()));
            return delete_with_data(&server, "external-clients", &name, agent_header.as_slice())
                .await;
        }
        ActionCommand::Message(MessageCommand::Send(arguments)) => {
            return send::run(arguments).await;
        }
        ActionCommand::Message(MessageCommand::Redeliver { id, server }) => (
            server,
            Method::POST,
            format!(
                "/api/v1/admin/messages/{}/redeliver",
                encode_path_segment(&id)
            ),
            None,
        ),
        ActionCommand::Connection(ConnectionCommand::Disconnect { id, server }) => (
            server,
            Method::DELETE,
            format!("/api/v1/admin/connections/{}", encode_path_segment(&id)),
            None,
        ),
        ActionCommand::Instance(InstanceCommand::Show(InstanceArguments {
            class,
            name,
            server,
        })) => (server, Method::GET, instance_path(&class, &name), None),
        ActionCommand::Instance(InstanceCommand::Remove(InstanceArguments {
            class,
            name,
            server,
        })) => (server, Method::DELETE, instance_path(&class, &name), None),
        ActionCommand::Class(ClassCommand::Show { class, server }) => {
            (server, Method::GET, class_path(&class), None)
        }
        ActionCommand::Class(ClassCommand::Assign {
            class,
            owner,
            reset_access,
            server,
        }) => {
            let body = json!({ "owner_id": owner.trim(), "keep_access": !reset_access });
            (server, Method::PUT, class_path(&class), Some(body))
        }
        ActionCommand::Class(ClassCommand::Remove { class, server }) => {
            (server, Method::DELETE, class_path(&class), None)
        }
    };
    request_and_print(&server, method, &path, body).await
}

/// Deletes an agent, a user or an end user, with all of their data. The request goes to
/// `/api/v1/{collection}/{name}`.
pub(crate) async fn delete_with_data(
    server: &ServerArguments,
    collection: &str,
    name: &str,
    headers: &[(&str, &str)],
) -> Result<(), RunError> {
    let path = format!(
        "/api/v1/{collection}/{}",
        utf8_percent_encode(name, NON_ALPHANUMERIC)
    );
    let (status, body) = server
        .client()?
        .send_with(Method::DELETE, &path, headers, None)
        .await?;
    let response = read_data(status, &body)?;

    output::warn_of_erasure_remainders(&response);
    if response["found"] == false {
        let causes = "Either the data was already deleted, or the name or the agent is wrong.";
        let advice = "Names must match exactly, including spaces and letter case. Run `muster tasks --user NAME` \
             to list an end user's tasks.";
        let name = json!(name);
        return Err(format!("no data was found for the end user {name}. {causes} {advice}").into());
    }

    print(&serde_json::to_string_pretty(&response)?);
    Ok(())
}
