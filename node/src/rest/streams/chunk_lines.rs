//! Emitting many chunks in one request, as JSON lines that are read as they arrive.
//!
//! The lines that have arrived are emitted together, and the next are read when these are
//! acknowledged. So a bad line ends the request before any later one is emitted, and a sender above
//! its rate is slowed down by TCP. The request counts as a connection of its credential, because it
//! may outlast a revocation or a drain.

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use http::header::{CONTENT_TYPE, HeaderMap};
use muster_actors::connections::{Connection, Description};
use muster_actors::runtime::inline;
use muster_actors::runtime::shares::Share;
use muster_actors::streams::ack::Ack;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::limit;
use muster_protocol::limits::Tenant;
use muster_protocol::streams::lines::{Lines, TooLong};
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
use crate::http::answer::{Answer, Handled, Refused};
use crate::http::body::in_utf8;
use crate::http::needs::{self, BodyLimit, Needs};
use crate::http::open_body::{Handover, OpenBody};
use crate::http::unread::IgnoredFields;
use crate::rest::common::extract::{Body, Id, Params, Producer, State};
use crate::rest::common::request_key::request_key;
use crate::rest::common::views::{Envelope, Refusals};

/// Chunks of one request that wait for their acknowledgement at once.
const IN_FLIGHT_MAX: usize = 256;
/// Longest wait of one chunk for its rate.
const RATE_WAIT_MS_MAX: u64 = 5_000;
/// Bytes that a chunk's number adds to the request's idempotency key.
const KEY_SUFFIX_BYTES: usize = 21;

pub(crate) const NEEDS: Needs = Needs {
    body: BodyLimit::PerLine,
    duration: needs::Duration::Long,
    ..Needs::PLAIN
};

/// What every line has, unless it says otherwise.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct LineDefaults {
    /// The claim's attempt number, if the task came from a queue.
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

pub struct LinesBody(OpenBody, IgnoredFields);

impl FromRequest<Arc<App>> for LinesBody {
    type Rejection = Refused;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, Refused> {
        let unread = request
            .extensions()
            .get::<IgnoredFields>()
            .cloned()
            .unwrap_or_default();
        if let Some(body) = request
            .extensions()
            .get::<Handover>()
            .and_then(Handover::take)
        {
            return Ok(Self(body, unread));
        }

        let whole = Bytes::from_request(request, app)
            .await
            .map_err(|_| ErrorCode::MalformedRequest)?;
        Ok(Self(OpenBody::whole(whole), unread))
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
    responses((status = 202, body = Envelope<EmittedLines>, description = "All chunks are on disk."), Refusals))]
pub async fn emit_chunks(
    app: State,
    Producer(principal): Producer,
    headers: HeaderMap,
    Id(task): Id<TaskId>,
    Params(LineDefaults { attempt }): Params<LineDefaults>,
    LinesBody(body, unread): LinesBody,
) -> Handled {
    let limits = &app.config.limits;
    let key = request_key(
        &headers,
        limits
            .idempotency_key_bytes_max
            .saturating_sub(KEY_SUFFIX_BYTES),
    )?;

    app.core.cluster_usage.may_open_stream(&principal)?;
    let upload = Arc::new(Upload {
        task,
        has_length: body.has_length(),
        why: OnceLock::new(),
        ended: CancellationToken::new(),
    });
    let weak: Weak<Upload> = Arc::downgrade(&upload);
    let _registered = app.core.connections.register(&principal, weak);
    if app.core.is_draining() {
        upload.end(CloseCode::Restart, "");
    }

    let mut emitter = Emitter {
        app: &app,
        principal,
        headers: &headers,
        key,
        attempt,
        unread,
        upload,
        done: EmittedLines::default(),
        position: Position::default(),
        large: None,
        in_flight: Vec::new(),
    };

    match inline::scoped(Box::pin(emitter.run(body))).await {
        Ok(()) => Answer::accepted(&emitter.done),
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
                .with("line", &line)
                .with("accepted", &emitter.done.accepted)
                .into())
        }
    }
}

/// The request, as the registry of connections sees it.
struct Upload {
    task: TaskId,
    has_length: bool,
    why: OnceLock<Refusal>,
    ended: CancellationToken,
}

impl Connection for Upload {
    fn describe(&self) -> Description {
        Description {
            topics: vec![task_stream_topic(self.task)],
            ..Description::of("chunks")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        let why = match code {
            // A request with a known length ends soon, so a drain waits for it like for any other.
            CloseCode::Restart if self.has_length => return,
            CloseCode::Restart => ErrorCode::Draining.into(),
            _ => Refusal::saying(ErrorCode::Unauthenticated, reason),
        };
        let _first_counts = self.why.set(why);
        self.ended.cancel();
    }
}

/// A refusal, and the first line that was not accepted.
type Stopped = (u64, Refusal);

/// The tenant's shares that a large line holds while it arrives, and the line's deadline.
type LargeLine = ([Share<Tenant>; 2], Pin<Box<Sleep>>);

/// The position of a chunk in its request. Blank lines and empty chunks do not count, because they keep a request
/// alive, and a repeated request has them in other places.
#[derive(Default)]
struct Position {
    /// The number of chunks so far whose `content` was not empty.
    contents: u64,
    /// The number of chunks that have needed a key since `contents` changed. A chunk may have only a `part`.
    keys: u64,
}

impl Position {
    fn advance(&mut self, chunk: &ChunkRequest) {
        let has_content = chunk
            .content
            .as_ref()
            .is_some_and(|content| !content.is_empty());
        if has_content {
            *self = Self {
                contents: self.contents + 1,
                keys: 0,
            };
        }

        self.keys +=
            u64::from((has_content || chunk.part.is_some()) && chunk.idempotency_key.is_none());
    }

    /// Older nodes count only `contents`. Every chunk that they store has the same key here, so a request that is
    /// resent during an upgrade repeats nothing.
    fn key(&self, request_key: &str) -> String {
        match self.keys {
            0 | 1 => format!("{request_key}:{}", self.contents),
            keys => format!("{request_key}:{}.{keys}", self.contents),
        }
    }
}

struct Emitter<'a> {
    app: &'a App,
    principal: Principal,
    headers: &'a HeaderMap,
    key: Option<String>,
    attempt: Option<u32>,
    unread: IgnoredFields,
    upload: Arc<Upload>,
    done: EmittedLines,
    position: Position,
    large: Option<LargeLine>,
    in_flight: Vec<(u64, oneshot::Receiver<Result<u64, Refusal>>)>,
}

impl Emitter<'_> {
    async fn run(&mut self, body: OpenBody) -> Result<(), Stopped> {
        let read = self.read(body).await;
        // A line before the one that stopped the request may have been refused too.
        self.settle().await.and(read)
    }

    async fn read(&mut self, mut body: OpenBody) -> Result<(), Stopped> {
        let limits = &self.app.config.limits;
        let mut lines = Lines::default();
        let mut has_ended = false;
        loop {
            let next_line = lines.number();
            self.note_buffered(lines.unread_bytes())
                .await
                .map_err(|refusal| (next_line, refusal))?;
            match lines.next(limits.http_body_bytes_max) {
                Ok(Some((number, line))) => {
                    self.emit(number, line).await?;
                    continue;
                }
                Ok(None) => self.settle().await?,
                Err(TooLong) => {
                    return Err((
                        lines.number(),
                        limit!(limits, http_body_bytes_max).refusal(ErrorCode::PayloadTooLarge),
                    ));
                }
            }

            if has_ended {
                break;
            }

            let next_line = lines.number();
            let stopped = |refusal| (next_line, refusal);
            let next = tokio::time::timeout(
                Duration::from_millis(limits.socket_idle_timeout_ms),
                body.next(),
            );
            let next = self.unless_ended(next).await.map_err(stopped)?;
            match next
                .unwrap_or_else(|_| Err(ErrorCode::RequestTimeout.into()))
                .map_err(stopped)?
            {
                Some(bytes) => lines.push(&bytes),
                None => {
                    lines.end();
                    has_ended = true;
                }
            }
        }

        if self.done.accepted == 0 {
            // An empty chunk appends nothing, but is authorised and learns the stream's last seq.
            self.emit(1, br#"{"content":""}"#).await?;
            self.settle().await?;
            self.done.accepted = 0;
        }

        Ok(())
    }

    /// While much is buffered, the request has the bounds of a large body: its shares, and one deadline.
    async fn note_buffered(&mut self, bytes: usize) -> Result<(), Refusal> {
        if bytes <= SMALL_BYTES {
            self.large = None;
        } else if self.large.is_none() {
            let timeout = Duration::from_millis(self.app.config.limits.handshake_timeout_ms);
            let admission = &self.app.admission;
            let tenant = self.principal.tenant;
            let place = admission.large_bodies.take(tenant, 1).await?;
            let bytes = admission
                .large_bytes
                .take(tenant, self.app.config.limits.http_body_bytes_max)
                .await?;
            self.large = Some(([place, bytes], Box::pin(tokio::time::sleep(timeout))));
        }

        Ok(())
    }

    /// Passes a line to the stream, as soon as its rate allows.
    async fn emit(&mut self, number: u64, line: &[u8]) -> Result<(), Stopped> {
        let core = &self.app.core;
        let task = self.upload.task;
        let stopped = |refusal| (number, refusal);
        let chunk = self.parse(line).map_err(stopped)?;
        self.position.advance(&chunk);
        let key = self.key.as_ref().map(|key| self.position.key(key));
        if self.in_flight.len() == IN_FLIGHT_MAX {
            self.settle().await?;
        }

        loop {
            if let Some(why) = self.upload.why.get() {
                return Err(stopped(why.clone()));
            }

            let now_ms = core.environment.monotonic_ms();
            let mut wait_ms = core.streams.chunk_wait_ms(&self.principal, task, now_ms);
            if wait_ms == 0 {
                let (ack, mut answer) = Ack::request(now_ms);
                core.streams
                    .emit(&self.principal, task, chunk.clone(), key.as_deref(), ack)
                    .await;
                match answer.try_recv() {
                    Err(oneshot::error::TryRecvError::Empty) => {
                        break self.in_flight.push((number, answer));
                    }
                    Ok(Ok(seq)) => break self.settle().await.map(|()| self.accept(seq))?,
                    // Another producer has taken the token.
                    Ok(Err(Refusal {
                        code: ErrorCode::RateLimited,
                        retry_after_ms: Some(ms),
                        ..
                    })) => wait_ms = ms,
                    Ok(Err(refusal)) => return Err(stopped(refusal)),
                    Err(_) => return Err(stopped(ErrorCode::Internal.into())),
                }
            }

            if wait_ms > RATE_WAIT_MS_MAX {
                return Err(stopped(
                    self.principal
                        .tenant
                        .stream_chunks(&core.limits)
                        .exceeded(wait_ms),
                ));
            }

            self.settle().await?;
            self.unless_ended(tokio::time::sleep(Duration::from_millis(wait_ms)))
                .await
                .map_err(stopped)?;
        }

        Ok(())
    }

    fn parse(&self, line: &[u8]) -> Result<ChunkRequest, Refusal> {
        let content_type = self.headers.get(CONTENT_TYPE);
        let text = in_utf8(line, content_type.and_then(|value| value.to_str().ok()));
        let Body(chunk) =
            Body::<ChunkRequest>::read(self.app, None, &text, &self.unread).map_err(|refusal| {
                // Arrays and indented JSON are what people send by mistake.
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
    async fn settle(&mut self) -> Result<(), Stopped> {
        for (number, answer) in std::mem::take(&mut self.in_flight) {
            let answer = answer
                .await
                .unwrap_or_else(|_| Err(ErrorCode::Internal.into()));
            self.accept(answer.map_err(|refusal| (number, refusal))?);
        }
        Ok(())
    }

    fn accept(&mut self, seq: u64) {
        self.done = EmittedLines {
            accepted: self.done.accepted + 1,
            seq,
        };
    }

    /// Waits, unless the request is ended or its deadline passes.
    async fn unless_ended<T>(&mut self, waiting: impl Future<Output = T>) -> Result<T, Refusal> {
        let deadline = OptionFuture::from(self.large.as_mut().map(|(_, deadline)| deadline));
        tokio::select! {
            biased;
            () = self.upload.ended.cancelled() => {
                Err(self.upload.why.get().cloned().unwrap_or_else(|| ErrorCode::Internal.into()))
            }
            Some(()) = deadline => Err(ErrorCode::RequestTimeout.into()),
            waited = waiting => Ok(waited),
        }
    }
}
