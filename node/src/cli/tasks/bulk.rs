//! `muster bulk`: counts the tasks that match a filter, asks for confirmation, and then retries,
//! cancels, releases or answers those tasks.

use std::io::IsTerminal;

use clap::{Args, Subcommand};
use http::Method;
use muster_store::types::COUNTED_MAX;
use serde_json::{Map, Value, json};

use crate::cli::admin::lists::TaskFilterArguments;
use crate::cli::common::{input, output};
use crate::cli::{RunError, ServerArguments, print};

const PATH: &str = "/api/v1/tasks/bulk";

#[derive(Subcommand)]
pub(crate) enum BulkCommand {
    /// Retry the matching failed tasks, except tasks that were already retried.
    Retry(BulkArguments),
    /// Cancel the matching open tasks.
    Cancel(BulkArguments),
    /// Let the matching held tasks continue, for example after a restore.
    Release(BulkArguments),
    /// Answer a question in every matching task that is waiting for the answer.
    Answer {
        /// The id of the question.
        question: String,
        /// The answer. For an approval, pass `yes` or `no`. For other questions, pass JSON or text that matches the
        /// question's schema.
        value: String,
        #[command(flatten)]
        filter: BulkArguments,
    },
}

#[derive(Args)]
pub(crate) struct BulkArguments {
    /// Include only the tasks of this end user.
    #[arg(long)]
    user: Option<String>,
    /// Include only tasks with this status. `retry` accepts failed or cancelled. The other commands accept pending
    /// or in_progress.
    #[arg(long)]
    status: Option<String>,
    /// Include only tasks for this capability.
    #[arg(long)]
    capability: Option<String>,
    #[command(flatten)]
    selection: TaskFilterArguments,
    /// Skip the confirmation prompt. Outside a terminal, the command only counts the matching tasks unless you pass
    /// this flag.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    server: ServerArguments,
}

fn ask_for_confirmation() -> Result<bool, RunError> {
    if !std::io::stdin().is_terminal() {
        output::print_to_stderr("Nothing was changed. Add --yes to apply the change.");
        return Ok(false);
    }

    output::print_to_stderr("Go ahead? [y/N]");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

pub(crate) async fn run(command: BulkCommand) -> Result<(), RunError> {
    let (action, mut request, filter) = match command {
        BulkCommand::Retry(filter) => ("retry", Map::new(), filter),
        BulkCommand::Cancel(filter) => ("cancel", Map::new(), filter),
        BulkCommand::Release(filter) => ("release", Map::new(), filter),
        BulkCommand::Answer {
            question,
            value,
            filter,
        } => {
            let value = input::parse_json(&value).unwrap_or(Value::String(value));
            (
                "answer",
                Map::from_iter([
                    ("question".into(), question.into()),
                    ("value".into(), value),
                ]),
                filter,
            )
        }
    };

    let status = filter
        .status
        .map(|status| status.trim().to_lowercase().replace(['-', ' '], "_"));
    let bulk_filters = [
        ("status", status),
        ("capability", filter.capability),
        ("external_client", filter.user),
    ];
    let fields = bulk_filters
        .into_iter()
        .chain(filter.selection.to_api_fields()?);
    request.extend(fields.filter_map(|(name, value)| Some((name.to_owned(), value?.into()))));

    let mut request = Value::from(request);
    request["action"] = action.into();
    request["dry_run"] = true.into();

    let client = filter.server.client()?;
    let matching_count = client.send(Method::POST, PATH, Some(&request)).await?["matching"]
        .as_u64()
        .unwrap_or(0);
    let count = if matching_count == COUNTED_MAX {
        format!("{matching_count} or more")
    } else {
        matching_count.to_string()
    };
    print(&format!("Tasks to {action}: {count}"));
    if matching_count == 0 || (!filter.yes && !ask_for_confirmation()?) {
        return Ok(());
    }

    request["dry_run"] = json!(false);
    let mut done_count = 0;
    let mut rejected_count = 0;
    loop {
        let mut result = client.send(Method::POST, PATH, Some(&request)).await?;
        for refusal in result["refused"].as_array().into_iter().flatten() {
            output::print_to_stderr(&format!(
                "{}: {}",
                output::format_value(&refusal["task_id"]),
                output::format_value(&refusal["message"])
            ));
            rejected_count += 1;
        }

        done_count += result["done"].as_u64().unwrap_or(0);
        print(&format!("Done: {done_count} of {count}"));
        request["cursor"] = result["cursor"].take();
        if request["cursor"].is_null() {
            return if rejected_count == 0 {
                Ok(())
            } else {
                Err(format!(
                    "the server rejected the operation for {rejected_count} of the tasks. The reasons are listed \
                     above."
                )
                .into())
            };
        }
    }
}
