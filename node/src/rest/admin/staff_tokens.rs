//! The endpoints that create, list and revoke staff tokens, and list the keys that a staff member has
//! created.
//!
//! Only the operator token creates staff tokens. Otherwise a staff member could extend their own
//! access, or act under another person's name.

use muster_protocol::agents::account::{CredentialOwner, Secret};
use muster_protocol::agents::staff::{NewStaffToken, StaffToken, staff_issuer_id};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::CredentialId;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::api_response::{ApiResponse, ApiResult};
use crate::http::revealed_secret::RevealedSecret;
use crate::rest::common::extract::{Body, Id, Operator, PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RevokedResponse};

/// A new staff token.
#[derive(Serialize, ToSchema)]
pub struct IssuedStaffToken {
    /// The secret, which is shown only once.
    #[schema(value_type = String)]
    token: RevealedSecret,
    credential: StaffToken,
}

/// A user token, agent key, app key or webhook that stems from a staff member.
#[derive(Serialize, ToSchema)]
pub struct StaffIssuedKey {
    id: String,
    label: Option<String>,
    /// A `DELETE` request to this path revokes the key, or removes the webhook.
    path: String,
}

/// Creates a named, expiring token for a member of the staff.
///
/// Requires the operator token itself. A staff token cannot create another one.
#[utoipa::path(post, path = "/api/v1/admin/staff-tokens", request_body = NewStaffToken,
    responses((status = 201, body = Envelope<IssuedStaffToken>), ErrorResponses))]
pub async fn create_staff_token(
    app: State,
    operator: Operator,
    Body(request): Body<NewStaffToken>,
) -> ApiResult {
    if operator.staff_name.is_some() {
        let message = "only the operator token can create staff tokens";
        return Err(Refusal::with_message(ErrorCode::Forbidden, message).into());
    }

    let secret = Secret::generate_staff(app.core.environment.random());
    let credential = app
        .core
        .accounts
        .create_staff_token(request, secret.hash())
        .await?;
    ApiResponse::created(&IssuedStaffToken {
        token: RevealedSecret::from(&secret),
        credential,
    })
}

/// Lists staff tokens without their secrets, newest first.
#[utoipa::path(get, path = "/api/v1/admin/staff-tokens", params(PageParams),
    responses((status = 200, body = Envelope<Vec<StaffToken>>), ErrorResponses))]
pub async fn list_staff_tokens(
    app: State,
    _: Operator,
    Params(page): Params<PageParams>,
) -> ApiResult {
    let request = page.to_page_request(&app)?;
    let page = app.core.accounts.staff_tokens(request).await?;
    ApiResponse::page(&page, StaffToken::clone)
}

/// Revokes a staff token, and ends its console sessions and event streams on every node.
///
/// The keys that its holder has created keep working, and are listed in `surviving_keys`.
#[utoipa::path(delete, path = "/api/v1/admin/staff-tokens/{id}",
    params(("id" = CredentialId, Path, description = "The token's id.")),
    responses((status = 200, body = Envelope<RevokedResponse>), ErrorResponses))]
pub async fn revoke_staff_token(app: State, _: Operator, Id(id): Id<CredentialId>) -> ApiResult {
    let accounts = &app.core.accounts;
    let (holder, closed_count) = accounts.revoke_staff_token(id).await?;
    let surviving_keys = accounts.live_keys_made_by(staff_issuer_id(&holder)).await?;

    ApiResponse::ok(&RevokedResponse {
        revoked: true,
        connections_closed: Some(closed_count),
        credentials: vec![id],
        surviving_keys,
        ..RevokedResponse::default()
    })
}

/// Lists the user tokens, agent keys and app keys that a staff member has created, and that still work.
///
/// The list includes the keys that were created with those tokens and keys. It also includes each webhook that was
/// created with such a token or key, if that token or key has expired.
#[utoipa::path(get, path = "/api/v1/admin/staff/{name}/keys",
    params(("name" = String, Path, description = "The person's name, as the audit log shows it.")),
    responses((status = 200, body = Envelope<Vec<StaffIssuedKey>>), ErrorResponses))]
pub async fn list_staff_keys(app: State, _: Operator, Id(name): Id<String>) -> ApiResult {
    let issued = app.core.accounts.keys_made_by_staff(&name).await?;

    let mut keys = Vec::new();
    for credential in issued.credentials {
        let id = credential.id.to_string();
        let path = match credential.owner {
            CredentialOwner::User(user) => format!("/api/v1/admin/users/{user}/tokens/{id}"),
            CredentialOwner::Agent(agent) => format!("/api/v1/agents/{agent}/credentials/{id}"),
        };
        let label = credential.label;
        keys.push(StaffIssuedKey { id, label, path });
    }

    for key in issued.app_keys {
        let id = key.name();
        let path = format!("/api/v1/apps/{}/keys/{id}", key.app);
        let label = key.label;
        keys.push(StaffIssuedKey { id, label, path });
    }

    for webhook in issued.webhooks {
        keys.push(StaffIssuedKey {
            id: webhook.to_string(),
            label: Some("webhook of an expired key".into()),
            path: format!("/api/v1/webhooks/{webhook}"),
        });
    }
    ApiResponse::ok(&keys)
}
