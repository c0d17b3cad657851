//! Authenticates an end user before the body is read, and keeps them to the routes that are for
//! them.

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::Tenant;
use serde::Deserialize;

use crate::admission::EndUserRequest;
use crate::app::App;
use crate::auth::end_users::EndUserToken;
use crate::http::credentials::shown_bearer;
use crate::http::needs::{Credential, Form, Needs};
use crate::rest::common::extract::read_query;

#[derive(Deserialize)]
struct InQuery {
    token: String,
}

/// If the request is an end user's, adds them to its extensions, counts it, and returns their
/// tenant.
pub async fn admit(
    app: &App,
    needs: &Needs,
    head: &mut Parts,
    from: IpAddr,
) -> Result<Option<(Tenant, EndUserRequest)>, Refusal> {
    if needs.credential == Credential::AppKey || needs.is_probe {
        return Ok(None);
    }

    // An `EventSource` cannot set headers.
    let may_be_in_query = needs.form == Form::EventStream
        && head
            .uri
            .query()
            .is_some_and(|query| query.contains("token="));
    let in_query = may_be_in_query
        .then(|| read_query::<InQuery>(&head.uri).ok())
        .flatten();
    let shown = shown_bearer(&head.headers).or(in_query.as_ref().map(|query| query.token.as_str()));
    let Some(token) = shown
        .and_then(EndUserToken::parse)
        .filter(|_| !head.headers.contains_key("x-api-key"))
    else {
        return Ok(None);
    };

    let caller = Box::pin(app.end_users.authenticate(token, from)).await;
    if needs.credential != Credential::AccountOrEndUser {
        // The handler refuses an invalid token, unless it needs no credential.
        return caller.map_or(Ok(None), |_| {
            Err(Refusal::saying(ErrorCode::Forbidden, "this endpoint does not accept end users' tokens. Call the endpoint from your backend instead"))
        });
    }

    let caller = caller.inspect_err(|_| {
        app.auth
            .tell(from, None, "the end user's token is not valid")
    })?;
    let tenant = caller.principal.tenant;
    let request = app
        .admission
        .end_user_request(tenant, caller.user.settings.requests())?;
    head.extensions.insert(Arc::new(caller));
    Ok(Some((tenant, request)))
}
