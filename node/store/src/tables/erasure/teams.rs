//! Removes erased agents from their teams. Also removes the votes that these agents opened, and the
//! entries that they wrote. An entry is a note in a team's shared memory, and `team_terms` is the
//! search index of the entries.

use muster_protocol::base::ids::{AgentId, EntryId, TeamId};
use muster_protocol::base::json::Json;
use muster_protocol::teams::{Team, Vote};

use super::id_list_parameter;
use crate::damage::Damage;
use crate::sql::pages::saturating_i64;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::deals::waits;
use crate::tables::{idempotency, teams};
use crate::types::{AccountId, Deal, DealWrites};

/// The maximum number of entries that one transaction deletes. It is small, because each entry may
/// have many rows in the search index.
const ENTRIES_MAX: usize = 20;

/// Removes one of these agents from one team. If the agent owns the team, all members are removed.
/// Returns the removed memberships, or an empty list once no team refers to any of the agents.
pub async fn leave_next_team(
    sql: &Sql<'_>,
    agents: &[AccountId],
) -> Result<Vec<(TeamId, AgentId)>, SqlFailure> {
    let Some((team_id, agent)) = next_team(sql, agents).await? else {
        return Ok(Vec::new());
    };

    let mut team: Team = sql
        .one(
            "SELECT body FROM teams WHERE id = ?1 FOR UPDATE",
            &values![team_id],
            |row| row.document(),
        )
        .await?;

    let mut removed = vec![agent];
    if team.owner == agent {
        removed.append(&mut team.members);
        idempotency::erase_responses(sql, &[*team.id.as_bytes()], usize::MAX).await?;
    }

    team.members.retain(|member| *member != agent);
    let is_erased = |vote: &mut Vote| team.owner == agent || vote.opened_by == agent;
    let erased_votes: Vec<Vote> = team.votes.extract_if(.., is_erased).collect();
    team.version += 1;
    teams::save(sql, &team, &[], usize::MAX, usize::MAX).await?;
    end_waits(sql, team_id, &erased_votes).await?;
    erase_entries(sql, team_id, agent).await?;
    Ok(removed
        .into_iter()
        .map(|member| (team_id, member))
        .collect())
}

/// Wakes the tasks that wait for these erased votes, which will never have a result.
async fn end_waits(sql: &Sql<'_>, team: TeamId, votes: &[Vote]) -> Result<(), SqlFailure> {
    let result = Json::from_value(&serde_json::json!({ "erased": true }));
    let updates = votes
        .iter()
        .map(|vote| (Deal::Vote(team, vote.id), Some(result.clone())))
        .collect();

    // The default time lies in the past, so the waits are due at once.
    let writes = DealWrites {
        updates,
        ..DealWrites::default()
    };
    waits::apply_deal_writes(sql, &writes).await
}

/// Finds a team in which one of these agents is a member, has written an entry or has opened a
/// vote. Returns the team and that agent.
async fn next_team(
    sql: &Sql<'_>,
    agents: &[AccountId],
) -> Result<Option<(TeamId, AgentId)>, SqlFailure> {
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let select_member_or_author = "SELECT team, agent FROM team_members WHERE agent = ANY(?1)
        UNION ALL SELECT team, author FROM team_entries WHERE author = ANY(?1) LIMIT 1";
    if let Some(found) = sql
        .optional(select_member_or_author, &id_list_parameter(agents), read)
        .await?
    {
        return Ok(Some(found));
    }

    // Votes are stored only in the team's document, so no index can find them.
    let teams_with_votes = "SELECT body FROM teams WHERE due_at > 0";
    let read_opener = |row: &mut Row<'_>| {
        // Another owner's damaged team must not block the erasure.
        let team = row
            .cell()?
            .document_or_report(Damage::somewhere_in("teams"))?;
        let Some(team): Option<Team> = team else {
            return Ok(None);
        };
        let mut openers = team.votes.iter().map(|vote| vote.opened_by);
        let opener = openers.find(|opener| agents.contains(opener.as_bytes()));
        Ok(opener.map(|opener| (team.id, opener)))
    };
    let rows = sql.many_with(teams_with_votes, &[], read_opener).await?;
    Ok(rows.into_iter().flatten().next())
}

async fn erase_entries(sql: &Sql<'_>, team: TeamId, author: AgentId) -> Result<(), SqlFailure> {
    let delete = "DELETE FROM team_entries WHERE team = ?1 AND id = ANY(ARRAY(
        SELECT id FROM team_entries WHERE author = ?2 AND team = ?1 LIMIT ?3)) RETURNING id, octet_length(body)::bigint";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let deleted: Vec<(EntryId, i64)> = sql
        .many(delete, &values![team, author, ENTRIES_MAX], read)
        .await?;

    let entries = Value::ids(deleted.iter().map(|(id, _)| *id));
    sql.execute(
        "DELETE FROM team_terms WHERE team = ?1 AND entry = ANY(?2)",
        &values![team, entries],
    )
    .await?;

    let bytes: i64 = deleted.iter().map(|(_, bytes)| bytes).sum();
    teams::adjust_entry_totals(sql, team, -saturating_i64(deleted.len()), -bytes)
        .await
        .map(drop)
}
