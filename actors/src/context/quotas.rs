//! Limits the number of bytes that each owner stores. An owner is a user. All agents without a user
//! share one quota.
//!
//! If every write updated a counter in the store, the counter's row would be heavily contended.
//! Instead, each node adds up the estimated size of its writes in memory, and flushes the sums to
//! the store once a second. From time to time, a node counts the bytes in an owner's rows. This
//! *count* corrects the estimate and accounts for deleted data. A count also runs before a request
//! is rejected, so an owner who has just deleted data can continue at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_platform::cache::Cache;
use muster_platform::environment::Environment;
use muster_platform::failure_log::FailureLog;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::limit;
use muster_protocol::limits::{EstimatedTotal, Limit, Limits};
use muster_store::types::{QuotaOwner, StorageRecount, StorageTotals};
use muster_store::{Store, StoreResult};
use parking_lot::Mutex;

use crate::runtime::pacing::Pacer;

const CACHED_OWNERS_MAX: usize = 65_536;
/// Running tasks may store data beyond the quota, so that they can finish. The allowed excess is
/// the size of the quota or this many bytes, whichever is larger.
const EXCESS_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// How long a node caches the total that it has read from the store.
const CACHE_TTL_MS: u64 = 1_000;
/// How long a request waits for a cached total to be refreshed. After that, the request uses the
/// estimate.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The pause between two periodic recounts of an owner's rows, as a multiple of the last recount's
/// duration.
const PAUSE_PER_COUNT: u64 = 100;
/// The minimum time between periodic counts of an owner whose data changes.
const CHANGED_COUNT_INTERVAL_MS: u64 = 5_000;
/// The minimum time between periodic counts of an owner whose data does not change.
const UNCHANGED_COUNT_INTERVAL_MS: u64 = 3_600_000;
/// If a node has not finished counting an owner's rows after this long, the node is assumed to have
/// died.
const COUNT_TIMEOUT_MS: i64 = 600_000;

#[derive(Default)]
struct CachedUsage {
    /// The total in the store, plus the bytes that this node has flushed since it read that total.
    bytes: EstimatedTotal,
    /// Set once the store's total has been read. Until then, `bytes` says nothing.
    loaded: Arc<tokio::sync::OnceCell<()>>,
    /// `true` if this node's last count of the owner's rows found the quota full. Deleting data
    /// resets the flag.
    is_counted_full: bool,
    /// The bytes that this node has added to the store's total since it last counted the owner's
    /// rows. A write's size is added to the total before the write itself is stored, so a count may
    /// miss some of these bytes.
    recent_bytes: u64,
    /// Held while the owner's usage is read or counted for a request.
    refreshing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Copy)]
enum CountReason {
    Periodic,
    BeforeRefusal,
}

pub struct Quotas {
    store: Arc<Store>,
    environment: Environment,
    limits: Arc<Limits>,
    /// Bytes that each owner has added and that are not in the store yet.
    unflushed_bytes: Mutex<BTreeMap<QuotaOwner, u64>>,
    flushing: tokio::sync::Mutex<()>,
    usage: Cache<QuotaOwner, CachedUsage>,
}

impl Quotas {
    pub(crate) fn new(
        store: Arc<Store>,
        environment: Environment,
        limits: Arc<Limits>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            environment,
            limits,
            unflushed_bytes: Mutex::default(),
            flushing: tokio::sync::Mutex::default(),
            usage: Cache::new(CACHED_OWNERS_MAX),
        })
    }

    /// Returns the owner's quota, or `None` if storage is unlimited.
    #[must_use]
    pub fn limit_for(&self, owner: QuotaOwner) -> Option<Limit<u64>> {
        let limit = match owner {
            Some(_) => limit!(self.limits, stored_bytes_per_owner_max),
            None => limit!(self.limits, stored_bytes_ownerless_max),
        };
        Some(limit).filter(|limit| limit.value > 0)
    }

    /// Returns the estimated room in the owner's quota, or `None` if storage is unlimited. Call
    /// [`Self::admit`] first, which refreshes the estimate.
    pub(crate) fn free_bytes(&self, owner: QuotaOwner) -> Option<u64> {
        let limit = self.limit_for(owner)?;
        Some(limit.value.saturating_sub(self.estimate(owner).total()))
    }

    /// Records stored bytes without checking the quota.
    pub fn add(&self, owner: QuotaOwner, bytes: usize) {
        *self.unflushed_bytes.lock().entry(owner).or_default() += bytes as u64;
    }

    /// Schedules a new count for an owner, because rows were deleted or moved to another owner.
    pub fn schedule_recount(&self, owner: QuotaOwner) {
        self.add(owner, 0);
        self.usage.with(&owner, |usage| {
            usage.bytes.paused_until_ms = 0;
            usage.is_counted_full = false;
        });
    }

    /// Schedules a new count for the owners of these agents. If the agents cannot be read, the next
    /// periodic count corrects the totals.
    pub(crate) async fn schedule_recount_for_agents(&self, agent_ids: BTreeSet<AgentId>) {
        let candidates = self
            .store
            .candidates(Vec::from_iter(agent_ids), self.environment.now())
            .await;

        for (_, candidate) in candidates.into_iter().flatten() {
            self.schedule_recount(candidate.agent.owner);
        }
    }

    /// Records the bytes of new work, or rejects the work if the owner has reached the quota.
    pub async fn admit(self: &Arc<Self>, owner: QuotaOwner, bytes: usize) -> Result<(), Refusal> {
        if self.limit_for(owner).is_some() {
            self.load_total(owner).await?;
        }

        if self.needs_refresh(owner) {
            // If the refresh is slow, the request continues with the current estimate.
            let _ = tokio::time::timeout(WAIT_MAX, async {
                let guard = self
                    .usage
                    .upsert(owner, |usage| usage.refreshing.clone())
                    .lock_owned()
                    .await;
                self.spawn_refresh(owner, guard).await
            })
            .await;
        }

        self.admit_by_estimate(owner, bytes)
    }

    /// Like [`Self::admit`], for a caller that cannot wait for the owner's rows to be counted. The
    /// estimate alone never causes a rejection. Work is rejected only after a count has confirmed
    /// that the quota is reached.
    pub fn admit_without_waiting(
        self: &Arc<Self>,
        owner: QuotaOwner,
        bytes: usize,
    ) -> Result<(), Refusal> {
        if self.needs_refresh(owner)
            && let Ok(guard) = self
                .usage
                .upsert(owner, |usage| usage.refreshing.clone())
                .try_lock_owned()
        {
            self.spawn_refresh(owner, guard);
        }

        if self.usage.with(&owner, |usage| usage.is_counted_full) != Some(true) {
            self.add(owner, bytes);
            return Ok(());
        }
        self.admit_by_estimate(owner, bytes)
    }

    /// Like [`Self::admit`], for data that a running task must store in order to finish. Such data
    /// may exceed the quota by a limited amount.
    pub async fn admit_for_running_task(
        self: &Arc<Self>,
        owner: QuotaOwner,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let Err(refusal) = self.admit(owner, bytes).await else {
            return Ok(());
        };

        let quota = self.limit_for(owner).map_or(0, |limit| limit.value);
        let excess_bytes = self.estimate(owner).total().saturating_sub(quota);
        if excess_bytes >= quota.max(EXCESS_BYTES_MIN) {
            return Err(refusal);
        }

        self.add(owner, bytes);
        Ok(())
    }

    fn admit_by_estimate(&self, owner: QuotaOwner, bytes: usize) -> Result<(), Refusal> {
        if let Some(limit) = self.limit_if_reached(owner) {
            let message = match owner {
                Some(_) => {
                    "this user's stored data has reached its quota. Delete data such as finished tasks, \
                     or ask the operator to raise the quota"
                }
                None => {
                    "agents without an owner share a storage quota, which is full. Delete finished \
                     tasks, or assign the agent to a user"
                }
            };
            return Err(Refusal::with_message(ErrorCode::QuotaExceeded, message).with_limit(&limit));
        }

        self.add(owner, bytes);
        Ok(())
    }

    /// Returns the owner's quota if the estimated usage has reached it.
    fn limit_if_reached(&self, owner: QuotaOwner) -> Option<Limit<u64>> {
        self.limit_for(owner)
            .filter(|limit| self.estimate(owner).total() >= limit.value)
    }

    fn estimate(&self, owner: QuotaOwner) -> EstimatedTotal {
        let mut bytes = self
            .usage
            .with(&owner, |usage| usage.bytes)
            .unwrap_or_default();
        bytes.add(
            self.unflushed_bytes
                .lock()
                .get(&owner)
                .copied()
                .unwrap_or(0),
        );
        bytes
    }

    fn needs_refresh(&self, owner: QuotaOwner) -> bool {
        self.limit_for(owner).is_some_and(|limit| {
            let bytes = self.estimate(owner);
            bytes.needs_count(
                bytes.total() >= limit.value,
                self.environment.monotonic_ms(),
            )
        })
    }

    /// Refreshes the usage in a separate tokio task, because a count can outlast the request that
    /// started it.
    fn spawn_refresh(
        self: &Arc<Self>,
        owner: QuotaOwner,
        guard: tokio::sync::OwnedMutexGuard<()>,
    ) -> tokio::task::JoinHandle<()> {
        let quotas = self.clone();
        muster_platform::spawn(async move {
            static FAILURES: FailureLog = FailureLog::new("stored bytes");
            FAILURES.record(quotas.refresh(owner).await);
            drop(guard);
        })
    }

    /// Reloads the owner's total if the cached value is stale, and counts the owner's rows if the
    /// quota appears to be reached.
    async fn refresh(&self, owner: QuotaOwner) -> StoreResult<()> {
        if self
            .estimate(owner)
            .is_expired(self.environment.monotonic_ms())
        {
            self.reload_total(owner).await?;
        }

        let began_ms = self.environment.monotonic_ms();
        if self.limit_if_reached(owner).is_none() || self.estimate(owner).is_paused(began_ms) {
            return Ok(());
        }

        let mut count_result = self.count(owner, CountReason::BeforeRefusal).await;
        // A periodic count may have finished while this count was running. The store then keeps the
        // periodic result, which may still include deleted data. So if this count found free space
        // but the total still says that the quota is full, count again.
        let has_capacity = self.usage.with(&owner, |usage| usage.is_counted_full) == Some(false);
        if count_result.is_ok() && has_capacity && self.limit_if_reached(owner).is_some() {
            count_result = self.count(owner, CountReason::BeforeRefusal).await;
        }

        let ended_ms = self.environment.monotonic_ms();
        self.usage.with(&owner, |usage| {
            usage.bytes.pause_after_count(ended_ms - began_ms, ended_ms)
        });
        count_result
    }

    /// Reads the owner's total unless it is cached. This has no time limit, because there is no
    /// estimate to fall back on.
    async fn load_total(&self, owner: QuotaOwner) -> StoreResult<()> {
        let loaded = self.usage.upsert(owner, |usage| usage.loaded.clone());
        loaded.get_or_try_init(|| self.reload_total(owner)).await?;
        Ok(())
    }

    async fn reload_total(&self, owner: QuotaOwner) -> StoreResult<()> {
        // Extend the cached value's lifetime first, so that other requests do not wait for this
        // read.
        self.usage.with(&owner, |usage| {
            usage.bytes.expires_at_ms = self.environment.monotonic_ms() + CACHE_TTL_MS
        });

        // Wait for a running flush. Otherwise, the bytes being flushed would be missing from both
        // the store's total and the in-memory total.
        let _flush_guard = self.flushing.lock().await;
        let bytes = self.store.stored_bytes(owner).await?;
        self.usage
            .with(&owner, |usage| usage.bytes.set_count(bytes));
        Ok(())
    }

    /// Adds this node's in-memory sums to the totals in the store. If that fails, the next count
    /// corrects the totals.
    pub async fn flush(&self) -> StoreResult<()> {
        let _flush_guard = self.flushing.lock().await;
        let added = std::mem::take(&mut *self.unflushed_bytes.lock());
        for (owner, bytes) in &added {
            self.usage.with(owner, |usage| {
                usage.bytes.add(*bytes);
                usage.recent_bytes += bytes;
            });
        }

        if added.is_empty() {
            Ok(())
        } else {
            self.store.add_usage(added).await
        }
    }

    async fn count(&self, owner: QuotaOwner, reason: CountReason) -> StoreResult<()> {
        self.flush().await?;
        let usage_before = self
            .store
            .begin_count(owner, self.environment.now().plus_ms(COUNT_TIMEOUT_MS))
            .await?;
        let began_ms = self.environment.monotonic_ms();
        let recent_bytes = self
            .usage
            .with(&owner, |usage| std::mem::take(&mut usage.recent_bytes))
            .unwrap_or(0);

        let counted_bytes = self.store.count_bytes(owner).await?;
        // The count may have missed up to `recent_bytes` of writes that are not stored yet. The
        // true total is therefore between `counted_bytes` and `counted_bytes + recent_bytes`. A
        // periodic count clamps the old estimate to that range.
        //
        // A count that decides whether to reject a request uses only `counted_bytes`, because the
        // owner may just have deleted the recently written data.
        let bytes = match reason {
            CountReason::Periodic => usage_before
                .bytes
                .clamp(counted_bytes, counted_bytes + recent_bytes),
            CountReason::BeforeRefusal => counted_bytes,
        };
        if recent_bytes > 0 && counted_bytes < usage_before.bytes {
            // Adding zero bytes marks the owner's data as changed. That schedules another count,
            // even if the owner writes nothing more.
            self.add(owner, 0);
        }

        let pause_ms = (self.environment.monotonic_ms() - began_ms) * PAUSE_PER_COUNT;
        let at = self.environment.now();
        let [earliest_at, due_at] = [CHANGED_COUNT_INTERVAL_MS, UNCHANGED_COUNT_INTERVAL_MS]
            .map(|min_ms| at.plus_ms(min_ms.max(pause_ms).cast_signed()));
        self.store
            .save_count(
                owner,
                StorageRecount {
                    before: usage_before,
                    bytes,
                    at,
                    earliest_at,
                    due_at,
                },
            )
            .await?;

        let is_full = self
            .limit_for(owner)
            .is_some_and(|limit| counted_bytes >= limit.value);
        self.usage
            .with(&owner, |usage| usage.is_counted_full = is_full);
        self.reload_total(owner).await
    }

    /// Counts the rows of every owner whose periodic count is due.
    pub async fn run_due_counts(&self) -> StoreResult<()> {
        let mut pacer = Pacer::new(&self.environment);
        let now = self.environment.now();
        while let Some(owner) = self.store.owner_to_count(now).await? {
            pacer.run(self.count(owner, CountReason::Periodic)).await?;
        }
        Ok(())
    }

    pub async fn totals(&self) -> StoreResult<StorageTotals> {
        self.store
            .usage_totals(self.limits.stored_bytes_per_owner_max)
            .await
    }
}
