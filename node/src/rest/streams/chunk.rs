//! The endpoint that appends one chunk of output to a task's stream.
//!
//! Most agents send their output this way, with one request for every few tokens, so this is a hot
//! path. The HTTP layer therefore passes simple requests straight to [`emit_chunk_fast_path`],
//! which skips axum's router and extractors, and does not spawn a Tokio task.
//!
//! `inline::scope` lets the stream's actor process the chunk on this thread, which saves a task
//! switch.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use http::Request;
use http::header::{CONTENT_TYPE, HeaderMap};
use muster_actors::runtime::span::Span;
use muster_actors::streams::ack::ChunkAck;
use muster_platform::inline;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use serde::Serialize;
use utoipa::ToSchema;

use crate::app::App;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::connection_info::RequestOrigin;
use crate::http::route_options::{IdempotencyMode, RouteOptions};
use crate::rest::common::extract::{Body, Id, ProducerCaller, State, idempotency_key_text};
use crate::rest::common::views::{Envelope, ErrorResponses};

pub(crate) const NEEDS: RouteOptions = RouteOptions {
    idempotency: IdempotencyMode::None,
    fast_path: Some(|app, request, origin, task| {
        Box::pin(emit_chunk_fast_path(app, request, origin, task))
    }),
    ..RouteOptions::API
};

/// Acknowledges a chunk.
#[derive(Serialize, ToSchema)]
#[schema(as = Emitted)]
pub struct EmittedChunkResponse {
    /// Its sequence number: consecutive, starting at 1.
    seq: u64,
}

/// Appends a chunk to a task's stream.
///
/// The caller must be the provider. The server responds once the chunk is stored. If you repeat an idempotency key (in the
/// body or in `Idempotency-Key`), the response has the original sequence number.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/chunk", request_body = ChunkRequest,
    params(("id" = TaskId, Path, description = "The task."), ("x-idempotency-key" = Option<String>, Header, description = "A unique key for the chunk, which makes retries safe.")),
    responses((status = 202, body = Envelope<EmittedChunkResponse>, description = "The chunk is on disk."), ErrorResponses))]
pub async fn emit_chunk(
    app: State,
    ProducerCaller(principal): ProducerCaller,
    headers: HeaderMap,
    Id(task): Id<TaskId>,
    Body(chunk): Body<ChunkRequest>,
) -> ApiResult {
    emit_and_respond(&app, principal, &headers, task, chunk).await
}

/// The fast path of [`emit_chunk`], which produces the same response.
async fn emit_chunk_fast_path(
    app: &Arc<App>,
    request: &Request<Bytes>,
    origin: &RequestOrigin,
    task: TaskId,
) -> ApiResponse {
    let headers = request.headers();
    let handled = async {
        let ProducerCaller(principal) = ProducerCaller::authenticate(app, headers, origin).await?;
        let Body(chunk) = Body::parse(app, headers.get(CONTENT_TYPE), request.body())?;
        emit_and_respond(app, principal, headers, task, chunk).await
    };
    handled
        .await
        .unwrap_or_else(|ApiRejection(refusal)| ApiResponse::refused(refusal))
}

async fn emit_and_respond(
    app: &Arc<App>,
    principal: Principal,
    headers: &HeaderMap,
    task: TaskId,
    chunk: ChunkRequest,
) -> ApiResult {
    let seq = emit(
        app,
        principal,
        task,
        chunk,
        idempotency_key_text(app, headers)?,
    )
    .await?;
    ApiResponse::accepted(&EmittedChunkResponse { seq })
}

/// Emits a chunk, waits until it is stored, and returns its sequence number. Fails if the chunk is
/// rejected, or if the stream fails before the chunk is durable. The future is safe to cancel.
pub async fn emit(
    app: &Arc<App>,
    principal: Principal,
    task: TaskId,
    chunk: ChunkRequest,
    key: Option<String>,
) -> Result<u64, ApiRejection> {
    let (ack, ack_receiver) = ChunkAck::for_request(app.core.environment.monotonic_ms());
    let core = app.core.clone();
    let mut emit_future = Box::pin(async move {
        core.streams
            .emit(&principal, task, chunk, key.as_deref(), ack)
            .await
    });

    // Poll the future once, which is usually enough. If it has to wait, for example for the stream
    // to open, move it to a Tokio task, so that a disconnect cannot cancel it halfway.
    if inline::scope(|| emit_future.as_mut().now_or_never()).is_none() {
        app.handlers.spawn(Span::current().instrument(emit_future));
    }

    Ok(ack_receiver
        .await
        .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))?)
}
