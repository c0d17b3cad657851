//! `muster money`: credits accounts, lists balances, transactions and payment channels, and
//! resolves disputes.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use http::Method;
use muster_agents::http_client::HttpClient;
use muster_platform::system_clock;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;
use serde_json::{Value, json};

use crate::cli::admin::lists;
use crate::cli::admin::lists::{AgentOptions, agent_name, parameter};
use crate::cli::common::output;
use crate::cli::common::output::Format::{Age, Text, With};
use crate::cli::common::output::{Column, printable, text};
use crate::cli::{RunError, Server, print, segment};

#[derive(Subcommand)]
pub(crate) enum MoneyCommand {
    /// Add money to the account of an agent or a user. Requires the operator token.
    Credit(Credit),
    /// List each account's available balance and the amount in escrow.
    Balances(AgentOptions),
    /// List the ledger's entries.
    Transactions {
        /// Search by a reference, or by the id of a task or a payment channel.
        search: Option<String>,
        #[command(flatten)]
        options: AgentOptions,
    },
    /// List payment channels and their disputes.
    Channels {
        /// Filter by status: pending, open, disputed, closed, expired or cancelled.
        #[arg(long)]
        status: Option<String>,
        #[command(flatten)]
        options: AgentOptions,
    },
    /// Pay out a disputed payment channel. By default, the payout uses the last balances that both agents signed.
    /// Requires the operator token.
    Resolve(Resolve),
}

#[derive(Args)]
pub(crate) struct Credit {
    /// The id or DID of the agent.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    account: String,
    /// A decimal amount, such as 2.50.
    #[arg(value_parser = crate::cli::common::input::amount)]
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
    server: Server,
}

#[derive(Args)]
pub(crate) struct Resolve {
    /// The id of the payment channel.
    id: String,
    /// The amount to pay to agent A, which opened the channel. Agent B receives the rest.
    #[arg(long, value_name = "AMOUNT", value_parser = crate::cli::common::input::amount)]
    balance_a: Option<Amount>,
    /// The amount to pay to agent B. Agent A receives the rest.
    #[arg(long, value_name = "AMOUNT", value_parser = crate::cli::common::input::amount)]
    balance_b: Option<Amount>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: Server,
}

const BALANCES: &[Column] = &[
    ("ID", "/account/id", Text),
    ("NAME", "/account/name", Text),
    ("AVAILABLE", "/available", Text),
    ("HELD", "/held", Text),
    ("KIND", "/account/kind", Text),
];

const TRANSACTIONS: &[Column] = &[
    ("ID", "/id", Text),
    ("KIND", "/kind", Text),
    ("AGE", "/at", Age),
    ("REFERENCE", "/reference", Text),
    ("POSTINGS", "/postings", With(postings)),
];

const CHANNELS: &[Column] = &[
    ("ID", "/id", Text),
    ("STATUS", "/status", Text),
    ("AGENT A", "/agent_a", With(agent_name)),
    ("BALANCE A", "/balance_a", Text),
    ("AGENT B", "/agent_b", With(agent_name)),
    ("BALANCE B", "/balance_b", Text),
    ("DISPUTE", "", With(dispute)),
];

/// Formats the postings of a ledger entry. A posting is the change to one account's balance.
fn postings(postings: &Value) -> String {
    let descriptions = postings.as_array().into_iter().flatten().map(|posting| {
        let account = &posting["account"];
        let name_field = if account["name"].is_null() {
            "kind"
        } else {
            "name"
        };
        format!("{} {}", text(&posting["delta"]), text(&account[name_field]))
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

fn dispute(channel: &Value) -> String {
    let dispute = &channel["dispute"];
    if dispute.is_null() {
        return text(dispute);
    }

    let side = if dispute["agent_id"] == channel["agent_a"]["id"] {
        "A"
    } else {
        "B"
    };
    format!("{side}: {}", text(&dispute["reason"]))
}

pub(crate) async fn run(command: MoneyCommand) -> Result<(), RunError> {
    let (path, columns, filter, options) = match command {
        MoneyCommand::Credit(arguments) => return credit(arguments).await,
        MoneyCommand::Resolve(arguments) => return resolve(arguments).await,
        MoneyCommand::Balances(options) => ("ledger/balances", BALANCES, String::new(), options),
        MoneyCommand::Transactions { search, options } => (
            "ledger/transactions",
            TRANSACTIONS,
            parameter("q", search.as_deref()),
            options,
        ),
        MoneyCommand::Channels { status, options } => (
            "ledger/payment-channels",
            CHANNELS,
            parameter("status", status.as_deref()),
            options,
        ),
    };
    lists::show(path, columns, filter, options).await
}

/// Returns the id of the agent that `id_or_did` refers to.
async fn agent_id(client: &HttpClient, id_or_did: &str) -> Result<Value, RunError> {
    if let Ok(id) = id_or_did.parse::<AgentId>() {
        return Ok(json!(id));
    }

    let search_results = lists::fetch(
        client,
        "agents",
        &parameter("q", Some(id_or_did)),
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
    Credit {
        account,
        amount,
        user,
        reference,
        json,
        server,
    }: Credit,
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
        ("agent_id", agent_id(&client, account).await?)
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
            ["available", "currency"].map(|field| text(&response["balance"][field]));
        print(&printable(&format!(
            "{verb} {amount} to {account}, which has {available} {currency} available"
        )));
    }

    Ok(())
}

async fn resolve(
    Resolve {
        id,
        balance_a,
        balance_b,
        json,
        server,
    }: Resolve,
) -> Result<(), RunError> {
    let path = format!("/api/v1/admin/payment-channels/{}/resolve", segment(&id));
    let request = json!({ "balance_a": balance_a, "balance_b": balance_b });
    let channel = server
        .client()?
        .send(Method::POST, &path, Some(&request))
        .await?;

    if json {
        print(&output::json_array(vec![channel]));
    } else {
        let [to_a, to_b] = ["balance_a", "balance_b"].map(|field| text(&channel[field]));
        print(&format!(
            "Closed payment channel {}: agent A got {to_a}, and agent B got {to_b}",
            id.trim()
        ));
    }

    Ok(())
}
