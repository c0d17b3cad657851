//! Sends a response as server-sent events. All streaming HTTP endpoints use this module. The
//! response is registered as a connection of the caller's credential, so it ends when the
//! credential is revoked or the node shuts down.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use http::Response;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderValue};
use memchr::memmem;
use muster_actors::connections::{ClientConnection, ConnectionDescription, ConnectionRegistration};
use muster_actors::runtime::span::Span;
use muster_http::write_timeout::ConnectionAbort;
use muster_platform::environment::Environment;
use muster_protocol::agents::account::Principal;
use muster_protocol::wire::event_stream;
use muster_protocol::wire::websocket::CloseCode;
use tokio_util::sync::CancellationToken;

use crate::app::App;

/// The text that an idle stream sends periodically, so that proxies and clients keep it open.
#[derive(Clone, Copy)]
pub struct KeepAlive {
    pub interval: Duration,
    pub text: &'static str,
}

impl KeepAlive {
    pub const COMMENT: Self = Self {
        interval: Duration::from_secs(15),
        text: ": keep-alive\n\n",
    };
}

/// How long a cancelled stream waits for its peer to read pending output.
const LINGER_MS: u64 = 2_000;

/// Sends `events` as the response body. Each item must consist of complete, encoded events. The
/// next item is requested only when the connection is ready for more data. If `abort` is given, a
/// client that stops reading is disconnected.
pub fn respond(
    app: &App,
    principal: &Principal,
    description: ConnectionDescription,
    abort: Option<Arc<ConnectionAbort>>,
    keep_alive: KeepAlive,
    events: BoxStream<'static, Bytes>,
) -> Response<Body> {
    let control = Arc::new(EventStreamConnection {
        description,
        cancellation: app.closing.child_token(),
        abort,
        stall_timeout_ms: app.config.limits.reader_stall_timeout_ms,
        chunk_pending_since_ms: AtomicU64::new(0),
    });

    let sender = EventStreamBody {
        _registration: app
            .core
            .connections
            .register(principal, Arc::<EventStreamConnection>::downgrade(&control)),
        environment: app.core.environment.clone(),
        events,
        keep_alive,
        unsent: Bytes::new(),
        control,
    };

    let span = Span::current();
    let chunks = stream::unfold(sender, move |mut sender| {
        span.instrument(async { Some((Ok::<_, !>(sender.next_chunk().await?), sender)) })
    });
    let mut response = Response::new(Body::from_stream(chunks));
    set_headers(response.headers_mut());
    response
}

struct EventStreamBody {
    environment: Environment,
    events: BoxStream<'static, Bytes>,
    keep_alive: KeepAlive,
    /// Encoded, but not yet passed to the connection.
    unsent: Bytes,
    control: Arc<EventStreamConnection>,
    _registration: ConnectionRegistration,
}

impl EventStreamBody {
    /// Returns the next bytes to send, or `None` at the end of the stream.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        self.control
            .chunk_pending_since_ms
            .store(0, Ordering::Relaxed);
        if self.unsent.is_empty() {
            let next = tokio::time::timeout(self.keep_alive.interval, self.events.next());
            let next = self.control.cancellation.run_until_cancelled(next).await?;
            self.unsent =
                next.unwrap_or(Some(Bytes::from_static(self.keep_alive.text.as_bytes())))?;
        }

        self.control
            .chunk_pending_since_ms
            .store(self.environment.monotonic_ms().max(1), Ordering::Relaxed);
        Some(
            self.unsent
                .split_to(complete_events_len(&self.unsent, CHUNK_BYTES)),
        )
    }
}

/// Roughly how many bytes are passed to the connection at a time. The connection asks for more
/// after it has sent about this much.
const CHUNK_BYTES: usize = 16 * 1024;

/// Returns the length of the next piece of `text` to send. The piece is about `bytes` long, and
/// always ends at the end of an event. It is longer if the first event alone exceeds `bytes`.
///
/// Each piece becomes an HTTP/1.1 chunk. Python's `sseclient` does not strip the chunk framing, so
/// it would corrupt an event that spans two chunks.
fn complete_events_len(text: &[u8], bytes: usize) -> usize {
    const END: &[u8] = b"\n\n";
    if text.len() <= bytes {
        return text.len();
    }
    let last_end = memmem::rfind(&text[..bytes], END).map(|at| at + END.len());
    // The two newlines that end an event may lie on either side of the offset `bytes`. So start the
    // forward search one byte before that offset.
    let from = bytes.saturating_sub(1);
    let next_end = || memmem::find(&text[from..], END).map(|at| from + at + END.len());
    last_end.or_else(next_end).unwrap_or(text.len())
}

/// The handle through which the connection registry lists and ends this stream.
struct EventStreamConnection {
    description: ConnectionDescription,
    cancellation: CancellationToken,
    abort: Option<Arc<ConnectionAbort>>,
    stall_timeout_ms: u64,
    /// The time on the monotonic clock at which the last chunk was handed to the HTTP connection.
    /// It is reset to 0 when the connection asks for the next chunk. An old time therefore means
    /// that the client has stopped reading.
    chunk_pending_since_ms: AtomicU64,
}

impl ClientConnection for EventStreamConnection {
    fn describe(&self) -> ConnectionDescription {
        self.description.clone()
    }

    fn end(&self, _code: CloseCode, _reason: &str) {
        self.cancellation.cancel();
    }

    /// Disconnects a peer that has stopped reading.
    fn end_if_idle(&self, now_ms: u64) {
        let Some(abort) = &self.abort else { return };
        let pending_since_ms = self.chunk_pending_since_ms.load(Ordering::Relaxed);
        let has_ended = self.cancellation.is_cancelled();
        let timeout_ms = if has_ended {
            LINGER_MS
        } else {
            self.stall_timeout_ms
        };
        if pending_since_ms == 0
            || now_ms.saturating_sub(pending_since_ms) < timeout_ms
            || abort.is_aborted()
        {
            return;
        }
        if has_ended {
            abort.abort()
        } else {
            abort.abort_stalled()
        }
    }
}

/// Sets the headers common to all event streams.
pub fn set_headers(headers: &mut HeaderMap) {
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static(event_stream::CONTENT_TYPE),
    );
    headers.insert(
        CACHE_CONTROL,
        HeaderValue::from_static(event_stream::CACHE_CONTROL),
    );
    // This stops nginx from buffering the response, which would delay the model's tokens.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
}

/// Whether `Accept` lists `text/event-stream`.
#[must_use]
pub fn is_accepted(headers: &HeaderMap) -> bool {
    let lists_event_stream = |value: &HeaderValue| {
        value
            .to_str()
            .is_ok_and(|value| value.to_ascii_lowercase().contains("text/event-stream"))
    };
    headers.get_all(ACCEPT).iter().any(lists_event_stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_portion_ends_within_an_event() {
        let text = b"data: 1\n\ndata: 22\n\ndata: 333\n\n";
        let cut = |bytes| std::str::from_utf8(&text[..complete_events_len(text, bytes)]).unwrap();
        assert_eq!(cut(1), "data: 1\n\n");
        assert_eq!(cut(8), "data: 1\n\n");
        assert_eq!(cut(18), "data: 1\n\n");
        assert_eq!(cut(19), "data: 1\n\ndata: 22\n\n");
        assert_eq!(cut(100).len(), text.len());
        assert_eq!(complete_events_len(b"data: 1", 3), 7);
    }
}
