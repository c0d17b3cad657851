//! `muster rule`: sets, shows or deletes one rule.
//!
//! A tag is a label on a task, such as `org=acme`.

use clap::{Args, Subcommand};
use http::Method;
use muster_agents::http_client::read_data;
use muster_protocol::admin::report::format_duration;
use muster_protocol::base::duration::parse_ms_or_seconds;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::cli::admin::lists::{format_tags, query_parameter};
use crate::cli::common::input;
use crate::cli::common::output::CellFormat::{Text, With};
use crate::cli::common::output::{TableColumn, print_warnings};
use crate::cli::{RunError, ServerArguments, print};

#[derive(Subcommand)]
pub(crate) enum RuleCommand {
    /// Create or replace a rule.
    Set {
        #[command(flatten)]
        target: RuleTarget,
        /// Apply the rule only to tasks with these tags, such as capability=mail,org=acme. You can repeat this flag.
        #[arg(long = "match", value_name = "NAME=VALUE")]
        wanted: Vec<String>,
        /// Apply the limits separately to each value of this tag. For example, `--per org` limits each organisation.
        #[arg(long, value_name = "TAG")]
        per: Option<String>,
        /// The maximum number of tasks that run at once. Use 0 to pause the matching tasks.
        #[arg(long, value_name = "N")]
        running: Option<u32>,
        /// The maximum number of submitted tasks that are open at once. Further submissions are rejected.
        #[arg(long, value_name = "N")]
        open: Option<u32>,
        /// The maximum usage in each period, such as cost=20. Use tasks=60 to limit how many tasks start. You can
        /// repeat this flag.
        #[arg(long = "use", value_name = "METER=AMOUNT", requires = "every")]
        amounts: Vec<String>,
        /// The period: day, month, or the length of a sliding window, such as 60s.
        #[arg(long, value_name = "TIME")]
        every: Option<String>,
        /// The time zone in which a day or month begins, such as Europe/Berlin.
        #[arg(long, value_name = "NAME")]
        time_zone: Option<String>,
        /// Make the rule a budget. When the budget is spent, tasks wait, fail or ask for approval, as this option
        /// specifies.
        #[arg(long, value_parser = ["wait", "fail", "ask"])]
        then: Option<String>,
        /// Dispatch queued tasks round-robin across the values of the --per tag.
        #[arg(long, requires = "per")]
        fair: bool,
        /// Override the limits for specific values of the --per tag, such as '{"acme": {"running": 10}}'.
        #[arg(long, value_name = "JSON", requires = "per", value_parser = input::parse_json)]
        exceptions: Option<Value>,
    },
    /// Show a rule and its current usage.
    Show {
        #[command(flatten)]
        target: RuleTarget,
        /// Show the usage for only this value of the rule's --per tag.
        #[arg(long)]
        value: Option<String>,
    },
    /// Delete a rule.
    #[command(alias = "remove")]
    Delete(RuleTarget),
}

#[derive(Args)]
pub(crate) struct RuleTarget {
    /// The name of the rule.
    name: String,
    /// The id of the rule's owner. Required if you use the operator token and there are several users.
    #[arg(long, value_name = "ID")]
    owner: Option<String>,
    #[command(flatten)]
    server: ServerArguments,
}

pub(crate) const COLUMNS: &[TableColumn] = &[
    ("NAME", "/name", Text),
    ("MATCH", "/match", With(format_tags)),
    ("PER", "/per", Text),
    ("LIMITS", "", With(format_limits)),
    ("RUNNING", "/in_use/running", Text),
    ("OPEN", "/in_use/open", Text),
    ("USED", "/in_use/used", With(format_tags)),
    ("HELD", "/in_use/held", Text),
    ("OWNER", "/owner_id", Text),
];

fn format_limits(rule: &Value) -> String {
    let sliding_window = rule["every_ms"]
        .as_i64()
        .map(|ms| format!("in {}", format_duration(ms)));
    let period = sliding_window.or(rule["every"].as_str().map(|every| format!("a {every}")));
    let descriptions = [
        rule["running"].as_u64().map(|max| {
            if max == 0 {
                "paused".into()
            } else {
                format!("{max} at once")
            }
        }),
        rule["open"].as_u64().map(|max| format!("{max} open")),
        period.map(|period| format!("{} {period}", format_tags(&rule["use"]))),
        rule["then"].as_str().map(|then| format!("then {then}")),
        (rule["fair"] == true).then(|| "fair".into()),
        rule["exceptions"]
            .as_object()
            .map(|exceptions| format!("exceptions: {}", exceptions.len())),
    ];

    descriptions
        .into_iter()
        .flatten()
        .collect::<Vec<String>>()
        .join(", ")
}

pub(crate) async fn run(command: RuleCommand) -> Result<(), RunError> {
    let (target, method, query, body) = match command {
        RuleCommand::Set {
            target,
            wanted: match_tags,
            per,
            running,
            open,
            amounts,
            every,
            time_zone,
            then,
            fair,
            exceptions,
        } => {
            let match_tags = input::parse_tags("--match", &match_tags)?;
            let amounts = input::parse_tags("--use", &amounts)?;
            let mut rule = json!({
                "per": per, "running": running, "open": open, "time_zone": time_zone, "then": then,
                "fair": fair.then_some(true), "exceptions": exceptions,
            });
            if !match_tags.is_empty() {
                rule["match"] = match_tags.into();
            }
            if !amounts.is_empty() {
                rule["use"] = amounts.into();
            }

            if let Some(every) = every {
                match every.trim().to_lowercase().as_str() {
                    period @ ("day" | "month") => rule["every"] = period.into(),
                    _ => {
                        let every_ms = parse_ms_or_seconds(&every).map_err(|error| {
                            format!("--every: {error}. For a calendar period, use day or month")
                        })?;
                        rule["every_ms"] = every_ms.into();
                    }
                }
            }

            (target, Method::PUT, String::new(), Some(rule))
        }
        RuleCommand::Show { target, value } => (
            target,
            Method::GET,
            query_parameter("value", value.as_deref()).replacen('&', "?", 1),
            None,
        ),
        RuleCommand::Delete(target) => (target, Method::DELETE, String::new(), None),
    };

    let path = format!(
        "/api/v1/rules/{}{query}",
        utf8_percent_encode(&target.name, NON_ALPHANUMERIC)
    );
    let owner_header = target
        .owner
        .as_deref()
        .map(|owner| ("x-user-id", owner.trim()));

    let client = target.server.client()?;
    let (status, response) = client
        .send_with(method, &path, owner_header.as_slice(), body.as_ref())
        .await?;
    let response = read_data(status, &response)?;
    print_warnings(&response);
    print(&serde_json::to_string_pretty(&response)?);
    Ok(())
}
