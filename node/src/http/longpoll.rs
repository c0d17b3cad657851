//! The Phoenix long-poll transport: GET and POST on `…/longpoll` in place of a WebSocket on
//! `…/websocket`.
//!
//! The HTTP status is 200, and the outcome is the `status` of the JSON body. For a GET that must be
//! 200, 204, 403 or 410: on any other value the npm client hangs forever. Transient errors are
//! therefore an HTTP status without a body, which every client retries.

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
use muster_actors::runtime::shares::Share;
use muster_actors::runtime::span::Span;
use muster_http::empty;
use muster_protocol::agents::account::{Secret, SecretHash};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::cluster::polls::{Answer, Request as ForwardedRequest};
use muster_protocol::limits::Tenant;
use muster_protocol::wire::phoenix::longpoll::{
    AUTH_TOKEN_HEADER, BodyForm, Status, TOKEN_HEADER, Token, bare_answer, split_query,
};
use muster_protocol::wire::phoenix::params::Params;
use muster_protocol::wire::topic::Mount;

use super::body::{is_packed, plain};
use super::cors::preflight;
use super::peer::Peer;
use super::upgrade::{self, header};
use super::{handshake, incoming};
use crate::addresses::{client_address, limit_key};
use crate::app::App;
use crate::contained::contained;
use crate::longpoll::{LongPolls, Opening, Session, forwarding};

/// The parsed query and headers of a long-poll request.
struct PollRequest {
    mount: Mount,
    params: Params,
    token: Option<Token>,
    /// The credential for a new session. It may come from any accepted parameter, including
    /// aliases.
    shown: Option<Secret>,
    /// The credential that an existing session must match. Aliases are ignored, because they may
    /// hold application values. Clients send a credential only with GET requests.
    claimed: Option<Secret>,
}

impl PollRequest {
    /// The session that the token names, unless the request presents a different credential.
    fn session(&self, app: &App) -> Option<Arc<Session>> {
        let credential_hash: Option<SecretHash> = self.claimed.as_ref().map(Secret::hash);
        app.longpolls
            .find(self.token.as_ref()?, self.mount, credential_hash)
    }

    /// Forwards the request if another node has the session.
    async fn pass_on(&self, app: &App, request: ForwardedRequest) -> Option<Answer> {
        let credential_hash = self.claimed.as_ref().map(Secret::hash);
        forwarding::ask(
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
    async fn slow_down(&self, app: &App) {
        let Some(token) = &self.token else { return };
        let mut key = [0; 32];
        key[..16].copy_from_slice(&token.id());
        let key = self
            .shown
            .as_ref()
            .map_or(key, |credential| *credential.hash().as_bytes());
        app.longpolls.slow_down(key, &app.core.environment).await;
    }
}

/// Answers a request on a mount's long-poll path.
pub async fn handle(
    app: Arc<App>,
    request: Request<Incoming>,
    mount: Mount,
    peer: Peer,
) -> Response<Body> {
    let result = contained(answer(&app, request, mount, &peer)).await;
    let mut response = result.unwrap_or_else(|_panicked| empty(StatusCode::INTERNAL_SERVER_ERROR));
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn answer(
    app: &Arc<App>,
    request: Request<Incoming>,
    mount: Mount,
    peer: &Peer,
) -> Response<Body> {
    let method = request.method();
    let address = client_address(peer.address, request.headers(), &app.trusted_proxies);
    if ![Method::GET, Method::POST, Method::OPTIONS].contains(method) {
        return empty(StatusCode::BAD_REQUEST);
    }
    if let Err(refusal) = upgrade::check_origin(app, request.headers(), address) {
        return refused(&refusal);
    }

    if method == Method::OPTIONS {
        // The content types of POSTs and the headers of GETs both trigger a CORS preflight.
        let methods = HeaderValue::from_static("GET, POST, OPTIONS");
        return preflight(request.headers(), StatusCode::OK, methods);
    }

    let Some(poll_request) = read(&request, mount) else {
        return empty(StatusCode::BAD_REQUEST);
    };

    if method == Method::POST {
        let response = post(app, request, &poll_request, address).await;
        return if response.status().is_success() {
            response
        } else {
            incoming::closing(response)
        };
    }

    get(app, &poll_request, address).await
}

/// Reads the query and the headers; `None` when the query is not UTF-8.
fn read<B>(request: &Request<B>, mount: Mount) -> Option<PollRequest> {
    let (query_token, rest) = split_query(request.uri().query().unwrap_or_default());
    let params = Params::parse(&rest).ok()?;
    let text = |name: &str| {
        request
            .headers()
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    let token = text(TOKEN_HEADER).map_or(query_token, Token::presented);
    let auth_token = text(AUTH_TOKEN_HEADER).filter(|text| !text.is_empty());
    let credential = handshake::shown_secret(mount, &params, auth_token, request.headers());
    let explicit_credential = handshake::own_shown(mount, &params, auth_token, request.headers());
    Some(PollRequest {
        mount,
        params,
        token,
        shown: credential,
        claimed: explicit_credential,
    })
}

/// Polls the client's session for messages. Opens a new session if no node has that session.
async fn get(app: &Arc<App>, poll_request: &PollRequest, address: IpAddr) -> Response<Body> {
    if let Some(session) = poll_request.session(app)
        && let Some(body) = session.poll().await
    {
        return json(Body::from(body));
    }

    if let Some(Answer::Body(body)) = poll_request.pass_on(app, ForwardedRequest::Poll).await {
        return json(Body::from(body));
    }

    poll_request.slow_down(app).await;
    match open(app, poll_request, address).await {
        Ok(session) => json(Body::from(session.begin())),
        Err(response) => *response,
    }
}

/// Opens a session after making the same checks as a WebSocket handshake, in the same order.
async fn open(
    app: &Arc<App>,
    poll_request: &PollRequest,
    address: IpAddr,
) -> Result<Arc<Session>, Box<Response<Body>>> {
    let refuse = |response| Err(Box::new(response));
    let version = handshake::version(app, &poll_request.params, address)
        .map_err(|refusal| Box::new(refused(&refusal)))?;

    let authenticated = handshake::connect(
        app,
        poll_request.mount,
        &poll_request.params,
        poll_request.shown.as_ref(),
        address,
    )
    .await;
    let (principal, connection_permit) =
        authenticated.map_err(|refusal| Box::new(handshake::not_let_in(refused(&refusal))))?;
    handshake::admit(app, address).map_err(|refusal| Box::new(refused(&refusal)))?;

    let (Some(credential), Some(session_permit)) =
        (&poll_request.shown, app.longpolls.place(principal.tenant))
    else {
        return refuse(empty(StatusCode::SERVICE_UNAVAILABLE));
    };
    if app.core.is_draining() {
        return refuse(empty(StatusCode::SERVICE_UNAVAILABLE));
    }

    let core = app.core.clone();
    let mount = poll_request.mount;
    let opening = Opening {
        parts: Box::new(move |sink| SocketParts {
            core,
            mount,
            principal,
            place: connection_permit,
            version,
            sink,
        }),
        opened_by: credential.hash(),
        place: session_permit,
    };
    Ok(app.longpolls.open(opening))
}

/// Builds the response to a rejected request. A transient error gets no body, because clients act
/// on the `status` in a body and retry only if there is none.
fn refused(refusal: &Refusal) -> Response<Body> {
    match refusal.code {
        ErrorCode::RateLimited | ErrorCode::StoreUnavailable | ErrorCode::Overloaded => {
            let mut response = handshake::refused(refusal);
            response.headers_mut().remove(CONTENT_TYPE);
            response.map(|_body| Body::empty())
        }
        _ => handshake::told(Status::Forbidden as u16, refusal),
    }
}

async fn post(
    app: &Arc<App>,
    request: Request<Incoming>,
    poll_request: &PollRequest,
    from: IpAddr,
) -> Response<Body> {
    let Some(session) = poll_request.session(app) else {
        return post_elsewhere(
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
            .spawn(Span::current().instrument(take(app.clone(), session, request)));
    match delivery.await {
        Ok(Ok(status)) => outcome(status),
        Ok(Err(status)) => empty(status),
        Err(_panicked) => empty(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

/// Handles a POST whose session may be on another node.
async fn post_elsewhere(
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
        let lines = BodyForm::of(header(&head.headers, &CONTENT_TYPE)) == BodyForm::Lines;
        match read_plain(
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
                if let Some(Answer::Outcome(status)) =
                    poll_request.pass_on(app, forwarded_request).await
                {
                    return json(Body::from(format!("{{\"status\":{status}}}")));
                }
            }
            // The body is too large to forward. On `Gone`, the client opens a new session and sends
            // the body again.
            Err(StatusCode::PAYLOAD_TOO_LARGE) => {}
            Err(status) => return empty(status),
        }
    }

    poll_request.slow_down(app).await;
    outcome(Status::Gone)
}

/// Reads the body within its limits and passes it to the session.
async fn take(
    app: Arc<App>,
    session: Arc<Session>,
    request: Request<Incoming>,
) -> Result<Status, StatusCode> {
    let (mut head, body) = request.into_parts();
    let form = BodyForm::of(header(&head.headers, &CONTENT_TYPE));
    let limits = &app.config.limits;
    let bytes_max = limits.longpoll_body_bytes_max;

    // Reject an excessive declared length before reading anything.
    if body.size_hint().lower() > bytes_max as u64 {
        incoming::abandon(body);
        return Err(StatusCode::BAD_REQUEST);
    }

    // A session handles one POST at a time, which is how clients send them. Further POSTs wait here
    // before their bodies are read.
    let Some(_lock) = session.lock_posts().await else {
        return Ok(Status::NotTaken);
    };

    // The memory reservation is held until the socket has accepted the messages, which may be slow.
    let (body, _memory_permit) =
        read_plain(&app, &mut head.headers, body, bytes_max, session.tenant())
            .await
            .map_err(|status| match status {
                StatusCode::PAYLOAD_TOO_LARGE => StatusCode::BAD_REQUEST,
                other => other,
            })?;
    Ok(session.post(form, &body).await)
}

/// Reads and decodes a body within its size and time limits. Also returns its memory reservation,
/// which must be held as long as the body.
async fn read_plain(
    app: &App,
    headers: &mut HeaderMap,
    body: Incoming,
    bytes_max: usize,
    tenant: Tenant,
) -> Result<(Bytes, Option<Share<Tenant>>), StatusCode> {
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
    let decompressed_bytes_max = if is_packed(headers, &body) {
        bytes_max
    } else {
        body.len()
    };
    app.longpolls
        .grow(&mut memory_permit, tenant, decompressed_bytes_max)
        .map_err(|_full| StatusCode::SERVICE_UNAVAILABLE)?;

    let body = plain(headers, body.into(), bytes_max).map_err(|refusal| match refusal.code {
        ErrorCode::PayloadTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        _ => StatusCode::BAD_REQUEST,
    })?;
    Ok((body, memory_permit))
}

/// Reads a body, reserving memory as bytes arrive rather than for the declared length.
async fn read_body(
    longpolls: &LongPolls,
    mut body: Limited<Incoming>,
    tenant: Tenant,
) -> Result<(Vec<u8>, Option<Share<Tenant>>), StatusCode> {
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
            .grow(&mut memory_permit, tenant, bytes.len())
            .map_err(|_full| StatusCode::SERVICE_UNAVAILABLE)?;
    }

    Ok((bytes, memory_permit))
}

/// A response with only a `status`.
fn outcome(status: Status) -> Response<Body> {
    json(Body::from(bare_answer(status)))
}

fn json(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}
