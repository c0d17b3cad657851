//! Endpoints for operating a node: health probes, Prometheus metrics, and the generated API
//! descriptions (OpenAPI, AsyncAPI and the table of errors).

pub mod backlog_metrics;

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode};
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::base::library_version;
use muster_protocol::cluster::standing::Standing;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::common::extract::{Params, State};
use super::common::views::Envelope;
use crate::addresses::is_local;
use crate::app::App;
use crate::documents;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;

/// The node's health.
#[derive(Serialize, ToSchema)]
pub struct Health {
    /// `live`, `starting`, `started`, or `ready`.
    status: &'static str,
}

/// Liveness probe.
#[utoipa::path(get, path = "/live", security(()), responses((status = 200, description = "The check succeeded.", body = Envelope<Health>)))]
pub async fn live() -> ApiResult {
    liveness_response()
}

/// Responds to the liveness probe. It also works while the node is starting.
pub fn liveness_response() -> ApiResult {
    ApiResponse::ok(&Health { status: "live" })
}

/// Startup probe. Returns 200 as soon as the node is listening, even if the node is still starting.
/// An orchestrator therefore does not restart a node during a long database migration.
#[utoipa::path(get, path = "/startup", security(()), responses((status = 200, description = "The status is `starting` while the node opens and migrates its store, and `started` afterwards.", body = Envelope<Health>)))]
pub async fn startup() -> ApiResult {
    startup_response(true)
}

/// Responds to the startup probe. It also works while the node is starting.
pub fn startup_response(has_started: bool) -> ApiResult {
    ApiResponse::ok(&Health {
        status: if has_started { "started" } else { "starting" },
    })
}

/// Alias of the liveness probe.
#[utoipa::path(get, path = "/healthz", security(()), responses((status = 200, description = "The node is running.", body = Envelope<Health>)))]
pub async fn healthz() -> ApiResult {
    live().await
}

/// The query of the readiness probe.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ReadyParams {
    /// Set to `404` for load balancers. The probe then returns 404 while the node is shutting down
    /// (draining), cannot link to its cluster, or is alone in having lost the store. If HAProxy has
    /// the option `disable-on-404`, it then stops sending new traffic to the node, but keeps the
    /// existing connections open. A store outage that affects all nodes does not cause a 404.
    unready: Option<u16>,
}

/// Readiness probe: the node is listening, its store is writable, it is linked to its cluster, and
/// it is not draining.
#[utoipa::path(get, path = "/ready", security(()), params(ReadyParams),
    responses((status = 200, description = "The check succeeded.", body = Envelope<Health>), (status = 503, description = "The node is not ready.", body = Envelope<Json>),
        (status = 404, description = "The node is draining or cannot work in its cluster, and `unready=404` was given.", body = Envelope<Json>)))]
pub async fn ready(app: State, Params(params): Params<ReadyParams>) -> ApiResult {
    match params.unready {
        Some(404) if app.core.is_draining() => Err(ErrorCode::NotFound.into()),
        Some(404) => match cluster_problem(&app) {
            Some((_, message)) => Err(Refusal::with_message(ErrorCode::NotFound, message).into()),
            None => ApiResponse::ok(&Health { status: "ready" }),
        },
        _ => readiness_response(&app).await,
    }
}

/// Returns the error code and the message that say why this node cannot work in its cluster.
fn cluster_problem(app: &App) -> Option<(ErrorCode, &'static str)> {
    match app.nodes.as_ref()?.standing() {
        Standing::Working => None,
        Standing::Joining => Some((
            ErrorCode::Starting,
            "The node is still linking to the other nodes of its cluster. Retry shortly.",
        )),
        Standing::Unlinked => Some((
            ErrorCode::OwnerUnreachable,
            "The node cannot link to the other nodes of its cluster. Use another node, and check this \
             node's log.",
        )),
        Standing::WithoutStore => Some((
            ErrorCode::StoreUnavailable,
            "The node has lost its own connection to the store. Use another node, and check this \
             node's log.",
        )),
    }
}

/// The timeout of the store check, so that the probe gets a response even if the store hangs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

async fn readiness_response(app: &State) -> ApiResult {
    if app.core.is_draining() {
        return Err(ErrorCode::Draining.into());
    }
    if let Some((code, message)) = cluster_problem(app) {
        return Err(Refusal::with_message(code, message).into());
    }

    let checked = app.core.maintenance.check_store();
    let checked = tokio::time::timeout(CHECK_TIMEOUT, checked).await;
    checked
        .map_err(|_| ErrorCode::StoreUnavailable)?
        .map_err(ApiRejection::from)?;
    ApiResponse::ok(&Health { status: "ready" })
}

/// Alias of the readiness probe.
#[utoipa::path(get, path = "/readyz", security(()),
    responses((status = 200, description = "The node is ready for requests.", body = Envelope<Health>), (status = 503, description = "The node is not ready.", body = Envelope<Json>)))]
pub async fn readyz(app: State) -> ApiResult {
    readiness_response(&app).await
}

/// Returns metrics in the Prometheus text format.
///
/// The request needs the operator token or a staff token, unless the node listens on a loopback address and the request
/// has not passed a proxy. If `http.metrics_listen` is set, metrics are served only at that address, without a credential.
#[utoipa::path(get, path = "/metrics", security(()), responses((status = 200, description = "Metrics.", body = String, content_type = "application/openmetrics-text")))]
pub async fn metrics(app: State, origin: RequestOrigin, headers: HeaderMap) -> Response {
    if app.config.http.metrics_listen.is_some() {
        return ApiRejection::from(ErrorCode::RouteNotFound).into_response();
    }

    let is_private = app.config.listens_on_loopback() && is_local(origin.address, &headers);
    if !is_private && let Err(refusal) = require_metrics_reader(&app, &origin, &headers).await {
        return ApiRejection(refusal).into_response();
    }
    metrics_text(&app).await
}

async fn require_metrics_reader(
    app: &App,
    origin: &RequestOrigin,
    headers: &HeaderMap,
) -> Result<(), Refusal> {
    let Some(secret) = presented_secret(headers) else {
        let message = "/metrics requires the operator token or a staff token. Give your scraper a viewer's \
            token, or set `http.metrics_listen` to a private address";
        return Err(Refusal::with_message(ErrorCode::Unauthenticated, message));
    };
    app.auth
        .require_operator(Some(&secret), origin.address, Scope::Read)
        .await
        .map(drop)
}

pub async fn metrics_text(app: &Arc<App>) -> Response {
    backlog_metrics::refresh(app).await;
    let mut text = String::new();
    if prometheus_client::encoding::text::encode(&mut text, &app.registry).is_err() {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    }
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(CONTENT_TYPE, content_type)], text).into_response()
}

/// A document that is generated only once, because generating it is expensive and anybody can
/// request it.
type CachedDocument = LazyLock<Bytes>;

fn json_response(text: &Bytes) -> Response {
    (
        [(CONTENT_TYPE, "application/json; charset=utf-8")],
        Bytes::clone(text),
    )
        .into_response()
}

/// The release of a node.
#[derive(Serialize, ToSchema)]
pub struct NodeVersion {
    /// Such as `1.2.3`.
    version: &'static str,
}

/// Returns the node's version. The libraries call this first, with their own version in the header
/// `Muster-Library`. Every endpoint rejects that header with `SERVER_TOO_OLD` or `LIBRARY_TOO_OLD` if
/// the versions do not fit.
#[utoipa::path(get, path = "/api/v1/version", security(()), responses((status = 200, description = "The node's version.", body = Envelope<NodeVersion>)))]
pub async fn version() -> ApiResult {
    ApiResponse::ok(&NodeVersion {
        version: library_version::SERVER_VERSION,
    })
}

/// Returns this OpenAPI document.
#[utoipa::path(get, path = "/api/v1/openapi.json", security(()), responses((status = 200, description = "OpenAPI.", body = Json)))]
pub async fn openapi(app: State) -> Response {
    static OPENAPI: OnceLock<Bytes> = OnceLock::new();
    json_response(
        OPENAPI.get_or_init(|| documents::pretty_json(&super::document(&app.config.limits)).into()),
    )
}

/// Returns the description of sockets, topics and events.
#[utoipa::path(get, path = "/api/v1/asyncapi.json", security(()), responses((status = 200, description = "AsyncAPI.", body = Json)))]
pub async fn asyncapi() -> Response {
    static ASYNCAPI: CachedDocument = LazyLock::new(|| documents::asyncapi().into());
    json_response(&ASYNCAPI)
}

/// Returns the table of error codes.
#[utoipa::path(get, path = "/api/v1/errors.json", security(()), responses((status = 200, description = "Errors.", body = Json)))]
pub async fn errors() -> Response {
    static ERRORS: CachedDocument = LazyLock::new(|| documents::errors_json().into());
    json_response(&ERRORS)
}
