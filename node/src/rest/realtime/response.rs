//! Responses of the realtime API at `/v1`. Unlike other REST responses, they are not wrapped in an
//! envelope. A response is either the bare result, or `{error, message}`.

use axum::body::Body;
use axum::response::IntoResponse;
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use http::{Response, StatusCode};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::problem::Problem;
use muster_store::StoreError;
use serde::Serialize;

use crate::http::api_response::ApiRejection;

pub type RealtimeResult = Result<RealtimeResponse, RealtimeError>;

/// Marks a response that must not get the REST envelope.
#[derive(Clone, Copy)]
pub struct SkipEnvelope;

/// A successful response.
pub struct RealtimeResponse(StatusCode, Json);

impl RealtimeResponse {
    pub fn new(value: &impl Serialize) -> RealtimeResult {
        Ok(Self(StatusCode::OK, Json::from_value(value)))
    }

    /// 201 with data.
    pub fn created(value: &impl Serialize) -> RealtimeResult {
        Ok(Self(StatusCode::CREATED, Json::from_value(value)))
    }
}

/// An error with an optional detail message.
#[derive(Debug)]
pub struct RealtimeError(pub Problem, pub Option<String>);

impl From<Problem> for RealtimeError {
    fn from(problem: Problem) -> Self {
        Self(problem, None)
    }
}

impl From<StoreError> for RealtimeError {
    fn from(error: StoreError) -> Self {
        tracing::error!(%error, "store");
        Problem::BackendError.into()
    }
}

impl From<Refusal> for RealtimeError {
    fn from(refusal: Refusal) -> Self {
        let problem = match refusal.code.http_status() {
            401 | 403 => Problem::Unauthorized,
            429 => Problem::RateLimited,
            503 => Problem::BackendError,
            500.. => Problem::InternalError,
            _ => Problem::InvalidRequest,
        };
        Self(problem, refusal.message)
    }
}

impl From<ApiRejection> for RealtimeError {
    fn from(ApiRejection(refusal): ApiRejection) -> Self {
        refusal.into()
    }
}

fn respond(status: StatusCode, body: &Json) -> Response<Body> {
    let mut response = Response::new(Body::from(body.bytes()));
    *response.status_mut() = status;
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response.extensions_mut().insert(SkipEnvelope);
    response
}

impl IntoResponse for RealtimeResponse {
    fn into_response(self) -> Response<Body> {
        respond(self.0, &self.1)
    }
}

/// Converts error responses from shared layers to the `/v1` format.
pub fn to_realtime_error_format(response: Response<Body>) -> Response<Body> {
    let status = response.status();
    if response.extensions().get::<SkipEnvelope>().is_some()
        || !(status.is_client_error() || status.is_server_error())
    {
        return response;
    }

    let problem = match status {
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Problem::NotFound,
        StatusCode::PAYLOAD_TOO_LARGE => Problem::TooLarge,
        StatusCode::TOO_MANY_REQUESTS => Problem::RateLimited,
        StatusCode::SERVICE_UNAVAILABLE => Problem::BackendError,
        status if status.is_server_error() => Problem::InternalError,
        _ => Problem::InvalidRequest,
    };

    let message = response
        .extensions()
        .get::<Refusal>()
        .and_then(|refusal| refusal.message.clone());
    let mut converted = RealtimeError(problem, message).into_response();
    *converted.status_mut() = status;
    converted
}

/// An error response.
#[derive(Serialize, utoipa::ToSchema)]
pub struct RealtimeRefusal<'a> {
    /// Error code.
    pub error: &'a str,
    /// Human-readable explanation.
    pub message: &'a str,
}

/// The errors that any endpoint of the realtime API can return.
#[derive(utoipa::IntoResponses)]
#[allow(dead_code, reason = "only describes responses in the OpenAPI document")]
pub enum RealtimeErrorResponses {
    /// Malformed JSON or an invalid field.
    #[response(status = 400)]
    Invalid(RealtimeRefusal<'static>),
    /// The app's secret key is missing, unknown or revoked.
    #[response(status = 401)]
    Unauthorized(RealtimeRefusal<'static>),
    /// The key does not allow this action or this channel.
    #[response(status = 403)]
    Forbidden(RealtimeRefusal<'static>),
    /// Not found.
    #[response(status = 404)]
    NotFound(RealtimeRefusal<'static>),
    /// The channel lacks this feature, or the question is already settled.
    #[response(status = 409)]
    Conflict(RealtimeRefusal<'static>),
    /// The body is larger than allowed.
    #[response(status = 413)]
    TooLarge(RealtimeRefusal<'static>),
    /// The rate limit or the app's monthly message quota is exceeded.
    #[response(status = 429)]
    TooMany(RealtimeRefusal<'static>),
    /// Internal error.
    #[response(status = 500)]
    Fault(RealtimeRefusal<'static>),
    /// The node or its store is temporarily unavailable.
    #[response(status = 503)]
    Unavailable(RealtimeRefusal<'static>),
}

impl IntoResponse for RealtimeError {
    fn into_response(self) -> Response<Body> {
        let Self(problem, message) = self;
        let message = message.as_deref().unwrap_or(problem.meaning());
        let body = RealtimeRefusal {
            error: problem.code(),
            message,
        };

        let status = StatusCode::from_u16(problem.http_status()).unwrap_or(StatusCode::BAD_REQUEST);
        let mut response = respond(status, &Json::from_value(&body));
        if problem == Problem::RateLimited {
            response
                .headers_mut()
                .insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}
