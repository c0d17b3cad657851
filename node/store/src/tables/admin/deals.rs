//! The console's queries about teams, about the tasks of an agreement, and about the money that has
//! moved. An *agreement* is the result of a price negotiation. The *holder* of an escrow or channel
//! account is the agent whose money it is.

use muster_protocol::admin::map::MapLine;
use muster_protocol::admin::stored::{StoredRow, TeamRow};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::negotiation::agreement::Agreement;
use muster_protocol::teams::Team;

use super::select::{AdminSelect, SortColumn};
use super::{AdminPageResult, payments};
use crate::sql::{Row, Sql, SqlFailure};
use crate::tables::json_markers;
use crate::tables::money::stranded::ACCOUNTS_WITH_MONEY;
use crate::tables::tasks::selection::first_id_at;
use crate::types::{AdminQuery, COUNTED_MAX};

/// The node that creates a task may have a slower clock than the node that made its agreement.
const CLOCK_MARGIN_MS: i64 = 5_000;

pub async fn teams(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("teams t");
    select.and_if_some(
        "t.id IN (SELECT m.team FROM team_members m JOIN agents a ON a.id = m.agent WHERE a.owner = ?)",
        query.filter.user,
    );
    select.and_if_some(
        "t.id IN (SELECT team FROM team_members WHERE agent = ?)",
        query.filter.agent,
    );
    select.search(&query.filter, "t.id = ?", &[]);

    let read = |row: &mut Row<'_>| {
        let team: Team = row.document()?;
        Ok(StoredRow::Team(TeamRow {
            id: team.id,
            name: team.name,
            owner: team.owner.into(),
            members: team.members.len(),
            open_votes: team.votes.len(),
            created_at: team.created_at,
        }))
    };
    select
        .page(sql, SortColumn::Id("t.id"), &query.page, "t.body", read)
        .await
}

/// Only a task's record names its agreement, so this searches the buyer's next tasks.
pub async fn agreement_tasks(
    sql: &Sql<'_>,
    agreement: &Agreement,
) -> Result<Vec<TaskId>, SqlFailure> {
    let first_id = first_id_at(agreement.created_at.plus_ms(-CLOCK_MARGIN_MS));
    let list = format!(
        "SELECT id, queue FROM (
            SELECT id, queue FROM tasks INDEXED BY tasks_by_client WHERE client = ?1 AND id >= ?2 ORDER BY id LIMIT {COUNTED_MAX}
        ) AS later WHERE {} ORDER BY id DESC",
        json_markers::preselect("queue", "?3")
    );

    let read_if_match = |row: &mut Row<'_>| {
        let id: TaskId = row.take()?;
        let record = json_markers::parse_record(row.cell()?)?;
        let is_match = record.is_some_and(|record| record.agreement == Some(agreement.id));
        Ok(is_match.then_some(id))
    };
    let values = [
        agreement.client.into(),
        first_id,
        agreement.id.to_string().into(),
    ];
    let candidates = sql.many_with(&list, &values, read_if_match).await?;
    Ok(candidates.into_iter().flatten().collect())
}

pub async fn payments_since(
    sql: &Sql<'_>,
    since: Timestamp,
    entries_max: usize,
) -> Result<Option<Vec<MapLine>>, SqlFailure> {
    let values = [first_id_at(since)];
    let excess_entry = format!(
        "SELECT 1 FROM ledger_entries WHERE id >= ?1 ORDER BY id LIMIT 1 OFFSET {entries_max}"
    );
    if sql.exists(&excess_entry, &values).await? {
        return Ok(None);
    }

    let entries = payments::read_entries(sql, "e.id >= ?1", &values).await?;
    let lines = entries.iter().filter_map(MapLine::for_ledger_entry);
    Ok(Some(lines.collect()))
}

pub async fn held_money(sql: &Sql<'_>, user: Option<UserId>) -> Result<Amount, SqlFailure> {
    let mut accounts = AdminSelect::from(ACCOUNTS_WITH_MONEY);
    accounts.and("l.holder IS NOT NULL AND l.balance > 0");
    accounts.restrict_to_user(user, &[], &["l.holder"]);
    let sum = format!(
        "SELECT coalesce(sum(l.balance), 0)::bigint FROM {}",
        accounts.from_clause
    );
    sql.one(&sum, &accounts.values, |row| row.take()).await
}
