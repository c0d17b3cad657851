//! The endpoints that create, list and revoke staff tokens.
//!
//! Only the operator token creates staff tokens. Otherwise a staff member could extend their own
//! access, or act under another person's name.

use muster_protocol::agents::account::Secret;
use muster_protocol::agents::staff::{NewStaffToken, StaffToken};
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
#[utoipa::path(delete, path = "/api/v1/admin/staff-tokens/{id}",
    params(("id" = CredentialId, Path, description = "The token's id.")),
    responses((status = 200, body = Envelope<RevokedResponse>), ErrorResponses))]
pub async fn revoke_staff_token(app: State, _: Operator, Id(id): Id<CredentialId>) -> ApiResult {
    let closed_count = app.core.accounts.revoke_staff_token(id).await?;
    ApiResponse::ok(&RevokedResponse {
        revoked: true,
        connections_closed: Some(closed_count),
        credentials: vec![id],
        surviving_keys: Vec::new(),
    })
}
