//! `muster notify`: sends an event to one task, or to all tasks that have the given tags.

use clap::{ArgGroup, Args};
use http::Method;
use muster_platform::system_clock;
use muster_protocol::base::charset::without_byte_order_mark;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::text::hex;
use serde_json::{Value, json};

use super::task;
use crate::cli::common::{input, output};
use crate::cli::{RunError, ServerArguments, print};

#[derive(Args)]
#[command(group(ArgGroup::new("recipients").required(true)))]
pub(crate) struct NotifyArguments {
    /// The name of the event.
    name: String,
    /// The body of the event, as JSON or plain text.
    body: Option<String>,
    /// The id of the task that receives the event.
    #[arg(long, group = "recipients", value_name = "ID", value_parser = task::parse_task_id)]
    task: Option<TaskId>,
    /// Send the event to all open or failed tasks with this tag. If you pass several tags, a task must have all of
    /// them.
    #[arg(long, group = "recipients", value_name = "NAME=VALUE")]
    tag: Vec<String>,
    /// An idempotency key. If you repeat the command with the same event name and key, each task receives the event
    /// only once.
    #[arg(long)]
    key: Option<String>,
    #[command(flatten)]
    server: ServerArguments,
}

/// Parses the body as JSON, or else treats it as plain text. Text that starts like a JSON object or
/// array must be valid JSON, so that a typo is not silently sent as a string.
fn parse_body(text: &str) -> Result<Value, RunError> {
    let text = without_byte_order_mark(text);
    match serde_json::from_str(text) {
        Ok(body) => Ok(body),
        Err(error) if text.trim_start().starts_with(['{', '[']) => {
            Err(format!("the body is not valid JSON: {error}").into())
        }
        Err(_) => Ok(Value::from(text)),
    }
}

pub(crate) async fn run(
    NotifyArguments {
        name,
        body,
        task,
        tag,
        key,
        server,
    }: NotifyArguments,
) -> Result<(), RunError> {
    let body = body.as_deref().map(parse_body).transpose()?;
    let key = key.unwrap_or_else(|| hex(&system_clock::environment().random::<16>()));
    let mut request = json!({ "name": name, "body": body, "key": key });
    let client = server.client()?;

    if let Some(task) = task {
        let receipt = client
            .send(
                Method::POST,
                &format!("/api/v1/tasks/{task}/events"),
                Some(&request),
            )
            .await?;
        let verb = if receipt["existed"] == true {
            "Already sent"
        } else {
            "Sent"
        };

        print(&format!(
            "{verb} to task {}",
            output::format_value(&receipt["task_id"])
        ));
        return Ok(());
    }

    request["tags"] = Value::Object(input::parse_tags("--tag", &tag)?);
    let mut delivered_count = 0;
    let mut rejected_count = 0;
    loop {
        let mut result = client
            .send(Method::POST, "/api/v1/events", Some(&request))
            .await?;
        for refusal in result["refused"].as_array().into_iter().flatten() {
            let [task, message] =
                ["task_id", "message"].map(|field| output::format_value(&refusal[field]));
            output::print_to_stderr(&format!("{task}: {message}"));
            rejected_count += 1;
        }

        delivered_count += result["tasks"].as_u64().unwrap_or(0);
        request["cursor"] = result["cursor"].take();
        if request["cursor"].is_null() {
            break;
        }
    }

    print(&format!("Tasks that have the event: {delivered_count}"));
    if rejected_count == 0 {
        Ok(())
    } else {
        Err(format!(
            "{rejected_count} of the tasks rejected the event. The reasons are listed above."
        )
        .into())
    }
}
