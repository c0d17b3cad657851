//! Finds the route of each request and gives it what it needs. Adds what all responses share:
//! request id, envelope, CORS headers and metrics.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::DefaultBodyLimit;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures_util::FutureExt;
use http::header::{ALLOW, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use muster_actors::runtime::shares::Share;
use muster_actors::runtime::span::{RequestId, Span};
use muster_http::connection::ResponseFuture;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::text::hex;
use muster_protocol::base::trace_parent::TraceParent;
use muster_protocol::limits::{Limits, Tenant};
use tower::ServiceExt;

use super::audited::{Audited, action_of};
use super::refused_output::Output;
use super::{doors, end_users, paths, tenants};
use crate::addresses::client_address;
use crate::admission::EndUserRequest;
use crate::app::App;
use crate::contained::contained;
use crate::http::answer::Answer;
use crate::http::body::claims_packing;
use crate::http::cors::{allow_credentials, allow_origin, is_preflight, preflight};
use crate::http::handshake::CredentialRejected;
use crate::http::incoming;
use crate::http::list_filters::{RecordFields, record_fields};
use crate::http::needs::{self, BodyLimit, Form, Needs};
use crate::http::open_body::Handover;
use crate::http::peer::{HungUp, Origin, Peer};
use crate::http::raw_body::RawBody;
use crate::http::routes::{Route, Routes};
use crate::http::unread::{IgnoredFields, RawRequest};
use crate::mcp::Waited;
use crate::metric_definitions::RequestLabels;
use crate::rest::realtime;
use crate::rest::realtime::answer::{OwnForm, in_its_form};
use crate::rest::streams::events;
use crate::{hosted, rest};

pub struct Front {
    pub app: Arc<App>,
    router: Router,
    routes: &'static matchit::Router<Route>,
}

static RECORD_FIELDS: LazyLock<RecordFields> =
    LazyLock::new(|| record_fields(&rest::document(&Limits::default())));

static NO_ROUTE: Route = Route {
    name: Cow::Borrowed("none"),
    needs: Needs::PLAIN,
    raw: None,
};

impl Front {
    /// Fails if two paths differ only in the names of their parameters.
    pub fn new(app: Arc<App>) -> Result<Arc<Self>, matchit::InsertError> {
        let Routes {
            router, by_path, ..
        } = doors::routes(&app);

        // Bodies were read within their route's limit.
        let router = router
            .with_state(app.clone())
            .layer(DefaultBodyLimit::disable());
        let mut routes = matchit::Router::new();
        by_path
            .into_iter()
            .try_for_each(|(path, route)| routes.insert(path, route))?;

        // The table lasts as long as the process, so handlers and metrics can borrow from it.
        Ok(Arc::new(Self {
            app,
            router,
            routes: Box::leak(Box::new(routes)),
        }))
    }

    /// A path's route, and its `{id}` for routes that know it to be a task's.
    fn find(&self, path: &str) -> (&'static Route, Option<TaskId>) {
        let Ok(found) = self.routes.at(path) else {
            return (&NO_ROUTE, None);
        };
        (
            found.value,
            found.params.get("id").and_then(|id| id.parse().ok()),
        )
    }

    async fn handle(&self, route: &Route, mut request: Request<Bytes>) -> Response<Body> {
        let sent = RawRequest::of(&request);
        let unread = IgnoredFields::default();
        let is_get = request.method() == Method::GET;
        request.extensions_mut().insert(unread.clone());
        let mut audited = None;
        if let Some(action) = action_of(request.method(), &route.name) {
            match Box::pin(Audited::begin(&self.app, action, &route.name, &request)).await {
                Ok(begun) => audited = Some(begun),
                Err(refusal) => return Answer::refused(refusal).into_response(),
            }
        }

        let Ok(mut response) = self.router.clone().oneshot(request.map(Body::from)).await;
        if let Some(audited) = &mut audited {
            audited.finish(&response);
        }

        if let Some(answer) = response.extensions_mut().get_mut::<Answer>() {
            answer.compare(&sent, &unread);
            if is_get {
                answer.filter(&sent, |name| {
                    RECORD_FIELDS
                        .get(&*route.name)
                        .is_some_and(|fields| fields.contains(name))
                });
            }
        }

        response
    }
}

pub fn serve(front: Arc<Front>, request: Request<Incoming>, peer: Peer) -> ResponseFuture {
    Box::pin(with_request_id(front, request, peer).map(Ok))
}

async fn with_request_id(
    front: Arc<Front>,
    mut request: Request<Incoming>,
    peer: Peer,
) -> Response<Body> {
    paths::tidy(request.uri_mut());
    if let Some(uri) = realtime::caller::with_whole_names(request.uri()) {
        *request.uri_mut() = uri;
    }

    let id: RequestId = front.app.core.environment.random();
    let request_id = hex(&id);
    let trace = request
        .headers()
        .get("traceparent")
        .and_then(|value| TraceParent::parse(value.to_str().ok()?));
    let mut response = Span::Request(id, trace)
        .instrument(dispatch(&front, request, peer, &request_id))
        .await;
    if let Ok(value) = HeaderValue::try_from(request_id) {
        // Hosted code may have set this header itself.
        response.headers_mut().entry(REQUEST_ID).or_insert(value);
    }
    response
}

async fn dispatch(
    front: &Arc<Front>,
    request: Request<Incoming>,
    peer: Peer,
    request_id: &str,
) -> Response<Body> {
    let app = &front.app;
    let started_ms = app.core.environment.monotonic_ms();
    let (route @ Route { name, needs, raw }, task) = front.find(request.uri().path());
    let method = method_label(request.method());
    let request_origin = request.headers().get(ORIGIN).cloned();

    // A balancer must not send lines again, since some may have been accepted.
    let has_lines = needs.body == BodyLimit::PerLine;
    let draining_status = draining_status(request.headers()).filter(|_| !has_lines);
    let may_be_unread = has_lines
        || matches!(needs.body, BodyLimit::Raw | BodyLimit::WithFiles)
            && !incoming::is_small(request.body());
    let open = peer.open.clone();
    let waits = needs.duration_of(request.uri()) == needs::Duration::Long;
    let mut response = if peer.place.is_spare && !needs.is_probe {
        full(app, request_id)
    } else if needs.cors && is_preflight(&request) {
        let methods = HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE, OPTIONS");
        let mut response = preflight(request.headers(), StatusCode::NO_CONTENT, methods);
        if hosted::serves(request.uri().path()) {
            allow_credentials(
                &app.origins,
                request_origin.as_ref(),
                response.headers_mut(),
            );
        }
        response
    } else if let Some(handler) = raw {
        handler(app.clone(), request, peer).await
    } else {
        Box::pin(answer(front, route, request, peer, task, request_id)).await
    };

    if response.status() == StatusCode::UNAUTHORIZED
        || response.extensions().get::<CredentialRejected>().is_some()
    {
        open.refund_connection();
    }

    if may_be_unread && !response.status().is_success() {
        response = incoming::closing(response);
    }

    allow_origin(
        &app.origins,
        request_origin.as_ref(),
        response.headers_mut(),
    );
    let status = response.status().as_u16();
    match response
        .extensions()
        .get::<Refusal>()
        .map(|refusal| refusal.code)
    {
        // The cause may have been logged for a whole batch, without this request's id.
        Some(ErrorCode::Internal | ErrorCode::StoreUnavailable) => {
            tracing::info!(method, route = %name, status, "failed")
        }
        _ => tracing::debug!(method, route = %name, status, "answered"),
    }

    app.metrics
        .requests
        .get_or_create(&RequestLabels {
            method,
            route: name,
            status,
        })
        .inc();

    if !waits && response.extensions().get::<Waited>().is_none() {
        // Polls are excluded: their duration is idle time, not latency.
        let took_ms = app
            .core
            .environment
            .monotonic_ms()
            .saturating_sub(started_ms);
        app.metrics
            .request_seconds
            .observe(Duration::from_millis(took_ms).as_secs_f64());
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
fn full(app: &App, request_id: &str) -> Response<Body> {
    let message = "the node cannot accept more connections, because it has reached its limit of open files. Run \
        `muster doctor` for advice";
    let refusal = Refusal::saying(ErrorCode::Overloaded, message);
    incoming::closing(Answer::refused(refusal).render(request_id, app.core.environment.now()))
}

/// The status a load balancer wants from a draining node instead of 503, so that it retries
/// elsewhere. A store outage stays 503: it affects all nodes, and retries only add load.
fn draining_status(headers: &HeaderMap) -> Option<StatusCode> {
    let status = StatusCode::from_bytes(headers.get("x-draining-status")?.as_bytes()).ok()?;
    Some(status).filter(StatusCode::is_server_error)
}

/// Nonstandard methods get no label of their own, which bounds cardinality.
fn method_label(method: &Method) -> &'static str {
    let known = ["GET", "POST", "PUT", "DELETE", "OPTIONS", "HEAD", "PATCH"];
    known
        .into_iter()
        .find(|name| *name == method.as_str())
        .unwrap_or("other")
}

async fn answer(
    front: &Arc<Front>,
    route: &'static Route,
    request: Request<Incoming>,
    peer: Peer,
    task: Option<TaskId>,
    request_id: &str,
) -> Response<Body> {
    let app = &front.app;
    let needs = &route.needs;
    let opens_stream = needs.opens_event_stream(request.method(), request.headers());
    let is_resuming = opens_stream && events::is_resuming(request.uri(), request.headers());
    let shortcut = needs
        .shortcut
        .filter(|_| request.method() == Method::POST && request.uri().query().is_none());
    let address = client_address(peer.address, request.headers(), &app.trusted_proxies);
    let output = needs
        .output
        .and_then(|output| Output::of(output, request.headers(), task, address));
    let render = |answer: Answer| answer.render(request_id, app.core.environment.now());
    let mut response = match prepare(app, needs, request, &peer, address).await {
        Err(refusal) => incoming::closing(render(Answer::refused(refusal))),
        Ok((request, origin, mut admitted)) => {
            let of_end_user = admitted.of_end_user.take();
            let allowance = origin.allowance.clone();
            let handled = match shortcut.zip(task) {
                Some((shortcut, task)) => contained(shortcut(app, &request, &origin, task))
                    .await
                    .map(render),
                None => {
                    Box::pin(in_a_task(
                        front, route, request, origin, admitted, request_id,
                    ))
                    .await
                }
            };

            let mut response = handled.unwrap_or_else(|refusal| render(Answer::refused(refusal)));
            if let Some((limit, remaining)) = allowance.get() {
                response
                    .headers_mut()
                    .insert(RATE_LIMIT, HeaderValue::from(*limit));
                response
                    .headers_mut()
                    .insert(RATE_REMAINING, HeaderValue::from(*remaining));
            }

            of_end_user
                .into_iter()
                .fold(response, |response, request| request.attach(response))
        }
    };

    if let Some((output, refusal)) = output.zip(response.extensions().get::<Refusal>()) {
        Box::pin(output.note_refusal(app, refusal)).await;
    }

    if let Some((refused, refusal)) = needs.refused.zip(response.extensions().get()) {
        let (head, body) = refused(refusal).into_parts();
        *response.status_mut() = head.status;
        response.headers_mut().extend(head.headers);
        *response.body_mut() = body;
    }

    if opens_stream {
        events::refusal_as_event(app, &mut response, is_resuming);
    }

    if needs.form == Form::Realtime {
        in_its_form(response)
    } else {
        response
    }
}

const RATE_LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
const RATE_REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Runs a request's handler in a task of its own, so that a disconnect cannot cancel it between
/// storing a change and sending its notifications.
async fn in_a_task(
    front: &Arc<Front>,
    route: &'static Route,
    mut request: Request<Bytes>,
    origin: Origin,
    Admitted {
        tenant,
        request: in_flight,
        body,
        ..
    }: Admitted,
    request_id: &str,
) -> Result<Response<Body>, Refusal> {
    let admission = &front.app.admission;
    let written_bytes = Some(request.body().len()).filter(|_| !request.method().is_safe());
    let now_ms = front.app.core.environment.monotonic_ms();
    let needs = &route.needs;
    let permit = if needs.duration_of(request.uri()) == needs::Duration::Short {
        Some(
            admission
                .store_permit(tenant, written_bytes, now_ms)
                .await?,
        )
    } else {
        None
    };

    let hung_up = HungUp::default();
    request.extensions_mut().insert(hung_up.clone());
    request.extensions_mut().insert(origin);
    request.extensions_mut().insert(*needs);

    // These are released when the handler finishes, not when the response has been read.
    request.extensions_mut().insert(Arc::new((in_flight, body)));
    let _until_answered = hung_up.0.drop_guard();
    let handler = front.clone();
    let id = request_id.to_owned();
    let handling = async move {
        let app = &handler.app;
        let run = async |request| match Box::pin(contained(handler.handle(route, request))).await {
            Ok(response) => in_envelope(app, response, &id, needs.form),
            Err(refusal) => Answer::refused(refusal).render(&id, app.core.environment.now()),
        };
        (
            Box::pin(rest::common::idempotency::once(app, request, &id, run)).await,
            permit,
        )
    };

    let handled = front
        .app
        .handlers
        .spawn(Span::current().instrument(handling));

    // The permit is kept until the answer is counted, which bounds the answers that wait for that.
    let (response, _permit) = handled.await.map_err(|_panicked| ErrorCode::Internal)?;
    Ok(admission.answer(tenant, response).await)
}

/// What a request holds of its tenant's shares.
struct Admitted {
    tenant: Tenant,
    request: Share<Tenant>,
    body: Option<Share<Tenant>>,
    of_end_user: Option<EndUserRequest>,
}

/// Reads the body, within its size and time limits, before any handler runs. Lines of chunks and
/// files are left to theirs.
async fn prepare(
    app: &Arc<App>,
    needs: &Needs,
    request: Request<Incoming>,
    peer: &Peer,
    address: IpAddr,
) -> Result<(Request<Bytes>, Origin, Admitted), Refusal> {
    let (mut head, body) = request.into_parts();
    if !names_its_host(&head) {
        return Err(ErrorCode::MalformedRequest.into());
    }

    let (tenant, of_end_user) = end_users::admit(app, needs, &mut head, address)
        .await?
        .unzip();
    let tenant = match tenant {
        Some(tenant) => tenant,
        None => tenants::of_request(app, needs, &head, address, !incoming::is_small(&body)).await,
    };

    let (body, share) = if needs.body == BodyLimit::PerLine && !claims_packing(&head.headers) {
        head.extensions.insert(Handover::new(body));
        (Bytes::new(), None)
    } else if is_left_to_handler(app, needs, &head, &body) {
        head.extensions
            .insert(RawBody::new(body, app.core.environment.clone()));
        (Bytes::new(), None)
    } else if needs.body == BodyLimit::AsSent {
        Box::pin(incoming::read_as_sent(
            app,
            body,
            &peer.small_bodies,
            tenant,
        ))
        .await?
    } else {
        incoming::read(app, &mut head, body, &peer.small_bodies, tenant, needs.body).await?
    };

    // After the body, so that slow senders hold none.
    let request = app.admission.requests.take(tenant, 1).await?;
    let admitted = Admitted {
        tenant,
        request,
        body: share,
        of_end_user,
    };

    let is_proxied = app.trusted_proxies.contains(peer.address.to_canonical());
    let origin = Origin {
        address,
        is_proxied,
        allowance: Arc::default(),
        cut: peer.cut.clone(),
    };
    Ok((Request::from_parts(head, body), origin, admitted))
}

fn is_left_to_handler(
    app: &App,
    needs: &Needs,
    head: &http::request::Parts,
    body: &Incoming,
) -> bool {
    let is_too_large = body.size_hint().lower() > app.config.limits.http_body_bytes_max as u64;
    needs.body == BodyLimit::Raw
        || needs.body == BodyLimit::WithFiles && is_too_large && !claims_packing(&head.headers)
}

/// HTTP/1.1 requires exactly one `Host` header.
fn names_its_host(head: &http::request::Parts) -> bool {
    head.version != Version::HTTP_11 || head.headers.get_all(HOST).iter().count() == 1
}

/// Wraps a response in the envelope, including responses that no handler produced.
fn in_envelope(
    app: &App,
    mut response: Response<Body>,
    request_id: &str,
    form: Form,
) -> Response<Body> {
    let now = app.core.environment.now();
    if let Some(answer) = response.extensions_mut().remove::<Answer>() {
        return answer.render(request_id, now);
    }

    let code = match response.status() {
        _ if form == Form::Own || response.extensions().get::<OwnForm>().is_some() => {
            return response;
        }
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
