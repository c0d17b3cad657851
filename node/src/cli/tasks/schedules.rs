//! Implements `muster schedule`, which sets, shows, pauses, resumes, runs or deletes one schedule.
//! A schedule starts tasks at set times.
//!
//! Each schedule belongs to an agent, and two agents can use the same schedule name. To select a
//! schedule by name, the command therefore needs the key of the owning agent. To select a schedule
//! by id, the command needs a user token or the operator token.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand};
use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_protocol::base::duration::parse_ms_or_seconds;
use muster_protocol::base::ids::{AgentId, ScheduleId};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::cli::admin::lists::{agent_name, parse_agent_id};
use crate::cli::common::agent_client::agent_client;
use crate::cli::common::input;
use crate::cli::common::output;
use crate::cli::common::output::CellFormat::{Text, With};
use crate::cli::common::output::TableColumn;
use crate::cli::{RunError, ServerArguments, print};

#[derive(Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Create or replace a schedule. The schedule belongs to the agent whose key is in MUSTER_CLIENT_KEY.
    Set(Box<SetScheduleArguments>),
    /// Show a schedule with its upcoming and recent runs.
    Show(ScheduleTarget),
    /// Stop a schedule from running until it is resumed.
    Pause(ScheduleTarget),
    /// Resume a paused schedule.
    Resume(ScheduleTarget),
    /// Run a schedule now and print the new task's id. The command fails if the run is skipped or rejected.
    Run(ScheduleTarget),
    /// Delete a schedule. Tasks that have already started keep running.
    #[command(alias = "remove")]
    Delete(ScheduleTarget),
}

#[derive(Args)]
#[command(group(ArgGroup::new("timing").required(true)))]
pub(crate) struct SetScheduleArguments {
    /// The name of the schedule.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// The capability to submit the task to.
    target: String,
    /// The task's input text. Use `-` for standard input.
    #[arg(allow_negative_numbers = true)]
    text: Vec<String>,
    /// Run according to this cron expression, such as '0 8 * * 1-5' or @daily.
    #[arg(long, group = "timing", value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Run at this interval, such as 15m.
    #[arg(long, group = "timing", value_name = "TIME", value_parser = parse_ms_or_seconds)]
    every: Option<i64>,
    /// Run once at this time, such as 2027-01-31T08:00Z. You can omit the UTC offset if you pass --time-zone.
    #[arg(long, group = "timing", value_name = "TIME")]
    at: Option<String>,
    /// Run once after this delay, such as 3d.
    #[arg(long, group = "timing", value_name = "TIME", value_parser = parse_ms_or_seconds)]
    after: Option<i64>,
    /// The maximum total delay for --after. Setting the schedule again postpones the run, but never beyond this time
    /// after the schedule was first set.
    #[arg(long, requires = "after", value_name = "TIME", value_parser = parse_ms_or_seconds)]
    latest: Option<i64>,
    /// The time zone for --cron or --at, such as Europe/Berlin. Default: UTC.
    #[arg(long, alias = "timezone", value_name = "NAME")]
    time_zone: Option<String>,
    /// What to do if the task from the previous run is still open. Default: skip for a repeating schedule, and queue
    /// for a one-time schedule.
    #[arg(long, value_parser = ["skip", "queue", "interrupt"])]
    if_busy: Option<String>,
    /// How late a missed run can still start, for example after an outage. Default: 1d.
    #[arg(long, value_name = "TIME", value_parser = parse_ms_or_seconds)]
    late: Option<i64>,
    /// Delay each run by up to this duration, to spread the load. The delay is derived from the schedule's name, so it
    /// is the same for every run.
    #[arg(long, value_name = "TIME", value_parser = parse_ms_or_seconds)]
    spread: Option<i64>,
    /// Submit each run as a turn of this conversation. The text becomes the turn's instruction.
    #[arg(long, short, value_name = "NAME")]
    conversation: Option<String>,
    /// A tag to add to the schedule's tasks. You can repeat this flag.
    #[arg(long = "tag", value_name = "NAME=VALUE")]
    tags: Vec<String>,
    /// Send the schedule's tasks to this agent instead of the capability's queue.
    #[arg(long, value_name = "ID", value_parser = parse_agent_id)]
    provider: Option<AgentId>,
    /// The end user that the task belongs to.
    #[arg(long, alias = "user", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    end_user: Option<String>,
    /// The URL of the node. Default: MUSTER_URL from the environment or from ./.env.
    #[arg(long)]
    url: Option<String>,
    /// A PEM file with the CA certificates to trust. Default: the system's certificates.
    #[arg(long)]
    ca: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct ScheduleTarget {
    /// The name of the schedule. The schedule must belong to the agent whose key is in MUSTER_CLIENT_KEY.
    #[arg(required_unless_present = "id", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// The end user that the schedule belongs to.
    #[arg(long, alias = "user", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    end_user: Option<String>,
    /// Select the schedule by its id from `muster schedules` instead of by name. The command then authenticates with
    /// --token instead of MUSTER_CLIENT_KEY.
    #[arg(long, conflicts_with_all = ["name", "end_user"], value_parser = parse_schedule_id)]
    id: Option<ScheduleId>,
    #[command(flatten)]
    server: ServerArguments,
}

pub(crate) const COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("NAME", "/name", Text),
    ("STATUS", "/status", Text),
    ("LAST RUN", "/runs/0/outcome", Text),
    ("END USER", "/external_client", Text),
    ("TIMING", "/timing", Text),
    ("CLIENT", "/client", With(agent_name)),
    ("NEXT", "/next_times/0", Text),
];

fn parse_schedule_id(text: &str) -> Result<ScheduleId, &'static str> {
    text.trim()
        .parse()
        .map_err(|_| "must be an id from `muster schedules`")
}

/// A schedule that is selected by name, with an HTTP client for the agent that owns it.
struct NamedSchedule {
    client: HttpClient,
    name: String,
    end_user: Option<String>,
}

impl NamedSchedule {
    fn path(&self, suffix: &str) -> String {
        let escaped = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let query = self
            .end_user
            .as_deref()
            .map(|user| format!("?external_client={}", escaped(user)));
        format!(
            "/api/v1/schedules/{}{suffix}{}",
            escaped(&self.name),
            query.unwrap_or_default()
        )
    }

    async fn send(
        &self,
        method: Method,
        suffix: &str,
        body: Option<&Value>,
    ) -> Result<Value, RunError> {
        let path = self.path(suffix);
        let error = match self.client.send(method, &path, body).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };

        // The default advice refers to `--token` and ids, which do not apply here.
        let advice = match &error {
            RequestError::Refused {
                status: 401 | 403, ..
            } => {
                "Set MUSTER_CLIENT_KEY to a key of the agent that created the schedule. The key needs the \
                 `read` scope to view the schedule, and the `write` scope to change or run it."
            }
            RequestError::Refused {
                status: 404,
                message,
            } if message.starts_with("NOT_FOUND") => {
                "Check the schedule's name. If the name is correct, check --end-user and MUSTER_CLIENT_KEY. \
                 You can also pass --id with an id from `muster schedules`."
            }
            _ => return Err(error.into()),
        };
        Err(format!("{error}\n{advice}").into())
    }
}

impl ScheduleTarget {
    async fn send(
        self,
        method: Method,
        suffix: &str,
        body: Option<&Value>,
    ) -> Result<Value, RunError> {
        let Self {
            name,
            end_user,
            id,
            server,
        } = self;
        if let Some(id) = id {
            let client = server.client()?;
            return Ok(client
                .send(
                    method,
                    &format!("/api/v1/admin/schedules/{id}{suffix}"),
                    body,
                )
                .await?);
        }

        let client = agent_client(server.url, server.ca.as_deref()).map_err(|error| {
            format!(
                "{error} To use a user token or the operator token instead, select the schedule with --id."
            )
        })?;
        let named = NamedSchedule {
            client,
            name: name.ok_or("no schedule was specified. Pass a name or --id.")?,
            end_user,
        };
        named.send(method, suffix, body).await
    }
}

async fn set_schedule(arguments: SetScheduleArguments) -> Result<Value, RunError> {
    let client = agent_client(arguments.url, arguments.ca.as_deref())?;
    let mut task = json!({ "capability": arguments.target });
    if !arguments.text.is_empty() {
        task["input"] = json!({ "text": input::text_or_stdin(&arguments.text.join(" "))? });
    }
    if let Some(provider) = arguments.provider {
        task["provider_agent_id"] = json!(provider);
    }
    if !arguments.tags.is_empty() {
        task["tags"] = input::parse_tags("--tag", &arguments.tags)?.into();
    }

    let request = json!({
        "cron": arguments.cron, "every_ms": arguments.every, "at": arguments.at,
        "after_ms": arguments.after, "latest_ms": arguments.latest, "time_zone": arguments.time_zone,
        "if_busy": arguments.if_busy, "late_ms": arguments.late, "spread_ms": arguments.spread,
        "conversation": arguments.conversation, "task": task,
    });

    let schedule = NamedSchedule {
        client,
        name: arguments.name,
        end_user: arguments.end_user,
    };
    schedule.send(Method::PUT, "", Some(&request)).await
}

fn print_run_outcome(run: &Value) -> Result<(), RunError> {
    let [outcome, task, reason] =
        ["outcome", "task_id", "reason"].map(|field| output::format_value(&run[field]));
    if outcome != "started" {
        return Err(
            format!("the schedule did not start a task. This run was {outcome}: {reason}").into(),
        );
    }
    print(&task);
    Ok(())
}

pub(crate) async fn run(command: ScheduleCommand) -> Result<(), RunError> {
    let (target, method, body) = match command {
        ScheduleCommand::Set(arguments) => {
            return print_json(&Box::pin(set_schedule(*arguments)).await?);
        }
        ScheduleCommand::Run(target) => {
            return print_run_outcome(&Box::pin(target.send(Method::POST, "/run", None)).await?);
        }
        ScheduleCommand::Show(target) => (target, Method::GET, None),
        ScheduleCommand::Pause(target) => (target, Method::PATCH, Some(json!({ "paused": true }))),
        ScheduleCommand::Resume(target) => {
            (target, Method::PATCH, Some(json!({ "paused": false })))
        }
        ScheduleCommand::Delete(target) => (target, Method::DELETE, None),
    };
    print_json(&Box::pin(target.send(method, "", body.as_ref())).await?)
}

fn print_json(response: &Value) -> Result<(), RunError> {
    print(&serde_json::to_string_pretty(response)?);
    Ok(())
}
