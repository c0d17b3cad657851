//! The console page of one team, with its members and its votes.
//!
//! The page shows what a member of the team can read over the API, so nobody sees how a single member
//! has voted. A user sees a team only if one of their agents is a member.

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TeamId;
use muster_protocol::teams::TeamEntryKind;
use serde_json::{Value, json};

use crate::app::App;
use crate::http::api_response::{ApiRejection, encode_cursor};
use crate::rest::admin::administrator::Administrator;
use crate::rest::common::extract::PageParams;

/// Loads the page. `cursor` selects a page of the closed votes.
pub async fn page(
    app: &App,
    administrator: &Administrator,
    id: TeamId,
    cursor: Option<String>,
) -> Result<Value, ApiRejection> {
    let user = administrator.user();
    let teams = &app.core.teams;
    let team = teams.stored(id).await?;
    let mut agents = app.admin.agent_refs(team.members.clone(), user).await?;
    let own_member = agents.values().find(|member| member.own);
    let reader = own_member.ok_or(ErrorCode::NotFound)?.id;

    let request = PageParams {
        limit: None,
        cursor,
    }
    .to_page_request(app)?;
    let closed = teams
        .entries(id, reader, Some(TeamEntryKind::Vote), Vec::new(), request)
        .await?;

    // The agent that opened a vote may have left the team since.
    let mut openers: Vec<_> = team.votes.iter().map(|vote| vote.opened_by).collect();
    openers.extend(closed.items.iter().map(|entry| entry.author));
    agents.extend(app.admin.agent_refs(openers, user).await?);

    let closed_votes: Vec<Value> = closed
        .items
        .iter()
        .map(|entry| json!({ "result": entry.body, "closed_at": entry.inserted_at }))
        .collect();
    Ok(json!({
        "view": "team", "title": "Team", "sections": [], "team": team.view(), "agents": agents,
        "closed_votes": closed_votes, "next": closed.next.map(encode_cursor),
    }))
}
