//! The HTTP handlers of the protocol endpoints, through which clients of other protocols submit
//! tasks. The translation itself is in [`muster_protocol::protocol_endpoints`].
//!
//! A request's *target* is the agent or capability that gets the task.
//!
//! # Layout
//! * `ai_sdk`, `ag_ui`, `a2a`, `openai` and `responses` have the handlers. MCP's handlers are in
//!   [`crate::mcp`].
//! * [`client`] identifies the caller, and has the task operations that all endpoints share.
//! * `files` handles the files that a client sends and receives.
//! * `restarts` keeps a request from starting work again that an earlier task has begun.
//! * [`task_stream`] reads a task's stream for one HTTP response.

mod a2a;
mod a2a_card;
mod ag_ui;
mod ai_sdk;
pub mod client;
mod files;
mod openai;
mod responses;
mod restarts;
pub mod task_stream;

use axum::body::Body;
use axum::response::Response;
use axum::routing::{get, post};
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use muster_protocol::base::error_code::Refusal;

use crate::http::endpoint::boxed;
use crate::http::route_options::{
    AcceptedCredential, BodyLimit, EndingRoute, RequestDuration, RouteOptions,
};
use crate::http::routes::Routes;
use crate::rest::realtime::response::SkipEnvelope;

/// The default route options of the protocol endpoints.
pub const ENDPOINT_NEEDS: RouteOptions = RouteOptions {
    credential: AcceptedCredential::AccountOrEndUser,
    duration: RequestDuration::Short,
    ..RouteOptions::PLAIN
};

pub fn routes(routes: Routes) -> Routes {
    let openai_needs = RouteOptions {
        render_error: Some(openai::error_response),
        ..ENDPOINT_NEEDS
    };
    let with_history = RouteOptions {
        body: BodyLimit::WithHistory,
        ..ENDPOINT_NEEDS
    };
    routes
        .current_area("ai-sdk", with_history)
        .route("/ai-sdk/{target}", post(boxed(ai_sdk::send)))
        .current_area("ai-sdk", ENDPOINT_NEEDS)
        .route("/ai-sdk/{target}/{name}/stream", get(boxed(ai_sdk::resume)))
        .route(
            "/ai-sdk/{target}/{name}/messages",
            get(boxed(ai_sdk::messages)),
        )
        .route("/ai-sdk/{target}/{name}/lease", post(boxed(ai_sdk::lease)))
        .current_area(
            "ai-sdk",
            ENDPOINT_NEEDS.with_ending(EndingRoute::Conversation),
        )
        .route("/ai-sdk/{target}/{name}/stop", post(boxed(ai_sdk::stop)))
        .current_area("ag-ui", with_history)
        .route("/ag-ui/{target}", post(boxed(ag_ui::run)))
        .current_area("a2a", ENDPOINT_NEEDS)
        .route(
            "/a2a/{target}/.well-known/agent-card.json",
            get(boxed(a2a_card::get_card)),
        )
        .route(
            "/a2a/.well-known/agent-card.json",
            get(boxed(a2a_card::without_target)),
        )
        .current_area(
            "a2a",
            RouteOptions {
                render_error: Some(a2a::error_response),
                ending: Some(EndingRoute::JsonRpc),
                ..ENDPOINT_NEEDS
            },
        )
        .route("/a2a/{target}", post(boxed(a2a::handle_call)))
        .current_area(
            "openai",
            RouteOptions {
                duration: RequestDuration::Long,
                body: BodyLimit::WithFiles,
                ..openai_needs
            },
        )
        .route("/openai/v1/chat/completions", post(boxed(openai::complete)))
        .route("/openai/v1/responses", post(boxed(responses::create)))
        .current_area("openai", openai_needs)
        .route(
            "/openai/v1/responses/compact",
            post(boxed(responses::compact)),
        )
        .route("/openai/v1/responses/{id}", get(boxed(responses::retrieve)))
        .current_area("openai", openai_needs.with_ending(EndingRoute::Response))
        .route(
            "/openai/v1/responses/{id}/cancel",
            post(boxed(responses::cancel)),
        )
        .current_area("openai", openai_needs)
        .route("/openai/v1/models", get(boxed(openai::list_models)))
        .route("/openai/v1/models/{*target}", get(boxed(openai::get_model)))
        .fallback_below("/openai")
}

fn json_response(status: u16, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.extensions_mut().insert(SkipEnvelope);
    response
}

/// Adds the headers that tell a client how to recover from an error: `WWW-Authenticate` and
/// `Retry-After`.
pub fn with_error_headers(mut response: Response, refusal: &Refusal) -> Response {
    let headers = response.headers_mut();
    if refusal.code.http_status() == StatusCode::UNAUTHORIZED {
        headers.insert(
            WWW_AUTHENTICATE,
            HeaderValue::from_static("Bearer realm=\"muster\""),
        );
    }

    if let Some(wait_ms) = refusal.retry_after_ms {
        headers.insert(
            RETRY_AFTER,
            HeaderValue::from(wait_ms.div_ceil(1_000).max(1)),
        );
    }

    response
}
