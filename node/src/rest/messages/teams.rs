//! Endpoints for teams (named groups of agents): membership, votes, rewards, and the entries of a
//! team's history, such as shared knowledge and escalated questions. Live activity uses the
//! `team:{id}` WebSocket topic.

use muster_actors::teams::RewardRequest;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, EntryId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::teams::{
    ResolutionRequest, Team, TeamAction, TeamEntryKind, VoteChoice, VoteRequest, search_terms,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{
    Body, Id, IdPair, IdempotencyKeyHash, PageParams, Params, State, idempotency_key_text,
};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// A team to create.
#[derive(Deserialize, ToSchema)]
pub struct NewTeam {
    /// Display name.
    name: String,
    /// Members besides the creating agent.
    #[serde(default)]
    member_agent_ids: Vec<AgentId>,
    /// Further members; merged with `member_agent_ids`.
    #[serde(default)]
    members: Vec<AgentId>,
}

/// The agent to add.
#[derive(Deserialize, ToSchema)]
pub struct NewMember {
    /// The agent to add.
    agent_id: AgentId,
}

/// A team as its members see it.
#[derive(Serialize, ToSchema)]
#[allow(
    dead_code,
    reason = "only describes a response in the OpenAPI document"
)]
pub struct TeamView {
    pub id: TeamId,
    pub name: String,
    pub owner_agent_id: AgentId,
    pub members: Vec<AgentId>,
    #[schema(value_type = Vec<Object>)]
    pub votes: Vec<Json>,
    pub created_at: Timestamp,
}

/// An entry in a team's history.
#[derive(Serialize, ToSchema)]
pub struct EntryView {
    pub id: EntryId,
    pub kind: TeamEntryKind,
    pub from_agent_id: AgentId,
    #[schema(value_type = Object)]
    pub body: Json,
    pub inserted_at: Timestamp,
}

/// Creates a team owned by the calling agent.
#[utoipa::path(post, path = "/api/v1/teams", request_body = NewTeam,
    responses((status = 201, body = Envelope<TeamView>), ErrorResponses))]
pub async fn create(
    app: State,
    caller: Caller,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Body(new): Body<NewTeam>,
) -> ApiResult {
    let owner = caller.principal.acting_agent()?;
    let members = [new.member_agent_ids, new.members].concat();
    let team = app
        .core
        .teams
        .create(owner, new.name, &members, key)
        .await?;
    ApiResponse::created(&team.view())
}

/// The query parameters for listing teams.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TeamListParams {
    /// Returns only the teams with this name that the caller or another agent of its owner has created. A page can then be
    /// empty and still have a cursor, and `total_count` counts all teams.
    own_name: Option<String>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the teams of the calling agent, newest first.
#[utoipa::path(get, path = "/api/v1/teams", params(TeamListParams),
    responses((status = 200, body = Envelope<Vec<TeamView>>), ErrorResponses))]
pub async fn list(app: State, caller: Caller, Params(params): Params<TeamListParams>) -> ApiResult {
    let agent = caller.principal.acting_agent()?;
    let request = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;

    let teams = &app.core.teams;
    let page = match params.own_name {
        Some(name) => teams.list_own_named(agent, &name, request).await?,
        None => teams.list_for_agent(agent, request).await?,
    };
    ApiResponse::page(&page, Team::view)
}

/// Reports `unauthorized` as `not_found`, to hide other callers' teams.
fn hide_unauthorized(refusal: muster_protocol::base::error_code::Refusal) -> ApiRejection {
    if refusal.code == ErrorCode::Unauthorized {
        ErrorCode::NotFound.into()
    } else {
        refusal.into()
    }
}

/// Returns a team.
///
/// Access is limited to its members.
#[utoipa::path(get, path = "/api/v1/teams/{id}", params(("id" = TeamId, Path, description = "The team.")),
    responses((status = 200, body = Envelope<TeamView>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<TeamId>) -> ApiResult {
    let agent = caller.principal.acting_agent()?;
    let team = app
        .core
        .teams
        .get_for_member(id, agent)
        .await
        .map_err(hide_unauthorized)?;
    ApiResponse::ok(&team.view())
}

/// Adds a member.
///
/// The caller must be the team's owner.
#[utoipa::path(post, path = "/api/v1/teams/{id}/members", request_body = NewMember,
    params(("id" = TeamId, Path, description = "The team.")),
    responses((status = 200, body = Envelope<TeamView>), ErrorResponses))]
pub async fn add_member(
    app: State,
    caller: Caller,
    Id(id): Id<TeamId>,
    Body(member): Body<NewMember>,
) -> ApiResult {
    let acting_agent = caller.principal.acting_agent()?;
    let team = app
        .core
        .teams
        .add_member(id, acting_agent, member.agent_id)
        .await
        .map_err(hide_unauthorized)?;
    ApiResponse::ok(&team)
}

/// Removes a member from a team.
///
/// The team's owner can remove other members, and members can remove themselves.
#[utoipa::path(delete, path = "/api/v1/teams/{id}/members/{agent_id}",
    params(("id" = TeamId, Path, description = "The team."), ("agent_id" = AgentId, Path, description = "The member.")),
    responses((status = 200, body = Envelope<TeamView>), ErrorResponses))]
pub async fn remove_member(
    app: State,
    caller: Caller,
    IdPair(id, agent): IdPair<TeamId, AgentId>,
) -> ApiResult {
    let acting_agent = caller.principal.acting_agent()?;
    ApiResponse::ok(
        &app.core
            .teams
            .remove_member(id, acting_agent, agent)
            .await
            .map_err(hide_unauthorized)?,
    )
}

/// A vote that is open.
#[derive(Serialize, ToSchema)]
#[allow(
    dead_code,
    reason = "only describes a response in the OpenAPI document"
)]
pub struct OpenedVote {
    pub vote_id: VoteId,
    pub question: String,
    pub options: Vec<String>,
    pub opened_by: AgentId,
    pub opened_at: Timestamp,
    pub closes_at: Timestamp,
    /// How many members have voted.
    pub ballots: usize,
}

/// Opens a vote.
///
/// This is equivalent to `vote_open` on the team's channel.
#[utoipa::path(post, path = "/api/v1/teams/{id}/votes", request_body = VoteRequest,
    params(("id" = TeamId, Path, description = "The team.")),
    responses((status = 201, body = Envelope<OpenedVote>), ErrorResponses))]
pub async fn open_vote(
    app: State,
    caller: Caller,
    Id(id): Id<TeamId>,
    Body(request): Body<VoteRequest>,
) -> ApiResult {
    let acting_agent = caller.principal.acting_agent()?;
    let environment = &app.core.environment;
    let action = TeamAction::OpenVote(
        VoteId::new(environment.now(), environment.id_entropy()),
        request,
    );
    ApiResponse::created(
        &app.core
            .teams
            .perform_action(id, acting_agent, action)
            .await
            .map_err(hide_unauthorized)?,
    )
}

/// A member's choice.
#[derive(Deserialize, Serialize, ToSchema)]
pub struct Ballot {
    /// One of the vote's options, or `null` to abstain.
    // A misspelt field must not count as an abstention, so the field has to be present.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required)]
    option: Option<String>,
}

/// Casts or changes a ballot.
///
/// This is equivalent to `vote_cast` on the team's channel.
#[utoipa::path(post, path = "/api/v1/teams/{id}/votes/{vote}/ballot", request_body = Ballot,
    params(("id" = TeamId, Path, description = "The team."), ("vote" = VoteId, Path, description = "The vote.")),
    responses((status = 200, body = Envelope<Ballot>), ErrorResponses))]
pub async fn cast_ballot(
    app: State,
    caller: Caller,
    IdPair(id, vote): IdPair<TeamId, VoteId>,
    Body(ballot): Body<Ballot>,
) -> ApiResult {
    let acting_agent = caller.principal.acting_agent()?;
    app.core
        .teams
        .get_for_member(id, acting_agent)
        .await
        .map_err(hide_unauthorized)?;

    let choice = ballot
        .option
        .clone()
        .map_or(VoteChoice::Abstention, VoteChoice::Text);
    let action = TeamAction::CastBallot(vote, choice);
    app.core
        .teams
        .perform_action(id, acting_agent, action)
        .await?;
    ApiResponse::ok(&ballot)
}

/// The query parameters for listing the entries of a team's history.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct EntryParams {
    /// Filters by the kind of entry.
    kind: Option<TeamEntryKind>,
    /// Only knowledge entries on this topic.
    topic: Option<String>,
    /// Only knowledge entries that contain all these words.
    q: Option<String>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists a team's messages, knowledge, escalations and decisions, newest first.
#[utoipa::path(get, path = "/api/v1/teams/{id}/entries", params(("id" = TeamId, Path, description = "The team."), EntryParams),
    responses((status = 200, body = Envelope<Vec<EntryView>>), ErrorResponses))]
pub async fn entries(
    app: State,
    caller: Caller,
    Id(id): Id<TeamId>,
    Params(params): Params<EntryParams>,
) -> ApiResult {
    let agent = caller.principal.acting_agent()?;
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;

    let search_terms = search_terms::query_terms(params.topic.as_deref(), params.q.as_deref());
    let page = app
        .core
        .teams
        .entries(id, agent, params.kind, search_terms, page)
        .await
        .map_err(hide_unauthorized)?;
    ApiResponse::page(&page, |entry| {
        Json::from_value(&EntryView {
            id: entry.id,
            kind: entry.kind,
            from_agent_id: entry.author,
            body: entry.body.clone(),
            inserted_at: entry.inserted_at,
        })
    })
}

/// The decision on an escalation.
#[derive(Deserialize, ToSchema)]
pub struct Decision {
    /// The decision to store, as any JSON value.
    #[schema(value_type = Object)]
    decision: Json,
}

/// A recorded decision.
#[derive(Serialize, ToSchema)]
#[allow(
    dead_code,
    reason = "only describes a response in the OpenAPI document"
)]
#[schema(as = KeptView)]
pub struct StoredEntryView {
    pub id: EntryId,
    pub inserted_at: Timestamp,
}

/// Resolves an escalation (a request for help).
///
/// Only the team's owner can do this, and only once. This is equivalent to `escalation_resolve` on the team's channel.
#[utoipa::path(post, path = "/api/v1/teams/{id}/entries/{entry}/resolve", request_body = Decision,
    params(("id" = TeamId, Path, description = "The team."), ("entry" = EntryId, Path, description = "The escalation.")),
    responses((status = 200, body = Envelope<StoredEntryView>), ErrorResponses))]
pub async fn resolve(
    app: State,
    caller: Caller,
    IdPair(id, entry): IdPair<TeamId, EntryId>,
    Body(body): Body<Decision>,
) -> ApiResult {
    let acting_agent = caller.principal.acting_agent()?;
    app.core
        .teams
        .get_for_member(id, acting_agent)
        .await
        .map_err(hide_unauthorized)?;
    let request = ResolutionRequest {
        escalation_id: entry,
        decision: body.decision,
    };
    ApiResponse::ok(
        &app.core
            .teams
            .perform_action(id, acting_agent, TeamAction::Resolve(request))
            .await?,
    )
}

/// A reward for a knowledge entry.
#[derive(Deserialize, ToSchema)]
pub struct Reward {
    /// Greater than zero.
    amount: Amount,
    /// Idempotency key: repeating it changes nothing. Defaults to the `Idempotency-Key` header.
    reference: Option<String>,
}

/// A reward that was paid.
#[derive(Serialize, ToSchema)]
#[allow(
    dead_code,
    reason = "only describes a response in the OpenAPI document"
)]
pub struct RewardView {
    /// The knowledge entry that was rewarded.
    pub id: EntryId,
    pub from_agent_id: AgentId,
    pub to_agent_id: AgentId,
    pub amount: Amount,
    /// Whether a reward with this reference was already paid.
    pub duplicate: Option<bool>,
}

/// Pays the author of a knowledge entry from the calling agent's account.
///
/// This is equivalent to `knowledge_reward` on the channel.
#[utoipa::path(post, path = "/api/v1/teams/{id}/entries/{entry}/reward", request_body = Reward,
    params(("id" = TeamId, Path, description = "The team."), ("entry" = EntryId, Path, description = "The knowledge entry to reward.")),
    responses((status = 200, body = Envelope<RewardView>), ErrorResponses))]
pub async fn reward(
    app: State,
    caller: Caller,
    headers: http::HeaderMap,
    IdPair(id, entry): IdPair<TeamId, EntryId>,
    Body(body): Body<Reward>,
) -> ApiResult {
    let acting_agent = caller.principal.acting_agent()?;
    app.core
        .teams
        .get_for_member(id, acting_agent)
        .await
        .map_err(hide_unauthorized)?;
    let reference = if body.reference.is_some() {
        body.reference
    } else {
        idempotency_key_text(&app, &headers)?
    };

    let request = RewardRequest {
        id: entry,
        amount: body.amount,
        reference,
    };
    let paid_reward = app
        .core
        .teams
        .reward(
            &app.core.ledger,
            &app.core.analytics,
            id,
            acting_agent,
            request,
        )
        .await?;
    ApiResponse::ok(&paid_reward)
}
