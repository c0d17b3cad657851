//! Locks out addresses that present more than a few wrong secrets a minute.
//!
//! Generated secrets have 256 random bits and cannot be guessed. A lockout therefore has only two
//! purposes: to protect the store from load, and to protect short secrets that people chose.
//!
//! Valid clients at a locked-out address must keep working. Their secrets are usually in the cache,
//! and need no store read. If a secret is not cached, the request waits in a bounded queue for a
//! permit to read the store. A request that gets no permit is not treated as a wrong secret. The
//! client is asked to retry in a second.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_actors::runtime::rate_limits::RateLimitBuckets;
use muster_platform::cache::Cache;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::limits::Limits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::addresses::{Networks, limit_key};

/// Counts wrong secrets per IP address, and tracks the resulting lockouts.
pub(super) struct LockoutTracker {
    exempt: Networks,
    failures: RateLimitBuckets<IpAddr>,
    lockouts: Cache<IpAddr, Lockout>,
    lockout_ms: u64,
}

/// An address that is locked out.
#[derive(Clone)]
pub(super) struct Lockout {
    until_ms: u64,
    lookup_permits: Arc<Semaphore>,
    queue_permits: Arc<Semaphore>,
}

/// Bound on tracked lockouts.
const LOCKOUTS_MAX: usize = 65_536;
/// Concurrent store lookups per locked-out address.
const CONCURRENT_LOOKUPS_MAX: usize = 4;
/// The maximum number of waiting secret lookups per locked-out address. This is enough for many
/// agents that reconnect at once. But it is only a quarter of the requests that the node can handle
/// at once, so one address cannot crowd out all other requests.
const QUEUED_LOOKUPS_MAX: usize = 1_024;
/// Timeout of a queued lookup: long enough for a slow store, and shorter than clients' own
/// timeouts.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry delay for a client that got no lookup permit. It is short because the client's secret
/// may be valid.
const PERMIT_RETRY_MS: u64 = 1_000;

impl LockoutTracker {
    pub fn new(limits: &Limits, exempt: Networks) -> Self {
        Self {
            exempt,
            failures: RateLimitBuckets::new(limits.auth_failures_per_ip),
            lockouts: Cache::new(LOCKOUTS_MAX),
            lockout_ms: limits.auth_lockout_ms,
        }
    }

    pub fn active_lockout(&self, client_ip: IpAddr, now_ms: u64) -> Option<Lockout> {
        self.lockouts
            .get(&limit_key(client_ip))
            .filter(|lockout| lockout.until_ms > now_ms)
    }

    /// Counts an unknown secret against the address.
    pub fn record_failure(&self, client_ip: IpAddr, now_ms: u64) {
        if self.exempt.contains(client_ip)
            || self.failures.take(limit_key(client_ip), now_ms).is_ok()
        {
            return;
        }
        self.lockouts.upsert(limit_key(client_ip), |lockout| {
            lockout.until_ms = now_ms + self.lockout_ms
        });
    }
}

impl Default for Lockout {
    fn default() -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            until_ms: 0,
            lookup_permits: permits(CONCURRENT_LOOKUPS_MAX),
            queue_permits: permits(QUEUED_LOOKUPS_MAX),
        }
    }
}

impl Lockout {
    /// The error for a wrong secret during the lockout.
    pub fn refusal(&self, now_ms: u64) -> Refusal {
        let message = "too many wrong credentials came from this IP address (the limit is \
            `limits.auth_failures_per_ip`). Check your key or token. Valid credentials are still accepted";
        let wait_ms = self.until_ms.saturating_sub(now_ms).max(1);
        Refusal {
            message: Some(message.into()),
            ..Refusal::rate_limited(wait_ms)
        }
    }

    /// Waits for a permit to look a secret up in the store. Fails if the queue is full or the wait
    /// times out. Neither error reveals whether the secret is valid.
    pub async fn acquire_lookup_permit(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        let _queue_permit = self.queue_permits.try_acquire().map_err(|_| no_permit())?;
        let permit =
            tokio::time::timeout(PERMIT_TIMEOUT, self.lookup_permits.clone().acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(no_permit)
    }
}

fn no_permit() -> Refusal {
    let message = "too many requests from this IP address are waiting for their credentials to be checked. Try again";
    Refusal {
        message: Some(message.into()),
        ..Refusal::rate_limited(PERMIT_RETRY_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_guess_are_locked_out_for_a_while() {
        let guesses = LockoutTracker::new(
            &Limits::default(),
            Networks::parse(&["127.0.0.0/8".into()]).unwrap(),
        );
        let (guesser, other, local): (IpAddr, IpAddr, IpAddr) = (
            "203.0.113.1".parse().unwrap(),
            "203.0.113.2".parse().unwrap(),
            "127.0.0.1".parse().unwrap(),
        );

        for _ in 0..11 {
            assert!(guesses.active_lockout(guesser, 0).is_none());
            guesses.record_failure(guesser, 0);
            guesses.record_failure(local, 0);
        }

        let lockout = guesses.active_lockout(guesser, 1_000).unwrap();
        assert_eq!(lockout.refusal(1_000).retry_after_ms, Some(299_000));
        assert!(guesses.active_lockout(other, 1_000).is_none());
        assert!(guesses.active_lockout(local, 1_000).is_none());
        assert!(guesses.active_lockout(guesser, 300_000).is_none());
    }

    fn locked() -> Lockout {
        let guesses = LockoutTracker::new(&Limits::default(), Networks::default());
        let guesser = "203.0.113.1".parse().unwrap();
        (0..11).for_each(|_| guesses.record_failure(guesser, 0));
        guesses.active_lockout(guesser, 1).unwrap()
    }

    async fn take_all(lockout: &Lockout) -> Vec<OwnedSemaphorePermit> {
        let mut held = Vec::new();
        for _ in 0..CONCURRENT_LOOKUPS_MAX {
            held.push(lockout.acquire_lookup_permit().await.unwrap());
        }
        held
    }

    #[tokio::test(start_paused = true)]
    async fn a_locked_address_has_a_few_look_ups_at_once_and_the_rest_wait_for_them() {
        let lockout = locked();
        let held = take_all(&lockout).await;
        let slow_store = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            drop(held);
        };
        let (permit, ()) = tokio::join!(lockout.acquire_lookup_permit(), slow_store);
        assert!(permit.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_without_a_permit_is_told_to_retry_soon() {
        let lockout = locked();
        let _held = take_all(&lockout).await;
        let waiting = (0..QUEUED_LOOKUPS_MAX).map(|_| {
            let lockout = lockout.clone();
            tokio::spawn(async move { lockout.acquire_lookup_permit().await.map(drop) })
        });
        let waiting: Vec<_> = waiting.collect();

        while lockout.queue_permits.available_permits() > 0 {
            tokio::task::yield_now().await;
        }

        let began = tokio::time::Instant::now();
        let refused = lockout.acquire_lookup_permit().await.unwrap_err();
        assert_eq!(
            (refused.retry_after_ms, began.elapsed()),
            (Some(1_000), Duration::ZERO),
            "the queue is full"
        );

        for permit in waiting {
            assert_eq!(
                permit.await.unwrap().unwrap_err().retry_after_ms,
                Some(1_000),
                "it took too long"
            );
        }
    }
}
