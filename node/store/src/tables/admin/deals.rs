//! The console's queries about teams, about the tasks of an agreement, and about the money that has
//! moved. An *agreement* is the result of a price negotiation. The *holder* of an escrow or channel
//! account is the agent whose money it is.

use muster_protocol::admin::map::MapLine;
use muster_protocol::admin::stored::{StoredRow, TeamRow};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgreementId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::tags::{AGREEMENT, tag_id};
use muster_protocol::teams::Team;

use super::select::{AdminSelect, SortColumn};
use super::{AdminPageResult, payments};
use crate::sql::{Row, Sql, SqlFailure, values};
use crate::tables::money::stranded::ACCOUNTS_WITH_MONEY;
use crate::tables::tasks::selection::first_id_at;
use crate::types::{AdminQuery, COUNTED_MAX};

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

pub async fn agreement_tasks(
    sql: &Sql<'_>,
    agreement: AgreementId,
) -> Result<Vec<TaskId>, SqlFailure> {
    let query = "SELECT task FROM task_tags WHERE tag = ?1 ORDER BY tag DESC, task DESC LIMIT ?2";
    let tag = tag_id(AGREEMENT, &agreement.to_string());
    sql.many(query, &values![tag, COUNTED_MAX], |row| row.take())
        .await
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
