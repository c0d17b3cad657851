//! The HTTP handlers of the protocol endpoints, through which clients of other protocols submit
//! tasks. The translation itself is in [`muster_protocol::doors`].
//!
//! # Layout
//! * `ai_sdk`, `ag_ui`, `a2a`, `openai` and `responses` have the handlers. MCP's handlers are in
//!   [`crate::mcp`].
//! * [`client`] identifies the caller, and has the task operations that all endpoints share.
//! * `files` handles the files that a client sends and receives.
//! * [`following`] reads a task's stream for one HTTP response.

mod a2a;
mod a2a_card;
mod ag_ui;
mod ai_sdk;
pub mod client;
mod files;
pub mod following;
mod openai;
mod responses;

use axum::body::Body;
use axum::response::Response;
use axum::routing::{get, post};
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use muster_protocol::base::error_code::Refusal;

use crate::http::endpoint::boxed;
use crate::http::needs::{BodyLimit, Credential, Duration, Needs};
use crate::http::routes::Routes;
use crate::rest::realtime::answer::OwnForm;

/// The default requirements for the routes of protocol endpoints.
pub const DOOR: Needs = Needs {
    credential: Credential::AccountOrEndUser,
    duration: Duration::Short,
    ..Needs::PLAIN
};

pub fn routes(routes: Routes) -> Routes {
    let openai_needs = Needs {
        refused: Some(openai::refused),
        ..DOOR
    };
    let with_history = Needs {
        body: BodyLimit::WithHistory,
        ..DOOR
    };
    routes
        .area("ai-sdk", with_history)
        .route("/ai-sdk/{target}", post(boxed(ai_sdk::send)))
        .area("ai-sdk", DOOR)
        .route("/ai-sdk/{target}/{name}/stream", get(boxed(ai_sdk::resume)))
        .route(
            "/ai-sdk/{target}/{name}/messages",
            get(boxed(ai_sdk::messages)),
        )
        .route("/ai-sdk/{target}/{name}/stop", post(boxed(ai_sdk::stop)))
        .area("ag-ui", with_history)
        .route("/ag-ui/{target}", post(boxed(ag_ui::run)))
        .area("a2a", DOOR)
        .route(
            "/a2a/{target}/.well-known/agent-card.json",
            get(boxed(a2a_card::show)),
        )
        .route(
            "/a2a/.well-known/agent-card.json",
            get(boxed(a2a_card::without_target)),
        )
        .area(
            "a2a",
            Needs {
                refused: Some(a2a::refused),
                ..DOOR
            },
        )
        .route("/a2a/{target}", post(boxed(a2a::call)))
        .area(
            "openai",
            Needs {
                duration: Duration::Long,
                body: BodyLimit::WithFiles,
                ..openai_needs
            },
        )
        .route("/openai/v1/chat/completions", post(boxed(openai::complete)))
        .route("/openai/v1/responses", post(boxed(responses::create)))
        .area("openai", openai_needs)
        .route(
            "/openai/v1/responses/compact",
            post(boxed(responses::compact)),
        )
        .route("/openai/v1/responses/{id}", get(boxed(responses::retrieve)))
        .route(
            "/openai/v1/responses/{id}/cancel",
            post(boxed(responses::cancel)),
        )
        .route("/openai/v1/models", get(boxed(openai::models)))
        .route("/openai/v1/models/{*target}", get(boxed(openai::model)))
        .unknown_below("/openai")
}

fn json_response(status: u16, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.extensions_mut().insert(OwnForm);
    response
}

/// Adds the headers that tell a client how to recover from an error: `WWW-Authenticate` and
/// `Retry-After`.
pub fn with_advice(mut response: Response, refusal: &Refusal) -> Response {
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
