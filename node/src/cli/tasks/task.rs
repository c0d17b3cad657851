//! `muster task`: shows, watches, answers, cancels, releases, retries, reassigns or deletes one task.

use clap::{Args, Subcommand};
use http::Method;
use muster_protocol::base::ids::{AgentId, TaskId};
use serde_json::{Value, json};

use super::{task_report, watch};
use crate::cli::admin::lists;
use crate::cli::common::{input, output};
use crate::cli::{RunError, ServerArguments, print};

#[derive(Subcommand)]
pub(crate) enum TaskCommand {
    /// Show a task's attempts, waits, steps, payments, child tasks and output.
    Show(SingleTaskArguments),
    /// Print a task's output as it arrives, and reconnect if the connection is lost. The command fails if the task
    /// fails.
    Watch {
        #[command(flatten)]
        target: SingleTaskArguments,
        /// Start after the chunk with this sequence number.
        #[arg(long, value_name = "SEQ", default_value = "0", value_parser = watch::parse_position)]
        after: String,
    },
    /// Answer one of a task's open questions.
    Answer {
        #[command(flatten)]
        target: SingleTaskArguments,
        /// The id of the question, which `muster task show` prints.
        question: String,
        /// The answer. For an approval, pass `yes` or `no`. For other questions, pass JSON or text.
        value: String,
    },
    /// Cancel an open task.
    Cancel {
        #[command(flatten)]
        target: SingleTaskArguments,
        /// Also cancel every open descendant, including the descendants of child tasks that have completed.
        #[arg(long)]
        descendants: bool,
    },
    /// Let a held task continue.
    Release(SingleTaskArguments),
    /// Retry a failed or cancelled task. The retry is a new task that skips the steps that already finished. With
    /// --from, a held task is cancelled and retried.
    Retry {
        #[command(flatten)]
        target: SingleTaskArguments,
        /// The name or number of the first step to run again. Use `start` to run all steps again.
        #[arg(long, value_name = "STEP")]
        from: Option<String>,
    },
    /// Delete a task that has ended, including its output and child tasks.
    #[command(alias = "remove")]
    Delete(SingleTaskArguments),
    /// Assign a pending task to another agent.
    Reassign {
        #[command(flatten)]
        target: SingleTaskArguments,
        /// The id of the agent that should run the task.
        #[arg(value_parser = lists::parse_agent_id)]
        agent: AgentId,
        /// Pass `start` to run a task that has saved progress from the beginning, which may repeat its effects.
        #[arg(long, value_name = "STEP")]
        from: Option<String>,
    },
}

#[derive(Args)]
pub(crate) struct SingleTaskArguments {
    /// The id of the task.
    #[arg(value_parser = parse_task_id)]
    id: TaskId,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: ServerArguments,
}

pub(crate) fn parse_task_id(text: &str) -> Result<TaskId, &'static str> {
    text.trim()
        .parse()
        .map_err(|_| "must be an id from `muster tasks`")
}

async fn answer(target: SingleTaskArguments, question: &str, text: String) -> Result<(), RunError> {
    let value = input::parse_json(&text).unwrap_or(Value::String(text));
    let body = json!({ "answers": [{ "question": question, "value": value }] });
    let path = format!("/api/v1/admin/tasks/{}/answers", target.id);
    let client = target.server.client()?;
    let response = client.send(Method::POST, &path, Some(&body)).await?;

    print(&if target.json {
        output::json_array(vec![response])
    } else {
        format!("Answered task {}", target.id)
    });
    Ok(())
}

pub(crate) async fn run(command: TaskCommand) -> Result<(), RunError> {
    let (target, action, verb, body) = match command {
        TaskCommand::Show(SingleTaskArguments { id, json, server }) => {
            let mut response = server
                .client()?
                .envelope(&format!("/api/v1/admin/tasks/{id}"))
                .await?;
            let now = output::parse_timestamp(&response["meta"]["timestamp"]).unwrap_or_default();
            let task = response["data"].take();
            print(&if json {
                output::json_array(vec![task])
            } else {
                task_report::render(&task, now)
            });
            return Ok(());
        }
        TaskCommand::Watch { target, after } => {
            return watch::run(&target.server.client()?, target.id, after, target.json).await;
        }
        TaskCommand::Delete(SingleTaskArguments { id, json, server }) => {
            let removed = server
                .client()?
                .send(Method::DELETE, &format!("/api/v1/tasks/{id}"), None)
                .await?;
            output::warn_of_erasure_remainders(&removed);
            print(&if json {
                output::json_array(vec![removed])
            } else {
                format!("Deleted task {id}")
            });
            return Ok(());
        }
        TaskCommand::Answer {
            target,
            question,
            value,
        } => return answer(target, &question, value).await,
        TaskCommand::Cancel {
            target,
            descendants,
        } => {
            let body = if descendants {
                json!({ "descendants": true })
            } else {
                json!({})
            };
            (target, "cancel", "Cancelled", body)
        }
        TaskCommand::Release(target) => (target, "release", "Released", json!({})),
        TaskCommand::Retry { target, from } => {
            let body = match from {
                Some(step) => match step.parse::<u32>() {
                    Ok(step_number) => json!({ "from": step_number }),
                    Err(_) => json!({ "from": step }),
                },
                None => json!({}),
            };
            (target, "retry", "Retried as", body)
        }
        TaskCommand::Reassign {
            target,
            agent,
            from,
        } => (
            target,
            "reassign",
            "Reassigned",
            json!({ "provider_agent_id": agent, "from": from }),
        ),
    };

    let path = format!("/api/v1/admin/tasks/{}/{action}", target.id);
    let task = target
        .server
        .client()?
        .send(Method::POST, &path, Some(&body))
        .await?;
    let verb = if task["existed"] == true {
        "Already retried as"
    } else {
        verb
    };

    if target.json {
        print(&output::json_array(vec![task]));
    } else {
        print(&format!(
            "{verb} task {}",
            output::format_value(&task["id"])
        ));
    }
    Ok(())
}
