//! Support for HTTP/2. It is used only if TLS negotiates it (ALPN), so the protocol is never
//! guessed from a connection's first bytes.
//!
//! With HTTP/1.1, a timeout closes the connection. With HTTP/2, many requests share one connection,
//! so a timeout ends only the request that timed out. For example, a browser tab that stops reading
//! its event stream does not affect other tabs.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, COOKIE, HOST, HeaderValue};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper_util::rt::TokioTimer;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;

use crate::write_timeout::ConnectionAbort;

/// A response body is passed to the connection in pieces of this size, so that progress is visible
/// while the client reads.
const PIECE_BYTES: usize = 16 * 1024;
/// Send buffer size per response.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// How many streams the client may reset before the server has accepted them. Exceeding this limit
/// closes the connection.
const RESETS_WAITING_MAX: usize = 20;
/// How many streams the server may reset because of the client's protocol errors. Exceeding this
/// limit closes the connection.
const RESETS_FOR_ERRORS_MAX: usize = 256;

/// The HTTP/2 flow control window of one request, which is how many body bytes the client may send
/// before the server reads them. It is only an eighth of the whole connection's window, so that one
/// slowly read upload cannot fill that window and block other requests.
const STREAM_WINDOW_BYTES: u32 = 128 * 1024;

#[must_use]
pub fn builder(limits: &Limits, tasks: RequestExecutor) -> http2::Builder<RequestExecutor> {
    let mut builder = http2::Builder::new(tasks);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(u32::try_from(limits.http2_requests_max).unwrap_or(u32::MAX))
        .max_header_list_size(u32::try_from(limits.http_head_bytes_max).unwrap_or(u32::MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(RESETS_WAITING_MAX)
        .max_local_error_reset_streams(RESETS_FOR_ERRORS_MAX);
    builder
}

/// Rewrites a request to its HTTP/1.1 form, which has the host in a header. The error is the status
/// to respond with.
pub fn normalize_request<B>(
    mut request: Request<B>,
    limits: &Limits,
) -> Result<Request<B>, StatusCode> {
    // HTTP/2 clients send each cookie as a header of its own.
    let cookies: Vec<_> = request
        .headers()
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        request.headers_mut().insert(COOKIE, joined);
    }

    if request.headers().len() > limits.http_headers_max {
        return Err(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
    }
    let Some(target) = request.uri().path_and_query().cloned() else {
        return Err(StatusCode::BAD_REQUEST);
    };

    let authority = request
        .uri()
        .authority()
        .and_then(|name| HeaderValue::from_str(name.as_str()).ok());
    if let Some(authority) = authority {
        request.headers_mut().insert(HOST, authority);
    }

    *request.uri_mut() = Uri::from(target);
    Ok(request)
}

/// Removes the body from the response to a HEAD request, but keeps its `Content-Length`. Without
/// this, hyper would send the body over HTTP/2.
#[must_use]
pub fn strip_body(response: Response<Body>) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    if let Some(bytes) = body.size_hint().exact().filter(|bytes| *bytes > 0) {
        head.headers
            .entry(CONTENT_LENGTH)
            .or_insert_with(|| HeaderValue::from(bytes));
    }
    Response::from_parts(head, Body::empty())
}

/// Tracks whether the client is reading a response.
#[derive(Default)]
struct WriteProgress {
    /// Whether a piece has been passed to the connection, and the connection has not asked for the
    /// next piece yet.
    is_blocked: AtomicBool,
    pieces_sent: AtomicU64,
}

impl WriteProgress {
    /// Resolves once the client has stopped reading. Progress is checked once per `timeout`, so a
    /// stall is detected after one to two timeouts.
    async fn stalled(&self, timeout: Duration) {
        let mut blocked_at_piece = None;
        loop {
            tokio::time::sleep(timeout).await;
            let pieces_sent = self.pieces_sent.load(Ordering::Relaxed);
            let is_blocked = self.is_blocked.load(Ordering::Relaxed);
            if is_blocked && blocked_at_piece == Some(pieces_sent) {
                return;
            }
            blocked_at_piece = is_blocked.then_some(pieces_sent);
        }
    }
}

/// The request that the next spawned task will serve.
struct UpcomingRequest {
    abort: Arc<ConnectionAbort>,
    progress: Arc<WriteProgress>,
}

/// Runs each request in its own tokio task. Aborting the request ends the task, which resets the
/// HTTP/2 stream.
#[derive(Clone)]
pub struct RequestExecutor {
    next: Arc<Mutex<Option<UpcomingRequest>>>,
    timeout: Duration,
}

impl RequestExecutor {
    #[must_use]
    pub fn new(limits: &Limits) -> Self {
        let timeout = Duration::from_millis(limits.reader_stall_timeout_ms);
        Self {
            next: Arc::default(),
            timeout,
        }
    }

    /// Stores a request's abort handle and progress tracker, so that `execute` can attach them to
    /// the request's task. hyper calls `execute` immediately after it has passed a request to the
    /// service, so the stored values always belong to the right request.
    #[must_use]
    pub fn prepare_request(&self, abort: Arc<ConnectionAbort>) -> ResponsePacer {
        let progress = Arc::<WriteProgress>::default();
        *self.next.lock() = Some(UpcomingRequest {
            abort,
            progress: progress.clone(),
        });
        ResponsePacer(progress)
    }
}

impl<F> Executor<F> for RequestExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        let Some(UpcomingRequest { abort, progress }) = self.next.lock().take() else {
            muster_platform::spawn(future);
            return;
        };

        let timeout = self.timeout;
        muster_platform::spawn(async move {
            tokio::select! {
                _ended = future => {}
                () = abort.aborted() => {}
                () = progress.stalled(timeout) => abort.abort_stalled(),
            }
        });
    }
}

/// Passes a response body to the connection in small pieces, and records the progress.
pub struct ResponsePacer(Arc<WriteProgress>);

impl ResponsePacer {
    pub fn wrap_body(self, body: Body) -> Body {
        // An empty body is not wrapped, so that no DATA frame is sent.
        if body.is_end_stream() {
            body
        } else {
            Body::new(PacedBody {
                body,
                unsent: Bytes::new(),
                progress: self.0,
            })
        }
    }
}

struct PacedBody {
    body: Body,
    unsent: Bytes,
    progress: Arc<WriteProgress>,
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.progress.is_blocked.store(false, Ordering::Relaxed);
        if self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.unsent = data,
                    Err(frame) => return Poll::Ready(Some(Ok(frame))),
                },
                other => return Poll::Ready(other),
            }
        }

        let length = self.unsent.len().min(PIECE_BYTES);
        let piece = self.unsent.split_to(length);
        self.progress.pieces_sent.fetch_add(1, Ordering::Relaxed);
        self.progress.is_blocked.store(true, Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let inner = self.body.size_hint();
        let rest = self.unsent.len() as u64;
        let mut hint = SizeHint::new();
        hint.set_lower(inner.lower() + rest);
        if let Some(upper) = inner.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn an_answer_comes_in_portions_and_whole() {
        let text: Vec<u8> = (0..100_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        let tasks = RequestExecutor::new(&Limits::default());
        let cut = Arc::new(ConnectionAbort::new(Default::default()));
        let mut body = tasks
            .prepare_request(cut.clone())
            .wrap_body(Body::from(text.clone()));
        assert_eq!(body.size_hint().exact(), Some(100_000));

        let mut read = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame.unwrap().into_data().unwrap();
            assert!(data.len() <= PIECE_BYTES);
            read.extend(data);
            assert_eq!(
                body.size_hint().exact(),
                Some((100_000 - read.len()) as u64)
            );
        }

        assert!(read == text);
        assert!(
            tasks
                .prepare_request(cut)
                .wrap_body(Body::empty())
                .is_end_stream()
        );
    }

    #[test]
    fn the_answer_to_a_head_has_no_body_and_the_length_of_one() {
        let answer = strip_body(Response::new(Body::from("four")));
        assert_eq!(answer.headers()[CONTENT_LENGTH], "4");
        assert!(answer.body().is_end_stream());
        assert_eq!(
            strip_body(Response::new(Body::empty()))
                .headers()
                .get(CONTENT_LENGTH),
            None
        );
    }

    #[test]
    fn a_request_looks_like_one_of_http_1() {
        let request = Request::get("https://muster.example/a?b=c")
            .body(())
            .unwrap();
        let request = normalize_request(request, &Limits::default()).unwrap();
        assert_eq!(request.uri(), "/a?b=c");
        assert_eq!(request.headers()[HOST], "muster.example");

        let many = Request::get("/")
            .header("a", "b")
            .header("c", "d")
            .body(())
            .unwrap();
        let refused = normalize_request(
            many,
            &Limits {
                http_headers_max: 1,
                ..Limits::default()
            },
        )
        .unwrap_err();
        assert_eq!(refused, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
    }
}
