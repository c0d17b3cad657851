//! The console's list of payments, which are the ledger entries that move money between two agents.
//!
//! A posting's *party* is the agent whose money the account holds, be it in the agent's own
//! account, in escrow or in a payment channel. A *reversal* takes a payment back for a refund, so
//! its payer gains money and its payee loses some.

use muster_protocol::admin::ListFilter;
use muster_protocol::admin::stored::{PaymentRow, StoredRow, TransactionRow};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::money::ledger::{LedgerEntry, LedgerEntryKind};

use super::AdminPageResult;
use super::select::{AdminSelect, SortColumn};
use crate::sql::pages::id_upper_bound;
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};
use crate::tables::erasure::former_owners;
use crate::tables::money::ledger::{read_entry, read_posting};
use crate::tables::tasks::selection::first_id_bytes_at;
use crate::types::{AdminQuery, ResultPage};

/// The entries of a party with at most this many postings are found through its accounts.
const SHORT_HISTORY_POSTINGS: u32 = 2_000;
/// How many entries are examined for one page if no party has a short history.
const WINDOW_ENTRIES: u32 = 10_000;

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
/// the entry as `e`.
pub async fn read_entries(
    sql: &Sql<'_>,
    condition: &str,
    values: &[Value<'_>],
) -> Result<Vec<LedgerEntry>, SqlFailure> {
    // PostgreSQL cannot estimate how many entries a range of ids has. If it may choose the join, it
    // can compare every entry with every posting. `OFFSET 0` makes it look up each entry's postings.
    let postings = match sql.dialect() {
        Dialect::Sqlite => POSTINGS,
        Dialect::Postgres => {
            "LATERAL (SELECT * FROM ledger_postings WHERE entry = e.id OFFSET 0) p"
        }
    };
    let query = format!(
        "SELECT e.id, e.kind, e.operation, e.reference, e.at, p.kind, p.account, p.side,
            CASE WHEN p.kind IN ('escrow', 'channel') THEN {HOLDER} END, p.delta
        FROM ledger_entries e CROSS JOIN {postings} WHERE p.entry = e.id AND {} AND {condition} ORDER BY e.id DESC",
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

/// An agent that a filter names, or any agent of the filter's user.
enum PaymentParty {
    Agent(AgentId),
    AgentsOf { user: UserId, erased: Vec<AgentId> },
}

impl PaymentParty {
    /// Returns the rest of a comparison that selects the party's agents.
    fn bind(&self, dialect: Dialect, select: &mut AdminSelect) -> String {
        let (user, erased) = match self {
            Self::Agent(agent) => return select.bind("= ?", *agent),
            Self::AgentsOf { user, erased } => (*user, erased),
        };

        let existing_agents = select.bind("SELECT id FROM agents WHERE owner = ?", user);
        if erased.is_empty() {
            return format!("IN ({existing_agents})");
        }

        let listed_agents = match dialect {
            Dialect::Sqlite => "SELECT value FROM rarray(?)",
            Dialect::Postgres => "SELECT unnest(?::uuid[])",
        };
        let erased_agents = select.bind(listed_agents, Value::ids(erased.iter().copied()));
        format!("IN ({existing_agents} UNION ALL {erased_agents})")
    }
}

type PaymentParties = Vec<(PaymentRole, PaymentParty)>;

async fn parties_of(sql: &Sql<'_>, filter: &ListFilter) -> Result<PaymentParties, SqlFailure> {
    let mut parties = Vec::new();
    for (role, agent) in [
        (PaymentRole::Payee, filter.to_agent),
        (PaymentRole::Payer, filter.from_agent),
        (PaymentRole::Either, filter.agent),
    ] {
        if let Some(agent) = agent {
            parties.push((role, PaymentParty::Agent(agent)));
        }
    }

    if let Some(user) = filter.user {
        let erased = former_owners::erased_agents(sql, user).await?;
        parties.push((PaymentRole::Either, PaymentParty::AgentsOf { user, erased }));
    }
    Ok(parties)
}

fn own_postings(is_agent: &str) -> String {
    format!("own.kind = 'agent' AND own.account {is_agent} AND own.side = 0")
}

fn channel_postings(is_agent: &str) -> String {
    format!(
        "kind = 'channel' AND side IN (1, 2) AND account = ANY(ARRAY(
            SELECT id FROM payment_channels WHERE agent_a {is_agent}
            UNION ALL SELECT id FROM payment_channels WHERE agent_b {is_agent}))"
    )
}

async fn has_short_history(sql: &Sql<'_>, party: &PaymentParty) -> Result<bool, SqlFailure> {
    let mut select = AdminSelect::from("ledger_postings");
    let is_agent = party.bind(sql.dialect(), &mut select);
    let query = format!(
        "SELECT 1 FROM ledger_postings own WHERE {} UNION ALL SELECT 1 FROM ledger_postings WHERE {}
        LIMIT 1 OFFSET {SHORT_HISTORY_POSTINGS}",
        own_postings(&is_agent),
        channel_postings(&is_agent)
    );
    Ok(!sql.exists(&query, &select.values).await?)
}

/// Returns a query for the ids of all entries that may involve an agent's money.
///
/// Many payments have no posting to the account of one of their agents. The query therefore also
/// looks at the agent's payment channels, and at the accounts into which the agent has put money or
/// from which it was paid. Those include the channels that were deleted with their other agent.
fn candidate_entries(is_agent: &str) -> String {
    let is_own_posting = own_postings(is_agent);
    format!(
        "SELECT entry FROM ledger_postings own WHERE {is_own_posting}
        UNION ALL SELECT entry FROM ledger_postings WHERE {}
        UNION ALL SELECT later.entry FROM ledger_postings own CROSS JOIN {POSTINGS} CROSS JOIN ledger_postings later
            WHERE {is_own_posting} AND p.entry = own.entry AND p.kind IN ('escrow', 'channel')
            AND later.kind = p.kind AND later.account = p.account AND later.side = p.side",
        channel_postings(is_agent)
    )
}

/// The part of the ledger in which one page of payments is looked for.
struct EntrySearch<'a> {
    /// The lowest id, inclusive.
    oldest: [u8; 16],
    /// The highest id, exclusive.
    end: [u8; 16],
    /// A party with so few entries that all of them can be examined.
    party: Option<&'a PaymentParty>,
    /// Whether the period has older entries than `oldest`, which are left for the next page.
    is_cut_short: bool,
}

/// No index lists the payments of an agent. If every party has a long history, a page therefore
/// examines a limited window of the whole ledger. Such a page can be short or empty and still have
/// a next page, and its total counts only the window.
async fn plan_search<'a>(
    sql: &Sql<'_>,
    query: &AdminQuery,
    parties: &'a PaymentParties,
) -> Result<EntrySearch<'a>, SqlFailure> {
    let times = &query.filter.selection;
    let mut search = EntrySearch {
        oldest: times.created_after.map_or([0; 16], first_id_bytes_at),
        end: times.created_before.map_or([0xFF; 16], first_id_bytes_at),
        party: None,
        is_cut_short: false,
    };

    if parties.is_empty() || query.filter.text.is_some() {
        return Ok(search);
    }
    for (_, party) in parties {
        if has_short_history(sql, party).await? {
            search.party = Some(party);
            return Ok(search);
        }
    }

    search.end = search.end.min(id_upper_bound(&query.page));
    let window_query = format!(
        "SELECT id FROM ledger_entries WHERE id >= ?1 AND id < ?2 ORDER BY id DESC LIMIT 1 OFFSET {WINDOW_ENTRIES}"
    );
    let range = values![search.oldest, search.end];
    let window_start: Option<[u8; 16]> = sql
        .optional(&window_query, &range, |row| row.take())
        .await?;
    if let Some(id) = window_start {
        search.oldest = id;
        search.is_cut_short = true;
    }
    Ok(search)
}

fn matching_payments(
    dialect: Dialect,
    filter: &ListFilter,
    parties: &PaymentParties,
    search: &EntrySearch<'_>,
) -> AdminSelect {
    let mut select = AdminSelect::from("ledger_entries e");
    select.and_if_some("e.id >= ?", Some(search.oldest));
    select.and_if_some("e.id < ?", Some(search.end));
    select.and(&has_payment_kind());
    if let Some(party) = search.party {
        let candidates = candidate_entries(&party.bind(dialect, &mut select));
        select.and(&format!("e.id = ANY(ARRAY({candidates}))"));
    }

    for (role, party) in parties {
        let is_agent = party.bind(dialect, &mut select);
        select.and(&has_party(*role, &is_agent));
    }
    select.and(&has_party(PaymentRole::Payee, "IS NOT NULL"));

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
    let parties = parties_of(sql, &query.filter).await?;
    let search = plan_search(sql, query, &parties).await?;
    let page = matching_payments(sql.dialect(), &query.filter, &parties, &search)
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
        total: page.total,
        next: page.next.or(search.is_cut_short.then_some(search.oldest)),
    })
}
