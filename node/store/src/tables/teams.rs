//! Stores teams of agents and their entries, such as shared knowledge. The table `team_terms` is
//! the search index, with a row for each search term of a knowledge entry.
//!
//! A team can decide questions by vote, and a task can wait for the result. [`DealWrites`] holds
//! the changes to such waits, and the new tasks that ask members to vote. They are stored in the
//! same transaction as the team.

use muster_protocol::base::ids::{AgentId, EntryId, TeamId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::teams::{Team, TeamEntryKind, TeamLogEntry, search_terms};
use muster_protocol::webhooks::WebhookEvent;

use super::agents;
use super::deals::waits;
use crate::sql::pages::{build_page, id_upper_bound, page_rows, saturating_i64};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::webhooks;
use crate::types::{DealWrites, PageRequest, ROW_BYTES, ResultPage};
use crate::{Store, StoreError, StoreResult};

/// The maximum number of a team's entries that one transaction evicts.
const EVICTION_BATCH: usize = 100;

/// Adds a team, unless its owner already has `teams_max`.
pub async fn create(sql: &Sql<'_>, team: &Team, teams_max: usize) -> Result<(), SqlFailure> {
    // The owner is locked, so that concurrent inserts cannot exceed the limit.
    agents::lock(sql, team.owner).await?;
    let team_count = sql
        .count(
            "SELECT count(*) FROM teams WHERE owner = ?1",
            &values![team.owner],
        )
        .await?;
    if team_count >= teams_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO teams (id, owner, version, due_at, create_key, body) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    sql.execute(
        insert,
        &values![
            team.id,
            team.owner,
            team.version,
            team.due_at(),
            team.create_key_hash.map(u64::cast_signed),
            Json::from_value(team)
        ],
    )
    .await?;
    set_members(sql, team).await
}

async fn set_members(sql: &Sql<'_>, team: &Team) -> Result<(), SqlFailure> {
    sql.execute(
        "DELETE FROM team_members WHERE team = ?1",
        &values![team.id],
    )
    .await?;
    let rows: Vec<_> = team
        .members
        .iter()
        .map(|member| Vec::from(values![*member, team.id]))
        .collect();

    sql.execute_for_each(
        "INSERT INTO team_members (agent, team) VALUES (?1, ?2)",
        &rows,
    )
    .await?;
    Ok(())
}

pub async fn team(sql: &Sql<'_>, id: TeamId) -> Result<Team, SqlFailure> {
    sql.one(
        "SELECT body FROM teams WHERE id = ?1",
        &values![id],
        |row| row.document(),
    )
    .await
}

/// Saves a team and its new entries. Fails with `Conflict` if the team has changed concurrently.
///
/// Old messages are evicted to stay within the count and byte limits. If that is not enough, a note,
/// an escalation or a new vote fails with `LimitReached`. The result of a vote and the resolution of
/// an escalation are always stored, because their number is bounded by what was admitted.
pub async fn save(
    sql: &Sql<'_>,
    team: &Team,
    entries: &[TeamLogEntry],
    count_max: usize,
    bytes_max: usize,
) -> Result<(), SqlFailure> {
    let stored: Team = sql
        .one(
            "SELECT body FROM teams WHERE id = ?1 FOR UPDATE",
            &values![team.id],
            |row| row.document(),
        )
        .await?;
    if stored.version + 1 != team.version {
        return Err(StoreError::Conflict.into());
    }

    let update = "UPDATE teams SET version = ?1, due_at = ?2, body = ?3 WHERE id = ?4";
    sql.execute(
        update,
        &values![team.version, team.due_at(), Json::from_value(team), team.id],
    )
    .await?;

    if stored.members != team.members {
        set_members(sql, team).await?;
    }

    let row = |entry: &'_ TeamLogEntry| {
        let body = entry.body.clone();
        Vec::from(values![
            team.id,
            entry.id,
            entry.kind.as_str(),
            entry.author,
            body,
            entry.inserted_at
        ])
    };

    let insert = "INSERT INTO team_entries (team, id, kind, author, body, inserted_at) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    sql.execute_for_each(insert, &entries.iter().map(row).collect::<Vec<_>>())
        .await?;

    for entry in entries
        .iter()
        .filter(|entry| entry.kind == TeamEntryKind::Knowledge)
    {
        index_entry(
            sql,
            team.id,
            entry.id,
            &search_terms::entry_terms(&entry.body),
        )
        .await?;
    }

    let count_of = |kind| entries.iter().filter(|entry| entry.kind == kind).count();
    let opens_vote = team.votes.len() + count_of(TeamEntryKind::Vote) > stored.votes.len();
    let needs_room = opens_vote
        || count_of(TeamEntryKind::Knowledge) > 0
        || count_of(TeamEntryKind::Escalation) > 0;
    if entries.is_empty() && !opens_vote {
        return Ok(());
    }

    // A vote that stays open has no entry yet, but needs room for one.
    let rows_max = count_max.saturating_sub(team.votes.len().saturating_sub(stored.votes.len()));
    let has_room = evict_messages(sql, team.id, entries, rows_max, bytes_max).await?;
    if needs_room && !has_room {
        return Err(StoreError::LimitReached.into());
    }
    Ok(())
}

/// Queues a webhook event for each escalation among a team's new entries.
async fn queue_escalation_events(
    sql: &Sql<'_>,
    team: &Team,
    entries: &[TeamLogEntry],
) -> Result<(), SqlFailure> {
    for entry in entries {
        if entry.kind == TeamEntryKind::Escalation {
            webhooks::queue(sql, &WebhookEvent::for_escalation(team, entry)).await?;
        }
    }
    Ok(())
}

/// Adds an entry's terms to the search index.
async fn index_entry(
    sql: &Sql<'_>,
    team: TeamId,
    entry: EntryId,
    terms: &[String],
) -> Result<(), SqlFailure> {
    let rows: Vec<_> = terms
        .iter()
        .map(|term| Vec::from(values![team, term, entry]))
        .collect();
    let insert =
        "INSERT INTO team_terms (team, term, entry) VALUES (?1, ?2, ?3) ON CONFLICT DO NOTHING";
    sql.execute_for_each(insert, &rows).await?;
    Ok(())
}

/// The number and size of a team's entries.
pub struct EntryTotals {
    count: i64,
    bytes: i64,
}

/// Adds to the number and size of a team's entries, and returns the new totals.
pub async fn adjust_entry_totals(
    sql: &Sql<'_>,
    team: TeamId,
    entries: i64,
    bytes: i64,
) -> Result<EntryTotals, SqlFailure> {
    let update =
        "UPDATE teams SET entries = entries + ?1, entry_bytes = entry_bytes + ?2 WHERE id = ?3
        RETURNING entries, entry_bytes";
    sql.one(update, &values![entries, bytes, team], |row| {
        Ok(EntryTotals {
            count: row.take()?,
            bytes: row.take()?,
        })
    })
    .await
}

/// Adds the new entries to the team's totals. If the totals then exceed the count or byte limit,
/// evicts the oldest messages. Returns `false` if a limit is still exceeded when no message is left
/// to evict. The team must be locked.
async fn evict_messages(
    sql: &Sql<'_>,
    team: TeamId,
    new_entries: &[TeamLogEntry],
    rows_max: usize,
    bytes_max: usize,
) -> Result<bool, SqlFailure> {
    let bytes: usize = new_entries
        .iter()
        .map(|entry| entry.body.as_bytes().len())
        .sum();
    let mut totals = adjust_entry_totals(
        sql,
        team,
        saturating_i64(new_entries.len()),
        saturating_i64(bytes),
    )
    .await?;

    // One write evicts only a limited number of entries, and never the newest one. If the team is
    // far over a limit, for example because the limit was lowered, later writes evict the rest.
    let newest = new_entries.last().map(|entry| entry.id);
    for _ in 0..EVICTION_BATCH {
        let is_over_limit =
            totals.count > saturating_i64(rows_max) || totals.bytes > saturating_i64(bytes_max);
        if !is_over_limit {
            break;
        }

        let delete_oldest = "DELETE FROM team_entries WHERE team = ?1 AND id = (
                SELECT id FROM team_entries WHERE team = ?1 AND kind = 'message' AND id <> ALL(?2)
                ORDER BY id LIMIT 1)
            RETURNING octet_length(body)::bigint";
        let params = [team.into(), Value::ids(newest)];
        let deleted: Option<i64> = sql
            .optional(delete_oldest, &params, |row| row.take())
            .await?;
        let Some(bytes) = deleted else {
            return Ok(false);
        };
        totals = adjust_entry_totals(sql, team, -1, -bytes).await?;
    }

    Ok(true)
}

/// Returns a page of the teams of which an agent is a member, newest first.
pub async fn teams_of(
    sql: &Sql<'_>,
    agent: AgentId,
    request: &PageRequest,
) -> Result<ResultPage<Team>, SqlFailure> {
    let total = sql
        .count(
            "SELECT count(*) FROM team_members WHERE agent = ?1",
            &values![agent],
        )
        .await?;

    let list =
        "SELECT body FROM team_members JOIN teams ON id = team WHERE agent = ?1 AND team < ?2
        ORDER BY team DESC LIMIT ?3";
    let items = sql
        .many(
            list,
            &values![agent, id_upper_bound(request), page_rows(request)],
            |row| row.document(),
        )
        .await?;
    Ok(build_page(items, request.limit, total, |team: &Team| {
        *team.id.as_bytes()
    }))
}

fn read_entry(row: &mut Row<'_>) -> Result<TeamLogEntry, SqlFailure> {
    Ok(TeamLogEntry {
        id: row.take()?,
        kind: row.parse_name(TeamEntryKind::parse)?,
        author: row.take()?,
        body: row.take()?,
        inserted_at: row.take()?,
    })
}

/// Returns a page of a team's entries, newest first. If there are search terms, an entry must match
/// all of them.
pub async fn entries(
    sql: &Sql<'_>,
    team: TeamId,
    kind: Option<TeamEntryKind>,
    terms: &[String],
    request: &PageRequest,
) -> Result<ResultPage<TeamLogEntry>, SqlFailure> {
    let mut from_clause =
        "team_entries WHERE team = ?1 AND (?2::text IS NULL OR kind = ?2)".to_owned();
    let mut values = Vec::from(values![team, kind.map(TeamEntryKind::as_str)]);
    if !terms.is_empty() {
        from_clause += " AND id IN (SELECT entry FROM team_terms WHERE team = ?1 AND term = ANY(?3) GROUP BY entry HAVING count(*) = ?4)";
        values.push(Value::Texts(terms.iter().map(String::as_str).collect()));
        values.push(terms.len().into());
    }

    let total = sql
        .count(&format!("SELECT count(*) FROM {from_clause}"), &values)
        .await?;
    let cursor_parameter = values.len() + 1;
    let limit_parameter = values.len() + 2;
    let list = format!(
        "SELECT id, kind, author, body, inserted_at FROM {from_clause} AND id < ?{cursor_parameter} ORDER BY id DESC LIMIT ?{limit_parameter}"
    );
    values.extend(values![id_upper_bound(request), page_rows(request)]);

    let items = sql.many(&list, &values, read_entry).await?;
    Ok(build_page(items, request.limit, total, |entry| {
        *entry.id.as_bytes()
    }))
}

/// Returns the teams whose next deadline has passed.
pub async fn list_due(
    sql: &Sql<'_>,
    now: Timestamp,
    limit: usize,
) -> Result<Vec<TeamId>, SqlFailure> {
    sql.many(
        "SELECT id FROM teams WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2",
        &values![now, limit],
        |row| row.take(),
    )
    .await
}

impl Store {
    /// Adds a team, unless its owner has already created `teams_max` teams.
    pub async fn create_team(&self, new: Team, teams_max: usize) -> StoreResult<()> {
        self.write(transaction!(|sql| create(sql, &new, teams_max).await))
            .await
    }

    /// Returns the team that this owner created with the idempotency key `key`. Teams that were
    /// created before `since` are ignored.
    pub async fn team_created_with(
        &self,
        owner: AgentId,
        key: u64,
        since: Timestamp,
    ) -> StoreResult<Option<Team>> {
        // An owner has a bounded number of teams, so the search needs no index.
        let query =
            "SELECT body FROM teams WHERE owner = ?1 AND id >= ?2 AND create_key = ?3 LIMIT 1";
        self.read(transaction!(|sql| {
            let values = values![owner, TeamId::new(since, [0; 10]), key.cast_signed()];
            sql.optional(query, &values, |row| row.document()).await
        }))
        .await
    }

    pub async fn team(&self, id: TeamId) -> StoreResult<Team> {
        self.read(transaction!(|sql| team(sql, id).await)).await
    }

    /// Returns how much of its owner's storage quota a team's log uses.
    pub async fn team_log_bytes(&self, id: TeamId) -> StoreResult<u64> {
        let query = format!(
            "SELECT (entry_bytes + entries * {ROW_BYTES})::bigint FROM teams WHERE id = ?1"
        );
        self.read(transaction!(|sql| sql.count(&query, &values![id]).await))
            .await
    }

    /// Stores the next version of a team and adds `entries`. To stay within `count_max` and
    /// `bytes_max`, evicts the oldest messages. Fails with `LimitReached` if that leaves no room for
    /// a note, an escalation or a new vote. Fails with `Conflict` if the stored version is not the
    /// preceding one.
    pub async fn save_team(
        &self,
        new: Team,
        entries: Vec<TeamLogEntry>,
        count_max: usize,
        bytes_max: usize,
        writes: DealWrites,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| {
            waits::lock_task(sql, &writes).await?;
            save(sql, &new, &entries, count_max, bytes_max).await?;
            waits::apply_deal_writes(sql, &writes).await?;
            queue_escalation_events(sql, &new, &entries).await
        }))
        .await
    }

    /// The teams an agent belongs to.
    pub async fn teams_of(
        &self,
        agent: AgentId,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Team>> {
        self.read(transaction!(|sql| teams_of(sql, agent, &page).await))
            .await
    }

    /// Lists a team's entries, optionally only those of one kind. If there are `search_terms`, only
    /// the knowledge entries that match all of them are listed.
    pub async fn team_entries(
        &self,
        team: TeamId,
        kind: Option<TeamEntryKind>,
        terms: Vec<String>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<TeamLogEntry>> {
        self.read(transaction!(
            |sql| entries(sql, team, kind, &terms, &page).await
        ))
        .await
    }

    /// Teams with a vote past its deadline, most overdue first.
    pub async fn teams_due(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<TeamId>> {
        self.read(transaction!(|sql| list_due(sql, now, limit).await))
            .await
    }
}
