//! Reads a request body within bounds of size, time and memory.
//!
//! This happens before authentication, so the bounds cannot be per credential: small bodies have a budget per
//! connection, and large ones share one for the node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use http::request::Parts;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::body::{is_packed, plain};
use crate::app::App;

/// Largest body that is read before its request holds a permit.
pub const SMALL_BODY_BYTES: u32 = 64 * 1024;
/// Per-connection budget for small bodies read without a permit. It matches the six HTTP/1.1 connections that a browser
/// would use.
const CONNECTION_BYTES: usize = 6 * SMALL_BODY_BYTES as usize;
/// How long the rest of a rejected body is read and discarded.
const READ_ON: Duration = Duration::from_secs(5);

/// A connection's byte budget for small bodies.
#[derive(Clone)]
pub struct SmallBodies(Arc<Semaphore>);

impl Default for SmallBodies {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONNECTION_BYTES)))
    }
}

/// Reads the body, decompressed and in UTF-8. Fails if it is too large, times out or does not match its declared
/// encoding, or if no permit is available.
pub async fn read(
    app: &App,
    head: &mut Parts,
    body: Incoming,
    small_bodies: &SmallBodies,
) -> Result<Bytes, Refusal> {
    let body = read_as_sent(app, head, body, small_bodies).await?;
    // Even a small body may be large once decompressed.
    let _unpacks = is_packed(&head.headers, &body).then(|| large_place(app)).transpose()?;
    plain(&mut head.headers, body, app.config.limits.http_body_bytes_max)
}

/// A permit to hold a large body in memory.
pub fn large_place(app: &App) -> Result<SemaphorePermit<'_>, Refusal> {
    app.large_bodies.try_acquire().map_err(|_| Refusal::new(ErrorCode::Overloaded))
}

/// Reads the body unmodified, for hosted code, which may verify a signature over it. Fails if it is too large or times
/// out, or if no permit is available.
pub async fn read_as_sent(
    app: &App,
    head: &Parts,
    mut body: Incoming,
    small_bodies: &SmallBodies,
) -> Result<Bytes, Refusal> {
    let read = within_bounds(app, &mut body, small_bodies).await;
    if read.is_err() {
        abandon(body, head.version);
    }
    read
}

/// Gives up the rest of a rejected body.
pub(super) fn abandon(mut body: Incoming, version: Version) {
    if version == Version::HTTP_2 && !body.is_end_stream() {
        // Some clients lose the error response if the stream is reset while they are still sending.
        tokio::spawn(tokio::time::timeout(READ_ON, async move {
            while let Some(Ok(_thrown_away)) = body.frame().await {}
        }));
    }
}

async fn within_bounds(
    app: &App,
    body: &mut Incoming,
    SmallBodies(connection): &SmallBodies,
) -> Result<Bytes, Refusal> {
    let limits = &app.config.limits;
    // Reject an excessive declared length before reading anything.
    if body.size_hint().lower() > limits.http_body_bytes_max as u64 {
        return Err(ErrorCode::PayloadTooLarge.into());
    }
    // Small bodies are read before the request takes its permit, so that slow senders cannot block others. Large
    // bodies, and small ones over the connection's budget, need a separate permit, which bounds their total memory.
    let announced = body.size_hint().upper().and_then(|bytes| u32::try_from(bytes).ok());
    let small = announced.filter(|bytes| *bytes <= SMALL_BODY_BYTES);
    let among_small = small.and_then(|bytes| connection.try_acquire_many(bytes).ok());
    let _among_large = if among_small.is_none() { Some(large_place(app)?) } else { None };
    let timeout = Duration::from_millis(limits.handshake_timeout_ms);
    let collected =
        tokio::time::timeout(timeout, Limited::new(body, limits.http_body_bytes_max).collect()).await;
    match collected {
        Err(_) => Err(ErrorCode::RequestTimeout.into()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(ErrorCode::PayloadTooLarge.into()),
        Ok(Err(_)) => Err(ErrorCode::MalformedRequest.into()),
        Ok(Ok(body)) => Ok(body.to_bytes()),
    }
}
