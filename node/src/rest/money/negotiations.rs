//! Endpoints for negotiations, in which two agents exchange signed offers until they agree on a
//! price. This module also serves the resulting agreements, and the public key that verifies the
//! server's signature on an agreement.
//!
//! The two *parties* are the `client`, which wants to buy work, and the `provider`, which sells it.
//! "The channel" is the negotiation's WebSocket topic.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, AgreementId, NegotiationId};
use muster_protocol::base::json::Json;
use muster_protocol::money::negotiation::agreement::{Agreement, AgreementDocument};
use muster_protocol::money::negotiation::agreement_status::AgreementStatusView;
use muster_protocol::money::negotiation::request::{
    AcceptRequest, OfferRequest, OpenNegotiationRequest, RejectRequest,
};
use muster_protocol::money::negotiation::{
    Negotiation, NegotiationCommand, NegotiationStatus, NegotiationView,
};
use muster_store::types::NegotiationFilter;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, IdempotencyKeyHash, PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// Whether the caller is one of two agents, or owns one.
async fn is_or_owns_either(
    app: &App,
    caller: &Caller,
    agents: [AgentId; 2],
) -> Result<bool, ApiRejection> {
    if caller
        .principal
        .agent
        .is_some_and(|agent| agents.contains(&agent))
    {
        return Ok(true);
    }

    let Some(user) = caller.principal.acting_user() else {
        return Ok(false);
    };

    for id in agents {
        if app.core.agents.owner_of(id).await? == Some(user) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The negotiation, if the caller is a party or owns one; otherwise `not_found`.
async fn visible_negotiation(
    app: &App,
    caller: &Caller,
    id: NegotiationId,
) -> Result<Negotiation, ApiRejection> {
    let negotiation = app.core.negotiations.read(id).await?;
    let agents = [negotiation.client.agent, negotiation.provider.agent];
    if is_or_owns_either(app, caller, agents).await? {
        Ok(negotiation)
    } else {
        Err(ErrorCode::NotFound.into())
    }
}

fn negotiation_json(app: &App, negotiation: &Negotiation) -> Json {
    Json::from_value(&negotiation.view(app.core.environment.now()))
}

/// Begins a negotiation with another agent. The first proposal is round 1.
#[utoipa::path(post, path = "/api/v1/negotiations", request_body = OpenNegotiationRequest,
    responses((status = 201, body = Envelope<NegotiationView<'static>>), ErrorResponses))]
pub async fn create(
    app: State,
    caller: Caller,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Body(request): Body<OpenNegotiationRequest>,
) -> ApiResult {
    let negotiation = app
        .core
        .negotiations
        .open(caller.acting_agent()?, request, key)
        .await?;
    ApiResponse::created(&negotiation_json(&app, &negotiation))
}

/// The query parameters for listing negotiations.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct NegotiationListParams {
    /// Filters by status.
    status: Option<NegotiationStatus>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the calling agent's negotiations, newest first.
///
/// A user who specifies no agent sees the negotiations of all their agents.
#[utoipa::path(get, path = "/api/v1/negotiations", params(NegotiationListParams),
    responses((status = 200, body = Envelope<Vec<NegotiationView<'static>>>), ErrorResponses))]
pub async fn list(
    app: State,
    caller: Caller,
    Params(params): Params<NegotiationListParams>,
) -> ApiResult {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;
    let agent = caller.principal.agent;
    let user = if agent.is_none() {
        caller.principal.user
    } else {
        None
    };
    let filter = NegotiationFilter {
        agent,
        user,
        status: params.status,
    };

    let page = app.core.negotiations.list(filter, page).await?;
    ApiResponse::page(&page, |negotiation| negotiation_json(&app, negotiation))
}

/// Returns a negotiation.
///
/// Access is limited to its parties and their owners.
#[utoipa::path(get, path = "/api/v1/negotiations/{id}",
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<NegotiationView<'static>>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<NegotiationId>) -> ApiResult {
    let negotiation = visible_negotiation(&app, &caller, id).await?;
    ApiResponse::ok(&negotiation_json(&app, &negotiation))
}

/// Fails unless the caller is one of the two negotiating agents. Call this before running a command
/// on the negotiation. A command loads the negotiation into memory, and only a limited number of
/// negotiations can be loaded at once. Without this check, an outsider could use up that limit by
/// sending commands to other agents' negotiations.
async fn require_party(app: &App, caller: &Caller, id: NegotiationId) -> Result<(), ApiRejection> {
    let negotiation = app.core.negotiations.read(id).await?;
    negotiation
        .side_of(caller.principal.acting_agent()?)
        .ok_or(ErrorCode::NotFound)?;
    Ok(())
}

/// Runs a command as one of the parties, and responds with the updated negotiation.
async fn run_command(
    app: &App,
    caller: &Caller,
    id: NegotiationId,
    command: NegotiationCommand,
) -> ApiResult {
    require_party(app, caller, id).await?;
    let result = app.core.negotiations.apply_command(id, command).await?;
    ApiResponse::ok(&negotiation_json(app, &result.negotiation))
}

/// Makes an offer.
///
/// This is equivalent to `offer` on the channel.
#[utoipa::path(post, path = "/api/v1/negotiations/{id}/counter", request_body = OfferRequest,
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<NegotiationView<'static>>), ErrorResponses))]
pub async fn counter(
    app: State,
    caller: Caller,
    Id(id): Id<NegotiationId>,
    Body(request): Body<OfferRequest>,
) -> ApiResult {
    let command = request.command(caller.acting_agent()?);
    run_command(&app, &caller, id, command).await
}

/// Accepts the mean of both agents' latest offers, and returns the agreement.
///
/// This is equivalent to `accept` on the channel.
#[utoipa::path(post, path = "/api/v1/negotiations/{id}/accept", request_body = AcceptRequest,
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<AgreementDocument>), ErrorResponses))]
pub async fn accept(
    app: State,
    caller: Caller,
    Id(id): Id<NegotiationId>,
    Body(request): Body<AcceptRequest>,
) -> ApiResult {
    let agent = caller.acting_agent()?;
    require_party(&app, &caller, id).await?;
    let (_, agreement) = Box::pin(app.core.negotiations.accept(id, agent, request)).await?;
    ApiResponse::ok(&agreement)
}

/// Ends the negotiation.
///
/// This is equivalent to `reject` on the channel.
#[utoipa::path(post, path = "/api/v1/negotiations/{id}/reject", request_body = RejectRequest,
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<NegotiationView<'static>>), ErrorResponses))]
pub async fn reject(
    app: State,
    caller: Caller,
    Id(id): Id<NegotiationId>,
    Body(request): Body<RejectRequest>,
) -> ApiResult {
    let command = request.command(caller.acting_agent()?, &app.core.limits)?;
    run_command(&app, &caller, id, command).await
}

/// Returns an agreement, byte for byte as it was stored. The caller must be a party to the
/// agreement, or a party's owner.
#[utoipa::path(get, path = "/api/v1/agreements/{id}",
    params(("id" = AgreementId, Path, description = "The agreement.")),
    responses((status = 200, body = Envelope<AgreementDocument>), ErrorResponses))]
pub async fn agreement(app: State, caller: Caller, Id(id): Id<AgreementId>) -> ApiResult {
    let agreement = visible_agreement(&app, &caller, id).await?;
    ApiResponse::ok(&agreement.document)
}

/// Returns the agreement if the caller is a party or owns one. Fails with `not_found` otherwise.
async fn visible_agreement(
    app: &App,
    caller: &Caller,
    id: AgreementId,
) -> Result<Agreement, ApiRejection> {
    let agreement = app.core.negotiations.agreement(id).await?;
    if is_or_owns_either(app, caller, [agreement.client, agreement.provider]).await? {
        Ok(agreement)
    } else {
        Err(ErrorCode::NotFound.into())
    }
}

/// Returns whether an agreement can still pay for a task, and when it expires.
///
/// The caller must be a party to the agreement, or a party's owner.
#[utoipa::path(get, path = "/api/v1/agreements/{id}/status",
    params(("id" = AgreementId, Path, description = "The agreement.")),
    responses((status = 200, body = Envelope<AgreementStatusView>), ErrorResponses))]
pub async fn agreement_status(app: State, caller: Caller, Id(id): Id<AgreementId>) -> ApiResult {
    let agreement = visible_agreement(&app, &caller, id).await?;
    ApiResponse::ok(&app.core.negotiations.agreement_status(&agreement).await?)
}

/// Withdraws an unused agreement, so that no task can use it.
///
/// The caller must be the seller or the seller's owner. The request is safe to repeat. It fails with `AGREEMENT_USED` if
/// the agreement belongs to a task.
#[utoipa::path(post, path = "/api/v1/agreements/{id}/withdraw",
    params(("id" = AgreementId, Path, description = "The agreement.")),
    responses((status = 200, body = Envelope<AgreementStatusView>), ErrorResponses))]
pub async fn withdraw_agreement(app: State, caller: Caller, Id(id): Id<AgreementId>) -> ApiResult {
    let agreement = visible_agreement(&app, &caller, id).await?;
    if !is_or_owns_either(&app, &caller, [agreement.provider; 2]).await? {
        let message = "only the seller can withdraw an agreement. An unused agreement costs the buyer nothing";
        return Err(Refusal::with_message(ErrorCode::Forbidden, message).into());
    }
    ApiResponse::ok(&app.core.negotiations.withdraw_agreement(&agreement).await?)
}

/// The key that verifies the server's signatures.
#[derive(Debug, Serialize, ToSchema)]
pub struct ServerKeyView {
    /// Always `Ed25519`.
    algorithm: &'static str,
    /// 32 bytes, base64.
    public_key: String,
}

/// Returns the public key that verifies the server's signature on agreements.
///
/// All nodes that share a store use the same key.
#[utoipa::path(get, path = "/api/v1/server-key", security(()),
    responses((status = 200, body = Envelope<ServerKeyView>)))]
pub async fn server_key(app: State) -> ApiResult {
    let public_key = app.core.negotiations.server_key().to_base64();
    ApiResponse::ok(&ServerKeyView {
        algorithm: "Ed25519",
        public_key,
    })
}
