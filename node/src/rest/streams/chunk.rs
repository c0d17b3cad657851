//! The endpoint that appends one chunk of output to a task's stream.
//!
//! Most agents send their output this way, with one request for every few tokens, so this is a hot
//! path. The HTTP layer therefore passes simple requests straight to [`answer`], which skips axum's
//! router and extractors, and does not spawn a Tokio task.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use http::Request;
use http::header::{CONTENT_TYPE, HeaderMap};
use muster_actors::runtime::inline;
use muster_actors::runtime::span::Span;
use muster_actors::streams::ack::Ack;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use serde::Serialize;
use utoipa::ToSchema;

use crate::app::App;
use crate::http::answer::{Answer, Handled, Refused};
use crate::http::needs::{Idempotency, Needs};
use crate::http::peer::Origin;
use crate::http::unread::{IgnoredFields, RawRequest};
use crate::rest::common::extract::{Body, Id, Producer, State, key_text};
use crate::rest::common::views::{Envelope, Refusals};

pub(crate) const NEEDS: Needs = Needs {
    idempotency: Idempotency::None,
    shortcut: Some(|app, request, origin, task| Box::pin(answer(app, request, origin, task))),
    ..Needs::API
};

/// Acknowledges a chunk.
#[derive(Serialize, ToSchema)]
pub struct Emitted {
    /// Its sequence number: consecutive, starting at 1.
    seq: u64,
}

/// Appends a chunk to a task's stream.
///
/// The caller must be the provider. The server responds once the chunk is stored. If you repeat an idempotency key (in the
/// body or in `Idempotency-Key`), the response has the original sequence number.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/chunk", request_body = ChunkRequest,
    params(("id" = TaskId, Path, description = "The task."), ("x-idempotency-key" = Option<String>, Header, description = "A unique key for the chunk, which makes retries safe.")),
    responses((status = 202, body = Envelope<Emitted>, description = "The chunk is on disk."), Refusals))]
pub async fn emit_chunk(
    app: State,
    Producer(principal): Producer,
    headers: HeaderMap,
    Id(task): Id<TaskId>,
    Body(chunk): Body<ChunkRequest>,
) -> Handled {
    accept(&app, principal, &headers, task, chunk).await
}

/// The fast path of [`emit_chunk`], which produces the same response.
async fn answer(app: &Arc<App>, request: &Request<Bytes>, origin: &Origin, task: TaskId) -> Answer {
    let headers = request.headers();
    let ignored_fields = IgnoredFields::default();
    let handled = async {
        let Producer(principal) = Producer::of(app, headers, origin).await?;
        let Body(chunk) = Body::read(
            app,
            headers.get(CONTENT_TYPE),
            request.body(),
            &ignored_fields,
        )?;
        accept(app, principal, headers, task, chunk).await
    };
    let mut response = handled
        .await
        .unwrap_or_else(|Refused(refusal)| Answer::refused(refusal));
    response.compare(&RawRequest::of(request), &ignored_fields);
    response
}

async fn accept(
    app: &Arc<App>,
    principal: Principal,
    headers: &HeaderMap,
    task: TaskId,
    chunk: ChunkRequest,
) -> Handled {
    let seq = emit(app, principal, task, chunk, key_text(app, headers)?).await?;
    Answer::accepted(&Emitted { seq })
}

/// Emits a chunk, waits until it is stored, and returns its sequence number. Fails if the chunk is
/// rejected, or if the stream fails before the chunk is durable. The future is safe to cancel.
pub async fn emit(
    app: &Arc<App>,
    principal: Principal,
    task: TaskId,
    chunk: ChunkRequest,
    key: Option<String>,
) -> Result<u64, Refused> {
    let (ack, ack_receiver) = Ack::request(app.core.environment.monotonic_ms());
    let core = app.core.clone();
    let mut emit_future = Box::pin(async move {
        core.streams
            .emit(&principal, task, chunk, key.as_deref(), ack)
            .await
    });

    // If the chunk has to wait, for example for its stream to open, the work moves to a Tokio task.
    // A disconnect then cannot leave the work half done.
    if inline::scope(|| emit_future.as_mut().now_or_never()).is_none() {
        app.handlers.spawn(Span::current().instrument(emit_future));
    }

    Ok(ack_receiver
        .await
        .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))?)
}
