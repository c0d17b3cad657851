//! `muster task`: shows, watches, cancels, retries, reassigns or deletes one task.

use clap::{Args, Subcommand};
use http::Method;
use muster_protocol::base::ids::{AgentId, TaskId};
use serde_json::json;

use super::{RunError, Server, lists, output, print, task_report, watch};

#[derive(Subcommand)]
pub(super) enum TaskCommand {
    /// Explain a task: its attempts and waits with their reasons, its steps, its payments, its children and its answer.
    Show(Target),
    /// Print a task's output as it arrives, resuming after a lost connection. Fails if the task does.
    Watch {
        #[command(flatten)]
        target: Target,
        /// Start after this chunk.
        #[arg(long, value_name = "SEQ", default_value = "0", value_parser = watch::parse_position)]
        after: String,
    },
    /// Cancel an open task.
    Cancel {
        #[command(flatten)]
        target: Target,
        /// Also cancel every open descendant, even below a task that has completed.
        #[arg(long)]
        descendants: bool,
    },
    /// Submit a failed or cancelled task again, as a new task that continues after its finished steps.
    Retry {
        #[command(flatten)]
        target: Target,
        /// The name or number of the first step to run again, or `start`.
        #[arg(long, value_name = "STEP")]
        from: Option<String>,
    },
    /// Delete an ended task with its output and its children.
    #[command(alias = "remove")]
    Delete(Target),
    /// Give a pending task to another agent.
    Reassign {
        #[command(flatten)]
        target: Target,
        /// Id of the new provider.
        #[arg(value_parser = lists::agent_id)]
        agent: AgentId,
    },
}

#[derive(Args)]
pub(super) struct Target {
    /// Id of the task.
    #[arg(value_parser = task_id)]
    id: TaskId,
    /// Print a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: Server,
}

pub(super) fn task_id(text: &str) -> Result<TaskId, &'static str> {
    text.trim().parse().map_err(|_| "give an id from `muster tasks`")
}

pub(super) async fn run(command: TaskCommand) -> Result<(), RunError> {
    let (target, action, done, body) = match command {
        TaskCommand::Show(Target { id, json, server }) => {
            let mut answer = server.client()?.envelope(&format!("/api/v1/admin/tasks/{id}")).await?;
            let now = output::timestamp(&answer["meta"]["timestamp"]).unwrap_or_default();
            let task = answer["data"].take();
            print(&if json { output::json_array(vec![task]) } else { task_report::render(&task, now) });
            return Ok(());
        }
        TaskCommand::Watch { target, after } => {
            return watch::run(&target.server.client()?, target.id, after, target.json).await;
        }
        TaskCommand::Delete(Target { id, json, server }) => {
            let removed = server.client()?.send(Method::DELETE, &format!("/api/v1/tasks/{id}"), None).await?;
            print(&if json { output::json_array(vec![removed]) } else { format!("Deleted task {id}") });
            return Ok(());
        }
        TaskCommand::Cancel { target, descendants } => (
            target,
            "cancel",
            "Cancelled",
            if descendants { json!({ "descendants": true }) } else { json!({}) },
        ),
        TaskCommand::Retry { target, from } => {
            let from = from.map(|from| from.parse::<u32>().map_or(json!(from), |number| json!(number)));
            (target, "retry", "Retried as", from.map_or(json!({}), |from| json!({ "from": from })))
        }
        TaskCommand::Reassign { target, agent } => {
            (target, "reassign", "Reassigned", json!({ "provider_agent_id": agent }))
        }
    };
    let path = format!("/api/v1/admin/tasks/{}/{action}", target.id);
    let task = target.server.client()?.send(Method::POST, &path, Some(&body)).await?;
    let done = if task["existed"] == true { "Already retried as" } else { done };
    if target.json {
        print(&output::json_array(vec![task]));
    } else {
        print(&format!("{done} task {}", output::text(&task["id"])));
    }
    Ok(())
}
