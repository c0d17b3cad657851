//! The console's lists of negotiations, balances, ledger entries and payment channels.

use muster_protocol::admin::stored::{
    AccountRef, BalanceRow, DisputeRow, NegotiationRow, PaymentChannelRow, PostingRow, StoredRow,
    StrandedMoneyRow, TransactionRow,
};
use muster_protocol::base::ids::{AgentId, LedgerEntryId};
use muster_protocol::money::ledger::Delta;
use muster_protocol::money::negotiation::agreement::AgreementDocument;
use muster_protocol::money::negotiation::{NegotiationOffer, NegotiationStatus};
use muster_protocol::money::payment_channel::{ChannelStatus, PaymentChannelRecord};

use super::AdminPageResult;
use super::select::{AdminSelect, SortColumn};
use crate::sql::{Row, Sql, SqlFailure, Value};
use crate::tables::money::stranded::{ACCOUNTS_WITH_MONEY, IS_STRANDED};
use crate::types::AdminQuery;

/// The columns that [`read_account_ref`] reads. The query must give its ledger table the alias `l`.
const ACCOUNT_COLUMNS: &str =
    "l.kind, l.account, (SELECT name FROM agents WHERE l.kind = 'agent' AND id = l.account
    UNION ALL SELECT name FROM users WHERE l.kind = 'user' AND id = l.account)";
/// The condition that an account belongs to the user `?` or to an agent of that user.
const IS_USERS_ACCOUNT: &str = "l.kind IN ('agent', 'user')
    AND l.account IN (SELECT ?::uuid UNION ALL SELECT id FROM agents WHERE owner = ?)";

fn read_account_ref(row: &mut Row<'_>) -> Result<AccountRef, SqlFailure> {
    Ok(AccountRef {
        kind: row.take()?,
        id: row.take::<AgentId>()?.to_string(),
        name: row.take()?,
    })
}

pub async fn negotiations(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("negotiations n");
    select.restrict_to_owners(&query.filter, &[], &["n.client", "n.provider"]);
    select.search(
        &query.filter,
        "n.id IN (SELECT ?::uuid UNION ALL SELECT negotiation FROM agreements WHERE id = ?)",
        &[],
    );

    select.and_if_some("n.status = ?", query.filter.status.clone());

    let columns = "n.offers, (SELECT document FROM agreements WHERE id = n.agreement),
        n.id, n.client, n.provider, n.status, n.agreement, n.updated_at";
    let read = |row: &mut Row<'_>| {
        let offers: Vec<NegotiationOffer> = row.document()?;
        let agreement = serde_json::from_slice::<AgreementDocument>(row.cell()?.bytes()).ok();
        Ok(StoredRow::Negotiation(NegotiationRow {
            id: row.take()?,
            client: row.take::<AgentId>()?.into(),
            provider: row.take::<AgentId>()?.into(),
            status: row.parse_name(NegotiationStatus::parse)?,
            offers: offers.len(),
            last_offer: offers.last().map(|offer| offer.amount),
            agreed_price: agreement.map(|agreement| agreement.amount),
            agreement_id: row.take()?,
            updated_at: row.take()?,
        }))
    };

    select
        .page(
            sql,
            SortColumn::Id("n.listed_as"),
            &query.page,
            columns,
            read,
        )
        .await
}

pub async fn balances(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("ledger_accounts l");
    select.and("l.kind IN ('agent', 'user', 'fees')");
    select.and_if_some(IS_USERS_ACCOUNT, query.filter.user);
    select.and_if_some("l.account = ?", query.filter.agent);
    select.search(&query.filter, "l.account = ?", &[]);

    // The last column is the agent's money in escrow and in payment channels. That money is in
    // separate ledger accounts, whose column `holder` has the agent's id.
    let columns = format!(
        "{ACCOUNT_COLUMNS}, l.balance,
        (SELECT coalesce(sum(h.balance), 0)::bigint FROM ledger_accounts h WHERE h.holder = l.account AND h.balance > 0)"
    );

    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Balance(BalanceRow {
            account: read_account_ref(row)?,
            available: row.take()?,
            held: row.take()?,
        }))
    };
    select
        .page(
            sql,
            SortColumn::Id("l.account"),
            &query.page,
            &columns,
            read,
        )
        .await
}

pub async fn stranded_money(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    // A payment channel has an account for each of its two agents, but is listed only once.
    let sides =
        "ledger_accounts s WHERE s.kind = l.kind AND s.account = l.account AND s.balance > 0";
    let mut select = AdminSelect::from(ACCOUNTS_WITH_MONEY);
    select.and(IS_STRANDED);
    select.and(&format!("l.side = (SELECT min(s.side) FROM {sides})"));
    select.restrict_to_owners(&query.filter, &[], &["l.holder"]);
    select.search(&query.filter, "l.account = ?", &[]);

    let columns = format!(
        "l.account, l.kind, (SELECT sum(s.balance)::bigint FROM {sides}), CASE WHEN l.kind = 'escrow' THEN l.holder END"
    );
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::StrandedMoney(StrandedMoneyRow {
            id: row.take::<AgentId>()?.to_string(),
            kind: row.take()?,
            amount: row.take()?,
            payer: row.take::<Option<AgentId>>()?.map(Into::into),
        }))
    };
    let order = SortColumn::Id("l.account");
    select.page(sql, order, &query.page, &columns, read).await
}

pub async fn transactions(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let filter = &query.filter;
    let mut select = AdminSelect::from("ledger_entries e");
    let has_posting_where = |condition: &str| {
        format!("e.id IN (SELECT l.entry FROM ledger_postings l WHERE {condition})")
    };
    select.and_if_some(&has_posting_where(IS_USERS_ACCOUNT), filter.user);
    select.and_if_some(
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
            SortColumn::Id("e.id"),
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

    let mut postings = AdminSelect::from("ledger_postings l INDEXED BY ledger_postings_by_entry");
    postings.and_if_some(
        "l.entry = ANY(?)",
        Some(Value::ids(entries.iter().map(|entry| entry.id))),
    );
    // `IS TRUE` does not change the result, only the query plan. Without it, the database would do
    // an index lookup for every combination of ledger entry and agent.
    postings.and_if_some(&format!("({IS_USERS_ACCOUNT}) IS TRUE"), filter.user);

    let list = format!(
        "SELECT l.entry, {ACCOUNT_COLUMNS}, l.delta FROM {} ORDER BY l.delta",
        postings.from_clause
    );
    let read = |row: &mut Row<'_>| {
        let entry: LedgerEntryId = row.take()?;
        Ok((
            entry,
            PostingRow {
                account: read_account_ref(row)?,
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
fn parse_dispute(document: &[u8]) -> Option<DisputeRow> {
    const EVIDENCE_CHARS: usize = 2_000;
    let dispute = serde_json::from_slice::<PaymentChannelRecord>(document)
        .ok()?
        .dispute?;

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

pub async fn payment_channels(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("payment_channels p");
    select.restrict_to_owners(&query.filter, &[], &["p.agent_a", "p.agent_b"]);
    select.search(&query.filter, "p.id = ?", &[]);
    select.and_if_some("p.status = ?", query.filter.status.clone());

    let columns = "p.id, p.status, p.agent_a, p.agent_b, p.balance_a, p.balance_b, p.nonce,
        CASE WHEN p.status = 'disputed' THEN p.document END";
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::PaymentChannel(PaymentChannelRow {
            id: row.take()?,
            status: row.parse_name(ChannelStatus::parse)?,
            agent_a: row.take::<AgentId>()?.into(),
            agent_b: row.take::<AgentId>()?.into(),
            balance_a: row.take()?,
            balance_b: row.take()?,
            nonce: row.take()?,
            dispute: parse_dispute(row.cell()?.bytes()),
        }))
    };

    select
        .page(sql, SortColumn::Id("p.id"), &query.page, columns, read)
        .await
}
