//! Emitting one chunk over REST.
//!
//! Most agents emit this way, a request for every few tokens. So the front end passes plain
//! requests straight to
//! [`answer`]: without axum's router and extractors, and without a task of their own.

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

/// Answers as [`emit_chunk`] does.
async fn answer(app: &Arc<App>, request: &Request<Bytes>, origin: &Origin, task: TaskId) -> Answer {
    let headers = request.headers();
    let unread = IgnoredFields::default();
    let handled = async {
        let Producer(principal) = Producer::of(app, headers, origin).await?;
        let Body(chunk) = Body::read(app, headers.get(CONTENT_TYPE), request.body(), &unread)?;
        accept(app, principal, headers, task, chunk).await
    };
    let mut answer = handled
        .await
        .unwrap_or_else(|Refused(refusal)| Answer::refused(refusal));
    answer.compare(&RawRequest::of(request), &unread);
    answer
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

/// Emits a chunk and waits for its acknowledgement. Fails if it is rejected, or the stream fails before it is durable.
/// The caller may be cancelled.
pub async fn emit(
    app: &Arc<App>,
    principal: Principal,
    task: TaskId,
    chunk: ChunkRequest,
    key: Option<String>,
) -> Result<u64, Refused> {
    let (ack, answer) = Ack::request(app.core.environment.monotonic_ms());
    let core = app.core.clone();
    let mut emitting = Box::pin(async move {
        core.streams
            .emit(&principal, task, chunk, key.as_deref(), ack)
            .await
    });

    // A chunk that has to wait, as for its stream to open, gets a tokio task, so that a disconnect
    // cannot leave the work half done.
    if inline::scope(|| emitting.as_mut().now_or_never()).is_none() {
        app.handlers.spawn(Span::current().instrument(emitting));
    }

    Ok(answer
        .await
        .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))?)
}
