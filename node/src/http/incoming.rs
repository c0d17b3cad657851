//! Reads a request body within limits of size, time and memory. Each connection has its own budget
//! for small bodies. A large body needs a permit from a memory pool that is divided fairly among
//! tenants.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::Response;
use http::header::{CONNECTION, HeaderValue};
use http::request::Parts;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use muster_actors::runtime::fair_semaphore::FairPermit;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limit;
use muster_protocol::limits::{Limit, Tenant};
use muster_protocol::protocol_endpoints::trimming::HistoryTrimmer;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::body::{is_compressed, normalize};
use super::route_options::BodyLimit;
use crate::admission::SMALL_BYTES;
use crate::app::App;

/// Limits the total size of the small request bodies that one connection may be sending at once. A
/// browser opens either six HTTP/1.1 connections, each with one request at a time, or a single
/// HTTP/2 connection. The limit is six small bodies, so that an HTTP/2 client can send as much at
/// once as an HTTP/1.1 client.
const SMALL_BODY_BYTES_PER_CONNECTION: usize = 6 * SMALL_BYTES;
/// How long the rest of a rejected body is read and discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The read timeout (`limits.handshake_timeout_ms`) starts again each time that this many bytes
/// have arrived.
const BYTES_PER_TIMEOUT: usize = 1024 * 1024;

/// A chat request may be this many times larger than `limits.http_body_bytes_max`. The server
/// shrinks such a request while reading it, by dropping its oldest messages or by moving its files
/// to file storage.
pub const CHAT_BODY_LIMIT_FACTOR: usize = 32;

/// A request extension that marks a chat request from which earlier messages were dropped.
#[derive(Clone, Copy)]
pub struct HistoryTrimmed;

/// A connection's byte budget for small bodies.
#[derive(Clone)]
pub struct SmallBodyBudget(Arc<Semaphore>);

impl Default for SmallBodyBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(SMALL_BODY_BYTES_PER_CONNECTION)))
    }
}

/// A body and, if the body is large, the memory permit to hold until the request has been handled.
pub type BodyWithPermit = (Bytes, Option<FairPermit<Tenant>>);

/// Whether a body is known to be small.
pub fn is_small(body: &Incoming) -> bool {
    body.size_hint()
        .upper()
        .is_some_and(|bytes| bytes <= SMALL_BYTES as u64)
}

/// Reads the body, decompressed and in UTF-8. Fails if the body is too large, times out or does not
/// match its declared encoding, or if the tenant's memory quota is exhausted.
pub async fn read(
    app: &App,
    head: &mut Parts,
    body: Incoming,
    small_body_budget: &SmallBodyBudget,
    tenant: Tenant,
    kind: BodyLimit,
) -> Result<BodyWithPermit, Refusal> {
    // Anonymous clients always get the default limit. Other clients may send more to some routes:
    // `State` is for a conversation's saved state, and `WithHistory` is for a chat request, which
    // repeats the earlier messages.
    let kind = if matches!(tenant, Tenant::Anonymous(_)) {
        BodyLimit::Buffered
    } else {
        kind
    };

    let default_limit = limit!(app.config.limits, http_body_bytes_max);
    let state_limit = limit!(app.config.limits, turn_state_bytes_max);
    let limit = if kind == BodyLimit::State && state_limit.value > default_limit.value {
        state_limit
    } else {
        default_limit
    };

    let mut collected = BodyBuffer::new(limit, kind == BodyLimit::WithHistory);
    let (body, mut memory_permit) =
        collect(app, body, small_body_budget, tenant, &mut collected).await?;
    if let Some(trimmed) = collected.trimmed {
        head.extensions.insert(trimmed);
    }

    // A compressed body can expand up to the limit, so reserve that much memory first.
    if is_compressed(&head.headers, &body)
        && !memory_permit
            .as_mut()
            .is_some_and(|memory_permit| memory_permit.resize(limit.value))
    {
        // Release the old permit before waiting for the larger one. If several requests waited
        // while holding their old permits, each could be waiting for memory that another one holds,
        // which is a deadlock.
        drop(memory_permit);
        memory_permit = Some(app.admission.large_bytes.take(tenant, limit.value).await?);
    }

    let add_limit_details = |refusal: Refusal| {
        if refusal.code == ErrorCode::PayloadTooLarge {
            refusal.with_limit(&limit)
        } else {
            refusal
        }
    };

    let body = normalize(&mut head.headers, body, limit.value).map_err(add_limit_details)?;
    if let Some(permit) = &mut memory_permit {
        _ = permit.resize(body.len());
    }
    Ok((body, memory_permit))
}

/// Reads the body unmodified, because its handler may verify a signature over the exact bytes.
pub async fn read_as_sent(
    app: &App,
    body: Incoming,
    small_body_budget: &SmallBodyBudget,
    tenant: Tenant,
) -> Result<BodyWithPermit, Refusal> {
    let limit = limit!(app.config.limits, http_body_bytes_max);
    let mut buffer = BodyBuffer::new(limit, false);
    collect(app, body, small_body_budget, tenant, &mut buffer).await
}

/// Accumulates a body as it arrives.
struct BodyBuffer {
    bytes: Vec<u8>,
    /// Set once a chat request exceeds the size limit. From then on, the body is collected in this
    /// trimmer instead of in `bytes`. The trimmer drops the chat's oldest messages.
    trimmer: Option<HistoryTrimmer>,
    received_bytes: usize,
    trimmed: Option<HistoryTrimmed>,
    limit: Limit,
    received_bytes_max: usize,
}

impl BodyBuffer {
    const fn new(limit: Limit, may_trim: bool) -> Self {
        let received_max =
            limit
                .value
                .saturating_mul(if may_trim { CHAT_BODY_LIMIT_FACTOR } else { 1 });
        Self {
            bytes: Vec::new(),
            trimmer: None,
            received_bytes: 0,
            trimmed: None,
            limit,
            received_bytes_max: received_max,
        }
    }

    /// Appends the data. Returns false if the body is now too large.
    fn add(&mut self, data: &[u8]) -> bool {
        self.received_bytes += data.len();
        if self.received_bytes <= self.limit.value {
            self.bytes.extend_from_slice(data);
            return true;
        }

        let trimmer = self
            .trimmer
            .get_or_insert_with(|| HistoryTrimmer::new(self.limit.value));
        self.received_bytes <= self.received_bytes_max
            && trimmer.push(&std::mem::take(&mut self.bytes))
            && trimmer.push(data)
    }

    fn finish(&mut self) -> Bytes {
        self.trimmed = match &self.trimmer {
            Some(trimmer) if trimmer.has_lost_history => Some(HistoryTrimmed),
            _ => None,
        };
        self.trimmer
            .take()
            .map_or_else(|| std::mem::take(&mut self.bytes), HistoryTrimmer::finish)
            .into()
    }
}

async fn collect(
    app: &App,
    mut body: Incoming,
    small_body_budget: &SmallBodyBudget,
    tenant: Tenant,
    collected: &mut BodyBuffer,
) -> Result<BodyWithPermit, Refusal> {
    if body.is_end_stream() {
        return Ok((Bytes::new(), None));
    }
    let read = read_within_limits(app, &mut body, small_body_budget, tenant, collected).await;
    if read.is_err() {
        discard(body);
    }
    read
}

/// Reads and discards the rest of a rejected body, because many clients do not read the response
/// until they have sent the whole request.
pub fn discard(mut body: Incoming) {
    if !body.is_end_stream() {
        muster_platform::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
            while let Some(Ok(_discarded)) = body.frame().await {}
        }));
    }
}

/// Tells the client not to reuse a connection on which a body may be left unread.
pub fn with_connection_close(mut response: Response<Body>) -> Response<Body> {
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn read_within_limits(
    app: &App,
    body: &mut Incoming,
    SmallBodyBudget(connection_budget): &SmallBodyBudget,
    tenant: Tenant,
    buffer: &mut BodyBuffer,
) -> Result<BodyWithPermit, Refusal> {
    let limits = &app.config.limits;
    let limit = buffer.limit;
    let too_large = || limit.refusal(ErrorCode::PayloadTooLarge);

    // Reject an excessive declared length before reading anything.
    if body.size_hint().lower() > buffer.received_bytes_max as u64 {
        return Err(too_large());
    }

    let expected_bytes = body.size_hint().upper().map_or(limit.value, |total_bytes| {
        limit.value.min(total_bytes as usize)
    });
    let small_body_permit = is_small(body)
        .then(|| {
            connection_budget
                .try_acquire_many(expected_bytes as u32)
                .ok()
        })
        .flatten();
    let _large_body_permit = if small_body_permit.is_none() {
        Some(app.admission.large_bodies.take(tenant, 1).await?)
    } else {
        None
    };

    let read_timeout = Duration::from_millis(limits.handshake_timeout_ms);
    let timeout_error = |_| limit!(limits, handshake_timeout_ms).refusal(ErrorCode::RequestTimeout);
    let now_ms = || app.core.environment.monotonic_ms();
    let time_left = |since_ms: u64| {
        read_timeout.saturating_sub(Duration::from_millis(now_ms().saturating_sub(since_ms)))
    };
    let mut memory_permit = None;
    let mut since_ms = now_ms();

    while let Some(frame) = timeout(time_left(since_ms), body.frame())
        .await
        .map_err(timeout_error)?
    {
        let Ok(data) = frame.map_err(|_| ErrorCode::MalformedRequest)?.into_data() else {
            continue;
        };

        let total_bytes = buffer.received_bytes + data.len();
        if total_bytes > buffer.received_bytes_max {
            return Err(too_large());
        }

        if total_bytes > SMALL_BYTES && memory_permit.is_none() {
            memory_permit = Some(
                app.admission
                    .large_bytes
                    .take(tenant, expected_bytes)
                    .await?,
            );
            let final_size = expected_bytes.min(total_bytes + body.size_hint().lower() as usize);
            buffer
                .bytes
                .reserve_exact(final_size.saturating_sub(buffer.bytes.len()));
            since_ms = now_ms();
        } else if total_bytes / BYTES_PER_TIMEOUT > buffer.received_bytes / BYTES_PER_TIMEOUT {
            since_ms = now_ms();
        }

        // A body that arrives in a single frame is returned without copying.
        if buffer.received_bytes == 0 && total_bytes <= limit.value && body.is_end_stream() {
            return Ok((data, memory_permit));
        }
        if !buffer.add(&data) {
            return Err(too_large());
        }
    }

    Ok((buffer.finish(), memory_permit))
}
