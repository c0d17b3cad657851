//! Reads a request body within bounds of size, time and memory. Small bodies have a budget per
//! connection, and large ones a share per tenant.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::Response;
use http::header::{CONNECTION, HeaderValue};
use http::request::Parts;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use muster_actors::runtime;
use muster_actors::runtime::shares::Share;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::doors::trimming::Trimmer;
use muster_protocol::limit;
use muster_protocol::limits::{Limit, Tenant};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::body::{is_packed, plain};
use super::needs::BodyLimit;
use crate::admission::SMALL_BYTES;
use crate::app::App;

/// Per-connection budget for small bodies. It matches the six HTTP/1.1 connections that a browser
/// would use.
const CONNECTION_BYTES: usize = 6 * SMALL_BYTES;
/// How long the rest of a rejected body is read and discarded.
const READ_ON: Duration = Duration::from_secs(5);
/// A sender gets `limits.handshake_timeout_ms` anew for each so many bytes.
const BYTES_PER_TIMEOUT: usize = 1024 * 1024;

/// A chat's request may have so many times `limits.http_body_bytes_max`, with the messages that are
/// dropped or the files that are stored.
pub const LIMITS_PER_HISTORY: usize = 32;

/// In the extensions of a request whose oldest messages were dropped.
#[derive(Clone, Copy)]
pub struct Trimmed;

/// A connection's byte budget for small bodies.
#[derive(Clone)]
pub struct SmallBodies(Arc<Semaphore>);

impl Default for SmallBodies {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONNECTION_BYTES)))
    }
}

/// A body, and the share of memory that a large one holds until it is handled.
pub type Read = (Bytes, Option<Share<Tenant>>);

/// Whether a body is known to be small.
pub fn is_small(body: &Incoming) -> bool {
    body.size_hint()
        .upper()
        .is_some_and(|bytes| bytes <= SMALL_BYTES as u64)
}

/// Reads the body, decompressed and in UTF-8. Fails if it is too large, times out or does not match
/// its declared encoding, or if its tenant has no room for it.
pub async fn read(
    app: &App,
    head: &mut Parts,
    body: Incoming,
    small: &SmallBodies,
    tenant: Tenant,
    kind: BodyLimit,
) -> Result<Read, Refusal> {
    let kind = if matches!(tenant, Tenant::Anonymous(_)) {
        BodyLimit::Whole
    } else {
        kind
    };
    let usual = limit!(app.config.limits, http_body_bytes_max);
    let of_state = limit!(app.config.limits, turn_state_bytes_max);
    let limit = if kind == BodyLimit::State && of_state.value > usual.value {
        of_state
    } else {
        usual
    };

    let mut collected = Collected::new(limit, kind == BodyLimit::WithHistory);
    let (body, mut share) = collect(app, body, small, tenant, &mut collected).await?;
    if collected.has_lost_history {
        head.extensions.insert(Trimmed);
    }

    if is_packed(&head.headers, &body)
        && !share
            .as_mut()
            .is_some_and(|share| share.resize(limit.value))
    {
        // Release the share first: requests that wait while holding shares could deadlock.
        drop(share);
        share = Some(app.admission.large_bytes.take(tenant, limit.value).await?);
    }

    let named = |refusal: Refusal| {
        if refusal.code == ErrorCode::PayloadTooLarge {
            refusal.at(&limit)
        } else {
            refusal
        }
    };
    let body = plain(&mut head.headers, body, limit.value).map_err(named)?;
    share
        .iter_mut()
        .for_each(|share| _ = share.resize(body.len()));
    Ok((body, share))
}

/// Reads the body unmodified, for hosted code, which may verify a signature over it.
pub async fn read_as_sent(
    app: &App,
    body: Incoming,
    small: &SmallBodies,
    tenant: Tenant,
) -> Result<Read, Refusal> {
    collect(
        app,
        body,
        small,
        tenant,
        &mut Collected::new(limit!(app.config.limits, http_body_bytes_max), false),
    )
    .await
}

/// The bytes of a body that are kept.
struct Collected {
    bytes: Vec<u8>,
    /// Takes the place of `bytes` once a chat's request has outgrown them.
    trimmer: Option<Trimmer>,
    received: usize,
    has_lost_history: bool,
    limit: Limit,
    received_max: usize,
}

impl Collected {
    const fn new(limit: Limit, may_trim: bool) -> Self {
        let received_max =
            limit
                .value
                .saturating_mul(if may_trim { LIMITS_PER_HISTORY } else { 1 });
        Self {
            bytes: Vec::new(),
            trimmer: None,
            received: 0,
            has_lost_history: false,
            limit,
            received_max,
        }
    }

    /// Returns whether the data fits.
    fn add(&mut self, data: &[u8]) -> bool {
        self.received += data.len();
        if self.received <= self.limit.value {
            self.bytes.extend_from_slice(data);
            return true;
        }

        let trimmer = self
            .trimmer
            .get_or_insert_with(|| Trimmer::new(self.limit.value));
        self.received <= self.received_max
            && trimmer.push(&std::mem::take(&mut self.bytes))
            && trimmer.push(data)
    }

    fn take(&mut self) -> Bytes {
        self.has_lost_history = self
            .trimmer
            .as_ref()
            .is_some_and(|trimmer| trimmer.has_lost_history);
        self.trimmer
            .take()
            .map_or_else(|| std::mem::take(&mut self.bytes), Trimmer::finish)
            .into()
    }
}

async fn collect(
    app: &App,
    mut body: Incoming,
    small: &SmallBodies,
    tenant: Tenant,
    collected: &mut Collected,
) -> Result<Read, Refusal> {
    if body.is_end_stream() {
        return Ok((Bytes::new(), None));
    }
    let read = within_bounds(app, &mut body, small, tenant, collected).await;
    if read.is_err() {
        abandon(body);
    }
    read
}

/// Discards the rest of a rejected body. Many clients read no answer before they have sent it all.
pub fn abandon(mut body: Incoming) {
    if !body.is_end_stream() {
        runtime::spawn(tokio::time::timeout(READ_ON, async move {
            while let Some(Ok(_thrown_away)) = body.frame().await {}
        }));
    }
}

/// Tells the client not to reuse a connection on which a body may be left unread.
pub fn closing(mut response: Response<Body>) -> Response<Body> {
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn within_bounds(
    app: &App,
    body: &mut Incoming,
    SmallBodies(connection): &SmallBodies,
    tenant: Tenant,
    read: &mut Collected,
) -> Result<Read, Refusal> {
    let limits = &app.config.limits;
    let limit = read.limit;
    let too_large = || limit.refusal(ErrorCode::PayloadTooLarge);

    // Reject an excessive declared length before reading anything.
    if body.size_hint().lower() > read.received_max as u64 {
        return Err(too_large());
    }

    let expected = body
        .size_hint()
        .upper()
        .map_or(limit.value, |bytes| limit.value.min(bytes as usize));
    let among_small = is_small(body)
        .then(|| connection.try_acquire_many(expected as u32).ok())
        .flatten();
    let _among_large = if among_small.is_none() {
        Some(app.admission.large_bodies.take(tenant, 1).await?)
    } else {
        None
    };

    let allowed = Duration::from_millis(limits.handshake_timeout_ms);
    let late = |_| limit!(limits, handshake_timeout_ms).refusal(ErrorCode::RequestTimeout);
    let now_ms = || app.core.environment.monotonic_ms();
    let left = |since_ms: u64| {
        allowed.saturating_sub(Duration::from_millis(now_ms().saturating_sub(since_ms)))
    };
    let mut share = None;
    let mut since_ms = now_ms();

    while let Some(frame) = timeout(left(since_ms), body.frame()).await.map_err(late)? {
        let Ok(data) = frame.map_err(|_| ErrorCode::MalformedRequest)?.into_data() else {
            continue;
        };

        let bytes = read.received + data.len();
        if bytes > read.received_max {
            return Err(too_large());
        }

        if bytes > SMALL_BYTES && share.is_none() {
            share = Some(app.admission.large_bytes.take(tenant, expected).await?);
            let whole = expected.min(bytes + body.size_hint().lower() as usize);
            read.bytes
                .reserve_exact(whole.saturating_sub(read.bytes.len()));
            since_ms = now_ms();
        } else if bytes / BYTES_PER_TIMEOUT > read.received / BYTES_PER_TIMEOUT {
            since_ms = now_ms();
        }

        if read.received == 0 && bytes <= limit.value && body.is_end_stream() {
            return Ok((data, share));
        }
        if !read.add(&data) {
            return Err(too_large());
        }
    }

    Ok((read.take(), share))
}
