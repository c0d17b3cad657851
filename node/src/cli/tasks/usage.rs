//! `muster usage`: shows the total usage of tasks, such as tokens and cost. The totals can be split
//! by the values of a tag, and by day or hour.

use clap::Args;
use muster_protocol::base::time::Timestamp;
use serde_json::{Value, json};

use crate::cli::admin::lists::query_parameter;
use crate::cli::common::input;
use crate::cli::common::output;
use crate::cli::common::output::CellFormat::Text;
use crate::cli::common::output::TableColumn;
use crate::cli::{RunError, ServerArguments, print};

const COLUMNS: &[TableColumn] = &[
    ("FROM", "/at", Text),
    ("VALUE", "/value", Text),
    ("METER", "/meter", Text),
    ("AMOUNT", "/amount", Text),
];

#[derive(Args)]
pub(crate) struct UsageArguments {
    /// Show a separate total for each value of this tag, such as org, capability or user.
    #[arg(long, value_name = "TAG")]
    per: Option<String>,
    /// Show a separate total for each hour or day, in UTC.
    #[arg(long, value_parser = ["hour", "day"])]
    every: Option<String>,
    /// Include only tasks with this tag. You can repeat this flag.
    #[arg(long = "tag", value_name = "NAME=VALUE")]
    tags: Vec<String>,
    /// Include only usage since this time. Pass an age such as 2h, a date or a timestamp.
    #[arg(long, value_name = "TIME", default_value = "30d")]
    since: String,
    /// Include only usage before this time. The formats are the same as for --since.
    #[arg(long, value_name = "TIME")]
    before: Option<String>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: ServerArguments,
}

pub(crate) async fn run(
    UsageArguments {
        per,
        every,
        tags,
        since,
        before,
        json,
        server,
    }: UsageArguments,
) -> Result<(), RunError> {
    let tags = Some(Value::from(input::parse_tags("--tag", &tags)?).to_string());
    let fields = [
        ("since", Some(since)),
        ("before", before),
        ("per", per),
        ("every", every),
        ("tags", tags),
    ];
    let query: String = fields
        .iter()
        .map(|(name, value)| query_parameter(name, value.as_deref()))
        .collect();

    let path = format!("/api/v1/usage{}", query.replacen('&', "?", 1));
    let mut envelope = server.client()?.envelope(&path).await?;
    let sums: Vec<Value> = serde_json::from_value(envelope["data"].take())?;
    if envelope["incomplete"] == true {
        output::print_to_stderr(
            "The totals may be too low, because Muster no longer has the details of some usage on these days.",
        );
    }

    if json {
        print(&output::json_array(sums));
        return Ok(());
    }

    // Each meter (a named counter, such as `tokens`) gets its own row, because all meters would not
    // fit in one cell.
    let rows = sums.iter().flat_map(|sum| {
        let amounts = sum["amounts"].as_object().into_iter().flatten();
        amounts.map(|(meter, amount)| json!({ "at": sum["at"], "value": sum["value"], "meter": meter, "amount": amount }))
    });
    print(&output::format_table(
        COLUMNS,
        &rows.collect::<Vec<_>>(),
        Timestamp::default(),
    ));
    Ok(())
}
