//! Reads the node's ledger at the end of the demo, and checks that the money moved as the demo
//! says.
//!
//! In the demo, an agent named Planner pays for a task. The payment first moves to an escrow
//! account, and stays there until the task ends. A ledger entry lists the change to each account's
//! balance. Each such change is called a *posting*.

use muster_agents::http_client::HttpClient;
use muster_platform::error::RunError;
use serde_json::Value;

use crate::cli::admin::lists;
use crate::cli::common::output::format_value;

/// Returns a line for each ledger entry of the task, oldest first.
///
/// Fails unless the price moved once from the Planner into escrow, and once from escrow to `payee`.
pub async fn verified_transfers(
    admin: &HttpClient,
    task_id: &str,
    price: &str,
    payee: &str,
) -> Result<Vec<String>, RunError> {
    let filter = lists::query_parameter("q", Some(task_id));
    let entries = lists::fetch_admin_list(admin, "ledger/transactions", &filter, usize::MAX)
        .await?
        .rows;

    let transfers: Vec<String> = entries.iter().rev().map(describe_transfer).collect();
    let expected = [
        format!("{price} USD from Planner to escrow"),
        format!("{price} USD from escrow to {payee}"),
    ];

    if transfers != expected {
        return Err(format!(
            "the demo expected the ledger entries {expected:?}, but found {transfers:?}"
        )
        .into());
    }

    Ok(transfers)
}

/// Describes an entry that moves money between two accounts. Any other entry is shown as JSON.
fn describe_transfer(entry: &Value) -> String {
    let Some([first, second]) = entry["postings"].as_array().map(Vec::as_slice) else {
        return entry.to_string();
    };

    let (from, to) = if format_value(&first["delta"]).starts_with('-') {
        (first, second)
    } else {
        (second, first)
    };
    format!(
        "{} USD from {} to {}",
        format_value(&to["delta"]),
        account_name(from),
        account_name(to)
    )
}

fn account_name(posting: &Value) -> String {
    let account = &posting["account"];
    let field = if account["name"].is_null() {
        "kind"
    } else {
        "name"
    };
    format_value(&account[field])
}
