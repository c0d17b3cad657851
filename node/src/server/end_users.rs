//! Authenticates end users before the request body is read, and rejects them on routes that are not
//! meant for end users.

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::Tenant;
use serde::Deserialize;

use crate::admission::EndUserRequestPermit;
use crate::app::App;
use crate::auth::end_users::EndUserToken;
use crate::http::credentials::bearer_token;
use crate::http::route_options::{AcceptedCredential, ErrorFormat, RouteOptions};
use crate::rest::common::extract::read_query;

#[derive(Deserialize)]
struct TokenQuery {
    token: String,
}

/// Authenticates a request that carries an end user's token, and counts it against that user's
/// limits. The caller is stored in the request's extensions. Returns the tenant (whose quotas the
/// request uses) and the request's permit.
pub async fn admit(
    app: &App,
    options: &RouteOptions,
    head: &mut Parts,
    client_ip: IpAddr,
) -> Result<Option<(Tenant, EndUserRequestPermit)>, Refusal> {
    if options.credential == AcceptedCredential::AppKey || options.is_probe {
        return Ok(None);
    }

    // On routes for event streams, the token may be in the query, because an `EventSource` cannot
    // set headers.
    let may_be_in_query = options.error_format == ErrorFormat::EventStream
        && head
            .uri
            .query()
            .is_some_and(|query| query.contains("token="));
    let in_query = if may_be_in_query {
        read_query::<TokenQuery>(&head.uri).ok()
    } else {
        None
    };

    let presented_token =
        bearer_token(&head.headers).or(in_query.as_ref().map(|query| query.token.as_str()));
    let Some(token) = presented_token.and_then(EndUserToken::parse) else {
        return Ok(None);
    };
    if head.headers.contains_key("x-api-key") {
        return Ok(None);
    }

    let caller = Box::pin(app.end_users.authenticate(token, client_ip)).await;
    if options.credential != AcceptedCredential::AccountOrEndUser {
        if caller.is_err() {
            // If the route needs a credential, its handler will reject the invalid token.
            return Ok(None);
        }
        let message = "this endpoint does not accept end users' tokens. Call the endpoint from your backend instead";
        return Err(Refusal::with_message(ErrorCode::Forbidden, message));
    }

    let caller = caller.inspect_err(|_| {
        app.auth
            .log_rejection(client_ip, None, "the end user's token is not valid")
    })?;
    let tenant = caller.principal.tenant;
    let permit = app
        .admission
        .end_user_request(tenant, caller.user.settings.request_limit())?;
    head.extensions.insert(Arc::new(caller));
    Ok(Some((tenant, permit)))
}
