//! The queries behind the fleet map, which shows who hired, messaged and paid whom.
//!
//! The ids of tasks, messages and ledger entries begin with their creation time. A range of time is
//! therefore a range of ids, and the map needs no index of its own.

use std::ops::Range;

use muster_actors::ports::store::{AgentMatch, MapAgentRecord, TrafficSlice};
use muster_protocol::admin::ListFilter;
use muster_protocol::admin::map::{MapLine, MapOwner, Traffic};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::NOBODY;

use super::payments;
use super::select::AdminSelect;
use crate::sql::pages::saturating_i64;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::selection::first_id_at;

const IS_IN_RANGE: &str = "id >= ?1 AND id < ?2";
/// The condition that the user `?` may see the name of the agent `a`.
const IS_NAME_VISIBLE: &str = "a.owner = ? OR a.visible_to = 'everybody' AND a.status = 'active'";

fn creation_time(id: [u8; 16]) -> Timestamp {
    Timestamp::from_unix_ms(saturating_i64(u128::from_be_bytes(id) >> 80))
}

/// Returns the start of the newest part of `period` that has about `rows` rows in each table. The
/// part consists of whole milliseconds, so it can have a few more.
async fn slice_start(
    sql: &Sql<'_>,
    period: &Range<Timestamp>,
    rows: usize,
) -> Result<Timestamp, SqlFailure> {
    let mut start = period.start;
    for table in ["tasks", "messages", "ledger_entries"] {
        let query = format!(
            "SELECT id FROM {table} WHERE {IS_IN_RANGE} ORDER BY id DESC LIMIT 1 OFFSET ?3"
        );
        let parameters = values![first_id_at(start), first_id_at(period.end), rows];
        let oldest_id: Option<[u8; 16]> =
            sql.optional(&query, &parameters, |row| row.take()).await?;
        if let Some(id) = oldest_id {
            start = creation_time(id);
        }
    }
    Ok(start)
}

pub async fn newest_traffic(
    sql: &Sql<'_>,
    period: &Range<Timestamp>,
    rows: usize,
) -> Result<TrafficSlice, SqlFailure> {
    let from = slice_start(sql, period, rows).await?;
    let range = values![first_id_at(from), first_id_at(period.end)];

    let hire = Traffic {
        hires: 1,
        ..Traffic::default()
    };
    let message = Traffic {
        messages: 1,
        ..Traffic::default()
    };
    let mut events = Vec::new();
    for (source, traffic) in [
        ("client, provider FROM tasks", hire),
        ("from_agent, to_agent FROM messages", message),
    ] {
        // The order keeps PostgreSQL from scanning a table that was small when it made the plan.
        let query = format!("SELECT {source} WHERE {IS_IN_RANGE} ORDER BY id");
        let read = move |row: &mut Row<'_>| {
            Ok(MapLine {
                from: row.take()?,
                to: row.take()?,
                traffic,
            })
        };
        events.extend(sql.many_with(&query, &range, read).await?);
    }

    let is_in_range = "e.id >= ?1 AND e.id < ?2 AND p.entry >= ?1 AND p.entry < ?2";
    let entries = payments::read_entries(sql, is_in_range, &range).await?;
    events.extend(entries.iter().filter_map(MapLine::for_ledger_entry));
    Ok(TrafficSlice { from, events })
}

fn searched_agents(filter: &ListFilter) -> AdminSelect {
    let mut select = AdminSelect::from("agents a");
    select.and_if_some("a.id <> ?", Some(NOBODY));
    select.and_if_some("a.id = ?", filter.agent);
    select.search(filter, "a.id = ?", &["a.name", "a.did"]);
    select
}

pub async fn agents_named(
    sql: &Sql<'_>,
    filter: &ListFilter,
) -> Result<Vec<AgentMatch>, SqlFailure> {
    let mut select = searched_agents(filter);
    select.and_if_some(IS_NAME_VISIBLE, filter.user);

    let text = filter.text.as_deref().unwrap_or_default().to_lowercase();
    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        let owner: Option<UserId> = row.take()?;
        let name: &str = row.take()?;
        let did: &str = row.take()?;
        Ok(AgentMatch {
            id,
            is_own: filter.user.is_none() || filter.user == owner,
            is_exact: name.to_lowercase() == text || did.to_lowercase() == text,
        })
    };

    let query = format!(
        "SELECT a.id, a.owner, a.name, a.did FROM {}",
        select.from_clause
    );
    sql.many_with(&query, &select.values, read).await
}

pub async fn newest_agents(
    sql: &Sql<'_>,
    filter: &ListFilter,
    count: usize,
) -> Result<Vec<AgentId>, SqlFailure> {
    let mut select = searched_agents(filter);
    select.and_if_some("a.owner = ?", filter.user);

    let limit = select.bind("?", count);
    let query = format!(
        "SELECT a.id FROM {} ORDER BY a.id DESC LIMIT {limit}",
        select.from_clause
    );
    sql.many(&query, &select.values, |row| row.take()).await
}

pub async fn map_agents(
    sql: &Sql<'_>,
    agents: &[AgentId],
    user: Option<UserId>,
) -> Result<Vec<MapAgentRecord>, SqlFailure> {
    let query = format!(
        "SELECT a.owner, (SELECT name FROM users WHERE id = a.owner), a.id, a.name, a.did,
            (SELECT 1 FROM tasks t INDEXED BY tasks_by_provider_status WHERE t.provider = a.id AND t.status = 'in_progress'
                ORDER BY t.provider, t.status, t.id LIMIT 1) IS NOT NULL
        FROM agents a WHERE a.id = ANY(?1) AND (?2::uuid IS NULL OR {})",
        IS_NAME_VISIBLE.replace('?', "?2")
    );
    let read = |row: &mut Row<'_>| {
        let owner_id: Option<UserId> = row.take()?;
        let owner_name: Option<String> = row.take()?;
        Ok(MapAgentRecord {
            id: row.take()?,
            name: row.take()?,
            did: row.take()?,
            is_busy: row.take()?,
            is_own: user.is_none() || user == owner_id,
            owner: owner_id
                .zip(owner_name)
                .map(|(id, name)| MapOwner { id, name }),
        })
    };

    let parameters = values![Value::ids(agents.iter().copied()), user];
    sql.many_with(&query, &parameters, read).await
}
