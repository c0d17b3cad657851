//! The commands of `muster money` that refund, accept and dispute a paid task.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use http::Method;
use muster_protocol::base::amount::Amount;
use serde_json::{Value, json};

use crate::cli::admin::lists::agent_name;
use crate::cli::common::output;
use crate::cli::common::output::CellFormat::{Age, Text, With};
use crate::cli::common::output::{TableColumn, escape_for_terminal, format_value};
use crate::cli::{RunError, ServerArguments, encode_path_segment, print};

#[derive(Args)]
pub(crate) struct PaidTaskArguments {
    /// The id of the task.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub task: String,
    /// Print the result as a JSON array.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub server: ServerArguments,
}

#[derive(Args)]
pub(crate) struct RefundArguments {
    #[command(flatten)]
    target: PaidTaskArguments,
    /// A decimal amount, such as 2.50. Default: everything that has not been refunded yet.
    #[arg(long, requires = "key", value_parser = crate::cli::common::input::parse_amount)]
    amount: Option<Amount>,
    /// An idempotency key, such as a ticket number. If you repeat the command with the same key, the task is refunded
    /// only once.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    key: Option<String>,
}

#[derive(Args)]
pub(crate) struct DisputeArguments {
    #[command(flatten)]
    target: PaidTaskArguments,
    /// What is wrong with the result.
    #[arg(long)]
    reason: String,
}

pub(super) const DISPUTE_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("CLIENT", "/client", With(agent_name)),
    ("PROVIDER", "/provider", With(agent_name)),
    ("HELD", "/payment/held", Text),
    ("AGE", "/dispute/opened_at", Age),
    ("REASON", "/dispute/reason", Text),
];

impl PaidTaskArguments {
    /// Posts to a route of the task, and prints the response or what `describe` says about it.
    async fn post(
        self,
        collection: &str,
        action: &str,
        request: Value,
        describe: fn(&Value) -> String,
    ) -> Result<(), RunError> {
        let id = encode_path_segment(&self.task);
        let path = format!("/api/v1/{collection}/{id}/{action}");
        let response = self
            .server
            .client()?
            .send(Method::POST, &path, Some(&request))
            .await?;

        if self.json {
            print(&output::json_array(vec![response]));
        } else {
            print(&escape_for_terminal(&describe(&response)));
        }
        Ok(())
    }
}

pub(super) async fn refund(arguments: RefundArguments) -> Result<(), RunError> {
    let request = json!({ "amount": arguments.amount, "key": arguments.key });
    let describe = |refund: &Value| {
        let verb = if refund["duplicate"] == true {
            "Already refunded"
        } else {
            "Refunded"
        };
        format!(
            "{verb} {} of task {}, which makes {} in total",
            format_value(&refund["amount"]),
            format_value(&refund["task"]["id"]),
            format_value(&refund["task"]["refunded"])
        )
    };
    let target = arguments.target;
    target.post("tasks", "refund", request, describe).await
}

pub(super) async fn accept(target: PaidTaskArguments) -> Result<(), RunError> {
    let describe = |task: &Value| format!("Accepted task {}", format_value(&task["id"]));
    target.post("tasks", "accept", json!({}), describe).await
}

pub(super) async fn dispute(arguments: DisputeArguments) -> Result<(), RunError> {
    let request = json!({ "reason": arguments.reason });
    let describe = |task: &Value| {
        let id = format_value(&task["id"]);
        format!("Disputed task {id}, whose price stays in escrow")
    };
    let target = arguments.target;
    target.post("tasks", "dispute", request, describe).await
}

pub(super) async fn withdraw_dispute(target: PaidTaskArguments) -> Result<(), RunError> {
    let describe = |task: &Value| {
        let id = format_value(&task["id"]);
        format!("Withdrew the dispute of task {id}, and paid its provider")
    };
    target
        .post("tasks", "dispute/withdraw", json!({}), describe)
        .await
}

pub(super) async fn resolve(target: PaidTaskArguments, refund: Amount) -> Result<(), RunError> {
    let request = json!({ "refund": refund });
    let describe = |task: &Value| {
        format!(
            "Closed the dispute of task {}: the client got back {}, and the provider got the rest",
            format_value(&task["id"]),
            format_value(&task["dispute"]["awarded"])
        )
    };
    target
        .post("admin/tasks", "resolve", request, describe)
        .await
}
