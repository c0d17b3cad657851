//! Endpoints for negotiations, in which two agents exchange signed offers until they agree on a
//! price. They also serve the resulting agreements, and the server's public key, which verifies
//! them.

use muster_actors::ports::store::NegotiationFilter;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, AgreementId, NegotiationId};
use muster_protocol::base::json::Json;
use muster_protocol::money::negotiation::agreement::Document;
use muster_protocol::money::negotiation::request::{
    AcceptRequest, OfferRequest, OpenRequest, RejectRequest,
};
use muster_protocol::money::negotiation::{Command, Negotiation, Status, View};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled, Refused};
use crate::rest::common::extract::{Body, Id, Key, PageParams, Params, State};
use crate::rest::common::views::{Envelope, Refusals};

/// Whether the caller is one of two agents, or owns one.
async fn is_concerned(app: &App, caller: &Caller, agents: [AgentId; 2]) -> Result<bool, Refused> {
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
async fn visible(app: &App, caller: &Caller, id: NegotiationId) -> Result<Negotiation, Refused> {
    let negotiation = app.core.negotiations.read(id).await?;
    let agents = [negotiation.client.agent, negotiation.provider.agent];
    if is_concerned(app, caller, agents).await? {
        Ok(negotiation)
    } else {
        Err(ErrorCode::NotFound.into())
    }
}

fn shown(app: &App, negotiation: &Negotiation) -> Json {
    Json::of(&negotiation.view(app.core.environment.now()))
}

/// Begins a negotiation with another agent. The first proposal is round 1.
#[utoipa::path(post, path = "/api/v1/negotiations", request_body = OpenRequest,
    responses((status = 201, body = Envelope<View<'static>>), Refusals))]
pub async fn create(
    app: State,
    caller: Caller,
    Key(key): Key,
    Body(request): Body<OpenRequest>,
) -> Handled {
    let negotiation = app
        .core
        .negotiations
        .open(caller.acting()?, request, key)
        .await?;
    Answer::created(&shown(&app, &negotiation))
}

/// Which negotiations.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ListParams {
    /// Filters by status.
    status: Option<Status>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the calling agent's negotiations, newest first.
///
/// A user who specifies no agent sees the negotiations of all their agents.
#[utoipa::path(get, path = "/api/v1/negotiations", params(ListParams),
    responses((status = 200, body = Envelope<Vec<View<'static>>>), Refusals))]
pub async fn list(app: State, caller: Caller, Params(params): Params<ListParams>) -> Handled {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .request(&app)?;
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
    Answer::page(&page, |negotiation| shown(&app, negotiation))
}

/// Returns a negotiation.
///
/// Access is limited to its parties and their owners.
#[utoipa::path(get, path = "/api/v1/negotiations/{id}",
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<View<'static>>), Refusals))]
pub async fn show(app: State, caller: Caller, Id(id): Id<NegotiationId>) -> Handled {
    let negotiation = visible(&app, &caller, id).await?;
    Answer::ok(&shown(&app, &negotiation))
}

/// Requires the caller to be one of the negotiating agents. This is checked before any command,
/// because a command loads the negotiation into memory, and only a limited number can be loaded at
/// once.
async fn require_party(app: &App, caller: &Caller, id: NegotiationId) -> Result<(), Refused> {
    let negotiation = app.core.negotiations.read(id).await?;
    negotiation
        .side_of(caller.principal.acting_agent()?)
        .ok_or(ErrorCode::NotFound)?;
    Ok(())
}

/// Runs a command as one of the parties, and responds with the updated negotiation.
async fn ask(app: &App, caller: &Caller, id: NegotiationId, command: Command) -> Handled {
    require_party(app, caller, id).await?;
    let result = app.core.negotiations.ask(id, command).await?;
    Answer::ok(&shown(app, &result.negotiation))
}

/// Makes an offer.
///
/// This is equivalent to `offer` on the channel.
#[utoipa::path(post, path = "/api/v1/negotiations/{id}/counter", request_body = OfferRequest,
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<View<'static>>), Refusals))]
pub async fn counter(
    app: State,
    caller: Caller,
    Id(id): Id<NegotiationId>,
    Body(request): Body<OfferRequest>,
) -> Handled {
    let command = request.command(caller.acting()?);
    ask(&app, &caller, id, command).await
}

/// Accepts the mean of both agents' latest offers, and returns the agreement.
///
/// This is equivalent to `accept` on the channel.
#[utoipa::path(post, path = "/api/v1/negotiations/{id}/accept", request_body = AcceptRequest,
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<Document>), Refusals))]
pub async fn accept(
    app: State,
    caller: Caller,
    Id(id): Id<NegotiationId>,
    Body(request): Body<AcceptRequest>,
) -> Handled {
    let agent = caller.acting()?;
    require_party(&app, &caller, id).await?;
    let (_, agreement) = Box::pin(app.core.negotiations.accept(id, agent, request)).await?;
    Answer::ok(&agreement)
}

/// Ends the negotiation.
///
/// This is equivalent to `reject` on the channel.
#[utoipa::path(post, path = "/api/v1/negotiations/{id}/reject", request_body = RejectRequest,
    params(("id" = NegotiationId, Path, description = "The negotiation.")),
    responses((status = 200, body = Envelope<View<'static>>), Refusals))]
pub async fn reject(
    app: State,
    caller: Caller,
    Id(id): Id<NegotiationId>,
    Body(request): Body<RejectRequest>,
) -> Handled {
    let command = request.command(caller.acting()?, &app.core.limits)?;
    ask(&app, &caller, id, command).await
}

/// Returns an agreement to its parties and their owners, byte for byte as it was stored.
#[utoipa::path(get, path = "/api/v1/agreements/{id}",
    params(("id" = AgreementId, Path, description = "The agreement.")),
    responses((status = 200, body = Envelope<Document>), Refusals))]
pub async fn agreement(app: State, caller: Caller, Id(id): Id<AgreementId>) -> Handled {
    let agreement = app.core.negotiations.agreement(id).await?;
    let has_access = is_concerned(&app, &caller, [agreement.client, agreement.provider]).await?;
    if has_access {
        Answer::ok(&agreement.document)
    } else {
        Err(ErrorCode::NotFound.into())
    }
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
pub async fn server_key(app: State) -> Handled {
    let public_key = app.core.negotiations.server_key().to_base64();
    Answer::ok(&ServerKeyView {
        algorithm: "Ed25519",
        public_key,
    })
}
