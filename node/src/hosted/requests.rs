//! Forwards HTTP requests to a hosted agent and streams its responses back.
//!
//! An `InstanceKey` names one instance.
//!
//! Each request counts against the memory quota of its tenant.

use std::net::IpAddr;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http::header::{
    CONTENT_SECURITY_POLICY, COOKIE, HeaderName, HeaderValue, RETRY_AFTER, SET_COOKIE,
};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use hyper::body::{Body as _, Incoming};
use muster_actors::connections::RequestRegistration;
use muster_actors::hosted::InstanceResponse;
use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::hosted::client::NEEDS_CREDENTIAL;
use muster_protocol::hosted::event::{self, InstanceEvent};
use muster_protocol::hosted::frame::HttpResponseHead;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{InstanceFailure, ResponsePart};
use muster_protocol::limits::Tenant;

use super::cookies::CookieScope;
use super::{
    AccessDenial, OWNER_ONLY_MESSAGE, caller_info, check_access, error_response, request_filter,
};
use crate::addresses::limit_key;
use crate::app::App;
use crate::http::connection_info::ConnectionInfo;
use crate::http::incoming;
use crate::http::upgrade::text_response;

/// A Content-Security-Policy that sandboxes the pages of hosted agents. Their scripts cannot access
/// anything that belongs to this server's origin, such as the console.
const SANDBOX_POLICY: HeaderValue = HeaderValue::from_static("sandbox allow-scripts allow-forms");
const HEADERS_MAX: usize = 1_000;
/// Headers that a hosted agent cannot set, because they affect the connection or the whole origin.
const RESERVED_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "keep-alive",
    "transfer-encoding",
    "upgrade",
    "alt-svc",
    "clear-site-data",
    "nel",
    "service-worker-allowed",
    "strict-transport-security",
    "x-accel-redirect",
];

/// A response extension which says that the hosted agent may already have handled the request, even
/// though the response is an error. The node must not ask a load balancer to retry such a request,
/// because the request could then run twice.
#[derive(Clone, Copy)]
pub struct MayHaveRun;

pub async fn serve(
    app: &App,
    request: Request<Incoming>,
    peer: &ConnectionInfo,
    key: &InstanceKey,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let has_body = !body.is_end_stream();
    let client_ip = app.client_address(peer.address, &head.headers);

    // The client is authorized before the body is read, so that unauthorized clients cannot use up
    // memory.
    let response = match authorize(app, &head, key, client_ip).await {
        Ok(principal) => {
            match forward_to_agent(app, &head, body, peer, key, principal, client_ip).await {
                Ok(response) => return response,
                Err(refusal) => error_response(app, refusal),
            }
        }
        Err(denial) => {
            incoming::discard(body);
            denial_response(app, key, denial)
        }
    };

    if has_body {
        incoming::with_connection_close(response)
    } else {
        response
    }
}

fn denial_response(app: &App, key: &InstanceKey, denial: AccessDenial) -> Response<Body> {
    match denial {
        AccessDenial::UnknownClass => text_response(
            StatusCode::BAD_REQUEST,
            format!(
                "no host has registered the agent {}. Check the name, and start its host",
                key.class
            ),
        ),
        AccessDenial::NoCredential => {
            text_response(StatusCode::UNAUTHORIZED, NEEDS_CREDENTIAL.into())
        }
        AccessDenial::NotOwner => text_response(StatusCode::FORBIDDEN, OWNER_ONLY_MESSAGE.into()),
        AccessDenial::Unsupported(reason) => text_response(StatusCode::BAD_REQUEST, reason.into()),
        AccessDenial::Refused(refusal) => error_response(app, refusal),
    }
}

async fn authorize(
    app: &App,
    head: &Parts,
    key: &InstanceKey,
    client_ip: IpAddr,
) -> Result<Option<Principal>, AccessDenial> {
    let principal = check_access(app, head, key, client_ip).await?;
    let scope = if head.method.is_safe() {
        Scope::Read
    } else {
        Scope::Write
    };
    if let Some(principal) = &principal {
        principal.require(scope)?;
    }
    Ok(principal)
}

async fn forward_to_agent(
    app: &App,
    head: &Parts,
    body: Incoming,
    peer: &ConnectionInfo,
    key: &InstanceKey,
    principal: Option<Principal>,
    client_ip: IpAddr,
) -> Result<Response<Body>, Refusal> {
    let bytes_max = app.hosted.sizes().body_bytes_max();
    let too_large = || {
        Refusal::with_message(
            ErrorCode::PayloadTooLarge,
            format!("a request body for a hosted agent must be at most {bytes_max} bytes"),
        )
    };

    if body.size_hint().lower() > bytes_max as u64 {
        incoming::discard(body);
        return Err(too_large());
    }

    let tenant = principal
        .as_ref()
        .map_or(Tenant::Anonymous(limit_key(client_ip)), |principal| {
            principal.tenant
        });
    let (body, _memory_permit) =
        incoming::read_as_sent(app, body, &peer.small_body_budget, tenant).await?;
    if body.len() > bytes_max {
        return Err(too_large());
    }

    let request = event::HostedHttpRequest {
        method: head.method.as_str().into(),
        url: request_filter::sanitized_url(app, head),
        headers: request_filter::sanitized_headers(app, &head.headers),
        body: event::HostedBody::from_bytes(&body),
        caller: principal.as_ref().map(caller_info),
        call_depth: None,
    };

    drop(body);
    let lifetime = principal.map(|principal| {
        app.core
            .connections
            .register_working_request(&principal, "hosted")
    });
    let sending = app
        .hosted
        .requests
        .send(key, InstanceEvent::Request(Box::new(request)).into());
    let mut response_parts = until_credential_ends(lifetime.as_ref(), Box::pin(sending))
        .await
        .ok_or(ErrorCode::Unauthenticated)?;
    let mut response = match response_parts.next().await {
        ResponsePart::Head(response_head) if (200..600).contains(&response_head.status) => {
            streaming_response(
                confine_cookies(app, head, key, response_head).await,
                response_parts,
                lifetime,
            )
        }
        part => failure_response(part),
    };
    response.extensions_mut().insert(MayHaveRun);
    Ok(response)
}

/// Runs a future. Returns `None` if the request's credential is revoked or expires first.
async fn until_credential_ends<T>(
    lifetime: Option<&RequestRegistration>,
    future: impl Future<Output = T>,
) -> Option<T> {
    match lifetime {
        Some(lifetime) => lifetime.cancellation().run_until_cancelled(future).await,
        None => Some(future.await),
    }
}

fn failure_response(part: ResponsePart) -> Response<Body> {
    match part {
        ResponsePart::Failed(failure, reason) if failure.is_retryable() => {
            let mut response = text_response(StatusCode::SERVICE_UNAVAILABLE, reason.into_owned());
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("2"));
            response
        }
        ResponsePart::Failed(InstanceFailure::TooLarge, reason) => text_response(StatusCode::PAYLOAD_TOO_LARGE, reason.into_owned()),
        ResponsePart::Failed(_, reason) => text_response(StatusCode::INTERNAL_SERVER_ERROR, reason.into_owned()),
        _ => text_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the hosted agent returned an invalid response. A response must have an HTTP status from 200 to 599".into(),
        ),
    }
}

async fn confine_cookies(
    app: &App,
    request: &Parts,
    key: &InstanceKey,
    mut response_head: HttpResponseHead,
) -> HttpResponseHead {
    let is_cookie =
        |(name, _): &mut (String, String)| name.eq_ignore_ascii_case(SET_COOKIE.as_str());
    let cookies: Vec<String> = response_head
        .headers
        .extract_if(.., is_cookie)
        .map(|(_, value)| value)
        .take(HEADERS_MAX)
        .collect();
    if cookies.is_empty() {
        return response_head;
    }

    let owner_classes = async {
        app.hosted
            .classes
            .names_by_owner(app.hosted.classes.get(&key.class).await.ok()??.owner)
            .await
            .ok()
    };
    let classes = owner_classes
        .await
        .unwrap_or_else(|| vec![key.class.clone()]);
    let cookie_headers = request
        .headers
        .get_all(COOKIE)
        .iter()
        .filter_map(|header| header.to_str().ok());

    let scope = CookieScope {
        class: request.uri.path().split('/').nth(2).unwrap_or_default(),
        owner_classes: &classes,
        request_cookies: cookie_headers
            .flat_map(|header| header.split(';'))
            .collect(),
        bytes_max: app.config.limits.http_head_bytes_max / 4,
    };
    response_head.headers.extend(
        scope
            .confine(&cookies)
            .into_iter()
            .map(|cookie| (SET_COOKIE.as_str().to_owned(), cookie)),
    );
    response_head
}

fn streaming_response(
    head: HttpResponseHead,
    response_parts: InstanceResponse,
    lifetime: Option<RequestRegistration>,
) -> Response<Body> {
    let parts = stream::try_unfold(
        (response_parts, lifetime),
        async |(mut response_parts, lifetime)| {
            match until_credential_ends(lifetime.as_ref(), response_parts.next()).await {
                Some(ResponsePart::Body(body)) => Ok(Some((
                    Bytes::copy_from_slice(body.as_bytes()),
                    (response_parts, lifetime),
                ))),
                Some(ResponsePart::End) => Ok(None),
                // Fail the body, so that the client can detect the truncation.
                _ => Err("the agent's response ended unexpectedly"),
            }
        },
    );

    let mut response = Response::new(Body::from_stream(parts));
    *response.status_mut() = StatusCode::from_u16(head.status).unwrap_or_default();
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, SANDBOX_POLICY);

    // nginx would otherwise buffer the stream.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    for (name, value) in head.headers.into_iter().take(HEADERS_MAX) {
        let Ok(name) = HeaderName::try_from(name) else {
            continue;
        };
        if RESERVED_HEADERS.contains(&name.as_str()) {
            continue;
        }

        // Convert each character to one byte, as JavaScript's Fetch API does. If a character does
        // not fit in a byte, send the value as UTF-8.
        let bytes: Result<Vec<u8>, _> = value.chars().map(u8::try_from).collect();
        if let Ok(value) = HeaderValue::try_from(bytes.unwrap_or_else(|_| value.into_bytes())) {
            headers.append(name, value);
        }
    }

    response
}
