//! Timeouts for request headers and for idle connections. Once the first byte of a request's head
//! (its request line and headers) has arrived, the whole head must arrive quickly. The idle timeout
//! between requests is longer than the keep-alive time of load balancers. Otherwise a load balancer
//! could reuse a connection that the server has just closed.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use muster_protocol::limits::Limits;
use tokio::time::Sleep;

/// A connection's activity, updated by its reader and its requests.
#[derive(Default)]
pub struct ConnectionActivity {
    /// The number of requests whose response has not been completely sent.
    requests_in_flight: AtomicUsize,
    /// Whether the connection has had at least one request.
    has_had_request: AtomicBool,
    /// Whether part of the next request's head has arrived.
    has_partial_head: AtomicBool,
    /// Whether any request had a body, part of which may still be unread.
    had_body: AtomicBool,
    /// Incremented when the activity changes.
    version: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum HttpConnectionPhase {
    /// Waiting for a complete request head.
    Head,
    Busy,
    Idle,
}

impl ConnectionActivity {
    /// Records that bytes have arrived. If no request is in flight, the bytes begin the next
    /// request's head.
    pub fn record_bytes_received(&self) {
        if self.requests_in_flight.load(Ordering::Relaxed) == 0
            && !self.has_partial_head.swap(true, Ordering::Relaxed)
        {
            self.version.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a request as in flight until the guard is dropped.
    pub fn begin_request(self: &Arc<Self>, has_body: bool) -> InFlightRequest {
        self.requests_in_flight.fetch_add(1, Ordering::Relaxed);
        self.has_had_request.store(true, Ordering::Relaxed);
        self.has_partial_head.store(false, Ordering::Relaxed);
        self.had_body.fetch_or(has_body, Ordering::Relaxed);
        self.version.fetch_add(1, Ordering::Relaxed);
        InFlightRequest(self.clone())
    }

    /// Whether the peer may still be sending a body that nobody reads.
    pub fn had_body(&self) -> bool {
        self.had_body.load(Ordering::Relaxed)
    }

    fn phase(&self) -> HttpConnectionPhase {
        if self.requests_in_flight.load(Ordering::Relaxed) > 0 {
            HttpConnectionPhase::Busy
        } else if self.has_partial_head.load(Ordering::Relaxed)
            || !self.has_had_request.load(Ordering::Relaxed)
        {
            HttpConnectionPhase::Head
        } else {
            HttpConnectionPhase::Idle
        }
    }
}

/// Counts a request as in flight until dropped.
pub struct InFlightRequest(Arc<ConnectionActivity>);

impl InFlightRequest {
    /// Keeps the request counted until its response body is dropped.
    pub fn until_sent(self, body: Body) -> Body {
        Body::new(body.map_err(move |error| {
            // Mentioning the guard moves it into the closure, which lives as long as the body.
            let _guard = &self;
            error
        }))
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.0.requests_in_flight.fetch_sub(1, Ordering::Relaxed);
        self.0.version.fetch_add(1, Ordering::Relaxed);
    }
}

/// Which timeout expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeoutKind {
    /// No complete request head arrived in time.
    Head,
    /// No further request arrived.
    Idle,
}

/// Resolves when a timeout expires. Checks [`ConnectionActivity`] whenever I/O wakes the
/// connection's task.
pub struct ReadTimeout {
    activity: Arc<ConnectionActivity>,
    head_timeout: Duration,
    idle_timeout: Duration,
    /// Whether the connection uses HTTP/1.1. With HTTP/1.1, any bytes that arrive between requests
    /// are the start of the next request. With HTTP/2, they may be a control frame such as a ping.
    is_http1: bool,
    version: Option<u64>,
    phase: HttpConnectionPhase,
    sleep: Pin<Box<Sleep>>,
}

impl ReadTimeout {
    /// Creates the timeout. `is_http1` is `false` for HTTP/2.
    #[must_use]
    pub fn new(activity: Arc<ConnectionActivity>, limits: &Limits, is_http1: bool) -> Self {
        let head_timeout = Duration::from_millis(limits.handshake_timeout_ms);
        let idle_timeout = Duration::from_millis(limits.http_idle_timeout_ms);
        let sleep = Box::pin(tokio::time::sleep(head_timeout));
        Self {
            activity,
            head_timeout,
            idle_timeout,
            is_http1,
            version: None,
            phase: HttpConnectionPhase::Head,
            sleep,
        }
    }
}

impl Future for ReadTimeout {
    type Output = TimeoutKind;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<TimeoutKind> {
        loop {
            let version = self.activity.version.load(Ordering::Relaxed);
            if self.version != Some(version) {
                let phase = match self.activity.phase() {
                    HttpConnectionPhase::Head
                        if !self.is_http1
                            && self.activity.has_had_request.load(Ordering::Relaxed) =>
                    {
                        HttpConnectionPhase::Idle
                    }
                    phase => phase,
                };

                // More bytes of the same head do not restart its timeout.
                if self.version.is_none()
                    || phase != self.phase
                    || phase != HttpConnectionPhase::Head
                {
                    let timeout = if phase == HttpConnectionPhase::Head {
                        self.head_timeout
                    } else {
                        self.idle_timeout
                    };
                    // Reset the existing timer instead of creating a new one, because moving a
                    // timer to a later time takes no lock.
                    self.sleep
                        .as_mut()
                        .reset(tokio::time::sleep(timeout).deadline());
                }

                self.version = Some(version);
                self.phase = phase;
            }

            ready!(self.sleep.as_mut().poll(context));
            match self.phase {
                HttpConnectionPhase::Head => return Poll::Ready(TimeoutKind::Head),
                HttpConnectionPhase::Idle => return Poll::Ready(TimeoutKind::Idle),
                // The timer expired while a request was being handled, which is not a timeout. This
                // task might not be woken when the request finishes, so it needs the timer again.
                // Clearing `version` makes the next iteration read the connection's phase and
                // restart the timer.
                HttpConnectionPhase::Busy => self.version = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits() -> Limits {
        Limits {
            handshake_timeout_ms: 1_000,
            http_idle_timeout_ms: 7_000,
            ..Limits::default()
        }
    }

    /// After how many tenths of a second a connection is given up, and why.
    async fn given_up(read_timeout: &mut ReadTimeout) -> (u128, TimeoutKind) {
        let from = tokio::time::Instant::now();
        let still = read_timeout.await;
        (from.elapsed().as_millis() / 100, still)
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_has_little_time_and_a_pause_has_more() {
        let activity = Arc::new(ConnectionActivity::default());
        assert_eq!(
            given_up(&mut ReadTimeout::new(activity.clone(), &limits(), true)).await,
            (10, TimeoutKind::Head)
        );

        let mut read_timeout = ReadTimeout::new(activity.clone(), &limits(), true);
        drop(activity.begin_request(false));
        assert_eq!(given_up(&mut read_timeout).await, (70, TimeoutKind::Idle));

        activity.record_bytes_received();
        let mut trickling = ReadTimeout::new(activity.clone(), &limits(), true);
        for _ in 0..3 {
            let quiet = tokio::time::timeout(Duration::from_millis(300), &mut trickling).await;
            assert!(quiet.is_err());
            activity.record_bytes_received();
        }
        assert_eq!(
            given_up(&mut trickling).await,
            (1, TimeoutKind::Head),
            "more of a head gives it no more time"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_in_work_may_take_any_time() {
        let activity = Arc::new(ConnectionActivity::default());
        let mut read_timeout = ReadTimeout::new(activity.clone(), &limits(), true);
        let in_work = activity.begin_request(true);
        let quiet = tokio::time::timeout(Duration::from_secs(100), &mut read_timeout).await;
        assert!(quiet.is_err() && activity.had_body());
        activity.record_bytes_received();
        drop(in_work);
        assert_eq!(
            given_up(&mut read_timeout).await,
            (70, TimeoutKind::Idle),
            "what came meanwhile is no head"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_heard_between_requests_of_http_2_is_no_head() {
        let activity = Arc::new(ConnectionActivity::default());
        let mut read_timeout = ReadTimeout::new(activity.clone(), &limits(), false);
        drop(activity.begin_request(false));
        activity.record_bytes_received();
        assert_eq!(given_up(&mut read_timeout).await, (70, TimeoutKind::Idle));
    }
}
