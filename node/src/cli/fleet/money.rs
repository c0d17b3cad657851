//! `muster money`: credits accounts, lists balances, transactions and payment channels, and
//! resolves disputes.
//!
//! The amount `held` is the money in escrow. In a *payment channel*, two agents deposit money and
//! then exchange many small signed payments. A *DID* is an agent's unique public name.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use http::Method;
use muster_agents::http_client::HttpClient;
use muster_platform::system_clock;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;
use serde_json::{Value, json};

use super::refunds::{self, DISPUTE_COLUMNS, DisputeArguments, PaidTaskArguments, RefundArguments};
use crate::cli::admin::lists;
use crate::cli::admin::lists::{AgentListOptions, agent_name, query_parameter};
use crate::cli::common::output;
use crate::cli::common::output::CellFormat::{Age, Text, With};
use crate::cli::common::output::{TableColumn, escape_for_terminal, format_value};
use crate::cli::{RunError, ServerArguments, encode_path_segment, print};

#[derive(Subcommand)]
pub(crate) enum MoneyCommand {
    /// Add money to the account of an agent or a user. Requires the operator token.
    Credit(CreditArguments),
    /// List each account's available balance and the amount in escrow.
    Balances(AgentListOptions),
    /// List the ledger's entries.
    Transactions {
        /// Search by a reference, or by the id of a task or a payment channel.
        search: Option<String>,
        #[command(flatten)]
        options: AgentListOptions,
    },
    /// List money whose task, payment channel or account no longer exists.
    Stranded(AgentListOptions),
    /// Release stranded money. By default, it returns to the agent that paid it in. Requires the operator token.
    Release(ReleaseArguments),
    /// List payment channels and their disputes.
    Channels {
        /// Filter by status: pending, open, disputed, closed, expired or cancelled.
        #[arg(long)]
        status: Option<String>,
        #[command(flatten)]
        options: AgentListOptions,
    },
    /// Return all or part of a task's payment to its client. Requires the token of the provider's owner.
    Refund(RefundArguments),
    /// Pay for a task now, before its review period is over. Requires the token of the client's owner.
    Accept(PaidTaskArguments),
    /// Dispute a task during its review period. Requires the token of the client's owner.
    Dispute(DisputeArguments),
    /// Withdraw a task's dispute, and pay its provider. Requires the token of the client's owner.
    WithdrawDispute(PaidTaskArguments),
    /// List the tasks that have an open dispute.
    Disputes(AgentListOptions),
    /// Pay out a disputed payment channel or task. By default, a channel's payout uses the last balances that both agents
    /// signed. Requires the operator token.
    Resolve(ResolveArguments),
}

#[derive(Args)]
pub(crate) struct CreditArguments {
    /// The id or DID of the agent.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    account: String,
    /// A decimal amount, such as 2.50.
    #[arg(value_parser = crate::cli::common::input::parse_amount)]
    amount: Amount,
    /// Treat ACCOUNT as a user id instead of an agent.
    #[arg(long)]
    user: bool,
    /// An idempotency key, such as an invoice number. If you repeat the command with the same key, the account is
    /// credited only once.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    reference: Option<String>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: ServerArguments,
}

#[derive(Args)]
pub(crate) struct ResolveArguments {
    /// The id of the payment channel, or of the task if you pass --refund.
    id: String,
    /// For a task, the amount that goes back to the client, which may be 0. The provider receives the rest.
    #[arg(long, value_name = "AMOUNT", conflicts_with_all = ["balance_a", "balance_b"],
        value_parser = crate::cli::common::input::parse_amount)]
    refund: Option<Amount>,
    /// The amount to pay to agent A, which opened the channel. Agent B receives the rest.
    #[arg(long, value_name = "AMOUNT", value_parser = crate::cli::common::input::parse_amount)]
    balance_a: Option<Amount>,
    /// The amount to pay to agent B. Agent A receives the rest.
    #[arg(long, value_name = "AMOUNT", value_parser = crate::cli::common::input::parse_amount)]
    balance_b: Option<Amount>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: ServerArguments,
}

#[derive(Args)]
pub(crate) struct ReleaseArguments {
    /// An id that `muster money stranded` lists.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    id: String,
    /// The id or DID of the agent that receives the money.
    #[arg(long, value_name = "AGENT", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: ServerArguments,
}

const STRANDED_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("KIND", "/kind", Text),
    ("AMOUNT", "/amount", Text),
    ("PAYER", "/payer", With(agent_name)),
];

const BALANCE_COLUMNS: &[TableColumn] = &[
    ("ID", "/account/id", Text),
    ("NAME", "/account/name", Text),
    ("AVAILABLE", "/available", Text),
    ("HELD", "/held", Text),
    ("KIND", "/account/kind", Text),
];

const TRANSACTION_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("KIND", "/kind", Text),
    ("AGE", "/at", Age),
    ("REFERENCE", "/reference", Text),
    ("POSTINGS", "/postings", With(format_postings)),
];

const CHANNEL_COLUMNS: &[TableColumn] = &[
    ("ID", "/id", Text),
    ("STATUS", "/status", Text),
    ("AGENT A", "/agent_a", With(agent_name)),
    ("BALANCE A", "/balance_a", Text),
    ("AGENT B", "/agent_b", With(agent_name)),
    ("BALANCE B", "/balance_b", Text),
    ("DISPUTE", "", With(format_dispute)),
];

/// Formats the postings of a ledger entry. A posting is the change to one account's balance.
fn format_postings(postings: &Value) -> String {
    let descriptions = postings.as_array().into_iter().flatten().map(|posting| {
        let account = &posting["account"];
        let name_field = if account["name"].is_null() {
            "kind"
        } else {
            "name"
        };
        format!(
            "{} {}",
            format_value(&posting["delta"]),
            format_value(&account[name_field])
        )
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

fn format_dispute(channel: &Value) -> String {
    let dispute = &channel["dispute"];
    if dispute.is_null() {
        return format_value(dispute);
    }

    let side = if dispute["agent_id"] == channel["agent_a"]["id"] {
        "A"
    } else {
        "B"
    };
    format!("{side}: {}", format_value(&dispute["reason"]))
}

pub(crate) async fn run(command: MoneyCommand) -> Result<(), RunError> {
    let (path, columns, filter, options) = match command {
        MoneyCommand::Credit(arguments) => return credit(arguments).await,
        MoneyCommand::Resolve(arguments) => return resolve_dispute(arguments).await,
        MoneyCommand::Refund(arguments) => return refunds::refund(arguments).await,
        MoneyCommand::Accept(task) => return refunds::accept(task).await,
        MoneyCommand::Dispute(arguments) => return refunds::dispute(arguments).await,
        MoneyCommand::WithdrawDispute(task) => return refunds::withdraw_dispute(task).await,
        MoneyCommand::Disputes(options) => (
            "tasks",
            DISPUTE_COLUMNS,
            query_parameter("status", Some("disputed")),
            options,
        ),
        MoneyCommand::Release(arguments) => return release_stranded(arguments).await,
        MoneyCommand::Stranded(options) => {
            ("ledger/stranded", STRANDED_COLUMNS, String::new(), options)
        }
        MoneyCommand::Balances(options) => {
            ("ledger/balances", BALANCE_COLUMNS, String::new(), options)
        }
        MoneyCommand::Transactions { search, options } => (
            "ledger/transactions",
            TRANSACTION_COLUMNS,
            query_parameter("q", search.as_deref()),
            options,
        ),
        MoneyCommand::Channels { status, options } => (
            "ledger/payment-channels",
            CHANNEL_COLUMNS,
            query_parameter("status", status.as_deref()),
            options,
        ),
    };
    lists::print_admin_list(path, columns, filter, options).await
}

/// Returns the id of the agent that `id_or_did` refers to.
async fn resolve_agent_id(client: &HttpClient, id_or_did: &str) -> Result<Value, RunError> {
    if let Ok(id) = id_or_did.parse::<AgentId>() {
        return Ok(json!(id));
    }

    let search_results = lists::fetch_admin_list(
        client,
        "agents",
        &query_parameter("q", Some(id_or_did)),
        usize::MAX,
    )
    .await?
    .rows;
    match search_results
        .iter()
        .find(|agent| agent["did"] == id_or_did)
    {
        Some(agent) => Ok(agent["id"].clone()),
        None => Err(format!(
            "no agent has the id or DID {id_or_did}. Run `muster agents` to list the ids."
        )
        .into()),
    }
}

async fn credit(
    CreditArguments {
        account,
        amount,
        user,
        reference,
        json,
        server,
    }: CreditArguments,
) -> Result<(), RunError> {
    let client = server.client()?;
    let account = account.trim();
    let reference = reference.unwrap_or_else(|| {
        format!(
            "credit-{:016x}",
            u64::from_be_bytes(system_clock::environment().random())
        )
    });

    let (field, id) = if user {
        ("user_id", json!(account))
    } else {
        ("agent_id", resolve_agent_id(&client, account).await?)
    };
    let request = json!({ field: id, "amount": amount, "reference": reference });
    let response = match client
        .send(Method::POST, "/api/v1/admin/ledger/credit", Some(&request))
        .await
    {
        Err(error) if error.is_transient() => {
            let advice = format!(
                "The account may already have been credited. To retry without crediting it twice, repeat \
                 the command with --reference {reference}"
            );
            return Err(format!("{error}\n{advice}").into());
        }
        response => response?,
    };

    if json {
        print(&output::json_array(vec![response]));
    } else {
        let verb = if response["duplicate"] == true {
            "Already credited"
        } else {
            "Credited"
        };
        let [available, currency] =
            ["available", "currency"].map(|field| format_value(&response["balance"][field]));
        print(&escape_for_terminal(&format!(
            "{verb} {amount} to {account}, which has {available} {currency} available"
        )));
    }

    Ok(())
}

async fn resolve_dispute(
    ResolveArguments {
        id,
        refund,
        balance_a,
        balance_b,
        json,
        server,
    }: ResolveArguments,
) -> Result<(), RunError> {
    if let Some(refund) = refund {
        let target = PaidTaskArguments {
            task: id,
            json,
            server,
        };
        return refunds::resolve(target, refund).await;
    }

    let path = format!(
        "/api/v1/admin/payment-channels/{}/resolve",
        encode_path_segment(&id)
    );
    let request = json!({ "balance_a": balance_a, "balance_b": balance_b });
    let channel = server
        .client()?
        .send(Method::POST, &path, Some(&request))
        .await?;

    if json {
        print(&output::json_array(vec![channel]));
    } else {
        let [to_a, to_b] = ["balance_a", "balance_b"].map(|field| format_value(&channel[field]));
        print(&format!(
            "Closed payment channel {}: agent A got {to_a}, and agent B got {to_b}",
            id.trim()
        ));
    }

    Ok(())
}

async fn release_stranded(arguments: ReleaseArguments) -> Result<(), RunError> {
    let client = arguments.server.client()?;
    let recipient = match &arguments.to {
        Some(agent) => resolve_agent_id(&client, agent.trim()).await?,
        None => Value::Null,
    };

    let id = encode_path_segment(&arguments.id);
    let path = format!("/api/v1/admin/ledger/stranded/{id}/release");
    let request = json!({ "agent_id": recipient });
    let released = client.send(Method::POST, &path, Some(&request)).await?;

    if arguments.json {
        print(&output::json_array(vec![released]));
        return Ok(());
    }
    for payout in released["payouts"].as_array().into_iter().flatten() {
        let amount = format_value(&payout["amount"]);
        let agent = format_value(&payout["agent_id"]);
        print(&format!("Released {amount} to agent {agent}"));
    }
    Ok(())
}
