//! Agent keys: issuing, listing and revoking.
//!
//! One key can issue another key. Each credential and each webhook therefore records its issuer
//! (`made_by`). Revoking a key also revokes everything that came from it: its sessions, the keys
//! that it issued, and their webhooks. All of this happens in one transaction.
//!
//! A key that an agent issues expires no later than the issuing key.
//!
//! An issuer can be revoked while it is creating a credential. Its database row is locked during
//! the creation, so that the revocation cannot miss the new credential.
//!
//! Sessions are short-lived, so anything that a session creates is attributed to the key that
//! opened the session.
//!
//! Rotating a key replaces it with a new key. The new key has the same issuer as the old key.
//! Everything that the old key issued now has the new key as its issuer.
//!
//! Revoking a user's token does not revoke the keys that the token issued, unless the request sets
//! `derived`.
//!
//! When an owner has reached the limit on credentials, a new key or token is rejected, while a new
//! session evicts the oldest session. Revoked and expired credentials are purged after 30 days.

use muster_protocol::agents::account::{CredentialKind, CredentialOwner};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId};
use muster_protocol::limit;

use crate::auth::{Caller, CredentialOptions};
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::admin::NewToken;
use crate::rest::agents::{issuance_error, require_own_agent};
use crate::rest::common::extract::{AgentInPath, Body, IdPair, State};
use crate::rest::common::views::{
    CredentialView, Envelope, ErrorResponses, IssuedKeyResponse, RevokedResponse,
};

/// Creates an additional key for your agent.
///
/// The operator can do this for any agent. The key is shown only once.
#[utoipa::path(post, path = "/api/v1/agents/{id}/credentials", request_body = NewToken,
    params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 201, body = Envelope<IssuedKeyResponse>), ErrorResponses))]
pub async fn create_key(
    app: State,
    caller: Caller,
    AgentInPath(id): AgentInPath,
    Body(request): Body<NewToken>,
) -> ApiResult {
    let agent = require_own_agent(&app, &caller, id).await?;
    let mut options = CredentialOptions {
        made_by: caller.issuer(),
        ..request.into_options(&app)?
    };

    // A new key cannot have more scopes than its issuer.
    let requested_scopes = options.scopes.list();
    if !requested_scopes
        .iter()
        .all(|scope| caller.principal.has_scope(*scope))
    {
        return Err(ErrorCode::Forbidden.into());
    }

    // A key that an agent issues cannot outlive the issuing credential.
    if caller.principal.user.is_none()
        && let Some(issuer_expires_at) = caller.principal.expires_at
    {
        if options
            .expires_at
            .is_some_and(|end| end > issuer_expires_at)
        {
            let message = "is too late. A new key cannot expire later than the credential that you use to create it";
            return Err(Refusal::field(ErrorCode::Forbidden, "expires_at", message).into());
        }
        options.expires_at = options.expires_at.or(Some(issuer_expires_at));
    }

    let (credential, secret) = app.auth.issue(
        CredentialKind::AgentKey,
        CredentialOwner::Agent(agent.id),
        options,
    );
    let created = app
        .core
        .accounts
        .add_credential(credential.clone(), secret.hash())
        .await;
    created.map_err(|error| {
        issuance_error(error, limit!(app.config.limits, credentials_per_owner_max))
    })?;
    ApiResponse::created(&IssuedKeyResponse::new(&credential, &secret))
}

/// Lists your agent's credentials, without their secrets.
#[utoipa::path(get, path = "/api/v1/agents/{id}/credentials",
    params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 200, body = Envelope<Vec<CredentialView>>), ErrorResponses))]
pub async fn list_keys(app: State, caller: Caller, AgentInPath(id): AgentInPath) -> ApiResult {
    let agent = require_own_agent(&app, &caller, id).await?;
    let credentials = app
        .core
        .accounts
        .credentials_of(CredentialOwner::Agent(agent.id))
        .await?;
    let views: Vec<_> = credentials.iter().map(CredentialView::from).collect();
    ApiResponse::ok(&views)
}

/// Revokes a credential of the caller's agent and closes its sockets. All sessions, keys and webhooks derived from it,
/// directly or indirectly, end too.
#[utoipa::path(delete, path = "/api/v1/agents/{id}/credentials/{credential}",
    params(("id" = AgentId, Path, description = "The agent."), ("credential" = CredentialId, Path, description = "The credential's id.")),
    responses((status = 200, body = Envelope<RevokedResponse>), ErrorResponses))]
pub async fn revoke_key(
    app: State,
    caller: Caller,
    IdPair(agent, credential): IdPair<AgentId, CredentialId>,
) -> ApiResult {
    let agent = require_own_agent(&app, &caller, agent).await?;
    let owner = CredentialOwner::Agent(agent.id);
    let webhooks = app.core.accounts.webhook_makers_or_none(owner).await;

    let (revoked, closed) = app
        .core
        .accounts
        .revoke(owner, credential, true, "credential revoked")
        .await?;

    let response = RevokedResponse {
        revoked: true,
        connections_closed: Some(closed),
        credentials: revoked,
        ..RevokedResponse::default()
    };
    ApiResponse::ok(&response.with_webhooks(webhooks))
}
