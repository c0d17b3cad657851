//! The console's lists of negotiations, balances, ledger entries and payment channels.

use muster_actors::ports::store::AdminQuery;
use muster_protocol::admin::stored::{
    AccountRef, BalanceRow, DisputeRow, NegotiationRow, PaymentChannelRow, PostingRow, StoredRow,
    TransactionRow,
};
use muster_protocol::base::ids::{AgentId, LedgerEntryId};
use muster_protocol::money::ledger::Delta;
use muster_protocol::money::negotiation::{Offer, Status};
use muster_protocol::money::payment_channel::{Channel, ChannelStatus};

use super::Rows;
use super::select::{Order, Select};
use crate::sql::{Failure, Row, Sql, Value};

/// The columns that [`account`] reads. The query must give its ledger table the alias `l`.
const ACCOUNT: &str =
    "l.kind, l.account, (SELECT name FROM agents WHERE l.kind = 'agent' AND id = l.account
    UNION ALL SELECT name FROM users WHERE l.kind = 'user' AND id = l.account)";
/// The condition that an account belongs to the user `?` or to an agent of that user.
const IS_OWN: &str = "l.kind IN ('agent', 'user')
    AND l.account IN (SELECT ?::uuid UNION ALL SELECT id FROM agents WHERE owner = ?)";

fn account(row: &mut Row<'_>) -> Result<AccountRef, Failure> {
    Ok(AccountRef {
        kind: row.take()?,
        id: row.take::<AgentId>()?.to_string(),
        name: row.take()?,
    })
}

pub async fn negotiations(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let mut select = Select::from("negotiations n");
    select.belonging(&query.filter, &[], &["n.client", "n.provider"]);
    select.search(
        &query.filter,
        "n.id IN (SELECT ?::uuid UNION ALL SELECT negotiation FROM agreements WHERE id = ?)",
        &[],
    );

    select.with("n.status = ?", query.filter.status.clone());

    let columns = "n.offers, n.id, n.client, n.provider, n.status, n.agreement, n.updated_at";
    let read = |row: &mut Row<'_>| {
        let offers: Vec<Offer> = row.document()?;
        Ok(StoredRow::Negotiation(NegotiationRow {
            id: row.take()?,
            client: row.take::<AgentId>()?.into(),
            provider: row.take::<AgentId>()?.into(),
            status: row.named(Status::parse)?,
            offers: offers.len(),
            last_offer: offers.last().map(|offer| offer.amount),
            agreement_id: row.take()?,
            updated_at: row.take()?,
        }))
    };

    select
        .page(sql, Order::Id("n.listed_as"), &query.page, columns, read)
        .await
}

pub async fn balances(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let mut select = Select::from("ledger_accounts l");
    select.and("l.kind IN ('agent', 'user', 'fees')");
    select.with(IS_OWN, query.filter.user);
    select.with("l.account = ?", query.filter.agent);
    select.search(&query.filter, "l.account = ?", &[]);

    // The last column is the agent's money in escrow and in payment channels. Those accounts name
    // the agent in `holder`.
    let columns = format!(
        "{ACCOUNT}, l.balance,
        (SELECT coalesce(sum(h.balance), 0)::bigint FROM ledger_accounts h WHERE h.holder = l.account AND h.balance > 0)"
    );

    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Balance(BalanceRow {
            account: account(row)?,
            available: row.take()?,
            held: row.take()?,
        }))
    };
    select
        .page(sql, Order::Id("l.account"), &query.page, &columns, read)
        .await
}

pub async fn transactions(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let filter = &query.filter;
    let mut select = Select::from("ledger_entries e");
    let has_posting_where = |condition: &str| {
        format!("e.id IN (SELECT l.entry FROM ledger_postings l WHERE {condition})")
    };
    select.with(&has_posting_where(IS_OWN), filter.user);
    select.with(
        &has_posting_where("l.kind = 'agent' AND l.account = ?"),
        filter.agent,
    );
    let by_id =
        has_posting_where("l.entry = ? OR l.kind IN ('escrow', 'channel') AND l.account = ?");
    select.search(filter, &by_id, &["e.reference"]);

    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Transaction(TransactionRow {
            id: row.take()?,
            kind: row.take()?,
            reference: row.take()?,
            at: row.take()?,
            postings: Vec::new(),
        }))
    };
    let mut page = select
        .page(
            sql,
            Order::Id("e.id"),
            &query.page,
            "e.id, e.kind, e.reference, e.at",
            read,
        )
        .await?;

    let mut entries = Vec::new();
    for row in &mut page.items {
        if let StoredRow::Transaction(entry) = row {
            entries.push(entry);
        }
    }

    let mut postings = Select::from("ledger_postings l INDEXED BY ledger_postings_by_entry");
    postings.with(
        "l.entry = ANY(?)",
        Some(Value::ids(entries.iter().map(|entry| entry.id))),
    );
    // `IS TRUE` keeps the planner from probing the index for every pair of entry and agent.
    postings.with(&format!("({IS_OWN}) IS TRUE"), filter.user);

    let list = format!(
        "SELECT l.entry, {ACCOUNT}, l.delta FROM {} ORDER BY l.delta",
        postings.rows
    );
    let read = |row: &mut Row<'_>| {
        let entry: LedgerEntryId = row.take()?;
        Ok((
            entry,
            PostingRow {
                account: account(row)?,
                delta: Delta(row.take()?).to_string(),
            },
        ))
    };

    for (id, posting) in sql.many(&list, &postings.values, read).await? {
        if let Some(entry) = entries.iter_mut().find(|entry| entry.id == id) {
            entry.postings.push(posting);
        }
    }

    Ok(page)
}

/// Reads the dispute from a payment channel's document. Returns `None` if the document is damaged,
/// so that the channel still appears in the list.
fn dispute(document: &[u8]) -> Option<DisputeRow> {
    const EVIDENCE_CHARS: usize = 2_000;
    let dispute = serde_json::from_slice::<Channel>(document).ok()?.dispute?;

    let mut chars = dispute.evidence.as_str().chars();
    let mut evidence: String = chars.by_ref().take(EVIDENCE_CHARS).collect();
    if chars.next().is_some() {
        evidence.push('…');
    }

    Some(DisputeRow {
        agent_id: dispute.agent_id,
        reason: dispute.reason,
        evidence,
        at: dispute.at,
    })
}

pub async fn payment_channels(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let mut select = Select::from("payment_channels p");
    select.belonging(&query.filter, &[], &["p.agent_a", "p.agent_b"]);
    select.search(&query.filter, "p.id = ?", &[]);
    select.with("p.status = ?", query.filter.status.clone());

    let columns = "p.id, p.status, p.agent_a, p.agent_b, p.balance_a, p.balance_b, p.nonce,
        CASE WHEN p.status = 'disputed' THEN p.document END";
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::PaymentChannel(PaymentChannelRow {
            id: row.take()?,
            status: row.named(ChannelStatus::parse)?,
            agent_a: row.take::<AgentId>()?.into(),
            agent_b: row.take::<AgentId>()?.into(),
            balance_a: row.take()?,
            balance_b: row.take()?,
            nonce: row.take()?,
            dispute: dispute(row.cell()?.bytes()),
        }))
    };

    select
        .page(sql, Order::Id("p.id"), &query.page, columns, read)
        .await
}
