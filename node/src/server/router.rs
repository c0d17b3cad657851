//! Routes each request to a WebSocket or long-poll mount, MCP, REST or the console, and adds what all responses share: request id,
//! envelope, CORS headers and metrics.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use crate::http::list_filters::{RecordFields, record_fields};
use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, MatchedPath, Request as AxumRequest};
use axum::middleware::Next;
use bytes::Bytes;
use http::header::{ALLOW, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use muster_actors::runtime::shares::Share;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::Limits;
use muster_protocol::limits::Tenant;
use muster_protocol::wire::topic::Mount;
use std::sync::LazyLock;
use tower::ServiceExt;

use super::refused_output::Output;
use super::{paths, tenants};
use crate::addresses::client_address;
use crate::app::App;
use crate::contained::contained;
use crate::http::answer::{Answer, request_id};
use crate::http::cors::{allow_origin, is_preflight, preflight};
use crate::http::handshake::{CredentialRejected, refused};
use crate::http::open_body::Handover;
use crate::http::peer::{HungUp, Origin, Peer};
use crate::http::unread::{IgnoredFields, Sent};
use crate::http::{event_stream, incoming, longpoll, upgrade};
use crate::mcp::{Mcp, Waited};
use crate::metric_definitions::RequestLabels;
use crate::rest::realtime::answer::{OwnForm, in_its_form};
use crate::rest::{chunk, chunk_lines, operations, realtime};
use crate::{console, hosted, rest};

pub struct Front {
    pub app: Arc<App>,
    router: Router,
    mcp: Mcp,
}

static RECORD_FIELDS: LazyLock<RecordFields> =
    LazyLock::new(|| record_fields(&rest::document(&Limits::default())));

impl Front {
    #[must_use]
    pub fn new(app: Arc<App>) -> Arc<Self> {
        let router = rest::router(app.clone())
            .merge(console::router(app.clone()))
            // Bodies were read within `limits.http_body_bytes_max`.
            .layer(DefaultBodyLimit::disable())
            .layer(axum::middleware::from_fn(keep_route));
        Arc::new(Self { router, mcp: Mcp::new(app.clone()), app })
    }

    async fn handle(&self, request: Request<Bytes>, is_mcp: bool) -> Response<Body> {
        if is_mcp {
            return self.mcp.serve(request).await;
        }
        let (sent, unread) = (Sent::of(&request), IgnoredFields::default());
        let is_get = request.method() == http::Method::GET;
        let mut request = request.map(Body::from);
        if let Some(uri) = realtime::caller::with_whole_names(request.uri()) {
            *request.uri_mut() = uri;
        }
        request.extensions_mut().insert(unread.clone());
        // A router never fails: its error type is empty.
        let response = self.router.clone().oneshot(request).await;
        let mut response = response.unwrap_or_else(|never| match never {});
        let route = response.extensions().get::<MatchedPath>().cloned().filter(|_| is_get);
        if let Some(answer) = response.extensions_mut().get_mut::<Answer>() {
            answer.compare(&sent, &unread);
            if let Some(route) = route {
                answer.filter(&sent, |name| {
                    RECORD_FIELDS.get(route.as_str()).is_some_and(|fields| fields.contains(name))
                });
            }
        }
        response
    }
}

/// Notes the matched route on the answer, for the metrics.
async fn keep_route(request: AxumRequest, next: Next) -> Response<Body> {
    let route = request.extensions().get::<MatchedPath>().cloned();
    let mut response = next.run(request).await;
    if let Some(route) = route {
        response.extensions_mut().insert(route);
    }
    response
}

pub async fn serve(front: Arc<Front>, mut request: Request<Incoming>, peer: Peer) -> Response<Body> {
    paths::tidy(request.uri_mut());
    let app = front.app.clone();
    let started_ms = app.core.environment.monotonic_ms();
    let method = request.method().clone();
    let request_origin = request.headers().get(ORIGIN).cloned();
    // A balancer must not send lines again, since some may have been accepted. They take as long as their sender likes.
    let has_lines = chunk_lines::is_requested(request.method(), request.uri());
    let draining_status = draining_status(request.headers()).filter(|_| !has_lines);
    let path = request.uri().path();
    let open = peer.open.clone();
    let mut waits = waits(&request);
    let (mut response, route) = match (Mount::of_websocket_path(path), Mount::of_longpoll_path(path)) {
        _ if peer.place.is_spare && !operations::PROBES.contains(&path) => (full(&app), "none".into()),
        _ if path == realtime::PATH => {
            (Box::pin(realtime::connect(app.clone(), request, peer)).await, "realtime".into())
        }
        _ if path == console::live::PATH => {
            let opened = Box::pin(console::live::connect(app.clone(), request, peer)).await;
            (opened.unwrap_or_else(|refusal| refused(&refusal)), "console".into())
        }
        _ if path == hosted::hosts::PATH => {
            (Box::pin(hosted::hosts::connect(app.clone(), request, peer)).await, "host".into())
        }
        _ if hosted::serves(path) && !is_preflight(&request) => {
            // The duration depends on hosted code, so it is left out of the latency metric.
            waits = true;
            (Box::pin(hosted::serve(app.clone(), request, peer)).await, "hosted".into())
        }
        (Some(mount), _) => {
            (Box::pin(upgrade::handle(app.clone(), request, mount, peer)).await, "websocket".into())
        }
        (None, Some(mount)) => {
            waits = true;
            (Box::pin(longpoll::handle(app.clone(), request, mount, peer)).await, "longpoll".into())
        }
        (None, None) => Box::pin(answer(&front, request, peer)).await,
    };
    if response.status() == StatusCode::UNAUTHORIZED
        || response.extensions().get::<CredentialRejected>().is_some()
    {
        open.refund_connection();
    }
    if has_lines && !response.status().is_success() {
        response = incoming::closing(response);
    }
    allow_origin(&app.origins, request_origin.as_ref(), response.headers_mut());
    let labels = RequestLabels { method: method_label(&method), route, status: response.status().as_u16() };
    app.metrics.requests.get_or_create(&labels).inc();
    if !waits && response.extensions().get::<Waited>().is_none() {
        // Polls are excluded: their duration is idle time, not latency.
        let took_ms = app.core.environment.monotonic_ms().saturating_sub(started_ms);
        app.metrics.request_seconds.observe(Duration::from_millis(took_ms).as_secs_f64());
    }
    if let Some(status) = draining_status.filter(|_| app.core.is_draining())
        && response.status() == StatusCode::SERVICE_UNAVAILABLE
        && response.extensions().get::<hosted::MayHaveRun>().is_none()
    {
        *response.status_mut() = status;
    }
    response
}

/// The answer on a connection that was accepted only in case it is a probe.
fn full(app: &App) -> Response<Body> {
    let message = "the node has as many connections as its limit of open files allows; see `muster doctor`";
    let refusal = Refusal::saying(ErrorCode::Overloaded, message);
    incoming::closing(Answer::refused(refusal).render(&request_id(app), app.core.environment.now()))
}

/// The status a load balancer wants from a draining node instead of 503, so that it retries elsewhere. A store outage
/// stays 503: it affects all nodes, and retries only add load.
fn draining_status(headers: &HeaderMap) -> Option<StatusCode> {
    let status = StatusCode::from_bytes(headers.get("x-draining-status")?.as_bytes()).ok()?;
    Some(status).filter(StatusCode::is_server_error)
}

/// Nonstandard methods get no label of their own, which bounds cardinality.
fn method_label(method: &Method) -> &'static str {
    let known = ["GET", "POST", "PUT", "DELETE", "OPTIONS", "HEAD", "PATCH"];
    known.into_iter().find(|name| *name == method.as_str()).unwrap_or("other")
}

/// The route of a request, as the metrics name it.
type Route = Cow<'static, str>;

async fn answer(front: &Arc<Front>, request: Request<Incoming>, peer: Peer) -> (Response<Body>, Route) {
    let app = &front.app;
    let request_id = request_id(app);
    let is_mcp = Mcp::serves(request.uri().path());
    let is_realtime = request.uri().path().starts_with("/v1/");
    let event_stream = event_stream::Asked::by(&request);
    let mut route = Route::from(if is_mcp { "mcp" } else { "none" });
    let output = Output::of(&request, client_address(peer.address, request.headers(), &app.trusted_proxies));
    let render = |answer: Answer| answer.render(&request_id, app.core.environment.now());
    let mut response = match prepare(app, request, &peer).await {
        Err(refusal) => incoming::closing(render(Answer::refused(refusal))),
        Ok(Prepared::Preflight(response)) => response,
        Ok(Prepared::Request(request, origin, admitted)) => {
            let allowance = origin.allowance.clone();
            let mut response = match chunk::plain_request(&request) {
                Some(task) => {
                    route = chunk::ROUTE.into();
                    render(
                        contained(chunk::answer(app, &request, &origin, task))
                            .await
                            .unwrap_or_else(Answer::refused),
                    )
                }
                None => {
                    let handled = Box::pin(in_a_task(front, request, origin, admitted, &request_id)).await;
                    handled.unwrap_or_else(|refusal| render(Answer::refused(refusal)))
                }
            };
            if let Some(matched) = response.extensions().get::<MatchedPath>() {
                route = matched.as_str().to_owned().into();
            }
            if let Some((limit, remaining)) = allowance.get() {
                response.headers_mut().insert(RATE_LIMIT, HeaderValue::from(*limit));
                response.headers_mut().insert(RATE_REMAINING, HeaderValue::from(*remaining));
            }
            response
        }
    };
    if let Some((output, refusal)) = output.zip(response.extensions().get::<Refusal>()) {
        Box::pin(output.note_refusal(app, refusal)).await;
    }
    if let Some(asked) = event_stream {
        response = asked.answer(app, response);
    }
    if is_realtime {
        response = in_its_form(response);
    }
    if let Ok(value) = HeaderValue::try_from(request_id) {
        response.headers_mut().insert(REQUEST_ID, value);
    }
    (response, route)
}

const RATE_LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
const RATE_REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Runs a request's handler in a task of its own, so that a disconnect cannot cancel it between storing a change and
/// sending its notifications.
async fn in_a_task(
    front: &Arc<Front>,
    mut request: Request<Bytes>,
    origin: Origin,
    Admitted { tenant, request: in_flight, body }: Admitted,
    request_id: &str,
) -> Result<Response<Body>, Refusal> {
    let admission = &front.app.admission;
    let written_bytes = Some(request.body().len()).filter(|_| !request.method().is_safe());
    let now_ms = front.app.core.environment.monotonic_ms();
    let turn = if takes_a_turn(&request) {
        Some(admission.turn(tenant, written_bytes, now_ms).await?)
    } else {
        None
    };
    let hung_up = HungUp::default();
    request.extensions_mut().insert(hung_up.clone());
    request.extensions_mut().insert(origin);
    // These are released when the handler finishes, not when the response has been read.
    request.extensions_mut().insert(Arc::new((in_flight, body)));
    let _until_answered = hung_up.0.drop_guard();
    let (handler, id, is_mcp) = (front.clone(), request_id.to_owned(), Mcp::serves(request.uri().path()));
    let handled = front.app.handlers.spawn(async move {
        let app = &handler.app;
        let run = async |request| match Box::pin(contained(handler.handle(request, is_mcp))).await {
            Ok(response) => in_envelope(app, response, &id, is_mcp),
            Err(refusal) => Answer::refused(refusal).render(&id, app.core.environment.now()),
        };
        (Box::pin(rest::idempotency::once(app, request, &id, run)).await, turn)
    });
    // The turn is kept until the answer is counted, which bounds the answers that wait for that.
    let (response, _turn) = handled.await.map_err(|_panicked| ErrorCode::Internal)?;
    Ok(admission.answer(tenant, response).await)
}

/// Whether a request waits on purpose, so that its duration says nothing about the node.
fn waits<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    let asks_to_wait = || request.uri().query().is_some_and(|query| query.contains("wait_ms="));
    path == "/api/v1/tasks/claim"
        || chunk_lines::is_requested(request.method(), request.uri())
        || path.starts_with("/v1/interventions/") && asks_to_wait()
}

/// A request that may wait for others must not keep its tenant's next ones from the store. MCP takes its own turns.
fn takes_a_turn<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    let may_wait_for_agent =
        path.ends_with("/hire") || path.starts_with("/api/v1/hirings/") && path.ends_with("/retry");
    ["/api/", "/v1/", "/console"].iter().any(|start| path.starts_with(start))
        && !waits(request)
        && !may_wait_for_agent
}

#[allow(clippy::large_enum_variant, reason = "the large variant is the usual one")]
enum Prepared {
    Preflight(Response<Body>),
    Request(Request<Bytes>, Origin, Admitted),
}

/// What a request holds of its tenant's shares.
struct Admitted {
    tenant: Tenant,
    request: Share<Tenant>,
    body: Option<Share<Tenant>>,
}

/// Reads the body, within its size and time limits, before any handler runs. Only lines of chunks are left to theirs.
async fn prepare(app: &Arc<App>, request: Request<Incoming>, peer: &Peer) -> Result<Prepared, Refusal> {
    if is_preflight(&request) {
        let methods = HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE, OPTIONS");
        let answer = preflight(request.headers(), StatusCode::NO_CONTENT, methods);
        return Ok(Prepared::Preflight(answer));
    }
    let (mut head, body) = request.into_parts();
    if !names_its_host(&head) {
        return Err(ErrorCode::MalformedRequest.into());
    }
    let address = client_address(peer.address, &head.headers, &app.trusted_proxies);
    let tenant = tenants::of_request(app, &head, address, !incoming::is_small(&body)).await;
    let (body, share) = if chunk_lines::reads_its_body(&head) {
        head.extensions.insert(Handover::new(body));
        (Bytes::new(), None)
    } else {
        incoming::read(app, &mut head, body, &peer.small_bodies, tenant).await?
    };
    // After the body, so that slow senders hold none.
    let admitted = Admitted { tenant, request: app.admission.requests.take(tenant, 1).await?, body: share };
    let origin = Origin { address, allowance: Arc::default(), cut: peer.cut.clone() };
    Ok(Prepared::Request(Request::from_parts(head, body), origin, admitted))
}

/// HTTP/1.1 requires exactly one `Host` header.
fn names_its_host(head: &http::request::Parts) -> bool {
    head.version != Version::HTTP_11 || head.headers.get_all(HOST).iter().count() == 1
}

/// Wraps a response in the envelope, including responses that no handler produced.
fn in_envelope(app: &App, response: Response<Body>, request_id: &str, is_mcp: bool) -> Response<Body> {
    let route = response.extensions().get::<MatchedPath>().cloned();
    let mut response = with_envelope(app, response, request_id, is_mcp);
    if let Some(route) = route {
        response.extensions_mut().insert(route);
    }
    response
}

fn with_envelope(app: &App, mut response: Response<Body>, request_id: &str, is_mcp: bool) -> Response<Body> {
    let now = app.core.environment.now();
    if let Some(answer) = response.extensions_mut().remove::<Answer>() {
        return answer.render(request_id, now);
    }
    let code = match response.status() {
        _ if is_mcp || response.extensions().get::<OwnForm>().is_some() => return response,
        StatusCode::NOT_FOUND => ErrorCode::RouteNotFound,
        StatusCode::METHOD_NOT_ALLOWED => ErrorCode::MethodNotAllowed,
        status if status.is_client_error() => ErrorCode::MalformedRequest,
        _ => return response,
    };
    let allowed = response.headers_mut().remove(ALLOW);
    let mut response = Answer::refused(code.into()).render(request_id, now);
    if let Some(allowed) = allowed {
        response.headers_mut().insert(ALLOW, allowed);
    }
    response
}
