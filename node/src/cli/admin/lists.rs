//! Implements `muster agents`, `tasks`, `failures`, `rules` and the other list commands. Each
//! command fetches rows from the admin API, and prints them as a table or a JSON array.

use clap::{Args, Subcommand};
use muster_agents::http_client::{HttpClient, RequestError};
use muster_platform::system_clock;
use muster_protocol::admin::report;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::cli::common::input;
use crate::cli::common::output;
use crate::cli::common::output::CellFormat::{Age, Text, With};
use crate::cli::common::output::TableColumn;
use crate::cli::tasks::{rules, schedules};
use crate::cli::{RunError, ServerArguments, print};

const PAGE_ROWS: usize = 100;

#[derive(Subcommand)]
pub(crate) enum ListCommand {
    /// List agents with their status, capabilities, load and prices.
    Agents {
        /// Search by name, DID or id.
        search: Option<String>,
        /// Filter by status: online, offline, active, inactive, draft, suspended or banned.
        #[arg(long)]
        status: Option<String>,
        /// Include only agents with this capability.
        #[arg(long)]
        capability: Option<String>,
        #[command(flatten)]
        options: ListOptions,
    },
    /// List tasks.
    Tasks {
        /// Include only the tasks of this end user.
        #[arg(long)]
        user: Option<String>,
        /// Filter by status: open, waiting, parked, held (also by a rule), stuck, dead_letter, pending, in_progress,
        /// completed, failed or cancelled.
        #[arg(long)]
        status: Option<String>,
        /// Include only tasks for this capability.
        #[arg(long)]
        capability: Option<String>,
        #[command(flatten)]
        selection: TaskFilterArguments,
        #[command(flatten)]
        options: AgentListOptions,
    },
    /// Group failed tasks that were not retried, by cause.
    Failures {
        #[command(flatten)]
        selection: TaskFilterArguments,
        #[command(flatten)]
        options: AgentListOptions,
    },
    /// List rules and their current usage.
    Rules(ListOptions),
    /// List schedules with their next run and last outcome.
    Schedules {
        /// Search by name, end user or id.
        search: Option<String>,
        /// Filter by status: active, paused or ended.
        #[arg(long)]
        status: Option<String>,
        #[command(flatten)]
        options: AgentListOptions,
    },
    /// List open connections.
    Connections {
        /// Search by address, topic, node, peer or id.
        search: Option<String>,
        #[command(flatten)]
        options: AgentListOptions,
    },
    /// List the instances of hosted agents.
    Instances {
        /// Search for text in the instance's full name, which is CLASS/NAME.
        search: Option<String>,
        #[command(flatten)]
        options: ListOptions,
    },
    /// List each owner's storage usage and quota.
    Storage(ListOptions),
    /// List messages between agents, including failed messages.
    Messages {
        /// Filter by status: waiting, dead_letter, or any value in the STATUS column.
        #[arg(long)]
        status: Option<String>,
        #[command(flatten)]
        options: AgentListOptions,
    },
    /// List keys and tokens, without their secrets.
    Keys(AgentListOptions),
}

#[derive(Args)]
pub(crate) struct ListOptions {
    /// The maximum number of rows to show, newest first.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Show every row.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: ServerArguments,
}

#[derive(Args)]
pub(crate) struct AgentListOptions {
    /// Include only rows that belong to the agent with this id.
    #[arg(long, value_name = "ID", value_parser = parse_agent_id)]
    agent: Option<AgentId>,
    #[command(flatten)]
    options: ListOptions,
}

/// The filters that `muster tasks` and `muster bulk` share.
#[derive(Args)]
pub(crate) struct TaskFilterArguments {
    /// Include only tasks with this tag. You can repeat this flag.
    #[arg(long = "tag", value_name = "NAME=VALUE")]
    tags: Vec<String>,
    /// Include only tasks that failed, or whose last try failed, with this error type.
    #[arg(long, value_name = "TYPE")]
    error: Option<String>,
    /// Include only tasks that failed in this step.
    #[arg(long, value_name = "NAME")]
    step: Option<String>,
    /// Include only tasks since this time. Pass an age such as 2h, a date or a timestamp.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Include only tasks before this time. The formats are the same as for --since.
    #[arg(long, value_name = "TIME")]
    before: Option<String>,
}

impl TaskFilterArguments {
    /// Returns the filters as name-value pairs, under the names that the API uses.
    pub(crate) fn to_api_fields(&self) -> Result<Vec<(&'static str, Option<String>)>, RunError> {
        let tags = input::parse_tags("--tag", &self.tags)?;
        let tags_json = if tags.is_empty() {
            None
        } else {
            Some(Value::from(tags).to_string())
        };

        Ok(vec![
            ("tags", tags_json),
            ("error_type", self.error.clone()),
            ("failed_step", self.step.clone()),
            ("created_after", self.since.clone()),
            ("created_before", self.before.clone()),
        ])
    }
}

pub(crate) fn format_tags(tags: &Value) -> String {
    let pairs = tags.as_object().into_iter().flatten();
    let pairs: Vec<String> = pairs
        .map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()))
        .collect();
    if pairs.is_empty() {
        return output::format_value(&Value::Null);
    }
    pairs.join(", ")
}

pub(crate) fn parse_agent_id(text: &str) -> Result<AgentId, &'static str> {
    text.trim()
        .parse()
        .map_err(|_| "must be an id from `muster agents`")
}

const AGENT_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("NAME", "/name", Text),
    ("STATUS", "/status", Text),
    ("ONLINE", "/online", Text),
    ("UPTIME", "/online_since", Age),
    ("OPEN", "/open_tasks", Text),
    ("DONE", "/tasks_completed", Text),
    ("FAILED", "/tasks_failed", Text),
    ("REPUTATION", "/reputation", Text),
    ("PRICE", "", With(format_prices)),
    ("CAPABILITIES", "/capabilities", Text),
];

pub(crate) const TASK_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("STATUS", "", With(format_task_status)),
    ("CAPABILITY", "/capability", Text),
    ("CLIENT", "/client", With(agent_name)),
    ("PROVIDER", "/provider", With(agent_name)),
    ("AGE", "/created_at", Age),
    ("TOOK", "/duration_ms", With(format_duration)),
    ("FAILED TRIES", "/tries", Text),
    ("END USER", "/external_client", Text),
    ("INPUT", "/preview", Text),
];

const FAILURE_COLUMNS: &[TableColumn] = &[
    ("TASKS", "/count", Text),
    ("CAPABILITY", "/capability", Text),
    ("ERROR", "/error_type", Text),
    ("STEP", "/failed_step", Text),
    ("NEWEST", "/task_id", Text),
    ("MESSAGE", "/message", Text),
];

const CONNECTION_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("NAME", "/name", Text),
    ("NODE", "/node", Text),
    ("PROTOCOL", "/protocol", Text),
    ("ADDRESS", "/address", Text),
    ("QUEUED BYTES", "/queued_bytes", Text),
    ("AGE", "/connected_at", Age),
    ("TOPICS", "/topics", Text),
];

const INSTANCE_COLUMNS: &[TableColumn] = &[
    ("CLASS", "/class", Text),
    ("NAME", "/name", Text),
    ("STATE BYTES", "/state_bytes", Text),
    ("DATABASE BYTES", "/database_bytes", Text),
    ("TIMERS", "/timer_count", Text),
    ("LAST WOKEN", "/started_at", Age),
];

const STORAGE_COLUMNS: &[TableColumn] = &[
    ("USER", "/user_id", Text),
    (
        "NAME",
        "/name",
        With(|name| {
            if name.is_null() {
                "(no owner)".into()
            } else {
                output::format_value(name)
            }
        }),
    ),
    ("STORED BYTES", "/stored_bytes", Text),
    ("QUOTA", "/quota_bytes", Text),
];

const MESSAGE_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("FROM", "/from", With(agent_name)),
    ("TO", "/to", With(agent_name)),
    ("KIND", "/kind", Text),
    ("STATUS", "/status", Text),
    ("RETRIES", "/retries", Text),
    ("AGE", "/created_at", Age),
    ("REASON", "/reason", Text),
];

const KEY_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("HOLDER", "/holder", Text),
    ("KIND", "/kind", Text),
    ("LABEL", "/label", Text),
    ("SCOPES", "/scopes", Text),
    ("AGE", "/created_at", Age),
    ("EXPIRES", "/expires_at", Text),
    ("REVOKED", "/revoked_at", Text),
];

/// Returns the agent's name, or its id if the name is missing. A name can be missing because the
/// server withholds the names of other users' private agents.
pub(crate) fn agent_name(agent: &Value) -> String {
    let field = if agent["name"].is_null() {
        "id"
    } else {
        "name"
    };
    output::format_value(&agent[field])
}

/// Formats an agent's base price, followed by the prices of individual capabilities.
fn format_prices(agent: &Value) -> String {
    let handlers = agent["handlers"].as_object().into_iter().flatten();
    let prices: Vec<String> = handlers
        .filter_map(|(name, handler)| {
            let metered = (handler["metered"] == true).then_some("metered");
            Some(format!("{name}={}", handler["price"].as_str().or(metered)?))
        })
        .collect();
    let base_price = output::format_value(&agent["base_price"]);

    if prices.is_empty() {
        base_price
    } else {
        format!("{base_price} ({})", prices.join(", "))
    }
}

pub(crate) fn format_duration(ms: &Value) -> String {
    ms.as_i64()
        .map_or_else(|| output::format_value(ms), report::format_duration)
}

/// Formats a task's status. If the task has a reason for not running, such as a hold or a rule,
/// that reason is shown instead.
pub(crate) fn format_task_status(task: &Value) -> String {
    let reasons: Vec<String> = task["waiting_for"]
        .as_array()
        .into_iter()
        .flatten()
        .map(output::format_value)
        .collect();

    if task["hold"].is_object() {
        let reason = task["hold"]["reason"].as_str();
        return reason.map_or_else(|| "held".to_owned(), |reason| format!("held ({reason})"));
    }
    if task["held_by"].is_string() {
        return format!("held by {}", output::format_value(&task["held_by"]));
    }
    if !reasons.is_empty() {
        return format!("waiting for {}", reasons.join(", "));
    }

    let flag = ["stuck", "waiting"]
        .into_iter()
        .find(|flag| task[*flag] == true);
    flag.map_or_else(|| output::format_value(&task["status"]), str::to_owned)
}

/// The rows of a list, collected from one or more pages.
pub(crate) struct FetchedList {
    pub rows: Vec<Value>,
    pub has_more: bool,
    /// The server's time, so that ages do not depend on this machine's clock.
    pub now: Timestamp,
}

/// Fetches up to `limit` rows of the admin list `name`, page by page. `filters` is either empty or
/// a series of `&name=value` parameters.
pub(crate) async fn fetch_admin_list(
    client: &HttpClient,
    name: &str,
    filters: &str,
    limit: usize,
) -> Result<FetchedList, RequestError> {
    fetch_list(client, &format!("/api/v1/admin/{name}"), filters, limit).await
}

/// Works like [`fetch_admin_list`], but takes the full path of the list.
pub(crate) async fn fetch_list(
    client: &HttpClient,
    path: &str,
    filters: &str,
    limit: usize,
) -> Result<FetchedList, RequestError> {
    let mut rows = Vec::new();
    let mut cursor = String::new();
    loop {
        let page_size = PAGE_ROWS.min(limit - rows.len());
        let mut response = client
            .envelope(&format!("{path}?limit={page_size}{filters}{cursor}"))
            .await?;
        if let Value::Array(page) = response["data"].take() {
            rows.extend(page);
        }

        if response["meta"]["pagination"]["omits_nodes"] == true {
            output::print_to_stderr(
                "Warning: a node has not responded, so this list lacks its live data.",
            );
        }

        cursor = query_parameter("cursor", response["meta"]["pagination"]["cursor"].as_str());
        if cursor.is_empty() || rows.len() >= limit {
            let has_more = !cursor.is_empty() || rows.len() > limit;
            rows.truncate(limit);
            let now = output::parse_timestamp(&response["meta"]["timestamp"])
                .unwrap_or_else(system_clock::uncorrected_time);
            return Ok(FetchedList {
                rows,
                has_more,
                now,
            });
        }
    }
}

/// Formats `&name=value` for a query string. Returns an empty string if the value is missing or
/// blank.
pub(crate) fn query_parameter(name: &str, value: Option<&str>) -> String {
    let value = value.map(str::trim).filter(|value| !value.is_empty());
    value
        .map(|value| format!("&{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)))
        .unwrap_or_default()
}

/// The filters that apply to several lists.
#[derive(Default)]
struct CommonFilters {
    search: Option<String>,
    status: Option<String>,
    capability: Option<String>,
}

pub(crate) async fn run(command: ListCommand) -> Result<(), RunError> {
    let task_filters = match &command {
        ListCommand::Tasks { selection, .. } | ListCommand::Failures { selection, .. } => {
            selection.to_api_fields()?
        }
        _ => Vec::new(),
    };

    let without_agent = |options: ListOptions| AgentListOptions {
        agent: None,
        options,
    };
    let mut common = CommonFilters::default();
    let (name, columns, options) = match command {
        ListCommand::Agents {
            search,
            status,
            capability,
            options,
        } => {
            common = CommonFilters {
                search,
                status,
                capability,
            };
            ("agents", AGENT_COLUMNS, without_agent(options))
        }
        ListCommand::Tasks {
            user,
            status,
            capability,
            options,
            ..
        } => {
            common = CommonFilters {
                search: user,
                status,
                capability,
            };
            ("tasks", TASK_COLUMNS, options)
        }
        ListCommand::Failures { options, .. } => ("failures", FAILURE_COLUMNS, options),
        ListCommand::Rules(options) => ("rules", rules::COLUMNS, without_agent(options)),
        ListCommand::Schedules {
            search,
            status,
            options,
        } => {
            common.search = search;
            common.status = status;
            ("schedules", schedules::COLUMNS, options)
        }
        ListCommand::Connections { search, options } => {
            common.search = search;
            ("connections", CONNECTION_COLUMNS, options)
        }
        ListCommand::Messages { status, options } => {
            common.status = status;
            ("messages", MESSAGE_COLUMNS, options)
        }
        ListCommand::Instances { search, options } => {
            common.search = search;
            ("instances", INSTANCE_COLUMNS, without_agent(options))
        }
        ListCommand::Storage(options) => ("storage", STORAGE_COLUMNS, without_agent(options)),
        ListCommand::Keys(options) => ("keys", KEY_COLUMNS, options),
    };

    let status = common
        .status
        .map(|status| status.trim().to_lowercase().replace(['-', ' '], "_"));
    let filters = [
        ("q", common.search),
        ("status", status),
        ("capability", common.capability),
    ];
    let filters: String = filters
        .iter()
        .chain(&task_filters)
        .map(|(name, value)| query_parameter(name, value.as_deref()))
        .collect();
    print_admin_list(name, columns, filters, options).await
}

/// Prints the list at `path`, which is relative to `/api/v1/admin`.
pub(crate) async fn print_admin_list(
    path: &str,
    columns: &[TableColumn],
    filters: String,
    AgentListOptions { agent, options }: AgentListOptions,
) -> Result<(), RunError> {
    let name = path.rsplit('/').next().unwrap_or(path).replace('-', " ");
    let filters =
        filters + &query_parameter("agent_id", agent.map(|agent| agent.to_string()).as_deref());
    let limit = if options.all {
        usize::MAX
    } else {
        options.limit as usize
    };

    let FetchedList {
        rows,
        has_more,
        now,
    } = fetch_admin_list(&options.server.client()?, path, &filters, limit).await?;
    if options.json {
        print(&output::json_array(rows));
    } else if rows.is_empty() {
        output::print_to_stderr(&format!(
            "No {name}{}.",
            if filters.is_empty() { "" } else { " match" }
        ));
    } else {
        print(&output::format_table(columns, &rows, now));
    }

    if has_more {
        let is_sorted_by_age = !matches!(
            path,
            "instances" | "storage" | "rules" | "schedules" | "failures"
        );
        let which = if is_sorted_by_age { "newest" } else { "first" };
        output::print_to_stderr(&format!(
            "Showing the {which} {limit}. Use --limit N or --all to show more."
        ));
    }

    Ok(())
}
