//! Endpoints for logging in and out with session tokens, and for rotating a key.
//!
//! An agent has a long-lived key, which it can exchange for a short-lived session token. A
//! credential's `scopes` are its permissions.

use muster_protocol::agents::account::{CredentialKind, CredentialOwner, Secret};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{CredentialId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limit;
use muster_store::StoreError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::app::App;
use crate::auth::{Caller, CredentialOptions};
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::revealed_secret::RevealedSecret;
use crate::rest::common::extract::{Body, State};
use crate::rest::common::views::{Envelope, ErrorResponses, IssuedKeyResponse, RevokedResponse};

/// A session.
#[derive(Serialize, ToSchema)]
pub struct Session {
    /// Send as `Authorization: Bearer`, or as `session_token` when connecting. Shown only once.
    #[schema(value_type = String)]
    token: RevealedSecret,
    /// Expiry time.
    expires_at: Timestamp,
    /// The agent of a session.
    agent: SessionAgent,
}

/// The agent of a session.
#[derive(Serialize, ToSchema)]
pub struct SessionAgent {
    id: muster_protocol::base::ids::AgentId,
    name: String,
}

/// Opens an agent session. The session has the same scopes as the caller's credential, and expires
/// no later than that credential.
pub async fn open_session(
    app: &App,
    caller: &Caller,
    ttl_ms: i64,
) -> Result<(Secret, Timestamp), ApiRejection> {
    let agent = caller.acting_agent()?;
    let expires_at = app.core.environment.now().plus_ms(ttl_ms);
    let expires_at = caller
        .principal
        .expires_at
        .map_or(expires_at, |end| end.min(expires_at));
    let parent = Some(caller.principal.credential);
    let options = CredentialOptions {
        scopes: caller.principal.scopes,
        expires_at: Some(expires_at),
        parent,
        ..CredentialOptions::default()
    };

    let (credential, secret) = app.auth.issue(
        CredentialKind::Session,
        CredentialOwner::Agent(agent.id),
        options,
    );
    let created = app
        .core
        .accounts
        .add_credential(credential, secret.hash())
        .await;

    created.map_err(|error| match error {
        // The key has been revoked meanwhile.
        StoreError::NotFound => ErrorCode::Unauthenticated.into(),
        other => ApiRejection::from(other),
    })?;

    Ok((secret, expires_at))
}

/// Exchanges an agent's key for a session.
#[utoipa::path(post, path = "/api/v1/auth/authenticate", responses((status = 200, body = Envelope<Session>), ErrorResponses))]
pub async fn authenticate(app: State, caller: Caller) -> ApiResult {
    if caller.principal.kind != CredentialKind::AgentKey {
        return Err(ErrorCode::Forbidden.into());
    }

    let agent = caller.acting_agent()?;
    let (secret, expires_at) =
        open_session(&app, &caller, app.config.accounts.session_ttl_ms).await?;
    ApiResponse::ok(&Session {
        token: RevealedSecret::from(&secret),
        expires_at,
        agent: SessionAgent {
            id: agent.id,
            name: agent.name.clone(),
        },
    })
}

/// Ends the session that the request is made with; its sockets close.
#[utoipa::path(delete, path = "/api/v1/auth/logout", responses((status = 200, body = Envelope<RevokedResponse>), ErrorResponses))]
pub async fn logout(app: State, caller: Caller) -> ApiResult {
    if caller.principal.kind != CredentialKind::Session {
        return Err(ErrorCode::Forbidden.into());
    }

    let owner = credential_owner(&caller)?;
    let (revoked, _) = app
        .core
        .accounts
        .revoke(owner, caller.principal.credential, false, "logged out")
        .await?;

    ApiResponse::ok(&RevokedResponse {
        revoked: true,
        connections_closed: None,
        credentials: revoked,
        ..RevokedResponse::default()
    })
}

/// The longest time for which a rotated key stays valid.
const OVERLAP_MS_MAX: i64 = 30 * 86_400_000;

/// How to rotate a key.
#[derive(Deserialize, ToSchema)]
pub struct RotationRequest {
    /// How long the old key stays valid beside the new key, up to 30 days. By default, the old key ends immediately.
    overlap_ms: Option<i64>,
}

/// The key that replaces a rotated key, and what the rotation has preserved.
#[derive(Serialize, ToSchema)]
#[schema(as = Rotated)]
pub struct RotatedKeyResponse {
    #[serde(flatten)]
    issued: IssuedKeyResponse,
    /// The keys that were created with the old key, or with those keys, and that still work. If the old key has leaked,
    /// review them. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    surviving_keys: Vec<CredentialId>,
    /// The webhooks that were created with the old key or with one of `surviving_keys`, or whose creator is unknown.
    /// If the old key has leaked, review them. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    webhooks_to_review: Vec<WebhookId>,
}

/// Rotates the key used for this request.
///
/// The old key stops working after `overlap_ms`, and its sockets then close. Keys and webhooks created with the old key are
/// transferred to the new key, and listed in the response. To disable them too, revoke the key instead.
#[utoipa::path(post, path = "/api/v1/auth/rotate-key", request_body = Option<RotationRequest>,
    responses((status = 200, body = Envelope<RotatedKeyResponse>), ErrorResponses))]
pub async fn rotate_key(
    app: State,
    caller: Caller,
    Body(request): Body<RotationRequest>,
) -> ApiResult {
    if caller.principal.kind == CredentialKind::Session {
        return Err(ErrorCode::Forbidden.into());
    }

    let overlap_ms = request.overlap_ms.unwrap_or(0);
    if !(0..=OVERLAP_MS_MAX).contains(&overlap_ms) {
        let message = format!("must be from 0 to {OVERLAP_MS_MAX}");
        return Err(Refusal::field(ErrorCode::InvalidPayload, "overlap_ms", message).into());
    }

    let old_credential_id = caller.principal.credential;
    let owner = credential_owner(&caller)?;

    // A failure after the rotation would withhold the new key, so read these lists first.
    let accounts = &app.core.accounts;
    let surviving_keys = accounts.live_keys_made_by(old_credential_id).await?;
    let mut webhooks_to_review = Vec::new();
    for (webhook, maker) in accounts.webhook_makers(owner).await? {
        if maker.is_none_or(|maker| maker == old_credential_id || surviving_keys.contains(&maker)) {
            webhooks_to_review.push(webhook);
        }
    }

    let scopes = caller.principal.scopes;
    let expires_at = caller.principal.expires_at;
    let options = CredentialOptions {
        scopes,
        expires_at,
        ..CredentialOptions::default()
    };
    let (credential, secret) = app.auth.issue(caller.principal.kind, owner, options);
    let credential = if overlap_ms == 0 {
        accounts
            .rotate(old_credential_id, credential, secret.hash())
            .await?
    } else {
        let ends_at = credential.created_at.plus_ms(overlap_ms);
        let limit = limit!(app.config.limits, credentials_per_owner_max);
        accounts
            .rotate_with_overlap(old_credential_id, credential, secret.hash(), ends_at)
            .await
            .map_err(|error| error.into_refusal_with_limit(limit))?
    };

    ApiResponse::ok(&RotatedKeyResponse {
        issued: IssuedKeyResponse::new(&credential, &secret),
        surviving_keys,
        webhooks_to_review,
    })
}

fn credential_owner(caller: &Caller) -> Result<CredentialOwner, ApiRejection> {
    match (caller.principal.user, caller.principal.agent) {
        (Some(user), _) => Ok(CredentialOwner::User(user)),
        (None, Some(agent)) => Ok(CredentialOwner::Agent(agent)),
        (None, None) => Err(ErrorCode::Forbidden.into()),
    }
}
