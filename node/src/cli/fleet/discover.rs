//! `muster discover`: searches for agents through the discovery API, with an agent key.

use clap::Args;
use muster_protocol::base::amount::Amount;

use crate::cli::admin::lists;
use crate::cli::admin::lists::{FetchedList, query_parameter};
use crate::cli::common::agent_client::{AgentServerArguments, with_agent_key_advice};
use crate::cli::common::output;
use crate::cli::common::output::CellFormat::Text;
use crate::cli::common::output::TableColumn;
use crate::cli::{RunError, print};

const PATH: &str = "/api/v1/agents/discover";

/// The columns of a search for a capability.
const SELLER_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("NAME", "/name", Text),
    ("STATUS", "/status", Text),
    ("PRICE", "/price", Text),
    ("REPUTATION", "/reputation", Text),
    ("DID", "/did", Text),
    ("CAPABILITIES", "/capabilities", Text),
    ("PRICING", "/pricing", Text),
];

const COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("NAME", "/name", Text),
    ("STATUS", "/status", Text),
    ("PRICE", "/base_price", Text),
    ("REPUTATION", "/reputation", Text),
    ("DID", "/did", Text),
    ("CAPABILITIES", "/capabilities", Text),
];

#[derive(Args)]
pub(crate) struct DiscoverArguments {
    /// Include only agents with this capability.
    capability: Option<String>,
    /// Include only connected agents. Busy and away agents count as connected.
    #[arg(long, conflicts_with = "status")]
    online: bool,
    /// Include only agents with this availability.
    #[arg(long, value_parser = ["online", "offline", "busy", "away", "any"])]
    status: Option<String>,
    /// The minimum price of the capability. Without a capability, the minimum base price.
    #[arg(long, value_name = "AMOUNT", value_parser = crate::cli::common::input::parse_amount)]
    min_price: Option<Amount>,
    /// The maximum price of the capability. Without a capability, the maximum base price.
    #[arg(long, value_name = "AMOUNT", value_parser = crate::cli::common::input::parse_amount)]
    max_price: Option<Amount>,
    /// The minimum reputation, from 0 to 5.
    #[arg(long, value_name = "NUMBER")]
    min_reputation: Option<f64>,
    /// The sort order. Online agents are always listed first.
    #[arg(long, default_value = "reputation", value_parser = ["reputation", "price", "name"])]
    sort_by: String,
    /// The maximum number of rows to show.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: AgentServerArguments,
}

pub(crate) async fn run(arguments: DiscoverArguments) -> Result<(), RunError> {
    let client = arguments.server.client()?;
    let limit = arguments.limit as usize;
    let columns = if arguments.capability.is_some() {
        SELLER_COLUMNS
    } else {
        COLUMNS
    };
    let filters = [
        ("capability", arguments.capability),
        ("online_only", arguments.online.then(|| "true".to_owned())),
        ("status", arguments.status),
        (
            "min_price",
            arguments.min_price.map(|price| price.to_string()),
        ),
        (
            "max_price",
            arguments.max_price.map(|price| price.to_string()),
        ),
        (
            "min_reputation",
            arguments
                .min_reputation
                .map(|reputation| reputation.to_string()),
        ),
        ("sort_by", Some(arguments.sort_by)),
    ];

    let filters: String = filters
        .iter()
        .map(|(name, value)| query_parameter(name, value.as_deref()))
        .collect();
    let FetchedList {
        rows,
        has_more,
        now,
    } = lists::fetch_list(&client, PATH, &filters, limit)
        .await
        .map_err(with_agent_key_advice)?;

    if arguments.json {
        print(&output::json_array(rows));
    } else if rows.is_empty() {
        output::print_to_stderr("No agents match.");
    } else {
        print(&output::format_table(columns, &rows, now));
    }

    if has_more {
        output::print_to_stderr(&format!(
            "Showing the first {limit}. Use --limit N to show more."
        ));
    }
    Ok(())
}
