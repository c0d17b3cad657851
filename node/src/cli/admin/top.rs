//! `muster top`: an overview of the server's totals, queues and stuck tasks. The overview is
//! redrawn periodically in a terminal, and printed once if the output is redirected.
//!
//! A worker has one *slot* for each task that it can run at once. A *dead letter* is a message that
//! could not be delivered.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use muster_agents::http_client::{HttpClient, RequestError};
use serde_json::Value;

use super::lists::{self, FetchedList};
use crate::cli::common::output;
use crate::cli::common::output::CellFormat::{Age, Text};
use crate::cli::common::output::TableColumn;
use crate::cli::{RunError, ServerArguments, print, wait_for_shutdown_signal};

/// The maximum number of rows in each table, which keeps the overview short enough for a small
/// terminal.
const TABLE_ROWS_MAX: usize = 5;
const QUEUES_MAX: usize = 1_000;
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

const QUEUE_COLUMNS: &[TableColumn] = &[
    ("QUEUE", "/capability", Text),
    ("WAITING", "/waiting", Text),
    ("RUNNING", "/running", Text),
    ("OLDEST", "/oldest_at", Age),
    ("WORKERS", "/workers", Text),
    ("FREE SLOTS", "/free_slots", Text),
    ("NAMES", "/worker_names", Text),
];

#[derive(Args)]
pub(crate) struct TopArguments {
    /// The number of seconds between updates.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    interval: u64,
    /// Print one snapshot and exit, even in a terminal.
    #[arg(long)]
    once: bool,
    /// Print a JSON array with one snapshot.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: ServerArguments,
}

pub(crate) async fn run(arguments: TopArguments) -> Result<(), RunError> {
    let client = arguments.server.client()?;
    if arguments.json {
        let (totals, queues) = fetch_snapshot(&client).await?;
        let mut totals = totals.as_object().cloned().unwrap_or_default();
        totals.insert("queues".into(), queues.rows.into());
        print(&output::json_array(vec![totals.into()]));
        return Ok(());
    }

    let first_screen = render_screen(&client).await?;
    if arguments.once || !std::io::stdout().is_terminal() {
        print(&first_screen);
        return Ok(());
    }

    tokio::select! {
        result = Box::pin(redraw_periodically(&client, first_screen, arguments.interval)) => result,
        () = wait_for_shutdown_signal() => Ok(()),
    }
}

async fn redraw_periodically(
    client: &HttpClient,
    mut current_screen: String,
    interval: u64,
) -> Result<(), RunError> {
    while output::write_to_stdout(&format!(
        "{CLEAR_SCREEN}{current_screen}\n\nUpdated every {interval}s; Ctrl-C exits.\n"
    )) {
        tokio::time::sleep(Duration::from_secs(interval)).await;
        current_screen = match render_screen(client).await {
            Err(error) if error.is_transient() => {
                output::escape_for_terminal(&format!("{error}; retrying"))
            }
            screen => screen?,
        };
    }
    Ok(())
}

/// Fetches the server's totals and its queues. The longest queue comes first.
async fn fetch_snapshot(client: &HttpClient) -> Result<(Value, FetchedList), RequestError> {
    let totals = client.envelope("/api/v1/admin/overview").await?["data"].take();
    let mut queues = lists::fetch_admin_list(client, "queues", "", QUEUES_MAX).await?;
    queues
        .rows
        .sort_by_key(|queue| std::cmp::Reverse(queue["waiting"].as_u64()));
    Ok((totals, queues))
}

async fn render_screen(client: &HttpClient) -> Result<String, RequestError> {
    let (totals, mut queues) = fetch_snapshot(client).await?;
    let count = |name: &str| totals[name].as_i64().unwrap_or(0);
    let mut lines = vec![
        format!(
            "Agents       {} of {} online",
            count("agents_online"),
            count("agents")
        ),
        format!("Connections  {}", count("connections")),
        format!(
            "Tasks        {} pending, {} in progress, {} stuck",
            count("tasks_pending"),
            count("tasks_in_progress"),
            count("tasks_stuck")
        ),
        format!(
            "Queues       {} waiting, oldest {}",
            count("tasks_waiting"),
            output::format_duration(count("queue_age_ms"))
        ),
        format!(
            "Parked       {} waiting for input, tasks or time",
            count("tasks_parked")
        ),
        format!(
            "Messages     {} waiting, {} dead letters",
            count("messages_waiting"),
            count("dead_letters")
        ),
        format!("Webhooks     {} due", count("webhooks_due")),
    ];

    queues.rows.truncate(TABLE_ROWS_MAX);
    if !queues.rows.is_empty() {
        lines.push(format!(
            "\n{}",
            output::format_table(QUEUE_COLUMNS, &queues.rows, queues.now)
        ));
    }

    for (total_name, filter) in [
        ("tasks_stuck", "&status=stuck"),
        ("tasks_pending", "&status=held"),
        ("tasks_parked", "&status=parked"),
    ] {
        if count(total_name) == 0 {
            continue;
        }

        let tasks = lists::fetch_admin_list(client, "tasks", filter, TABLE_ROWS_MAX).await?;
        if !tasks.rows.is_empty() {
            lines.push(format!(
                "\n{}",
                output::format_table(lists::TASK_COLUMNS, &tasks.rows, tasks.now)
            ));
        }
    }

    Ok(lines.join("\n"))
}
