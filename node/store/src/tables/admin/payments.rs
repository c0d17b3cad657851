//! The console's list of payments, which are the ledger entries that move money between two agents.
//!
//! An entry has a *posting* for each account that it changes. A posting's *party* is the agent whose
//! money the account holds, be it in the agent's own account, in escrow or in a payment channel. A
//! *reversal* takes a payment back for a refund, so its payer gains money and its payee loses some.

use muster_actors::ports::store::{AdminQuery, ResultPage};
use muster_protocol::admin::ListFilter;
use muster_protocol::admin::stored::{PaymentRow, StoredRow, TransactionRow};
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::ledger::{LedgerEntry, LedgerEntryKind};

use super::AdminPageResult;
use super::select::{AdminSelect, SortColumn};
use crate::sql::{Row, Sql, SqlFailure, Value};
use crate::tables::money::ledger::{read_entry, read_posting};
use crate::tables::tasks::selection::first_id_at;

const POSTINGS: &str = "ledger_postings p INDEXED BY ledger_postings_by_entry";
/// The agent whose money the account of the posting `p` holds, unless it is the agent's own account.
const HOLDER: &str = "(SELECT a.holder FROM ledger_accounts a
    WHERE a.kind = p.kind AND a.account = p.account AND a.side = p.side)";

/// Returns the condition that the entry `e` has a kind that can move money between agents.
fn has_payment_kind() -> String {
    let mut names = Vec::new();
    for kind in LedgerEntryKind::ALL {
        if kind.may_be_payment() || *kind == LedgerEntryKind::Reversal {
            names.push(format!("'{}'", kind.as_str()));
        }
    }
    format!("e.kind IN ({})", names.join(", "))
}

/// Reads the entries that may be payments or reversals, newest first. The condition can refer to
/// the entry as `e`, and to its postings as `p`.
pub async fn read_entries(
    sql: &Sql<'_>,
    condition: &str,
    values: &[Value<'_>],
) -> Result<Vec<LedgerEntry>, SqlFailure> {
    let query = format!(
        "SELECT e.id, e.kind, e.operation, e.reference, e.at, p.kind, p.account, p.side,
            CASE WHEN p.kind IN ('escrow', 'channel') THEN {HOLDER} END, p.delta
        FROM ledger_entries e CROSS JOIN {POSTINGS} WHERE p.entry = e.id AND {} AND {condition} ORDER BY e.id DESC",
        has_payment_kind()
    );
    let read = |row: &mut Row<'_>| Ok((read_entry(row)?, read_posting(row)?));

    let mut entries: Vec<LedgerEntry> = Vec::new();
    for (mut entry, posting) in sql.many(&query, values, read).await? {
        match entries.last_mut() {
            Some(previous) if previous.id == entry.id => previous.postings.push(posting),
            _ => {
                entry.postings.push(posting);
                entries.push(entry);
            }
        }
    }
    Ok(entries)
}

/// The part that an agent must have in a payment.
#[derive(Clone, Copy)]
enum PaymentRole {
    Payer,
    Payee,
    Either,
}

/// Returns the condition that an agent has this role in the entry `e`. `is_agent` is the rest of a
/// comparison that selects the agent, such as `= ?1`.
fn has_party(role: PaymentRole, is_agent: &str) -> String {
    let party = format!("CASE WHEN p.kind = 'agent' THEN p.account ELSE {HOLDER} END");
    let comparison = match role {
        PaymentRole::Payer => "<",
        PaymentRole::Payee => ">",
        PaymentRole::Either => "<>",
    };
    format!(
        "EXISTS (SELECT 1 FROM (SELECT {party} AS party, p.delta FROM {POSTINGS} WHERE p.entry = e.id) AS changes
        WHERE party {is_agent} GROUP BY party
        HAVING sum(delta) * (CASE WHEN e.kind = 'reversal' THEN -1 ELSE 1 END) {comparison} 0)"
    )
}

/// Returns a query for the ids of all entries in a range that may involve an agent's money.
///
/// Many payments have no posting to the account of one of their agents. The query therefore also
/// looks at the agent's payment channels, and at the accounts into which the agent has put money or
/// from which it was paid. Those include the channels that were deleted with their other agent.
fn candidate_entries(is_agent: &str, oldest: &str, end: &str) -> String {
    let is_own_posting = format!("own.kind = 'agent' AND own.account {is_agent} AND own.side = 0");
    let is_in_range = format!("entry >= {oldest} AND entry < {end}");
    format!(
        "SELECT entry FROM ledger_postings own WHERE {is_own_posting} AND {is_in_range}
        UNION ALL SELECT entry FROM ledger_postings WHERE kind = 'channel' AND side IN (1, 2) AND {is_in_range}
            AND account = ANY(ARRAY(SELECT id FROM payment_channels WHERE agent_a {is_agent}
                UNION ALL SELECT id FROM payment_channels WHERE agent_b {is_agent}))
        UNION ALL SELECT later.entry FROM ledger_postings own CROSS JOIN {POSTINGS} CROSS JOIN ledger_postings later
            WHERE {is_own_posting} AND (own.delta < 0 OR own.entry >= {oldest})
            AND p.entry = own.entry AND p.kind IN ('escrow', 'channel')
            AND later.kind = p.kind AND later.account = p.account AND later.side = p.side
            AND later.entry >= {oldest} AND later.entry < {end}"
    )
}

fn matching_payments(filter: &ListFilter) -> AdminSelect {
    let mut select = AdminSelect::from("ledger_entries e");
    let times = &filter.selection;
    let created_before = times
        .created_before
        .unwrap_or(Timestamp::from_unix_ms(i64::MAX));
    let oldest = select.bind("?", first_id_at(times.created_after.unwrap_or_default()));
    let end = select.bind("?", first_id_at(created_before));
    select.and(&format!("e.id >= {oldest} AND e.id < {end}"));
    select.and(&has_payment_kind());
    select.and(&has_party(PaymentRole::Payee, "IS NOT NULL"));

    let mut parties = Vec::new();
    for (role, agent) in [
        (PaymentRole::Payee, filter.to_agent),
        (PaymentRole::Payer, filter.from_agent),
        (PaymentRole::Either, filter.agent),
    ] {
        if let Some(agent) = agent {
            parties.push((role, select.bind("= ?", agent)));
        }
    }
    if let Some(user) = filter.user {
        let is_users_agent = select.bind("IN (SELECT id FROM agents WHERE owner = ?)", user);
        parties.push((PaymentRole::Either, is_users_agent));
    }

    for (role, is_agent) in &parties {
        select.and(&has_party(*role, is_agent));
    }
    // The first party is the one whose entries are the cheapest to find.
    if let Some((_, is_agent)) = parties.first() {
        let candidates = candidate_entries(is_agent, &oldest, &end);
        select.and(&format!("e.id = ANY(ARRAY({candidates}))"));
    }

    let by_id = "e.id IN (SELECT ?::uuid UNION ALL
        SELECT entry FROM ledger_postings WHERE kind IN ('escrow', 'channel') AND account = ?)";
    select.search(filter, by_id, &[]);
    select
}

pub async fn payments(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Transaction(TransactionRow {
            id: row.take()?,
            kind: row.take()?,
            reference: None,
            at: row.take()?,
            postings: Vec::new(),
        }))
    };
    let order = SortColumn::Id("e.id");
    let page = matching_payments(&query.filter)
        .page(sql, order, &query.page, "e.id, e.kind, e.at", read)
        .await?;

    let mut ids = Vec::new();
    for row in &page.items {
        if let StoredRow::Transaction(entry) = row {
            ids.push(entry.id);
        }
    }

    let entries = read_entries(sql, "e.id = ANY(?1)", &[Value::ids(ids)]).await?;
    let rows = entries.into_iter().filter_map(PaymentRow::for_ledger_entry);
    Ok(ResultPage {
        items: rows.map(StoredRow::Payment).collect(),
        ..page
    })
}
