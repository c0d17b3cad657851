//! Gives each tenant a share of the node's requests, its store and its memory. A tenant at the end
//! of its share waits for its own earlier requests, and so slows nobody else.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use muster_actors::runtime::shares::{Share, Shares};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limit;
use muster_protocol::limits::{Limit, Limits, Tenant};
use parking_lot::Mutex;

/// Largest body, message or answer that needs no share of memory.
pub const SMALL_BYTES: usize = 64 * 1024;
/// A tenant's requests that read at once. Each may load a large task.
const READS_PER_TENANT: usize = 16;
/// A tenant's requests that write at once: enough to share a commit well, and few enough to keep
/// the store's queue short.
const WRITES_PER_TENANT: usize = 64;
/// A body counts as one more write for each so many bytes.
const BYTES_PER_WRITE: usize = 256 * 1024;
/// Above this, a tenant's writes run one at a time, since each keeps the store from all others.
const LARGE_WRITE_BYTES: usize = 1024 * 1024;
/// While other tenants are active, a large write first pauses a millisecond for each so many bytes,
/// and they go ahead.
const BYTES_PER_PAUSE_MS: usize = 40 * 1024;
/// How long a tenant counts as active after it took a permit.
const ACTIVE_MS: u64 = 5_000;
/// How long a request waits for room while none of its tenant's earlier requests gets any.
const WAIT: Duration = Duration::from_secs(30);

/// A pool, and the setting that sizes it.
pub struct Pool {
    shares: Shares<Tenant>,
    limit: Limit,
}

impl Pool {
    fn new(limit: Limit) -> Self {
        Self {
            shares: Shares::new(limit.value),
            limit,
        }
    }

    /// # Errors
    /// `overloaded`: the whole pool is in use, or the tenant's share stays full.
    pub async fn take(&self, tenant: Tenant, amount: usize) -> Result<Share<Tenant>, Refusal> {
        let wait = if self.shares.is_full() {
            Duration::ZERO
        } else {
            WAIT
        };
        let taken = self.shares.take_unless_stuck(tenant, amount, wait).await;
        taken.ok_or_else(|| self.limit.refusal(ErrorCode::Overloaded))
    }

    /// For a caller that may wait without end.
    #[must_use]
    pub fn shares(&self) -> Shares<Tenant> {
        self.shares.clone()
    }
}

pub struct Admission {
    pub requests: Pool,
    /// Bodies that are being read.
    pub large_bodies: Pool,
    /// Bytes of large bodies and socket messages, until they are handled.
    pub large_bytes: Pool,
    /// Apart from `large_bytes`, or answers would wait for requests that wait for them.
    answer_bytes: Shares<Tenant>,
    /// Bytes of the output that doors hold for their open streams.
    pub followed_bytes: Shares<Tenant>,
    reads: Shares<Tenant>,
    writes: Shares<Tenant>,
    large_writes: Shares<Tenant>,
    /// How many requests and event streams each end user has.
    end_user_requests: Arc<Mutex<HashMap<Tenant, usize>>>,
    /// The last two tenants that took a permit, the latest first, and when.
    latest: Mutex<[Option<(Tenant, u64)>; 2]>,
}

/// Lets one request use the store.
pub type StorePermit = Share<Tenant>;

/// Counts as a request of an end user until it is dropped.
pub struct EndUserRequest {
    counts: Arc<Mutex<HashMap<Tenant, usize>>>,
    end_user: Tenant,
}

impl EndUserRequest {
    /// Counts the request for as long as its response streams.
    #[must_use]
    pub fn attach(self, response: Response<Body>) -> Response<Body> {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let hold = move |frame| {
            let _counted = &self;
            frame
        };
        response.map(|body| Body::new(body.map_frame(hold)))
    }
}

impl Drop for EndUserRequest {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        let left = counts.remove(&self.end_user).unwrap_or(1) - 1;
        counts.extend((left > 0).then_some((self.end_user, left)));
    }
}

/// The share of one answer, once it is known to need one.
#[derive(Clone, Default)]
pub struct AnswerShare(Arc<OnceLock<Share<Tenant>>>);

impl AnswerShare {
    /// Keeps the share until the client has taken these bytes.
    #[must_use]
    pub fn hold(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(SharedBytes(bytes, self))
    }

    /// Keeps the share until the client has taken the response.
    #[must_use]
    pub fn attach(self, response: Response<Body>) -> Response<Body> {
        if self.0.get().is_none() && response.body().size_hint().exact().is_some() {
            return response;
        }
        let hold = move |bytes| self.clone().hold(bytes);
        response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&hold))))
    }
}

struct SharedBytes(
    Bytes,
    #[allow(dead_code, reason = "held until the bytes are sent")] AnswerShare,
);

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Admission {
    #[must_use]
    pub fn new(limits: &Limits) -> Self {
        Self {
            requests: Pool::new(limit!(limits, http_requests_in_flight_max)),
            large_bodies: Pool::new(limit!(limits, http_large_bodies_max)),
            large_bytes: Pool::new(limit!(limits, large_bytes_max)),
            answer_bytes: Shares::new(limits.large_bytes_max),
            followed_bytes: Shares::new(limits.large_bytes_max),
            reads: Shares::fixed(READS_PER_TENANT, usize::MAX),
            writes: Shares::fixed(WRITES_PER_TENANT, usize::MAX),
            large_writes: Shares::fixed(1, usize::MAX),
            end_user_requests: Arc::default(),
            latest: Mutex::default(),
        }
    }

    /// Counts a request of an end user. One that is beyond their limit does not wait, since waiting
    /// holds a connection.
    pub fn end_user_request(
        &self,
        end_user: Tenant,
        limit: Limit,
    ) -> Result<EndUserRequest, Refusal> {
        let mut counts = self.end_user_requests.lock();
        let count = counts.entry(end_user).or_default();
        if *count >= limit.value {
            return Err(limit.refusal(ErrorCode::LimitReached));
        }
        *count += 1;
        Ok(EndUserRequest {
            counts: self.end_user_requests.clone(),
            end_user,
        })
    }

    /// Waits for a permit to use the store. `written_bytes` is `None` for a request that only
    /// reads.
    pub async fn store_permit(
        &self,
        tenant: Tenant,
        written_bytes: Option<usize>,
        now_ms: u64,
    ) -> Result<StorePermit, Refusal> {
        let has_neighbour = self.note_active(tenant, now_ms);
        let (permits, weight, pause_ms) = match written_bytes {
            None => (&self.reads, 1, 0),
            Some(bytes) if bytes > LARGE_WRITE_BYTES => {
                (&self.large_writes, 1, bytes / BYTES_PER_PAUSE_MS)
            }
            Some(bytes) => (&self.writes, 1 + bytes / BYTES_PER_WRITE, 0),
        };

        let late = || {
            Refusal::saying(
                ErrorCode::Overloaded,
                "too many requests from your account and its agents are still running. Retry later",
            )
        };
        let permit = permits
            .take_unless_stuck(tenant, weight, WAIT)
            .await
            .ok_or_else(late)?;

        if has_neighbour && pause_ms > 0 {
            tokio::time::sleep(Duration::from_millis(pause_ms as u64)).await;
        }
        Ok(permit)
    }

    /// Returns whether another tenant is active too.
    fn note_active(&self, tenant: Tenant, now_ms: u64) -> bool {
        let mut latest = self.latest.lock();
        let other = latest
            .iter()
            .flatten()
            .copied()
            .find(|(active, _)| *active != tenant);
        *latest = [Some((tenant, now_ms)), other];
        other.is_some_and(|(_, at_ms)| now_ms.saturating_sub(at_ms) < ACTIVE_MS)
    }

    /// Waits until the tenant has room for an answer that is not yet a response.
    pub async fn reserve_answer(&self, tenant: Tenant, bytes: usize, share: &AnswerShare) {
        if bytes > SMALL_BYTES {
            let _once = share.0.set(self.answer_bytes.take(tenant, bytes).await);
        }
    }

    /// Counts a large answer against its tenant until the client has taken it.
    pub async fn answer(&self, tenant: Tenant, response: Response<Body>) -> Response<Body> {
        let Some(bytes) = response
            .body()
            .size_hint()
            .exact()
            .filter(|bytes| *bytes > SMALL_BYTES as u64)
        else {
            return response;
        };

        let share = AnswerShare::default();
        self.reserve_answer(tenant, bytes as usize, &share).await;
        let (head, body) = response.into_parts();

        // The body is in memory; reading it cannot fail.
        let body = body
            .collect()
            .await
            .map(http_body_util::Collected::to_bytes)
            .unwrap_or_default();
        Response::from_parts(head, Body::from(share.hold(body)))
    }
}
