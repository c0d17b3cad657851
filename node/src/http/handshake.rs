//! Handshake steps shared by the WebSocket and long-poll transports of Phoenix sockets: finding the
//! credential, authenticating it, and reporting a rejection. A mount is one of the URL paths at
//! which the server accepts Phoenix sockets.
//!
//! Each mount accepts different credentials, as `join_rules::may_connect` decides.

use std::net::IpAddr;

use axum::body::Body;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER};
use http::{Response, StatusCode};
use muster_actors::connections::SocketReservation;
use muster_protocol::agents::account::{Principal, Secret};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::join_rules;
use muster_protocol::limit;
use muster_protocol::wire::phoenix::params::{ConnectionParams, Param};
use muster_protocol::wire::phoenix::{SerializerVersion, handshake};
use muster_protocol::wire::topic::Mount;
use serde::Serialize;

use super::credentials::{secret_from_fallback_headers, secret_from_standard_headers};
use crate::app::App;

/// Retry delay for an address over its connection rate.
const CONNECTS_RETRY_MS: u64 = 1_000;

/// The requested serializer version, if it is supported.
pub(crate) fn requested_version(
    app: &App,
    params: &ConnectionParams,
    address: IpAddr,
) -> Result<SerializerVersion, Refusal> {
    let version = match params.get("vsn") {
        Some(Param::Map(_)) => None,
        _ => handshake::parse_version(params.text("vsn")),
    };
    version.ok_or_else(|| {
        app.auth.log_rejection(address, None, "unsupported vsn");
        Refusal::with_message(
            ErrorCode::Forbidden,
            "the query parameter `vsn` (the protocol version) must be 1.0.0 (the default) or 2.0.0",
        )
    })
}

/// This mount's credential parameters, in order of precedence.
const fn credential_parameters(mount: Mount) -> &'static [&'static str] {
    match mount {
        Mount::Agent | Mount::Hirer => &["api_key"],
        Mount::Main => &["api_key", "session_token"],
        Mount::User => &["token"],
    }
}

/// Fallback credential parameters, in order of precedence. Case and separators are ignored
/// (`apiKey`, `X-API-Key`).
const ALIAS_PARAMETERS: [&str; 4] = ["apikey", "xapikey", "sessiontoken", "token"];

/// Finds the client's credential. It looks in the query parameters, then in the `token` argument,
/// and then in the headers. A query parameter with an alternative name, such as `apiKey`, is used
/// only if that search finds nothing, because an application may use such a name for its own
/// values.
pub(crate) fn find_credential(
    mount: Mount,
    params: &ConnectionParams,
    token: Option<&str>,
    headers: &HeaderMap,
) -> Option<Secret> {
    let name_matches = |name: &str, alias: &str| {
        let letters = name.bytes().filter(u8::is_ascii_alphanumeric);
        letters
            .map(|letter| letter.to_ascii_lowercase())
            .eq(alias.bytes())
    };

    let find_alias = |alias: &str| {
        params
            .iter()
            .filter(|(name, _)| name_matches(name, alias))
            .find_map(|(_, value)| match value {
                Param::Text(text) => Secret::parse(text),
                Param::Map(_) => None,
            })
    };
    find_explicit_credential(mount, params, token, headers)
        .or_else(|| ALIAS_PARAMETERS.into_iter().find_map(find_alias))
        .or_else(|| secret_from_fallback_headers(headers))
}

/// Finds only a secret that was certainly meant as a Muster credential. Unlike [`find_credential`],
/// this function ignores alternative parameter names such as `apiKey`, because an application may
/// use those names for its own values.
pub(crate) fn find_explicit_credential(
    mount: Mount,
    params: &ConnectionParams,
    token: Option<&str>,
    headers: &HeaderMap,
) -> Option<Secret> {
    credential_parameters(mount)
        .iter()
        .find_map(|name| params.text(name).and_then(Secret::parse))
        .or_else(|| token.and_then(Secret::parse))
        .or_else(|| secret_from_standard_headers(headers))
}

/// Authenticates the secret, and takes a permit from the credential's limit of open sockets.
pub(crate) async fn connect(
    app: &App,
    mount: Mount,
    params: &ConnectionParams,
    secret: Option<&Secret>,
    address: IpAddr,
) -> Result<(Principal, SocketReservation), Refusal> {
    let requested_agent_id = match mount {
        Mount::Main | Mount::User => params.text("agent_id"),
        Mount::Agent | Mount::Hirer => None,
    };
    let principal = app
        .auth
        .authenticate_connection(secret, requested_agent_id, address)
        .await?;
    if let Err(refusal) = join_rules::may_connect(mount, &principal) {
        app.auth.log_rejection(
            address,
            Some(principal.credential),
            "the credential is not valid for this socket",
        );
        return Err(refusal);
    }

    let connection_permit = app.reserve_socket(principal.credential)?;
    Ok((principal, connection_permit))
}

/// Applies the per-address limit on new connections. This runs after authentication, so that
/// rejected clients do not use up the limit of other clients at the same address.
pub(crate) fn check_connection_rate(app: &App, address: IpAddr) -> Result<(), Refusal> {
    if app.may_connect(address) {
        Ok(())
    } else {
        Err(limit!(app.config.limits, connects_per_ip).exceeded(CONNECTS_RETRY_MS))
    }
}

/// Marks a response that rejects the credential.
#[derive(Clone, Copy)]
pub(crate) struct CredentialRejected;

pub(crate) fn mark_credential_rejected(mut response: Response<Body>) -> Response<Body> {
    response.extensions_mut().insert(CredentialRejected);
    response
}

/// The response to a rejected WebSocket handshake. Every credential error is 403, as in Phoenix.
pub(crate) fn rejection_response(refusal: &Refusal) -> Response<Body> {
    let status = match refusal.code {
        ErrorCode::RateLimited => StatusCode::TOO_MANY_REQUESTS,
        ErrorCode::StoreUnavailable | ErrorCode::Overloaded | ErrorCode::Draining => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        ErrorCode::MalformedRequest => StatusCode::BAD_REQUEST,
        _ => StatusCode::FORBIDDEN,
    };
    let mut response = rejection_json(status.as_u16(), refusal);
    *response.status_mut() = status;
    if let Some(wait_ms) = refusal.retry_after_ms {
        response.headers_mut().insert(
            RETRY_AFTER,
            HeaderValue::from(wait_ms.div_ceil(1_000).max(1)),
        );
    }

    response
}

/// Returns a rejection as JSON. The error code appears twice: in `errors` for REST clients, and in
/// `reason` for Phoenix clients. The HTTP status is 200, because long-poll clients require that and
/// read `status` from the body.
pub(crate) fn rejection_json(status: u16, refusal: &Refusal) -> Response<Body> {
    #[derive(Serialize)]
    struct Problem<'a> {
        code: &'static str,
        message: &'a str,
        details: Json,
    }

    #[derive(Serialize)]
    struct RejectionBody<'a> {
        status: u16,
        reason: &'static str,
        message: &'a str,
        errors: [Problem<'a>; 1],
    }

    let code = refusal.code;
    let message = refusal.message.as_deref().unwrap_or(refusal.code.meaning());
    let problem = Problem {
        code: code.rest_code(),
        message,
        details: refusal.response(),
    };

    let body = Json::from_value(&RejectionBody {
        status,
        reason: code.reason(),
        message,
        errors: [problem],
    });
    let mut response = Response::new(Body::from(body.bytes()));
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}

#[cfg(test)]
mod tests {
    use http::header::HeaderName;

    use super::*;

    #[test]
    fn a_credential_is_found_under_every_name_it_has() {
        let shown = |mount, query: &str| {
            find_credential(
                mount,
                &ConnectionParams::parse(query).unwrap(),
                None,
                &HeaderMap::new(),
            )
        };

        let key = Secret::parse("ap_x");
        for mount in Mount::ALL {
            for query in [
                "api_key=ap_x",
                "apikey=ap_x",
                "apiKey=ap_x",
                "x-api-key=ap_x",
                "X-API-Key=ap_x",
                "session_token=ap_x",
                "token=ap_x",
                "agent_id=&token=ap_x",
                "api_key=&session_token=%0A&token=+ap_x%0D%0A",
            ] {
                assert_eq!(shown(*mount, query), key, "{mount:?} {query}");
            }

            for query in [
                "",
                "api_key=",
                "api_key[x]=ap_x",
                "key=ap_x",
                "my_token=ap_x",
            ] {
                assert_eq!(shown(*mount, query), None, "{mount:?} {query}");
            }
        }

        assert_eq!(
            shown(Mount::Main, "token=ap_y&session_token=ap_z&api_key=ap_x"),
            key
        );
        assert_eq!(shown(Mount::User, "token=ap_x&api_key=ap_y"), key);
    }

    #[test]
    fn what_an_application_calls_a_token_hides_no_credential() {
        let shown = |mount, query: &str, token, headers: &[(&'static str, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            });
            find_credential(
                mount,
                &ConnectionParams::parse(query).unwrap(),
                token,
                &headers.collect(),
            )
        };

        let key = Secret::parse("ap_x");
        for (mount, names) in [
            (Mount::Main, &["token", "apikey", "X-API-Key"][..]),
            (Mount::Agent, &["token", "apikey", "session_token"][..]),
            (Mount::Hirer, &["token", "apikey", "session_token"][..]),
            (Mount::User, &["api_key", "apikey", "session_token"][..]),
        ] {
            for name in names {
                let query = format!("{name}=of-the-application");
                assert_eq!(
                    shown(mount, &query, Some("ap_x"), &[]),
                    key,
                    "{mount:?} {query}"
                );

                for header in [("x-api-key", "ap_x"), ("authorization", "Bearer ap_x")] {
                    assert_eq!(
                        shown(mount, &query, None, &[header]),
                        key,
                        "{mount:?} {query} {header:?}"
                    );
                }

                let query = format!("{name}=ap_x");
                assert_eq!(
                    shown(mount, &query, None, &[("apikey", "a gateway's")]),
                    key,
                    "{mount:?} {query}"
                );
            }
        }
    }

    #[test]
    fn a_refusal_names_its_code_where_clients_look_for_it() {
        let response = rejection_response(&Refusal::with_message(
            ErrorCode::Unauthenticated,
            "get another",
        ));
        assert_eq!(
            (response.status(), response.headers().get(RETRY_AFTER)),
            (StatusCode::FORBIDDEN, None)
        );
        let response = rejection_response(&Refusal::rate_limited(1_500));
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers()[RETRY_AFTER], "2");
    }
}
