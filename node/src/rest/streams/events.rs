//! A task's stream as server-sent events.
//!
//! An `EventSource` reconnects after every disconnect but gives up on an error status. Transient
//! errors are therefore sent as events ([`refusal_as_event`]), and a reader that reconnects after
//! the task's final event gets 204.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use http::header::{CACHE_CONTROL, CONNECTION, HeaderMap};
use http::{Response, StatusCode, Uri};
use muster_actors::connections::ConnectionDescription;
use muster_actors::streams::{ReaderOptions, StreamEvent, stall_event};
use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::wire::event_stream::{
    ResumeCursor, write_chunk, write_event, write_in_generation, write_retry,
};
use muster_protocol::wire::topic::event::{STREAM_CHUNK, STREAM_RESTART};
use muster_protocol::wire::topic::task_stream_topic;
use serde_json::json;

use crate::app::App;
use crate::http::connection_info::RequestOrigin;
use crate::http::event_stream::{self, KeepAlive};
use crate::http::incoming;
use crate::rest::common::party::AccountOrEndUser;

/// The usual reconnect delay. Sent on every stream, because clients keep the last value they got.
pub(crate) const RETRY_MS: u64 = 3_000;
/// The reconnect delay after a transient error. Random jitter makes it up to twice as long.
const BUSY_RETRY_MS: u64 = 1_000;
/// The event that reports why a stream closes before its task ends.
const INTERRUPTED: &str = "stream.interrupted";
const JOINED: &str = "stream.joined";

/// Opens a task's event stream. Fails if the task's stream cannot be opened, or if the credential
/// has reached its limit on open streams.
pub async fn open(
    app: &Arc<App>,
    caller: &AccountOrEndUser,
    origin: &RequestOrigin,
    headers: &HeaderMap,
    task: TaskId,
    reader: ReaderOptions,
) -> Result<Response<Body>, Refusal> {
    admit(app, caller.principal())?;
    // Check the end user's limit on concurrent requests. The router normally does this, but only if
    // the request carries the end user's token. A request that authenticates with a stream ticket
    // has no token, and would otherwise bypass the limit.
    if let Some(limit) = caller.end_user().map(|user| user.settings.request_limit())
        && app
            .core
            .connections
            .count(caller.principal().credential)
            .streams
            >= limit.value
    {
        return Err(limit.refusal(ErrorCode::LimitReached));
    }

    let events = app.core.streams.follow(reader, task).await?;
    let shared_app = app.clone();
    let mut generation = 0;
    let encoded = events.map(move |events| encode(&shared_app, events, &mut generation));
    Ok(respond(
        app,
        caller,
        origin,
        headers,
        task_stream_topic(task),
        KeepAlive::COMMENT,
        encoded,
    ))
}

/// Checks that the credential may open another event stream on this node.
pub fn admit(app: &App, principal: &Principal) -> Result<(), Refusal> {
    principal.require(Scope::Connect)?;
    if app.core.is_draining() {
        return Err(ErrorCode::Draining.into());
    }
    app.core.cluster_usage.may_open_stream(principal)
}

/// Responds with the encoded events. The response ends when the events do, or when the caller's
/// credential expires or is revoked.
pub fn respond(
    app: &Arc<App>,
    caller: &AccountOrEndUser,
    origin: &RequestOrigin,
    headers: &HeaderMap,
    topic: String,
    keep_alive: KeepAlive,
    events: impl Stream<Item = Bytes> + Send + 'static,
) -> Response<Body> {
    app.metrics.event_streams.inc();
    let stream_guard = OpenStreamGuard(app.clone());
    let credential_ended = app
        .end_users
        .wait_until_invalid(caller.end_user())
        .map(|()| drop(stream_guard));

    let description = ConnectionDescription {
        topics: vec![topic],
        ..ConnectionDescription::new("events")
    };
    let response = event_stream::respond(
        app,
        caller.principal(),
        description,
        Some(origin.abort.clone()),
        keep_alive,
        events.take_until(credential_ended).boxed(),
    );

    if may_keep_connection(headers) {
        response
    } else {
        incoming::with_connection_close(response)
    }
}

/// Counts as an open event stream until it is dropped.
struct OpenStreamGuard(Arc<App>);

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        self.0.metrics.event_streams.dec();
    }
}

/// Encodes a batch of stream events as server-sent events.
///
/// `current_generation` is carried from one batch to the next. The generation is zero unless the
/// task has continued after a restore from a backup. A generation above zero becomes part of each
/// event's id.
fn encode(app: &App, events: Vec<StreamEvent>, current_generation: &mut u64) -> Bytes {
    let mut out = Vec::new();
    for event in events {
        match event {
            StreamEvent::Joined {
                after,
                seq,
                first_seq,
                generation,
                status,
                truncated,
            } => {
                let joined =
                    json!({ "seq": seq, "first_seq": first_seq, "status": status, "truncated": truncated })
                        .to_string();
                write_retry(&mut out, RETRY_MS);
                *current_generation = generation;
                if generation == 0 {
                    write_event(
                        &mut out,
                        Some(ResumeCursor::After(after)),
                        JOINED,
                        joined.as_bytes(),
                    );
                } else {
                    write_in_generation(&mut out, after, generation, JOINED, joined.as_bytes());
                }
            }
            StreamEvent::Chunk { seq, body } if *current_generation != 0 => {
                write_in_generation(
                    &mut out,
                    seq,
                    *current_generation,
                    STREAM_CHUNK,
                    body.as_bytes(),
                );
            }
            // A new attempt has begun, so the reader must discard the unfinished output.
            StreamEvent::Restart(body) => {
                write_event(&mut out, None, STREAM_RESTART, body.as_bytes())
            }
            StreamEvent::Chunk { seq, body } => {
                write_chunk(&mut out, seq, STREAM_CHUNK, body.as_bytes())
            }
            // Muster's own readers keep waiting for a held task.
            StreamEvent::Held => {}
            // Reports that the agent that runs the task has gone offline or, if `is_over` is true,
            // that the agent is back online.
            StreamEvent::Stall { since, is_over } => {
                let (name, payload) = stall_event(since, is_over);
                write_event(&mut out, None, name, payload.as_bytes());
            }
            StreamEvent::Ended {
                last_seq,
                ending: outcome,
            } => {
                let (name, payload) = outcome.stream_event();
                write_event(
                    &mut out,
                    Some(ResumeCursor::End(last_seq)),
                    name,
                    payload.as_bytes(),
                );
            }
            StreamEvent::Interrupted(refusal) => out.extend(interruption_event(app, &refusal)),
        }
    }

    out.into()
}

/// Returns whether the connection may serve further requests after the stream, which saves a client
/// from opening a new connection for each task.
///
/// Some clients, such as Python's `sseclient`, ask for `keep-alive`, but notice the end of a stream
/// only when the connection closes. Like all `EventSource` polyfills, those clients send a
/// `Cache-Control` header. So if the request has that header, the connection is closed after the
/// stream.
fn may_keep_connection(request: &HeaderMap) -> bool {
    let asks_for_keep_alive = request
        .get(CONNECTION)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
    asks_for_keep_alive && !request.contains_key(CACHE_CONTROL)
}

/// Whether the request resumes an earlier stream.
#[must_use]
pub fn is_resuming(uri: &Uri, headers: &HeaderMap) -> bool {
    let query = uri.query().unwrap_or_default();
    headers.contains_key("last-event-id")
        || ["lastEventId=", "last_event_id="]
            .iter()
            .any(|name| query.contains(name))
}

/// Replaces a transient error response (a shutdown, overload, store outage or rate limit) with a
/// short event stream, which tells the client when to retry and then ends. This is needed because a
/// browser's `EventSource` gives up on an error status, but reconnects when a stream ends.
///
/// If the client is resuming, an error about too many open streams is treated as transient too. The
/// client's previous stream may just not have been closed yet.
pub fn refusal_as_event(app: &App, response: &mut Response<Body>, is_resuming: bool) {
    let Some(refusal) = response.extensions().get::<Refusal>() else {
        return;
    };
    if refusal.code.retryable() || is_resuming && refusal.code == ErrorCode::LimitReached {
        *response.body_mut() = Body::from(interruption_event(app, refusal));
        *response.status_mut() = StatusCode::OK;
        event_stream::set_headers(response.headers_mut());
    }
}

/// The final lines of a stream interrupted by a transient error.
fn interruption_event(app: &App, refusal: &Refusal) -> Vec<u8> {
    let [jitter] = app.core.environment.random::<1>();
    let retry_ms = BUSY_RETRY_MS + BUSY_RETRY_MS * u64::from(jitter) / 256;
    let mut out = Vec::new();
    write_retry(&mut out, retry_ms.max(refusal.retry_after_ms.unwrap_or(0)));
    write_event(&mut out, None, INTERRUPTED, refusal.response().as_bytes());
    out
}
