//! A task's stream as server-sent events. The next part is read from the log only when the connection can take it, so a
//! slow reader buffers at most one part.
//!
//! An `EventSource` reconnects after every disconnect but gives up on an error status. Transient errors are therefore
//! sent as events ([`Asked::answer`]), and a reader that reconnects after the task's final event gets 204.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use muster_actors::connections::{Connection, Description, Registered};
use muster_actors::streams::{Reading, Tail, told_of_absence};
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::join_rules::may_read_stream;
use muster_protocol::streams::log::restart_before;
use muster_protocol::wire::event_stream;
use muster_protocol::wire::event_stream::{Place, write_chunk, write_event, write_retry};
use muster_protocol::wire::topic::event::{STREAM_CHUNK, STREAM_RESTART};
use muster_protocol::wire::websocket::CloseCode;
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::peer::Origin;
use super::write_timeout::ConnectionAbort;
use crate::app::App;

/// A comment this often keeps proxies from closing a quiet stream.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// The usual reconnect delay. Sent on every stream, because clients keep the last value they got.
const RETRY_MS: u64 = 3_000;
/// Reconnect delay after a transient error, plus up to as much jitter.
const BUSY_RETRY_MS: u64 = 1_000;
/// The event that reports why a stream closes before its task ends.
const INTERRUPTED: &str = "stream.interrupted";

struct EventStream {
    app: Arc<App>,
    principal: Principal,
    task: TaskId,
    after: Option<u64>,
    tail: watch::Receiver<Tail>,
    /// When the provider went offline, as last reported to the reader.
    stalled_since: Option<Timestamp>,
    state: State,
    /// Whether the last read reached the tail, so that the next has to wait for a change.
    is_caught_up: bool,
    /// Read from the log, but not yet passed to the connection.
    unsent: Bytes,
    ended: Arc<Ended>,
    _registered: Registered,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Before the first read, which reports the stream's position.
    Joining,
    Reading,
    /// The last event has been produced.
    Done,
}

/// Bytes passed to the connection at a time; it polls again after sending about that much.
const PORTION_BYTES: usize = 16 * 1024;

/// The length of the leading complete events: about `bytes`, and at least one event. Each portion becomes an HTTP/1.1
/// chunk, and Python's `sseclient` does not strip chunk framing: it tolerates it between events, but not within one.
fn whole_events(text: &[u8], bytes: usize) -> usize {
    const END: &[u8] = b"\n\n";
    if text.len() <= bytes {
        return text.len();
    }
    let first = &text[..bytes];
    let last_end = first.windows(END.len()).rposition(|part| part == END).map(|at| at + END.len());
    // A terminator may straddle the limit.
    let from = bytes.saturating_sub(1);
    let next_end =
        || text[from..].windows(END.len()).position(|part| part == END).map(|at| from + at + END.len());
    last_end.or_else(next_end).unwrap_or(text.len())
}

/// How long a cancelled stream waits for its peer to read pending output.
const LINGER_MS: u64 = 2_000;

struct Ended {
    task: TaskId,
    app: Arc<App>,
    token: CancellationToken,
    cut: Arc<ConnectionAbort>,
    /// When the pending portion was passed to the connection, on the monotonic clock; 0 if none is pending.
    handed_at_ms: AtomicU64,
}

impl Connection for Ended {
    fn describe(&self) -> Description {
        Description { topics: vec![format!("task_stream:{}", self.task)], ..Description::of("events") }
    }

    fn end(&self, _code: CloseCode, _reason: &str) {
        self.token.cancel();
    }

    /// Disconnects a peer that has stopped reading.
    fn end_if_idle(&self, now_ms: u64) {
        let handed_at_ms = self.handed_at_ms.load(Ordering::Relaxed);
        let ended = self.token.is_cancelled();
        let patience_ms = if ended { LINGER_MS } else { self.app.config.limits.reader_stall_timeout_ms };
        if handed_at_ms == 0 || now_ms.saturating_sub(handed_at_ms) < patience_ms || self.cut.is_done() {
            return;
        }
        if ended { self.cut.now() } else { self.cut.stalled() }
    }
}

/// Opens a task's event stream after a seq. Fails if the task's stream cannot be opened, or the credential is at its
/// stream limit.
pub async fn open(
    app: &Arc<App>,
    principal: &Principal,
    origin: &Origin,
    headers: &HeaderMap,
    task: TaskId,
    after: Option<u64>,
) -> Result<Response<Body>, Refusal> {
    if app.core.is_draining() {
        return Err(ErrorCode::Draining.into());
    }
    app.core.usage.may_open_stream(principal)?;
    let tail = app.core.streams.tail(task).await?;
    let ended = Arc::new(Ended {
        task,
        app: app.clone(),
        token: app.closing.child_token(),
        cut: origin.cut.clone(),
        handed_at_ms: AtomicU64::new(0),
    });
    let weak: Weak<Ended> = Arc::downgrade(&ended);
    let registered = app.core.connections.register(principal, weak);
    app.metrics.event_streams.inc();
    let stream = EventStream {
        app: app.clone(),
        principal: principal.clone(),
        task,
        after,
        tail,
        stalled_since: None,
        state: State::Joining,
        is_caught_up: false,
        unsent: Bytes::new(),
        ended,
        _registered: registered,
    };
    let parts = futures_util::stream::unfold(stream, |mut stream| async move {
        let part = stream.portion().await?;
        Some((Ok::<_, std::convert::Infallible>(part), stream))
    });
    let mut response = Response::new(Body::from_stream(parts));
    set_headers(response.headers_mut());
    if !may_keep_connection(headers) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

/// Whether the connection may serve further requests, which saves a caller one connection for each task.
///
/// Clients that ignore chunk framing detect the end only when the connection closes. Python's `sseclient` does so although
/// it asks for `keep-alive`; like every imitation of `EventSource` it also sends `Cache-Control`.
fn may_keep_connection(request: &HeaderMap) -> bool {
    let asks =
        request.get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
    asks && !request.contains_key(CACHE_CONTROL)
}

/// Sets the headers common to all event streams.
pub fn set_headers(headers: &mut HeaderMap) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(event_stream::CONTENT_TYPE));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(event_stream::CACHE_CONTROL));
    // A proxy that buffers would hold tokens back.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
}

/// Whether `Accept` lists `text/event-stream`.
#[must_use]
pub fn is_accepted(headers: &HeaderMap) -> bool {
    let names_it = |value: &HeaderValue| {
        value.to_str().is_ok_and(|value| value.to_ascii_lowercase().contains("text/event-stream"))
    };
    headers.get_all(ACCEPT).iter().any(names_it)
}

/// Whether the request resumes an earlier stream.
#[must_use]
pub fn comes_back(uri: &Uri, headers: &HeaderMap) -> bool {
    let query = uri.query().unwrap_or_default();
    headers.contains_key("last-event-id")
        || ["lastEventId=", "last_event_id="].iter().any(|name| query.contains(name))
}

/// A request for a task's event stream.
pub struct Asked {
    /// Whether the reader is resuming.
    comes_back: bool,
}

impl Asked {
    /// `None` if the request is not for a task's event stream.
    #[must_use]
    pub fn by<B>(request: &Request<B>) -> Option<Self> {
        let path = request.uri().path().trim_end_matches('/');
        let is_stream = request.method() == Method::GET
            && path.starts_with("/api/v1/tasks/")
            && path.ends_with("/stream")
            && is_accepted(request.headers());
        is_stream.then(|| Self { comes_back: comes_back(request.uri(), request.headers()) })
    }

    /// Turns a transient error (draining, overload, store outage, rate limit) into an event stream that ends at once
    /// with a retry delay. For a resuming reader this includes the stream limit, as its old stream may still be
    /// counted.
    #[must_use]
    pub fn answer(&self, app: &App, mut response: Response<Body>) -> Response<Body> {
        let passes = |refusal: &&Refusal| {
            refusal.code.retryable() || self.comes_back && refusal.code == ErrorCode::LimitReached
        };
        let Some(refusal) = response.extensions().get::<Refusal>().filter(passes) else { return response };
        let ending = interrupted(app, refusal);
        *response.status_mut() = StatusCode::OK;
        *response.body_mut() = Body::from(ending);
        set_headers(response.headers_mut());
        response
    }
}

/// The final lines of a stream interrupted by a transient error.
fn interrupted(app: &App, refusal: &Refusal) -> Vec<u8> {
    let [more] = app.core.environment.random::<1>();
    let soon_ms = BUSY_RETRY_MS + BUSY_RETRY_MS * u64::from(more) / 256;
    let mut out = Vec::new();
    write_retry(&mut out, soon_ms.max(refusal.retry_after_ms.unwrap_or(0)));
    write_event(&mut out, None, INTERRUPTED, refusal.response().as_bytes());
    out
}

impl EventStream {
    /// The next portion for the connection; `None` at the end.
    async fn portion(&mut self) -> Option<Bytes> {
        self.ended.handed_at_ms.store(0, Ordering::Relaxed);
        if self.unsent.is_empty() {
            self.unsent = self.next().await?;
        }
        let portion = self.unsent.split_to(whole_events(&self.unsent, PORTION_BYTES));
        let now_ms = self.app.core.environment.monotonic_ms();
        self.ended.handed_at_ms.store(now_ms.max(1), Ordering::Relaxed);
        Some(portion)
    }

    /// Waits for the next encoded events; `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if self.state == State::Done || self.ended.token.is_cancelled() {
                return None;
            }
            if std::mem::take(&mut self.is_caught_up) {
                tokio::select! {
                    () = self.ended.token.cancelled() => return None,
                    changed = self.tail.changed() => if changed.is_err() {
                        // The stream's actor was evicted or crashed, so reopen it.
                        self.tail = self.app.core.streams.tail(self.task).await.ok()?;
                    },
                    () = tokio::time::sleep(KEEP_ALIVE) => return Some(Bytes::from_static(b": keep-alive\n\n")),
                }
            }
            // Marked before the read, so that a concurrent append is not missed.
            self.tail.mark_unchanged();
            let bytes_max = self.app.config.limits.stream_read_bytes_max;
            let reading = self.app.core.streams.read(self.task, self.after, bytes_max).await;
            // Checked after the read, because the task may have been reassigned just before it.
            let parties = self.app.core.streams.parties(self.task).await.ok()?;
            if !parties.is_some_and(|parties| may_read_stream(&self.principal, &parties)) {
                return None;
            }
            let part = match reading {
                Ok(reading) => self.write(reading),
                Err(refusal) => {
                    self.state = State::Done;
                    interrupted(&self.app, &refusal)
                }
            };
            if !part.is_empty() {
                return Some(part.into());
            }
        }
    }

    fn write(&mut self, reading: Reading) -> Vec<u8> {
        self.is_caught_up = reading.chunks.last().is_none_or(|(seq, _)| *seq == reading.last_seq);
        let mut out = Vec::new();
        if self.state == State::Joining {
            self.state = State::Reading;
            let joined = json!({
                "seq": reading.seq,
                "first_seq": reading.first_seq,
                "status": reading.status,
                "truncated": reading.truncated,
            });
            // Fix a position now, so that the reader can resume even if it disconnects before the first chunk.
            let after = match reading.first_seq {
                0 => self.after.unwrap_or(reading.last_seq),
                first_seq => first_seq - 1,
            };
            self.after = Some(after);
            write_retry(&mut out, RETRY_MS);
            write_event(&mut out, Some(Place::After(after)), "stream.joined", joined.to_string().as_bytes());
        }
        for (seq, body) in &reading.chunks {
            if let Some(restart) = restart_before(*seq, body) {
                write_event(&mut out, None, STREAM_RESTART, restart.as_bytes());
            }
            write_chunk(&mut out, *seq, STREAM_CHUNK, body.as_bytes());
            self.after = Some(*seq);
        }
        let stalled_since = self.tail.borrow().stalled_since.filter(|_| reading.ending.is_none());
        let before = std::mem::replace(&mut self.stalled_since, stalled_since);
        if let Some(since) =
            stalled_since.or(before).filter(|_| before != stalled_since && reading.ending.is_none())
        {
            let (name, payload) = told_of_absence(since, stalled_since.is_none());
            write_event(&mut out, None, name, payload.as_bytes());
        }
        if let Some(ending) = reading.ending {
            let (name, payload) = ending.event();
            write_event(&mut out, Some(Place::End(reading.last_seq)), name, payload.as_bytes());
            self.state = State::Done;
        }
        out
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        self.app.metrics.event_streams.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_portion_ends_within_an_event() {
        let text = b"data: 1\n\ndata: 22\n\ndata: 333\n\n";
        let cut = |bytes| std::str::from_utf8(&text[..whole_events(text, bytes)]).unwrap();
        assert_eq!(cut(1), "data: 1\n\n");
        assert_eq!(cut(8), "data: 1\n\n");
        assert_eq!(cut(18), "data: 1\n\n");
        assert_eq!(cut(19), "data: 1\n\ndata: 22\n\n");
        assert_eq!(cut(100).len(), text.len());
        assert_eq!(whole_events(b"data: 1", 3), 7);
    }
}
