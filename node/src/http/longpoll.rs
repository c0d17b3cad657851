//! The Phoenix long-poll transport: GET and POST on `…/longpoll` in place of a WebSocket on
//! `…/websocket`.
//!
//! A response normally has the HTTP status 200. The real outcome is in the `status` field of the
//! JSON body. For a GET, that field must be 200, 204, 403 or 410, because Phoenix's JavaScript
//! client hangs forever on any other value. None of those values means "try again later". A
//! transient error is therefore sent as a real HTTP error with no body, which every client retries.
//!
//! A long-poll *session* takes the place of one socket, and the client names it with a token in
//! each request.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use muster_actors::phoenix::socket::SocketParts;
use muster_actors::runtime::fair_semaphore::FairPermit;
use muster_actors::runtime::span::Span;
use muster_http::empty;
use muster_protocol::agents::account::{Secret, SecretHash};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::cluster::polls::{ForwardedResponse, LongpollRequest as ForwardedRequest};
use muster_protocol::limits::Tenant;
use muster_protocol::wire::phoenix::longpoll::{
    AUTH_TOKEN_HEADER, LongpollStatus, LongpollToken, PostBodyFormat, TOKEN_HEADER, split_query,
    status_response,
};
use muster_protocol::wire::phoenix::params::ConnectionParams;
use muster_protocol::wire::topic::Mount;

use super::body::{is_compressed, normalize};
use super::connection_info::ConnectionInfo;
use super::cors::preflight;
use super::upgrade::{self, header};
use super::{handshake, incoming};
use crate::addresses::limit_key;
use crate::app::App;
use crate::longpoll::{LongPollSessions, NewPollSession, PollSession, forwarding};
use crate::panic_guard::catch_panic;

/// The parsed query and headers of a long-poll request.
struct PollRequest {
    mount: Mount,
    params: ConnectionParams,
    token: Option<LongpollToken>,
    /// The credential for a new session. It may come from any accepted parameter, including
    /// aliases.
    credential: Option<Secret>,
    /// For an existing session, this credential must match the one that opened the session. Clients
    /// send it only with GET requests. Unlike `credential`, it never comes from an alternative
    /// parameter name such as `apiKey`, because an application may use that name for an unrelated
    /// value.
    explicit_credential: Option<Secret>,
}

impl PollRequest {
    /// Returns the session on this node that the request's token names. Returns `None` if the
    /// request has a credential other than the one that opened the session.
    fn find_local_session(&self, app: &App) -> Option<Arc<PollSession>> {
        let credential_hash: Option<SecretHash> =
            self.explicit_credential.as_ref().map(Secret::hash);
        app.longpolls
            .find(self.token.as_ref()?, self.mount, credential_hash)
    }

    /// Forwards the request if another node has the session.
    async fn forward(&self, app: &App, request: ForwardedRequest) -> Option<ForwardedResponse> {
        let credential_hash = self.explicit_credential.as_ref().map(Secret::hash);
        forwarding::forward(
            &app.longpolls,
            self.token.as_ref()?,
            self.mount,
            credential_hash,
            request,
        )
        .await
    }

    /// Delays a client that keeps presenting the token of an ended session, so that it cannot
    /// reconnect in a tight loop.
    async fn throttle(&self, app: &App) {
        let Some(token) = &self.token else { return };
        let mut key = [0; 32];
        key[..16].copy_from_slice(&token.id());
        let key = self
            .credential
            .as_ref()
            .map_or(key, |credential| *credential.hash().as_bytes());
        app.longpolls.throttle(key, &app.core.environment).await;
    }
}

/// Answers a request on a mount's long-poll path.
pub async fn handle(
    app: Arc<App>,
    request: Request<Incoming>,
    mount: Mount,
    peer: ConnectionInfo,
) -> Response<Body> {
    let result = catch_panic(dispatch(&app, request, mount, &peer)).await;
    let mut response = result.unwrap_or_else(|_panicked| empty(StatusCode::INTERNAL_SERVER_ERROR));
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn dispatch(
    app: &Arc<App>,
    request: Request<Incoming>,
    mount: Mount,
    peer: &ConnectionInfo,
) -> Response<Body> {
    let method = request.method();
    let address = app.client_address(peer.address, request.headers());
    if ![Method::GET, Method::POST, Method::OPTIONS].contains(method) {
        return empty(StatusCode::BAD_REQUEST);
    }
    if let Err(refusal) = upgrade::check_origin(app, request.headers(), address) {
        return rejection_response(&refusal);
    }

    if method == Method::OPTIONS {
        // Browsers send a CORS preflight for both methods: for a POST because of its content type,
        // and for a GET because of its custom headers.
        let methods = HeaderValue::from_static("GET, POST, OPTIONS");
        return preflight(request.headers(), StatusCode::OK, methods);
    }

    let Some(poll_request) = parse_request(&request, mount) else {
        return empty(StatusCode::BAD_REQUEST);
    };

    if method == Method::POST {
        let response = post(app, request, &poll_request, address).await;
        return if response.status().is_success() {
            response
        } else {
            incoming::with_connection_close(response)
        };
    }

    get(app, &poll_request, address).await
}

/// Reads the query and the headers; `None` when the query is not UTF-8.
fn parse_request<B>(request: &Request<B>, mount: Mount) -> Option<PollRequest> {
    let (query_token, rest) = split_query(request.uri().query().unwrap_or_default());
    let params = ConnectionParams::parse(&rest).ok()?;
    let text = |name: &str| {
        request
            .headers()
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    let token = text(TOKEN_HEADER).map_or(query_token, LongpollToken::parse);
    let auth_token = text(AUTH_TOKEN_HEADER).filter(|text| !text.is_empty());
    let credential = handshake::find_credential(mount, &params, auth_token, request.headers());
    let explicit_credential =
        handshake::find_explicit_credential(mount, &params, auth_token, request.headers());
    Some(PollRequest {
        mount,
        params,
        token,
        credential,
        explicit_credential,
    })
}

/// Polls the client's session for messages. Opens a new session if no node has that session.
async fn get(app: &Arc<App>, poll_request: &PollRequest, address: IpAddr) -> Response<Body> {
    if let Some(session) = poll_request.find_local_session(app)
        && let Some(token) = &poll_request.token
        && let Some(body) = session.poll(token).await
    {
        return json_response(Body::from(body));
    }

    if let Some(ForwardedResponse::Body(body)) =
        poll_request.forward(app, ForwardedRequest::Poll).await
    {
        return json_response(Body::from(body));
    }

    poll_request.throttle(app).await;
    match open_session(app, poll_request, address).await {
        Ok(session) => json_response(Body::from(session.first_response())),
        Err(response) => *response,
    }
}

/// Opens a session after making the same checks as a WebSocket handshake, in the same order.
async fn open_session(
    app: &Arc<App>,
    poll_request: &PollRequest,
    address: IpAddr,
) -> Result<Arc<PollSession>, Box<Response<Body>>> {
    let refuse = |response| Err(Box::new(response));
    let version = handshake::requested_version(app, &poll_request.params, address)
        .map_err(|refusal| Box::new(rejection_response(&refusal)))?;

    let authenticated = handshake::connect(
        app,
        poll_request.mount,
        &poll_request.params,
        poll_request.credential.as_ref(),
        address,
    )
    .await;
    let (principal, connection_permit) = authenticated.map_err(|refusal| {
        Box::new(handshake::mark_credential_rejected(rejection_response(
            &refusal,
        )))
    })?;
    handshake::check_connection_rate(app, address)
        .map_err(|refusal| Box::new(rejection_response(&refusal)))?;

    let (Some(credential), Some(session_permit)) = (
        &poll_request.credential,
        app.longpolls.try_reserve_session(principal.tenant),
    ) else {
        return refuse(empty(StatusCode::SERVICE_UNAVAILABLE));
    };
    if app.core.is_draining() {
        return refuse(empty(StatusCode::SERVICE_UNAVAILABLE));
    }

    let core = app.core.clone();
    let mount = poll_request.mount;
    let opening = NewPollSession {
        build_parts: Box::new(move |sink| SocketParts {
            core,
            mount,
            principal,
            reservation: connection_permit,
            version,
            sink,
        }),
        credential_hash: credential.hash(),
        session_permit,
    };
    Ok(app.longpolls.open(opening))
}

/// Builds the response to a rejected request. After a transient error, the client should retry. But
/// a long-poll client does not retry if the body has a `status` field, so such an error is sent
/// with an empty body.
fn rejection_response(refusal: &Refusal) -> Response<Body> {
    match refusal.code {
        ErrorCode::RateLimited | ErrorCode::StoreUnavailable | ErrorCode::Overloaded => {
            let mut response = handshake::rejection_response(refusal);
            response.headers_mut().remove(CONTENT_TYPE);
            response.map(|_body| Body::empty())
        }
        _ => handshake::rejection_json(LongpollStatus::Forbidden as u16, refusal),
    }
}

async fn post(
    app: &Arc<App>,
    request: Request<Incoming>,
    poll_request: &PollRequest,
    from: IpAddr,
) -> Response<Body> {
    let Some(session) = poll_request.find_local_session(app) else {
        return forward_post(
            app,
            request,
            poll_request,
            Tenant::Anonymous(limit_key(from)),
        )
        .await;
    };

    // The work runs in its own task, so that a disconnect cannot cancel it halfway.
    let delivery =
        app.handlers
            .spawn(Span::current().instrument(deliver_post(app.clone(), session, request)));
    match delivery.await {
        Ok(Ok(status)) => status_only_response(status),
        Ok(Err(status)) => empty(status),
        Err(_panicked) => empty(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

/// Handles a POST whose session may be on another node.
async fn forward_post(
    app: &App,
    request: Request<Incoming>,
    poll_request: &PollRequest,
    tenant: Tenant,
) -> Response<Body> {
    if poll_request
        .token
        .as_ref()
        .is_some_and(|token| token.node().is_some())
    {
        let (mut head, body) = request.into_parts();
        let lines = PostBodyFormat::from_content_type(header(&head.headers, &CONTENT_TYPE))
            == PostBodyFormat::Lines;
        match read_decoded_body(
            app,
            &mut head.headers,
            body,
            forwarding::BODY_BYTES_MAX,
            tenant,
        )
        .await
        {
            Ok((body, _memory_permit)) => {
                let forwarded_request = ForwardedRequest::Post {
                    lines,
                    body: body.into(),
                };
                if let Some(ForwardedResponse::Status(status)) =
                    poll_request.forward(app, forwarded_request).await
                {
                    return json_response(Body::from(format!("{{\"status\":{status}}}")));
                }
            }
            // The session is on another node, and the body is too large to forward there. Fall
            // through and report the session as gone. The client then opens a new session, and
            // sends the body again.
            Err(StatusCode::PAYLOAD_TOO_LARGE) => {}
            Err(status) => return empty(status),
        }
    }

    poll_request.throttle(app).await;
    status_only_response(LongpollStatus::Gone)
}

/// Reads the body within its limits and passes it to the session.
async fn deliver_post(
    app: Arc<App>,
    session: Arc<PollSession>,
    request: Request<Incoming>,
) -> Result<LongpollStatus, StatusCode> {
    let (mut head, body) = request.into_parts();
    let form = PostBodyFormat::from_content_type(header(&head.headers, &CONTENT_TYPE));
    let limits = &app.config.limits;
    let bytes_max = limits.longpoll_body_bytes_max;

    // Reject an excessive declared length before reading anything.
    if body.size_hint().lower() > bytes_max as u64 {
        incoming::discard(body);
        return Err(StatusCode::BAD_REQUEST);
    }

    // A session handles one POST at a time. Normal clients never send several at once. Any
    // additional POST waits here, before its body is read.
    let Some(_lock) = session.lock_posts().await else {
        return Ok(LongpollStatus::NotAccepted);
    };

    // The memory reservation is held until the socket has accepted the messages, which may be slow.
    let (body, _memory_permit) =
        read_decoded_body(&app, &mut head.headers, body, bytes_max, session.tenant())
            .await
            .map_err(|status| match status {
                StatusCode::PAYLOAD_TOO_LARGE => StatusCode::BAD_REQUEST,
                other => other,
            })?;
    Ok(session.post(form, &body).await)
}

/// Reads and decodes a body within its size and time limits. Also returns its memory reservation,
/// which must be held as long as the body.
async fn read_decoded_body(
    app: &App,
    headers: &mut HeaderMap,
    body: Incoming,
    bytes_max: usize,
    tenant: Tenant,
) -> Result<(Bytes, Option<FairPermit<Tenant>>), StatusCode> {
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    }

    let timeout = Duration::from_millis(app.config.limits.handshake_timeout_ms);
    let read = tokio::time::timeout(
        timeout,
        read_body(&app.longpolls, Limited::new(body, bytes_max), tenant),
    )
    .await;
    let (body, mut memory_permit) = read.map_err(|_elapsed| StatusCode::REQUEST_TIMEOUT)??;

    // The decompressed size is not known yet, so reserve the maximum.
    let decompressed_bytes_max = if is_compressed(headers, &body) {
        bytes_max
    } else {
        body.len()
    };
    app.longpolls
        .grow_reservation(&mut memory_permit, tenant, decompressed_bytes_max)
        .map_err(|_full| StatusCode::SERVICE_UNAVAILABLE)?;

    let body =
        normalize(headers, body.into(), bytes_max).map_err(|refusal| match refusal.code {
            ErrorCode::PayloadTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            _ => StatusCode::BAD_REQUEST,
        })?;
    Ok((body, memory_permit))
}

/// Reads a body, reserving memory as bytes arrive rather than for the declared length.
async fn read_body(
    longpolls: &LongPollSessions,
    mut body: Limited<Incoming>,
    tenant: Tenant,
) -> Result<(Vec<u8>, Option<FairPermit<Tenant>>), StatusCode> {
    let mut bytes = Vec::new();
    let mut memory_permit = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            let is_too_long = error.is::<LengthLimitError>();
            if is_too_long {
                StatusCode::PAYLOAD_TOO_LARGE
            } else {
                StatusCode::BAD_REQUEST
            }
        })?;
        let Ok(data) = frame.into_data() else {
            continue;
        };

        bytes.extend_from_slice(&data);
        longpolls
            .grow_reservation(&mut memory_permit, tenant, bytes.len())
            .map_err(|_full| StatusCode::SERVICE_UNAVAILABLE)?;
    }

    Ok((bytes, memory_permit))
}

/// A response with only a `status`.
fn status_only_response(status: LongpollStatus) -> Response<Body> {
    json_response(Body::from(status_response(status)))
}

fn json_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}
