//! The endpoint that appends many chunks of output to a task's stream in one request. Each line of
//! the body is one chunk in JSON, and the lines are processed as they arrive.
//!
//! All lines that have arrived are emitted together, and more of the body is read only after their
//! chunks have been stored. This has two effects. A bad line ends the request before more of the
//! body is read, and TCP backpressure slows down a sender that exceeds its rate limit.
//!
//! The request is registered as a connection of its credential, so that a revocation or a shutdown
//! can end it.
//!
//! A chunk has text in `content`, or structured output such as a tool call in `part`. Rate limits
//! and memory quotas apply per tenant.

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use http::header::{CONTENT_TYPE, HeaderMap};
use muster_actors::connections::{ClientConnection, ConnectionDescription};
use muster_actors::runtime::fair_semaphore::FairPermit;
use muster_actors::streams::ack::ChunkAck;
use muster_platform::inline;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::limit;
use muster_protocol::limits::Tenant;
use muster_protocol::streams::lines::{LineSplitter, LineTooLong};
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::wire::topic::task_stream_topic;
use muster_protocol::wire::websocket::CloseCode;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;
use utoipa::{IntoParams, ToSchema};

use crate::admission::SMALL_BYTES;
use crate::app::App;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::body::to_utf8;
use crate::http::route_options;
use crate::http::route_options::{BodyLimit, RouteOptions};
use crate::http::streaming_body::{StreamingBody, StreamingBodySlot};
use crate::rest::common::extract::{Id, Params, ProducerCaller, State, read_body};
use crate::rest::common::request_key::request_key;
use crate::rest::common::views::{Envelope, ErrorResponses};

/// The maximum number of a request's chunks that can await acknowledgement at once.
const IN_FLIGHT_MAX: usize = 256;
/// The longest time that the rate limit may delay one chunk. A longer delay fails the request.
const RATE_WAIT_MS_MAX: u64 = 5_000;
/// Each chunk's idempotency key is the request's key plus a suffix with the chunk's number. This
/// many bytes are reserved for that suffix.
const KEY_SUFFIX_BYTES: usize = 21;

pub(crate) const NEEDS: RouteOptions = RouteOptions {
    body: BodyLimit::PerLine,
    duration: route_options::RequestDuration::Long,
    ..RouteOptions::PLAIN
};

/// Default values for the chunks of a request. A line can override them with its own fields.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct LineDefaults {
    /// The claim's attempt number, if the worker has claimed the task.
    attempt: Option<u32>,
}

/// Acknowledges the chunks of one request.
#[derive(Default, Serialize, ToSchema)]
pub struct EmittedLines {
    /// How many chunks the request had, duplicates and empty ones included.
    accepted: u64,
    /// The sequence number of the last chunk.
    seq: u64,
}

pub struct LinesBody(StreamingBody);

impl FromRequest<Arc<App>> for LinesBody {
    type Rejection = ApiRejection;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, ApiRejection> {
        if let Some(body) = request
            .extensions()
            .get::<StreamingBodySlot>()
            .and_then(StreamingBodySlot::take)
        {
            return Ok(Self(body));
        }

        let full_body = Bytes::from_request(request, app)
            .await
            .map_err(|_| ErrorCode::MalformedRequest)?;
        Ok(Self(StreamingBody::from_buffered(full_body)))
    }
}

/// Appends many chunks to a task's stream.
///
/// The caller must be the provider. Send one JSON object per line, in the format of `POST /api/v1/tasks/{id}/chunk`. You
/// can stream the body, and readers receive each line as it arrives. Lines over the rate limit are delayed. The server
/// responds once the body has ended and all chunks are stored. An error ends the request, and its `details` contain the
/// failed `line` and the number of chunks `accepted`.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/chunks",
    request_body(content = String, content_type = "application/x-ndjson", description = "A `ChunkRequest` on each line."),
    params(("id" = TaskId, Path, description = "The task."), LineDefaults,
        ("x-idempotency-key" = Option<String>, Header, description = "A unique key that makes it safe to resend the request from its first line. The Nth chunk with \
            non-empty `content` gets the key `KEY:N`, unless the chunk specifies a key.")),
    responses((status = 202, body = Envelope<EmittedLines>, description = "All chunks are on disk."), ErrorResponses))]
pub async fn emit_chunks(
    app: State,
    ProducerCaller(principal): ProducerCaller,
    headers: HeaderMap,
    Id(task): Id<TaskId>,
    Params(LineDefaults { attempt }): Params<LineDefaults>,
    LinesBody(body): LinesBody,
) -> ApiResult {
    let limits = &app.config.limits;
    let key = request_key(
        &headers,
        limits
            .idempotency_key_bytes_max
            .saturating_sub(KEY_SUFFIX_BYTES),
    )?;

    app.core.cluster_usage.may_open_stream(&principal)?;
    let upload = Arc::new(ChunkUpload {
        task,
        has_length: body.has_length(),
        end_reason: OnceLock::new(),
        ended: CancellationToken::new(),
    });
    let weak: Weak<ChunkUpload> = Arc::downgrade(&upload);
    let _registration = app.core.connections.register(&principal, weak);
    if app.core.is_draining() {
        upload.end(CloseCode::Restart, "");
    }

    let mut emitter = LineEmitter {
        app: &app,
        principal,
        headers: &headers,
        key,
        attempt,
        upload,
        progress: EmittedLines::default(),
        position: ChunkPosition::default(),
        large_line: None,
        in_flight: Vec::new(),
    };

    // `inline::scoped` lets the stream's actor process the chunks on this thread.
    match inline::scoped(Box::pin(emitter.run(body))).await {
        Ok(()) => ApiResponse::accepted(&emitter.progress),
        Err((line, refusal)) => {
            let message = format!(
                "line {line}: {}",
                refusal.message.as_deref().unwrap_or(refusal.code.meaning())
            );
            let refusal = Refusal {
                message: Some(message),
                ..refusal
            };
            Err(refusal
                .with_detail("line", &line)
                .with_detail("accepted", &emitter.progress.accepted)
                .into())
        }
    }
}

/// The request's entry in the registry of connections, through which the request can be ended.
struct ChunkUpload {
    task: TaskId,
    has_length: bool,
    /// Why the request was ended.
    end_reason: OnceLock<Refusal>,
    ended: CancellationToken,
}

impl ClientConnection for ChunkUpload {
    fn describe(&self) -> ConnectionDescription {
        ConnectionDescription {
            topics: vec![task_stream_topic(self.task)],
            ..ConnectionDescription::new("chunks")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        let end_reason = match code {
            // A request with a known length will end soon by itself, so a shutdown lets it finish
            // like any ordinary request.
            CloseCode::Restart if self.has_length => return,
            CloseCode::Restart => ErrorCode::Draining.into(),
            _ => Refusal::with_message(ErrorCode::Unauthenticated, reason),
        };
        // If the request is ended twice, the first reason is reported.
        let _ = self.end_reason.set(end_reason);
        self.ended.cancel();
    }
}

/// The number of the first line that was not accepted, and the error.
type LineError = (u64, Refusal);

/// The resources that a large line occupies while it arrives.
struct LargeLine {
    /// The permits for one large body and for its memory.
    _permits: [FairPermit<Tenant>; 2],
    deadline: Pin<Box<Sleep>>,
}

/// The position of a chunk within its request. The chunk's idempotency key is derived from this
/// position, so the position must be the same when the client resends the request. Blank lines and
/// empty chunks are therefore not counted. Clients send those as keep-alives, at different places
/// each time.
#[derive(Default)]
struct ChunkPosition {
    /// The number of chunks so far whose `content` was not empty.
    content_chunks: u64,
    /// The number of idempotency keys generated since the latest chunk with text, including the key
    /// of that chunk. This count is used to number the chunks that have only a `part`, such as a
    /// tool call.
    keys_since_content: u64,
}

impl ChunkPosition {
    fn advance(&mut self, chunk: &ChunkRequest) {
        let has_content = chunk
            .content
            .as_ref()
            .is_some_and(|content| !content.is_empty());
        if has_content {
            *self = Self {
                content_chunks: self.content_chunks + 1,
                keys_since_content: 0,
            };
        }

        let needs_key = (has_content || chunk.part.is_some()) && chunk.idempotency_key.is_none();
        self.keys_since_content += u64::from(needs_key);
    }

    /// Returns the chunk's idempotency key. The Nth chunk with text gets `KEY:N`. If chunks without
    /// text follow it, they get `KEY:N.2`, `KEY:N.3` and so on.
    fn key(&self, request_key: &str) -> String {
        match self.keys_since_content {
            0 | 1 => format!("{request_key}:{}", self.content_chunks),
            keys => format!("{request_key}:{}.{keys}", self.content_chunks),
        }
    }
}

/// Reads the lines of one request and emits them as chunks.
struct LineEmitter<'a> {
    app: &'a App,
    principal: Principal,
    headers: &'a HeaderMap,
    key: Option<String>,
    attempt: Option<u32>,
    upload: Arc<ChunkUpload>,
    progress: EmittedLines,
    position: ChunkPosition,
    large_line: Option<LargeLine>,
    /// The line numbers of the chunks that await acknowledgement, each with its receiver.
    in_flight: Vec<(u64, oneshot::Receiver<Result<u64, Refusal>>)>,
}

impl LineEmitter<'_> {
    async fn run(&mut self, body: StreamingBody) -> Result<(), LineError> {
        let read_result = self.read_lines(body).await;
        // Wait for the outstanding acknowledgements even if reading failed. If an earlier line was
        // rejected, report that line's error.
        self.await_acks().await.and(read_result)
    }

    async fn read_lines(&mut self, mut body: StreamingBody) -> Result<(), LineError> {
        let limits = &self.app.config.limits;
        let mut lines = LineSplitter::default();
        let mut has_ended = false;
        loop {
            let next_line = lines.next_line_number();
            self.limit_large_line(lines.unread_bytes())
                .await
                .map_err(|refusal| (next_line, refusal))?;
            match lines.next(limits.http_body_bytes_max) {
                Ok(Some((number, line))) => {
                    self.emit(number, line).await?;
                    continue;
                }
                Ok(None) => self.await_acks().await?,
                Err(LineTooLong) => {
                    return Err((
                        lines.next_line_number(),
                        limit!(limits, http_body_bytes_max).refusal(ErrorCode::PayloadTooLarge),
                    ));
                }
            }

            if has_ended {
                break;
            }

            let next_line = lines.next_line_number();
            let at_line = |refusal| (next_line, refusal);
            let next = tokio::time::timeout(
                Duration::from_millis(limits.socket_idle_timeout_ms),
                body.next(),
            );
            let next = self.unless_ended(next).await.map_err(at_line)?;
            match next
                .unwrap_or_else(|_| Err(ErrorCode::RequestTimeout.into()))
                .map_err(at_line)?
            {
                Some(bytes) => lines.push(&bytes),
                None => {
                    lines.end();
                    has_ended = true;
                }
            }
        }

        if self.progress.accepted == 0 {
            // The body had no chunks, but the caller's access must still be checked, and the
            // response still needs the stream's last sequence number. Emitting an empty chunk does
            // both, and appends nothing.
            self.emit(1, br#"{"content":""}"#).await?;
            self.await_acks().await?;
            self.progress.accepted = 0;
        }

        Ok(())
    }

    /// Applies extra limits for as long as the unfinished line is longer than `SMALL_BYTES`. The
    /// request then needs memory permits, and the rest of the line must arrive before a deadline.
    async fn limit_large_line(&mut self, bytes: usize) -> Result<(), Refusal> {
        if bytes <= SMALL_BYTES {
            self.large_line = None;
        } else if self.large_line.is_none() {
            let timeout = Duration::from_millis(self.app.config.limits.handshake_timeout_ms);
            let admission = &self.app.admission;
            let tenant = self.principal.tenant;
            let body_permit = admission.large_bodies.take(tenant, 1).await?;
            let memory_permit = admission
                .large_bytes
                .take(tenant, self.app.config.limits.http_body_bytes_max)
                .await?;

            self.large_line = Some(LargeLine {
                _permits: [body_permit, memory_permit],
                deadline: Box::pin(tokio::time::sleep(timeout)),
            });
        }

        Ok(())
    }

    /// Passes a line to the stream as soon as the rate limit allows.
    async fn emit(&mut self, number: u64, line: &[u8]) -> Result<(), LineError> {
        let core = &self.app.core;
        let task = self.upload.task;
        let at_line = |refusal| (number, refusal);
        let chunk = self.parse(line).map_err(at_line)?;
        self.position.advance(&chunk);
        let key = self.key.as_ref().map(|key| self.position.key(key));
        if self.in_flight.len() == IN_FLIGHT_MAX {
            self.await_acks().await?;
        }

        loop {
            if let Some(end_reason) = self.upload.end_reason.get() {
                return Err(at_line(end_reason.clone()));
            }

            let now_ms = core.environment.monotonic_ms();
            let mut wait_ms = core.streams.chunk_wait_ms(&self.principal, task, now_ms);
            if wait_ms == 0 {
                let (ack, mut ack_receiver) = ChunkAck::for_request(now_ms);
                core.streams
                    .emit(&self.principal, task, chunk.clone(), key.as_deref(), ack)
                    .await;
                match ack_receiver.try_recv() {
                    Err(oneshot::error::TryRecvError::Empty) => {
                        self.in_flight.push((number, ack_receiver));
                        break;
                    }
                    Ok(Ok(seq)) => {
                        // This line was acknowledged at once. Record the earlier lines first, so
                        // that the response's `seq` is that of the last line.
                        self.await_acks().await?;
                        self.record_accepted(seq);
                        break;
                    }
                    // Another producer has used up the rate limit since the check above.
                    Ok(Err(Refusal {
                        code: ErrorCode::RateLimited,
                        retry_after_ms: Some(ms),
                        ..
                    })) => wait_ms = ms,
                    Ok(Err(refusal)) => return Err(at_line(refusal)),
                    Err(_) => return Err(at_line(ErrorCode::Internal.into())),
                }
            }

            if wait_ms > RATE_WAIT_MS_MAX {
                return Err(at_line(
                    self.principal
                        .tenant
                        .stream_chunk_rate(&core.limits)
                        .exceeded(wait_ms),
                ));
            }

            self.await_acks().await?;
            self.unless_ended(tokio::time::sleep(Duration::from_millis(wait_ms)))
                .await
                .map_err(at_line)?;
        }

        Ok(())
    }

    fn parse(&self, line: &[u8]) -> Result<ChunkRequest, Refusal> {
        let content_type = self.headers.get(CONTENT_TYPE);
        let text = to_utf8(line, content_type.and_then(|value| value.to_str().ok()));
        let chunk = read_body::<ChunkRequest>(&text, self.app.config.limits.json_depth_max)
            .map_err(|refusal| {
                // If the line is not a single object, the client probably sent an array or indented
                // JSON. Explain the expected format.
                let is_one_object = matches!(text.trim_ascii(), [b'{', .., b'}']);
                let message = Some(
                    "expected one JSON object on each line, without an enclosing array".to_owned(),
                );
                if is_one_object {
                    refusal
                } else {
                    Refusal {
                        message,
                        ..ErrorCode::MalformedRequest.into()
                    }
                }
            })?;

        Ok(ChunkRequest {
            attempt: chunk.attempt.or(self.attempt),
            ..chunk
        })
    }

    /// Waits for the acknowledgements of all lines that were emitted.
    async fn await_acks(&mut self) -> Result<(), LineError> {
        for (number, ack_result) in std::mem::take(&mut self.in_flight) {
            let ack_result = ack_result
                .await
                .unwrap_or_else(|_| Err(ErrorCode::Internal.into()));
            self.record_accepted(ack_result.map_err(|refusal| (number, refusal))?);
        }
        Ok(())
    }

    fn record_accepted(&mut self, seq: u64) {
        self.progress = EmittedLines {
            accepted: self.progress.accepted + 1,
            seq,
        };
    }

    /// Awaits a future. Fails if the request is ended first, or if a large line misses its
    /// deadline.
    async fn unless_ended<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Refusal> {
        let deadline = OptionFuture::from(self.large_line.as_mut().map(|line| &mut line.deadline));
        tokio::select! {
            biased;
            () = self.upload.ended.cancelled() => {
                Err(self.upload.end_reason.get().cloned().unwrap_or_else(|| ErrorCode::Internal.into()))
            }
            Some(()) = deadline => Err(ErrorCode::RequestTimeout.into()),
            output = future => Ok(output),
        }
    }
}
