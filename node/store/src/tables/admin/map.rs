//! The queries behind the fleet map, which shows who hired, messaged and paid whom.
//!
//! The ids of tasks, messages and ledger entries begin with their creation time. A range of time is
//! therefore a range of ids, and the map needs no index of its own.

use std::collections::HashSet;
use std::ops::Range;

use muster_protocol::admin::ListFilter;
use muster_protocol::admin::map::{MapLine, MapOwner, Traffic};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::NOBODY;

use super::payments;
use super::select::{AdminSelect, case_variants};
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};
use crate::tables::erasure::former_owners;
use crate::tables::tasks::selection::{creation_time, first_id_at};
use crate::types::{AgentMatch, MapAgentRecord, TrafficSlice, UserAgents};

const IS_IN_RANGE: &str = "id >= ?1 AND id < ?2";
/// The condition that the user `?` may see the name of the agent `a`.
const IS_NAME_VISIBLE: &str = "a.owner = ? OR a.visible_to = 'everybody' AND a.status = 'active'";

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

    let mut lines = Vec::new();
    for (from, to, hires) in count_pairs(sql, "tasks", "client, provider", &range).await? {
        let traffic = Traffic {
            hires,
            ..Traffic::default()
        };
        lines.push(MapLine { from, to, traffic });
    }
    for (from, to, messages) in count_pairs(sql, "messages", "from_agent, to_agent", &range).await?
    {
        let traffic = Traffic {
            messages,
            ..Traffic::default()
        };
        lines.push(MapLine { from, to, traffic });
    }

    let entries = payments::read_entries(sql, "e.id >= ?1 AND e.id < ?2", &range).await?;
    lines.extend(entries.iter().filter_map(MapLine::for_ledger_entry));
    Ok(TrafficSlice { from, lines })
}

/// Counts the rows in a range of ids for each pair of agents in the two `columns`.
async fn count_pairs(
    sql: &Sql<'_>,
    table: &str,
    columns: &str,
    range: &[Value<'_>],
) -> Result<Vec<(AgentId, AgentId, u64)>, SqlFailure> {
    // The order keeps PostgreSQL from scanning a table that was small when it made the plan. The
    // limit keeps SQLite from merging the two queries, and then scanning an index by agent.
    let query = format!(
        "SELECT {columns}, count(*) FROM (
            SELECT {columns} FROM {table} WHERE {IS_IN_RANGE} ORDER BY id LIMIT {}
        ) AS slice GROUP BY {columns}",
        i64::MAX
    );
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    sql.many(&query, range, read).await
}

pub async fn user_agents(sql: &Sql<'_>, user: UserId) -> Result<UserAgents, SqlFailure> {
    let query = "SELECT id FROM agents WHERE owner = ?1";
    let existing: Vec<AgentId> = sql.many(query, &values![user], |row| row.take()).await?;

    // An agent is recorded as erased before its row is deleted.
    let mut erased = former_owners::erased_agents(sql, user).await?;
    if !erased.is_empty() {
        let existing_ids: HashSet<&AgentId> = existing.iter().collect();
        erased.retain(|agent| !existing_ids.contains(agent));
    }
    Ok(UserAgents { existing, erased })
}

fn searched_agents(dialect: Dialect, filter: &ListFilter) -> AdminSelect {
    let mut select = AdminSelect::from("agents a");
    match (&filter.text, filter.searched_id()) {
        (Some(text), None) => and_name_or_did_contains(&mut select, dialect, text),
        (_, id) => select.and_if_some("a.id = ?", id),
    }
    select.and_if_some("a.id <> ?", Some(NOBODY));
    select.and_if_some("a.id = ?", filter.agent);
    select
}

/// The search reads every agent, so its condition must be cheap. SQLite's `LIKE` ignores case
/// without copying each name, and takes less than half the time of `lower`.
fn and_name_or_did_contains(select: &mut AdminSelect, dialect: Dialect, text: &str) {
    let like = match dialect {
        Dialect::Sqlite => "LIKE",
        Dialect::Postgres => "ILIKE",
    };

    let mut conditions = Vec::new();
    for variant in case_variants(text) {
        let escaped = variant
            .replace('!', "!!")
            .replace('%', "!%")
            .replace('_', "!_");
        let pattern = select.bind("?", format!("%{escaped}%"));
        conditions.push(format!("a.name {like} {pattern} ESCAPE '!'"));

        // A DID has only visible ASCII characters.
        if variant.bytes().all(|byte| byte.is_ascii_graphic()) {
            conditions.push(format!("a.did {like} {pattern} ESCAPE '!'"));
        }
    }
    select.and(&conditions.join(" OR "));
}

pub async fn agents_named(
    sql: &Sql<'_>,
    filter: &ListFilter,
) -> Result<Vec<AgentMatch>, SqlFailure> {
    let mut select = searched_agents(sql.dialect(), filter);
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
    let mut select = searched_agents(sql.dialect(), filter);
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
