//! A binary request body that may be too large to hold in memory. The handler therefore reads the
//! bytes as they arrive. They are not modified in any way.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use muster_platform::environment::Environment;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use parking_lot::Mutex;

use super::incoming;

/// Enforces a minimum upload speed: the client must send `bytes_left` more bytes within
/// `time_left`. A slower client is disconnected, because its upload occupies memory.
#[derive(Clone, Copy)]
struct MinimumUploadRate {
    bytes_left: usize,
    time_left: Duration,
}

impl MinimumUploadRate {
    /// The rate is low enough for a phone that loses its network for a while.
    const NEW_WINDOW: Self = Self {
        bytes_left: 128 * 1024,
        time_left: Duration::from_secs(60),
    };

    fn record_progress(&mut self, bytes: usize, waited: Duration) {
        *self = match self.bytes_left.saturating_sub(bytes) {
            0 => Self::NEW_WINDOW,
            bytes_left => Self {
                bytes_left,
                time_left: self.time_left.saturating_sub(waited),
            },
        };
    }
}

/// Discards what is left of the body when it is dropped.
struct DiscardOnDrop(Option<Incoming>);

impl Drop for DiscardOnDrop {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(incoming::discard);
    }
}

/// A handle to the unread body. It can be cloned because request extensions require that, but only
/// the first reader gets the bytes.
#[derive(Clone)]
pub struct RawBody {
    /// The length that the client declared.
    pub size: Option<u64>,
    body: Arc<Mutex<DiscardOnDrop>>,
    environment: Environment,
}

impl RawBody {
    #[must_use]
    pub fn new(body: Incoming, environment: Environment) -> Self {
        Self {
            environment,
            size: body.size_hint().exact(),
            body: Arc::new(Mutex::new(DiscardOnDrop(Some(body)))),
        }
    }

    pub fn into_stream(self) -> BoxStream<'static, Result<Bytes, Refusal>> {
        let next = |(mut remaining_body, mut minimum_rate, environment): (
            DiscardOnDrop,
            MinimumUploadRate,
            Environment,
        )| async move {
            let Some(body) = &mut remaining_body.0 else {
                return Ok(None);
            };

            // Only the time spent waiting for the client counts, not the time that the handler
            // takes between frames.
            let began_us = environment.monotonic_us();
            let frame = tokio::time::timeout(minimum_rate.time_left, body.frame())
                .await
                .map_err(|_| ErrorCode::RequestTimeout)?;
            let frame = frame.transpose().map_err(|_| {
                Refusal::with_message(ErrorCode::MalformedRequest, "the body was cut off")
            })?;

            // Trailers carry no content.
            let bytes = frame.map(|frame| frame.into_data().unwrap_or_default());
            minimum_rate.record_progress(
                bytes.as_ref().map_or(0, Bytes::len),
                Duration::from_micros(environment.monotonic_us() - began_us),
            );
            Ok::<_, Refusal>(
                bytes.map(|bytes| (bytes, (remaining_body, minimum_rate, environment))),
            )
        };
        let body = self.body.lock().0.take();
        stream::try_unfold(
            (
                DiscardOnDrop(body),
                MinimumUploadRate::NEW_WINDOW,
                self.environment,
            ),
            next,
        )
        .boxed()
    }
}
