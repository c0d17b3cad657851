//! The endpoints below `/api/v1/admin`.
//!
//! This file has the endpoints for users, tokens, agent status, cluster status and drills (fault
//! injection for tests). Like those in [`agent_classes`] and [`staff_tokens`], they require the
//! operator's token or a staff token. The other submodules serve the web console, and also accept
//! the token of a user, who then sees only their own resources.

pub mod actions;
pub mod administrator;
pub mod agent_classes;
pub mod instances;
pub mod lists;
pub mod map;
pub mod report;
pub mod staff_tokens;

use muster_cluster::links::status::ClusterStatus;
use muster_protocol::agents::account::{
    CredentialKind, CredentialOwner, Scope, Scopes, User, check_name,
};
use muster_protocol::agents::agent::AgentStatus;
use muster_protocol::agents::staff::staff_issuer_id;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limit;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::common::extract::{AgentInPath, Body, Id, IdPair, Operator, PageParams, Params, State};
use super::common::views::{
    AgentView, CredentialView, Envelope, ErrorResponses, IssuedKeyResponse, RevokedResponse,
};
use crate::auth::CredentialOptions;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};

/// A user to create.
#[derive(Deserialize, ToSchema)]
pub struct NewUser {
    /// Display name.
    name: String,
}

/// Creates a user.
#[utoipa::path(post, path = "/api/v1/admin/users", request_body = NewUser,
    responses((status = 201, body = Envelope<User>), ErrorResponses))]
pub async fn create_user(app: State, _: Operator, Body(request): Body<NewUser>) -> ApiResult {
    check_name(&request.name, &app.config.limits)?;
    let user = app.core.accounts.create_user(request.name).await?;
    ApiResponse::created(&user)
}

/// Lists users, newest first.
#[utoipa::path(get, path = "/api/v1/admin/users", params(PageParams),
    responses((status = 200, body = Envelope<Vec<User>>), ErrorResponses))]
pub async fn list_users(app: State, _: Operator, Params(page): Params<PageParams>) -> ApiResult {
    let page = app.core.accounts.users(page.to_page_request(&app)?).await?;
    ApiResponse::page(&page, User::clone)
}

/// Whether a user may use the server.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UserStatus {
    /// The user's credentials work.
    Active,
    /// The user's tokens, agents and app keys are refused.
    Suspended,
}

/// A user's new status.
#[derive(Deserialize, ToSchema)]
pub struct NewUserStatus {
    /// The status.
    status: UserStatus,
}

/// Suspends a user, or ends the suspension.
///
/// A suspension disables the user's tokens, agents and app keys, and closes their connections. No data is deleted.
#[utoipa::path(put, path = "/api/v1/admin/users/{id}/status", request_body = NewUserStatus,
    params(("id" = UserId, Path, description = "The user.")),
    responses((status = 200, body = Envelope<User>), ErrorResponses))]
pub async fn set_user_status(
    app: State,
    _: Operator,
    Id(id): Id<UserId>,
    Body(request): Body<NewUserStatus>,
) -> ApiResult {
    let is_suspended = request.status == UserStatus::Suspended;
    let user = app.core.accounts.suspend_user(id, is_suspended).await?;
    ApiResponse::ok(&user)
}

/// Options of a new credential.
#[derive(Default, Deserialize, ToSchema)]
pub struct NewToken {
    /// Display name.
    #[serde(default)]
    pub(super) label: Option<String>,
    /// At least one scope. Default: `connect`, `read` and `write`.
    #[serde(default)]
    pub(super) scopes: Option<Vec<Scope>>,
    /// Expiry time.
    #[serde(default)]
    pub(super) expires_at: Option<Timestamp>,
}

impl NewToken {
    pub(super) fn into_options(
        self,
        app: &crate::app::App,
    ) -> Result<CredentialOptions, ApiRejection> {
        if let Some(label) = &self.label {
            check_name(label, &app.config.limits).map_err(|refusal| refusal.for_field("label"))?;
        }

        let scopes = match &self.scopes {
            None => Scopes::DEFAULT,
            Some(list) if list.is_empty() => {
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "scopes",
                    "must contain at least one scope",
                )
                .into());
            }
            Some(list) => Scopes::from_list(list),
        };

        Ok(CredentialOptions {
            label: self.label,
            scopes,
            expires_at: self.expires_at,
            ..CredentialOptions::default()
        })
    }
}

/// Issues a token to a user; it is shown only once.
#[utoipa::path(post, path = "/api/v1/admin/users/{id}/tokens", request_body = NewToken,
    params(("id" = UserId, Path, description = "The user.")),
    responses((status = 201, body = Envelope<IssuedKeyResponse>), ErrorResponses))]
pub async fn create_token(
    app: State,
    operator: Operator,
    Id(id): Id<UserId>,
    Body(request): Body<NewToken>,
) -> ApiResult {
    let user = app.core.accounts.user(id).await?;
    let options = CredentialOptions {
        made_by: operator.staff_name.as_deref().map(staff_issuer_id),
        ..request.into_options(&app)?
    };
    let (credential, secret) = app.auth.issue(
        CredentialKind::UserToken,
        CredentialOwner::User(user.id),
        options,
    );
    let added = app
        .core
        .accounts
        .add_credential(credential.clone(), secret.hash())
        .await;
    added.map_err(|error| {
        error.into_refusal_with_limit(limit!(app.config.limits, credentials_per_owner_max))
    })?;
    ApiResponse::created(&IssuedKeyResponse::new(&credential, &secret))
}

/// Lists a user's tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/admin/users/{id}/tokens",
    params(("id" = UserId, Path, description = "The user.")),
    responses((status = 200, body = Envelope<Vec<CredentialView>>), ErrorResponses))]
pub async fn list_tokens(app: State, _: Operator, Id(id): Id<UserId>) -> ApiResult {
    let user = app.core.accounts.user(id).await?;
    let credentials = app
        .core
        .accounts
        .credentials_of(CredentialOwner::User(user.id))
        .await?;
    let views: Vec<_> = credentials.iter().map(CredentialView::from).collect();
    ApiResponse::ok(&views)
}

/// Revocation options.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RevokeTokenParams {
    /// Also revokes every agent key and app key that this token issued, directly or indirectly. Off
    /// by default, because one token may have registered many agents, and all of their keys would
    /// stop working.
    #[serde(default)]
    derived: bool,
}

/// Revokes a user's token, closes its sockets and ends the webhooks created with it. To also revoke
/// the keys that the token issued, set `derived` in the query or the body.
#[utoipa::path(delete, path = "/api/v1/admin/users/{id}/tokens/{token}",
    params(RevokeTokenParams, ("id" = UserId, Path, description = "The user."), ("token" = CredentialId, Path, description = "The token's id.")),
    responses((status = 200, body = Envelope<RevokedResponse>), ErrorResponses))]
pub async fn revoke_token(
    app: State,
    _: Operator,
    IdPair(user, token): IdPair<UserId, CredentialId>,
    Params(query): Params<RevokeTokenParams>,
    Body(body): Body<RevokeTokenParams>,
) -> ApiResult {
    let derived = query.derived || body.derived;
    let owner = CredentialOwner::User(user);
    let webhooks = app.core.accounts.webhook_makers_or_none(owner).await;

    let (revoked, closed) = app
        .core
        .accounts
        .revoke(owner, token, derived, "credential revoked")
        .await?;

    let surviving_keys = app.core.accounts.live_keys_made_by(token).await?;

    let response = RevokedResponse {
        revoked: true,
        connections_closed: Some(closed),
        credentials: revoked,
        surviving_keys,
        ..RevokedResponse::default()
    };
    ApiResponse::ok(&response.with_webhooks(webhooks))
}

/// A new status.
#[derive(Deserialize, ToSchema)]
pub struct NewStatus {
    /// The status.
    status: AgentStatus,
}

/// Sets an agent's status.
///
/// Suspended and banned agents are disconnected and hidden from discovery. A ban also cancels the open tasks that the
/// agent submitted, and expires the open messages that it sent. Other owners' tasks that are addressed to the agent are
/// cancelled and refunded, its negotiations are rejected, and votes no longer wait for it.
#[utoipa::path(put, path = "/api/v1/admin/agents/{id}/status", request_body = NewStatus,
    params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 200, body = Envelope<AgentView>), ErrorResponses))]
pub async fn set_agent_status(
    app: State,
    _: Operator,
    AgentInPath(id): AgentInPath,
    Body(request): Body<NewStatus>,
) -> ApiResult {
    let agent = app.core.agents.set_status(id, request.status).await?;
    if request.status == AgentStatus::Banned {
        Box::pin(app.core.departures.end_waits_on_banned(id)).await?;
    }
    ApiResponse::ok(&AgentView::new(
        &agent,
        app.core.is_online_for_messages(id),
        true,
    ))
}

/// Returns the nodes of the cluster and the links to them, as this node sees them.
#[utoipa::path(get, path = "/api/v1/admin/cluster", responses((status = 200, body = Envelope<ClusterStatus>), ErrorResponses))]
pub async fn show_cluster(app: State, _: Operator) -> ApiResult {
    ApiResponse::ok(&cluster_status(&app))
}

pub fn cluster_status(app: &crate::app::App) -> ClusterStatus {
    match &app.nodes {
        Some(nodes) => nodes.status(),
        None => ClusterStatus::standalone(
            &app.config.cluster.name,
            app.core.cluster.me(),
            app.core.is_draining(),
        ),
    }
}

/// Confirms the crash.
#[derive(Serialize, ToSchema)]
#[schema(as = Crashed)]
pub struct CrashedResponse {
    /// Always true.
    crashed: bool,
}

/// Crashes a task's stream; its readers get `phx_error` and rejoin. Requires `drills.enabled`.
#[utoipa::path(post, path = "/api/v1/admin/drills/streams/{id}/crash",
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 202, body = Envelope<CrashedResponse>), ErrorResponses))]
pub async fn crash_stream(app: State, _: Operator, Id(id): Id<TaskId>) -> ApiResult {
    if !app.core.allows_crash_drills {
        return Err(ErrorCode::RouteNotFound.into());
    }
    app.core.streams.crash(id).await?;
    ApiResponse::accepted(&CrashedResponse { crashed: true })
}

/// How far to move the clock.
#[derive(Deserialize, ToSchema)]
pub struct MoveClock {
    /// Milliseconds: forward, or back if negative.
    advance_ms: i64,
    /// Whether to delete expired data immediately, instead of within 30 seconds.
    #[serde(default)]
    purge: bool,
}

/// The time after the clock was moved.
#[derive(Serialize, ToSchema)]
pub struct ClockMoved {
    /// The time at this node.
    now: Timestamp,
}

/// Shifts this node's wall clock, to test expiry or clock skew. Requires `drills.enabled`. The
/// nodes of a cluster adjust to the median of their clocks. So to change the time of a whole
/// cluster, you must shift the clocks of more than half of its nodes.
#[utoipa::path(post, path = "/api/v1/admin/drills/clock", request_body = MoveClock,
    responses((status = 200, body = Envelope<ClockMoved>), ErrorResponses))]
pub async fn move_clock(app: State, _: Operator, Body(request): Body<MoveClock>) -> ApiResult {
    if !app.core.allows_crash_drills {
        return Err(ErrorCode::RouteNotFound.into());
    }

    muster_platform::system_clock::advance(request.advance_ms);
    if app.nodes.is_some() {
        crate::clock_sync::synchronize(&app.core).await;
    }

    // Moving the clock may have made scheduled runs due. Start them now, so that a test can see
    // them at once. If there are many, the periodic job starts the remaining runs.
    Box::pin(app.core.schedules.sweep()).await?;
    if request.purge {
        app.core.conversations.purge(&app.closing).await?;
        app.core.tasks.retention.purge(&app.closing).await?;
        app.core.files.purge(&app.closing).await?;
        app.core.messages.sweep().await?;
        app.core.maintenance.purge(&app.closing).await;
        app.core.maintenance.shrink(&app.closing).await?;
    }

    ApiResponse::ok(&ClockMoved {
        now: app.core.environment.now(),
    })
}
