//! CORS: preflight responses, and the headers that let other origins read a response.

use axum::body::Body;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, HeaderMap, HeaderValue, VARY,
};
use http::{Method, Request, Response, StatusCode};
use muster_protocol::wire::phoenix::handshake::OriginPolicy;

pub fn is_preflight<B>(request: &Request<B>) -> bool {
    request.method() == Method::OPTIONS
        && request
            .headers()
            .contains_key("access-control-request-method")
}

/// Answers a preflight request, allowing `methods` and all requested headers.
pub fn preflight(
    request_headers: &HeaderMap,
    status: StatusCode,
    methods: HeaderValue,
) -> Response<Body> {
    let mut response = muster_http::empty(status);
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
    if let Some(requested_headers) = request_headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, requested_headers.clone());
    }
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("3600"));
    response
}

/// Headers that scripts of another origin may read.
const EXPOSED_HEADERS: &str = "accept-ranges, content-disposition, content-range, etag, idempotency-replayed, mcp-session-id, mcp-protocol-version, retry-after, x-ratelimit-limit, x-ratelimit-remaining, x-request-id, x-should-retry";

/// Lets scripts from allowed origins read the response. All origins are allowed by default. That is
/// safe because the API does not authenticate with cookies, so a browser never adds a credential to
/// a request by itself.
pub fn allow_origin(policy: &OriginPolicy, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
    let Some(origin) = origin else { return };
    match policy {
        OriginPolicy::Any => {
            // The code of a hosted agent may have set this header itself.
            headers
                .entry(ACCESS_CONTROL_ALLOW_ORIGIN)
                .or_insert(HeaderValue::from_static("*"));
        }
        OriginPolicy::Only(_) => {
            headers.append(VARY, HeaderValue::from_static("origin"));
            if !policy.allows(origin.to_str().ok()) {
                return;
            }
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        }
    }

    headers.append(
        ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static(EXPOSED_HEADERS),
    );
}

/// Lets a page send its cookies, if the operator has listed its origin.
pub fn allow_credentials(
    policy: &OriginPolicy,
    origin: Option<&HeaderValue>,
    headers: &mut HeaderMap,
) {
    let Some(Ok(origin)) = origin.map(HeaderValue::to_str) else {
        return;
    };
    if matches!(policy, OriginPolicy::Only(_)) && policy.allows(Some(origin)) {
        headers.insert(
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
    }
}
