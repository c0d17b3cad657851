//! Divides the node's request slots, store access and memory fairly among tenants. A tenant that
//! has used up its quota waits for its own earlier requests, and so does not slow down other
//! tenants.
//!
//! Throughout the server, a `Refusal` is an error that is sent to the client.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use muster_actors::runtime::fair_semaphore::{FairPermit, FairSemaphore};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limit;
use muster_protocol::limits::{Limit, Limits, Tenant};
use parking_lot::Mutex;

/// The largest request body, message or response that needs no memory permit.
pub const SMALL_BYTES: usize = 64 * 1024;
/// How many read requests of one tenant may use the store at once. They are limited because each
/// may load a large task.
const READS_PER_TENANT: usize = 16;
/// How many write requests of one tenant may use the store at once. The limit is high enough that
/// several writes can share one commit, and low enough to keep the store's queue short.
const WRITES_PER_TENANT: usize = 64;
/// A larger write request needs more permits. The request takes one extra permit for each block of
/// this many bytes in its body.
const BYTES_PER_WRITE: usize = 256 * 1024;
/// A write above this size keeps all other tenants from using the store while it runs. Each tenant
/// may therefore run only one such write at a time.
const LARGE_WRITE_BYTES: usize = 1024 * 1024;
/// While other tenants are active, a large write pauses before it starts, so that the other
/// tenants' requests go first. The pause in milliseconds is the size of the write divided by this
/// number.
const BYTES_PER_PAUSE_MS: usize = 40 * 1024;
/// How long a tenant counts as active after it took a permit.
const ACTIVE_MS: u64 = 5_000;
/// A tenant's requests wait in a queue for permits. If that queue has not advanced for this long, a
/// waiting request fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A pool of permits that is divided among tenants. `limit` sets the pool's size.
pub struct TenantPool {
    semaphore: FairSemaphore<Tenant>,
    limit: Limit,
}

impl TenantPool {
    fn new(limit: Limit) -> Self {
        Self {
            semaphore: FairSemaphore::new(limit.value),
            limit,
        }
    }

    /// Takes permits, waiting for the tenant's earlier requests if necessary.
    ///
    /// # Errors
    /// Fails with `overloaded` if the whole pool is in use, or if the tenant's quota stays full.
    pub async fn take(&self, tenant: Tenant, amount: usize) -> Result<FairPermit<Tenant>, Refusal> {
        let wait = if self.semaphore.is_full() {
            Duration::ZERO
        } else {
            STALL_TIMEOUT
        };
        let taken = self
            .semaphore
            .acquire_unless_stalled(tenant, amount, wait)
            .await;
        taken.ok_or_else(|| self.limit.refusal(ErrorCode::Overloaded))
    }

    /// Returns the underlying semaphore, for callers that wait without a timeout.
    #[must_use]
    pub fn semaphore(&self) -> FairSemaphore<Tenant> {
        self.semaphore.clone()
    }
}

pub struct AdmissionControl {
    pub requests: TenantPool,
    /// Limits how many large request bodies are read at once.
    pub large_bodies: TenantPool,
    /// Limits the total bytes of large request bodies and socket messages that have not been
    /// handled yet.
    pub large_bytes: TenantPool,
    /// Limits the total bytes of large responses. This pool is separate from `large_bytes` to
    /// prevent a deadlock. If the two shared a pool, request bodies could take all the permits.
    /// Each of those requests would then wait forever for a permit for its response.
    response_bytes: FairSemaphore<Tenant>,
    /// Bytes of task output that the protocol endpoints (OpenAI, A2A and so on) buffer for their
    /// open streams.
    pub stream_buffer_bytes: FairSemaphore<Tenant>,
    reads: FairSemaphore<Tenant>,
    writes: FairSemaphore<Tenant>,
    large_writes: FairSemaphore<Tenant>,
    /// How many requests and event streams each end user has.
    end_user_requests: Arc<Mutex<HashMap<Tenant, usize>>>,
    /// The last two tenants that asked for a store permit, each with the time of its request. The
    /// most recent tenant comes first.
    recent_tenants: Mutex<[Option<(Tenant, u64)>; 2]>,
}

/// Lets one request use the store.
pub type StorePermit = FairPermit<Tenant>;

/// Counts one request against an end user's limit, until the permit is dropped.
pub struct EndUserRequestPermit {
    counts: Arc<Mutex<HashMap<Tenant, usize>>>,
    end_user: Tenant,
}

impl EndUserRequestPermit {
    /// Moves this permit into the response. The request then counts against the end user's limit
    /// until the response has finished streaming.
    #[must_use]
    pub fn attach(self, response: Response<Body>) -> Response<Body> {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let keep_permit = move |frame| {
            let _permit = &self;
            frame
        };
        response.map(|body| Body::new(body.map_frame(keep_permit)))
    }
}

impl Drop for EndUserRequestPermit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        let left = counts.remove(&self.end_user).unwrap_or(1) - 1;
        if left > 0 {
            counts.insert(self.end_user, left);
        }
    }
}

/// The memory permit of one response. It is empty unless the response is large.
#[derive(Clone, Default)]
pub struct ResponseMemoryPermit(Arc<OnceLock<FairPermit<Tenant>>>);

impl ResponseMemoryPermit {
    /// Holds the permit until these bytes have been sent to the client.
    #[must_use]
    pub fn hold(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(BytesWithPermit(bytes, self))
    }

    /// Holds the permit until the response has been sent to the client.
    #[must_use]
    pub fn attach(self, response: Response<Body>) -> Response<Body> {
        if self.0.get().is_none() && response.body().size_hint().exact().is_some() {
            return response;
        }
        let hold = move |bytes| self.clone().hold(bytes);
        response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&hold))))
    }
}

struct BytesWithPermit(
    Bytes,
    #[allow(dead_code, reason = "held until the bytes are sent")] ResponseMemoryPermit,
);

impl AsRef<[u8]> for BytesWithPermit {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AdmissionControl {
    #[must_use]
    pub fn new(limits: &Limits) -> Self {
        Self {
            requests: TenantPool::new(limit!(limits, http_requests_in_flight_max)),
            large_bodies: TenantPool::new(limit!(limits, http_large_bodies_max)),
            large_bytes: TenantPool::new(limit!(limits, large_bytes_max)),
            response_bytes: FairSemaphore::new(limits.large_bytes_max),
            stream_buffer_bytes: FairSemaphore::new(limits.large_bytes_max),
            reads: FairSemaphore::with_fixed_quota(READS_PER_TENANT, usize::MAX),
            writes: FairSemaphore::with_fixed_quota(WRITES_PER_TENANT, usize::MAX),
            large_writes: FairSemaphore::with_fixed_quota(1, usize::MAX),
            end_user_requests: Arc::default(),
            recent_tenants: Mutex::default(),
        }
    }

    /// Counts a request of an end user. A request over the user's limit is rejected instead of
    /// queued, because waiting would occupy a connection.
    pub fn end_user_request(
        &self,
        end_user: Tenant,
        limit: Limit,
    ) -> Result<EndUserRequestPermit, Refusal> {
        let mut counts = self.end_user_requests.lock();
        let count = counts.entry(end_user).or_default();
        if *count >= limit.value {
            return Err(limit.refusal(ErrorCode::LimitReached));
        }
        *count += 1;
        Ok(EndUserRequestPermit {
            counts: self.end_user_requests.clone(),
            end_user,
        })
    }

    /// Waits for a permit to use the store. `written_bytes` is the size of the request's write, or
    /// `None` if the request only reads.
    pub async fn store_permit(
        &self,
        tenant: Tenant,
        written_bytes: Option<usize>,
        now_ms: u64,
    ) -> Result<StorePermit, Refusal> {
        let is_other_tenant_active = self.record_activity(tenant, now_ms);
        let (permits, weight, pause_ms) = match written_bytes {
            None => (&self.reads, 1, 0),
            Some(bytes) if bytes > LARGE_WRITE_BYTES => {
                (&self.large_writes, 1, bytes / BYTES_PER_PAUSE_MS)
            }
            Some(bytes) => (&self.writes, 1 + bytes / BYTES_PER_WRITE, 0),
        };

        let overloaded = || {
            Refusal::with_message(
                ErrorCode::Overloaded,
                "too many requests from your account and its agents are still running. Retry later",
            )
        };
        let permit = permits
            .acquire_unless_stalled(tenant, weight, STALL_TIMEOUT)
            .await
            .ok_or_else(overloaded)?;

        if is_other_tenant_active && pause_ms > 0 {
            tokio::time::sleep(Duration::from_millis(pause_ms as u64)).await;
        }
        Ok(permit)
    }

    /// Records that the tenant is active, and returns whether another tenant is active too.
    fn record_activity(&self, tenant: Tenant, now_ms: u64) -> bool {
        let mut latest = self.recent_tenants.lock();
        let other = latest
            .iter()
            .flatten()
            .copied()
            .find(|(active, _)| *active != tenant);
        *latest = [Some((tenant, now_ms)), other];
        other.is_some_and(|(_, at_ms)| now_ms.saturating_sub(at_ms) < ACTIVE_MS)
    }

    /// Waits until the tenant's quota has memory for a response of this size, and stores the
    /// reservation in `permit`.
    pub async fn reserve_response_memory(
        &self,
        tenant: Tenant,
        bytes: usize,
        permit: &ResponseMemoryPermit,
    ) {
        if bytes > SMALL_BYTES {
            let _ = permit
                .0
                .set(self.response_bytes.acquire(tenant, bytes).await);
        }
    }

    /// Counts a large response against its tenant's memory quota until it has been sent.
    pub async fn track_response_memory(
        &self,
        tenant: Tenant,
        response: Response<Body>,
    ) -> Response<Body> {
        let Some(bytes) = response
            .body()
            .size_hint()
            .exact()
            .filter(|bytes| *bytes > SMALL_BYTES as u64)
        else {
            return response;
        };

        let permit = ResponseMemoryPermit::default();
        self.reserve_response_memory(tenant, bytes as usize, &permit)
            .await;
        let (head, body) = response.into_parts();

        // The body is already in memory, so reading it cannot fail.
        let body = body
            .collect()
            .await
            .map(http_body_util::Collected::to_bytes)
            .unwrap_or_default();
        Response::from_parts(head, Body::from(permit.hold(body)))
    }
}
