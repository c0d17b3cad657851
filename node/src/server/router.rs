//! Routes each request, and applies the options of its route: body limits, admission, idempotency
//! and error format. It also adds what all responses share: the request id, the REST envelope, CORS
//! headers and metrics.
//!
//! Admission means taking permits from pools that are divided among tenants.
//!
//! The *envelope* is the JSON wrapper (`data`, `meta`, `errors`) around REST responses. A *raw
//! handler* receives its request with the body unread, for example to upgrade it to a WebSocket.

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
use muster_actors::runtime::fair_semaphore::FairPermit;
use muster_actors::runtime::span::{RequestId, Span};
use muster_http::connection::ResponseFuture;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::library_version;
use muster_protocol::base::text::hex;
use muster_protocol::base::trace_parent::TraceParent;
use muster_protocol::limits::{Limits, Tenant};
use tower::ServiceExt;

use super::audited_requests::{PendingAuditEntry, audit_action};
use super::rejected_output::OutputRequest;
use super::{end_users, paths, route_table, tenants, viewers};
use crate::admission::EndUserRequestPermit;
use crate::app::App;
use crate::http::api_response::ApiResponse;
use crate::http::body::declares_compression;
use crate::http::connection_info::{ClientDisconnected, ConnectionInfo, RequestOrigin};
use crate::http::cors::{allow_credentials, allow_origin, is_preflight, preflight};
use crate::http::handshake::CredentialRejected;
use crate::http::incoming;
use crate::http::list_filters::{ListFields, RecordFields, record_fields};
use crate::http::raw_body::RawBody;
use crate::http::request_fields::{ParsedFields, RawRequest};
use crate::http::route_options;
use crate::http::route_options::{BodyLimit, ErrorFormat, RouteOptions};
use crate::http::routes::{RouteEntry, Routes};
use crate::http::streaming_body::StreamingBodySlot;
use crate::mcp::LongPollResponse;
use crate::metric_definitions::RequestLabels;
use crate::panic_guard::catch_panic;
use crate::rest::realtime;
use crate::rest::realtime::response::{SkipEnvelope, to_realtime_error_format};
use crate::rest::streams::events;
use crate::{hosted, rest};

/// The entry point for all HTTP requests of a running node.
pub struct HttpRouter {
    pub app: Arc<App>,
    axum_router: Router,
    routes: &'static matchit::Router<RouteEntry>,
}

static RECORD_FIELDS: LazyLock<RecordFields> =
    LazyLock::new(|| record_fields(&rest::document(&Limits::default())));

static NO_ROUTE: RouteEntry = RouteEntry {
    name: Cow::Borrowed("none"),
    options: RouteOptions::PLAIN,
    raw_handler: None,
};

impl HttpRouter {
    /// Fails if two paths differ only in the names of their parameters.
    pub fn new(app: Arc<App>) -> Result<Arc<Self>, matchit::InsertError> {
        let Routes {
            router, by_path, ..
        } = route_table::routes(&app);

        // axum's own body limit is disabled, because each body has already been read within its
        // route's limit.
        let router = router
            .with_state(app.clone())
            .layer(DefaultBodyLimit::disable());
        let mut routes = matchit::Router::new();
        for (path, route) in by_path {
            routes.insert(path, route)?;
        }

        // Leak the route table, so that handlers and metrics can borrow from it. The table is
        // needed until the process ends anyway.
        Ok(Arc::new(Self {
            app,
            axum_router: router,
            routes: Box::leak(Box::new(routes)),
        }))
    }

    /// Returns the route of a path. Also returns the path's `{id}` parameter parsed as a task id,
    /// which is meaningful only if the route refers to a task.
    fn find_route(&self, path: &str) -> (&'static RouteEntry, Option<TaskId>) {
        let Ok(found) = self.routes.at(path) else {
            return (&NO_ROUTE, None);
        };
        (
            found.value,
            found.params.get("id").and_then(|id| id.parse().ok()),
        )
    }

    async fn run_handler(
        &self,
        route: &'static RouteEntry,
        mut request: Request<Bytes>,
    ) -> Response<Body> {
        let raw_request = RawRequest::from_request(&request);
        let parsed_fields = ParsedFields::default();
        request.extensions_mut().insert(parsed_fields.clone());

        let has_query = request.uri().query().is_some();
        let list_fields = (has_query && request.method() == Method::GET).then_some(ListFields {
            by_route: &RECORD_FIELDS,
            route: &route.name,
        });
        if let Some(list_fields) = list_fields {
            request.extensions_mut().insert(list_fields);
        }

        let mut audit_entry = None;
        if let Some(action) = audit_action(&self.app, &request, &route.name) {
            match Box::pin(PendingAuditEntry::begin(
                &self.app,
                action,
                &route.name,
                &request,
            ))
            .await
            {
                Ok(entry) => audit_entry = Some(entry),
                Err(refusal) => return ApiResponse::refused(refusal).into_response(),
            }
        }

        let Ok(mut response) = self
            .axum_router
            .clone()
            .oneshot(request.map(Body::from))
            .await;
        if let Some(audit_entry) = &mut audit_entry {
            audit_entry.finish(&response);
        }

        if let Some(api_response) = response.extensions_mut().get_mut::<ApiResponse>() {
            api_response.name_field_as_sent(&raw_request, &parsed_fields);
            if let Some(list_fields) = list_fields {
                api_response.apply_list_filters(&raw_request, &parsed_fields, list_fields);
            }
        }

        response
    }
}

pub fn serve(
    http_router: Arc<HttpRouter>,
    request: Request<Incoming>,
    peer: ConnectionInfo,
) -> ResponseFuture {
    Box::pin(with_request_id(http_router, request, peer).map(Ok))
}

async fn with_request_id(
    http_router: Arc<HttpRouter>,
    mut request: Request<Incoming>,
    peer: ConnectionInfo,
) -> Response<Body> {
    paths::normalize_slashes(request.uri_mut());
    if let Some(uri) = realtime::caller::escape_slashes_in_name(request.uri()) {
        *request.uri_mut() = uri;
    }

    let id: RequestId = http_router.app.core.environment.random();
    let request_id = hex(&id);
    let trace = request
        .headers()
        .get("traceparent")
        .and_then(|value| TraceParent::parse(value.to_str().ok()?));
    let mut response = Span::Request(id, trace)
        .instrument(dispatch(&http_router, request, peer, &request_id))
        .await;
    if let Ok(value) = HeaderValue::try_from(request_id) {
        // The code of a hosted agent may have set this header itself.
        response.headers_mut().entry(REQUEST_ID).or_insert(value);
    }
    response
}

async fn dispatch(
    http_router: &Arc<HttpRouter>,
    request: Request<Incoming>,
    peer: ConnectionInfo,
    request_id: &str,
) -> Response<Body> {
    let app = &http_router.app;
    let started_ms = app.core.environment.monotonic_ms();
    let (route, task_id) = http_router.find_route(request.uri().path());
    let RouteEntry {
        name,
        options,
        raw_handler,
    } = route;
    let method = method_label(request.method());
    let request_origin = request.headers().get(ORIGIN).cloned();

    // A node that is shutting down can ask the load balancer to retry a request elsewhere. Never
    // ask that for a body that is processed line by line, because some of its lines may already
    // have been accepted.
    let has_lines = options.body == BodyLimit::PerLine;
    let draining_status = if has_lines {
        None
    } else {
        draining_status(request.headers())
    };
    let has_large_raw_body = matches!(options.body, BodyLimit::Raw | BodyLimit::WithFiles)
        && !incoming::is_small(request.body());
    let body_may_be_unread = has_lines || has_large_raw_body;
    let open_guard = peer.open_guard.clone();
    let is_long_request =
        options.duration_of(request.uri()) == route_options::RequestDuration::Long;

    let mut response = if peer.slot.is_probe_only && !options.is_probe {
        node_full_response(app, request_id)
    } else if options.cors && is_preflight(&request) {
        let methods = HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE, OPTIONS");
        let mut response = preflight(request.headers(), StatusCode::NO_CONTENT, methods);
        if hosted::is_hosted_path(request.uri().path()) {
            allow_credentials(
                &app.origins,
                request_origin.as_ref(),
                response.headers_mut(),
            );
        }
        response
    } else if let Err(refusal) = check_library(request.headers()) {
        let now = app.core.environment.now();
        incoming::with_connection_close(ApiResponse::refused(refusal).render(request_id, now))
    } else if let Some(handler) = raw_handler {
        handler(app.clone(), request, peer).await
    } else {
        Box::pin(handle_buffered_request(
            http_router,
            route,
            request,
            peer,
            task_id,
            request_id,
        ))
        .await
    };

    if response.status() == StatusCode::UNAUTHORIZED
        || response.extensions().get::<CredentialRejected>().is_some()
    {
        open_guard.refund_connection();
    }

    if body_may_be_unread && !response.status().is_success() {
        response = incoming::with_connection_close(response);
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
        // Log the failure with this request's id. The underlying error may have been logged without
        // that id, because one database transaction can serve many requests.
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

    if !is_long_request && response.extensions().get::<LongPollResponse>().is_none() {
        // Requests that wait on purpose are excluded, because their duration is idle time, not
        // latency.
        let took_ms = app
            .core
            .environment
            .monotonic_ms()
            .saturating_sub(started_ms);
        app.metrics
            .request_seconds
            .observe(Duration::from_millis(took_ms).as_secs_f64());
    }

    // If this node rejected the request because it is shutting down, use the status that makes the
    // load balancer retry on another node. Do not do that if the request may already have had an
    // effect.
    if let Some(status) = draining_status
        && app.core.is_draining()
        && response.status() == StatusCode::SERVICE_UNAVAILABLE
        && response.extensions().get::<hosted::MayHaveRun>().is_none()
    {
        *response.status_mut() = status;
    }

    response
}

/// Rejects a request of a library whose version does not fit this node.
fn check_library(headers: &HeaderMap) -> Result<(), Refusal> {
    match headers.get(LIBRARY) {
        Some(version) => library_version::check(version.to_str().unwrap_or_default()),
        None => Ok(()),
    }
}

/// A node that is at its connection limit still accepts a few connections, in case they are health
/// probes. This is the response to any other request on such a connection.
fn node_full_response(app: &App, request_id: &str) -> Response<Body> {
    let message = "the node cannot accept more connections, because it has reached its limit of open files. Run \
        `muster doctor` for advice";
    let refusal = Refusal::with_message(ErrorCode::Overloaded, message);
    incoming::with_connection_close(
        ApiResponse::refused(refusal).render(request_id, app.core.environment.now()),
    )
}

/// Returns the status code in the request's `x-draining-status` header. A load balancer can add
/// this header to requests. If the node is shutting down, it then responds with that status instead
/// of 503, and the load balancer retries the request on another node. During a store outage the
/// node still responds with 503, because a retry on another node would fail too.
fn draining_status(headers: &HeaderMap) -> Option<StatusCode> {
    let status = StatusCode::from_bytes(headers.get("x-draining-status")?.as_bytes()).ok()?;
    Some(status).filter(StatusCode::is_server_error)
}

/// Nonstandard methods share one label, which keeps the number of metric series bounded.
fn method_label(method: &Method) -> &'static str {
    let known = ["GET", "POST", "PUT", "DELETE", "OPTIONS", "HEAD", "PATCH"];
    known
        .into_iter()
        .find(|name| *name == method.as_str())
        .unwrap_or("other")
}

/// Handles a request to any route that has no raw handler.
async fn handle_buffered_request(
    http_router: &Arc<HttpRouter>,
    route: &'static RouteEntry,
    request: Request<Incoming>,
    peer: ConnectionInfo,
    task_id: Option<TaskId>,
    request_id: &str,
) -> Response<Body> {
    let app = &http_router.app;
    let options = &route.options;
    let opens_stream = options.opens_event_stream(request.method(), request.headers());
    let is_resuming = opens_stream && events::is_resuming(request.uri(), request.headers());
    let is_plain_post = request.method() == Method::POST && request.uri().query().is_none();
    let fast_path = if is_plain_post {
        options.fast_path
    } else {
        None
    };
    let address = app.client_address(peer.address, request.headers());
    // If the request uploads a task's output, remember its sender, so that a rejection can be
    // recorded on the task.
    let output_request = options.output_target.and_then(|target| {
        OutputRequest::from_request(target, request.headers(), task_id, address)
    });
    let render =
        |api_response: ApiResponse| api_response.render(request_id, app.core.environment.now());

    let mut response = match admit_request(app, options, request, &peer, address).await {
        Err(refusal) => incoming::with_connection_close(render(ApiResponse::refused(refusal))),
        Ok((request, origin, mut permits)) => {
            let end_user_permit = permits.end_user_permit.take();
            let rate_limit_status = origin.rate_limit_status.clone();
            let handled = match fast_path.zip(task_id) {
                Some((fast_path, task_id)) => {
                    catch_panic(fast_path(app, &request, &origin, task_id))
                        .await
                        .map(render)
                }
                None => {
                    Box::pin(spawn_handler(
                        http_router,
                        route,
                        request,
                        origin,
                        permits,
                        request_id,
                    ))
                    .await
                }
            };

            let mut response =
                handled.unwrap_or_else(|refusal| render(ApiResponse::refused(refusal)));
            if let Some((limit, remaining)) = rate_limit_status.get() {
                response
                    .headers_mut()
                    .insert(RATE_LIMIT, HeaderValue::from(*limit));
                response
                    .headers_mut()
                    .insert(RATE_REMAINING, HeaderValue::from(*remaining));
            }

            match end_user_permit {
                Some(permit) => permit.attach(response),
                None => response,
            }
        }
    };

    if let Some((output_request, refusal)) =
        output_request.zip(response.extensions().get::<Refusal>())
    {
        Box::pin(output_request.record_rejection(app, refusal)).await;
    }

    if let Some((render_error, refusal)) = options.render_error.zip(response.extensions().get()) {
        let (head, body) = render_error(refusal).into_parts();
        *response.status_mut() = head.status;
        response.headers_mut().extend(head.headers);
        *response.body_mut() = body;
    }

    if opens_stream {
        events::refusal_as_event(app, &mut response, is_resuming);
    }

    if options.error_format == ErrorFormat::Realtime {
        to_realtime_error_format(response)
    } else {
        response
    }
}

const LIBRARY: HeaderName = HeaderName::from_static("muster-library");
const RATE_LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
const RATE_REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Runs a request's handler in its own tokio task, so that a disconnect cannot cancel it between
/// storing a change and sending its notifications.
async fn spawn_handler(
    http_router: &Arc<HttpRouter>,
    route: &'static RouteEntry,
    mut request: Request<Bytes>,
    origin: RequestOrigin,
    RequestPermits {
        tenant,
        request_permit,
        body_permit,
        ..
    }: RequestPermits,
    request_id: &str,
) -> Result<Response<Body>, Refusal> {
    let admission = &http_router.app.admission;
    let written_bytes = if request.method().is_safe() {
        None
    } else {
        Some(request.body().len())
    };
    let now_ms = http_router.app.core.environment.monotonic_ms();
    let options = &route.options;
    let permit = if options.duration_of(request.uri()) == route_options::RequestDuration::Short {
        Some(
            admission
                .store_permit(tenant, written_bytes, now_ms)
                .await?,
        )
    } else {
        None
    };

    let disconnected = ClientDisconnected::default();
    request.extensions_mut().insert(disconnected.clone());
    request.extensions_mut().insert(origin);
    request.extensions_mut().insert(*options);
    rest::common::endings::keep_body(options, &mut request);

    // These permits are released when the handler finishes, not when the response has been read.
    request
        .extensions_mut()
        .insert(Arc::new((request_permit, body_permit)));
    let _cancel_on_drop = disconnected.0.drop_guard();

    let handler = http_router.clone();
    let id = request_id.to_owned();
    let handling = async move {
        let app = &handler.app;
        let render_error = |refusal: Refusal| {
            ApiResponse::refused(refusal).render(&id, app.core.environment.now())
        };
        let is_viewer = match viewers::admit(app, route, &request).await {
            Ok(is_viewer) => is_viewer,
            Err(refusal) => return (render_error(refusal), permit),
        };

        let run = async |request| match Box::pin(catch_panic(handler.run_handler(route, request)))
            .await
        {
            Ok(response) => wrap_in_envelope(app, response, &id, options.error_format),
            Err(refusal) => render_error(refusal),
        };
        let mut response =
            Box::pin(rest::common::idempotency::run_once(app, request, &id, run)).await;
        if is_viewer {
            response = viewers::hide_secrets(response).unwrap_or_else(render_error);
        }
        (response, permit)
    };

    let handled = http_router
        .app
        .handlers
        .spawn(Span::current().instrument(handling));

    // Keep the request's database permit until memory has been reserved for the response. A tenant
    // has only a few such permits, so only a few of its finished responses can be waiting for
    // memory at once.
    let (response, _permit) = handled.await.map_err(|_panicked| ErrorCode::Internal)?;
    Ok(admission.track_response_memory(tenant, response).await)
}

/// The permits that a request holds from its tenant's quotas.
struct RequestPermits {
    tenant: Tenant,
    request_permit: FairPermit<Tenant>,
    body_permit: Option<FairPermit<Tenant>>,
    end_user_permit: Option<EndUserRequestPermit>,
}

/// Finds the request's tenant, reads the body within its size and time limits, and takes the
/// request's permits. Streamed lines and files are left for the handler to read.
async fn admit_request(
    app: &Arc<App>,
    options: &RouteOptions,
    request: Request<Incoming>,
    peer: &ConnectionInfo,
    address: IpAddr,
) -> Result<(Request<Bytes>, RequestOrigin, RequestPermits), Refusal> {
    let (mut head, body) = request.into_parts();
    if !has_valid_host_header(&head) {
        return Err(ErrorCode::MalformedRequest.into());
    }

    let (tenant, end_user_permit) = end_users::admit(app, options, &mut head, address)
        .await?
        .unzip();
    let tenant = match tenant {
        Some(tenant) => tenant,
        None => tenants::identify(app, options, &head, address, !incoming::is_small(&body)).await,
    };

    let (body, body_permit) =
        if options.body == BodyLimit::PerLine && !declares_compression(&head.headers) {
            head.extensions.insert(StreamingBodySlot::new(body));
            (Bytes::new(), None)
        } else if handler_reads_body(app, options, &head, &body) {
            head.extensions
                .insert(RawBody::new(body, app.core.environment.clone()));
            (Bytes::new(), None)
        } else if options.body == BodyLimit::AsSent {
            Box::pin(incoming::read_as_sent(
                app,
                body,
                &peer.small_body_budget,
                tenant,
            ))
            .await?
        } else {
            incoming::read(
                app,
                &mut head,
                body,
                &peer.small_body_budget,
                tenant,
                options.body,
            )
            .await?
        };

    // This permit is taken after the body has been read, so that slow uploads do not hold one.
    let request = app.admission.requests.take(tenant, 1).await?;
    let permits = RequestPermits {
        tenant,
        request_permit: request,
        body_permit,
        end_user_permit,
    };

    let is_proxied = app.trusted_proxies.contains(peer.address.to_canonical());
    let origin = RequestOrigin {
        address,
        is_proxied,
        rate_limit_status: Arc::default(),
        abort: peer.abort.clone(),
    };
    Ok((Request::from_parts(head, body), origin, permits))
}

fn handler_reads_body(
    app: &App,
    options: &RouteOptions,
    head: &http::request::Parts,
    body: &Incoming,
) -> bool {
    let is_too_large = body.size_hint().lower() > app.config.limits.http_body_bytes_max as u64;
    let has_large_files = options.body == BodyLimit::WithFiles
        && is_too_large
        && !declares_compression(&head.headers);
    options.body == BodyLimit::Raw || has_large_files
}

/// HTTP/1.1 requires exactly one `Host` header.
fn has_valid_host_header(head: &http::request::Parts) -> bool {
    head.version != Version::HTTP_11 || head.headers.get_all(HOST).iter().count() == 1
}

/// Wraps a response in the envelope, including responses that no handler produced.
fn wrap_in_envelope(
    app: &App,
    mut response: Response<Body>,
    request_id: &str,
    error_format: ErrorFormat,
) -> Response<Body> {
    let now = app.core.environment.now();
    if let Some(api_response) = response.extensions_mut().remove::<ApiResponse>() {
        return api_response.render(request_id, now);
    }

    let code = match response.status() {
        _ if error_format == ErrorFormat::Unchanged
            || response.extensions().get::<SkipEnvelope>().is_some() =>
        {
            return response;
        }
        StatusCode::NOT_FOUND => ErrorCode::RouteNotFound,
        StatusCode::METHOD_NOT_ALLOWED => ErrorCode::MethodNotAllowed,
        status if status.is_client_error() => ErrorCode::MalformedRequest,
        _ => return response,
    };

    let allowed = response.headers_mut().remove(ALLOW);
    let mut response = ApiResponse::refused(code.into()).render(request_id, now);
    if let Some(allowed) = allowed {
        response.headers_mut().insert(ALLOW, allowed);
    }
    response
}
