//! Quotas of stored bytes.
//!
//! No write keeps a counter, which would be a hot row. A node estimates in memory what it adds, and
//! stores the sums once a second. From time to time an owner's rows are counted, which corrects the
//! estimate and notices what was deleted. They are also counted before a refusal, so whoever has
//! made room can go on at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::limit;
use muster_protocol::limits::{Estimate, Limit, Limits};
use parking_lot::Mutex;

use crate::ports::environment::Environment;
use crate::ports::store::storage::{Count, QuotaOwner, UsageTotals};
use crate::ports::store::{Store, StoreResult};
use crate::runtime;
use crate::runtime::cache::Cache;
use crate::runtime::failure_log::FailureLog;
use crate::runtime::pacing::Pacer;

const OWNERS_MAX: usize = 65_536;
/// Running work may pass a quota by as much again, or by this if that is more.
const EXCESS_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// How long a node relies on the sum that it has read.
const FRESH_MS: u64 = 1_000;
/// How long a request waits for a read or a count, before the estimate decides.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The pause before an owner's next periodic count, as a multiple of the last count's duration.
const PAUSE_PER_COUNT: u64 = 100;
/// The shortest time between usual counts of an owner whose data changes, and of one whose data
/// does not.
const CHANGED_EVERY_MS: u64 = 5_000;
const UNCHANGED_EVERY_MS: u64 = 3_600_000;
/// After this long, a count is taken to have died with its node.
const COUNT_TIMEOUT_MS: i64 = 600_000;

#[derive(Default)]
struct CachedUsage {
    /// The store's sum, and what this node has flushed since reading it.
    bytes: Estimate,
    /// Whether this node's last count reached the quota, and nothing was deleted since.
    is_counted_full: bool,
    /// The bytes that this node has flushed since its last count. Their rows may not be committed
    /// yet.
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
    store: Arc<dyn Store>,
    environment: Environment,
    limits: Arc<Limits>,
    /// Bytes that each owner has added and that are not in the store yet.
    added: Mutex<BTreeMap<QuotaOwner, u64>>,
    flushing: tokio::sync::Mutex<()>,
    usage: Cache<QuotaOwner, CachedUsage>,
}

impl Quotas {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        environment: Environment,
        limits: Arc<Limits>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            environment,
            limits,
            added: Mutex::default(),
            flushing: tokio::sync::Mutex::default(),
            usage: Cache::new(OWNERS_MAX),
        })
    }

    #[must_use]
    pub fn of(&self, owner: QuotaOwner) -> Option<Limit<u64>> {
        let limit = match owner {
            Some(_) => limit!(self.limits, stored_bytes_per_owner_max),
            None => limit!(self.limits, stored_bytes_ownerless_max),
        };
        Some(limit).filter(|limit| limit.value > 0)
    }

    /// Notes bytes that are stored whatever the quota.
    pub fn add(&self, owner: QuotaOwner, bytes: usize) {
        *self.added.lock().entry(owner).or_default() += bytes as u64;
    }

    /// Has an owner counted again, because rows were deleted or have changed hands.
    pub fn changed(&self, owner: QuotaOwner) {
        self.add(owner, 0);
        self.usage.with(&owner, |usage| {
            (usage.bytes.paused_until_ms, usage.is_counted_full) = (0, false)
        });
    }

    /// Like [`Self::changed`], for the owners of these agents. If they cannot be read, a periodic
    /// count makes up for it.
    pub(crate) async fn changed_for_agents(&self, agents: BTreeSet<AgentId>) {
        let found = self
            .store
            .candidates(Vec::from_iter(agents), self.environment.now())
            .await;
        found
            .into_iter()
            .flatten()
            .for_each(|(_, candidate)| self.changed(candidate.agent.owner));
    }

    /// Notes the bytes of new work, or refuses it if the owner is at the quota.
    pub async fn admit(self: &Arc<Self>, owner: QuotaOwner, bytes: usize) -> Result<(), Refusal> {
        if self.needs_refresh(owner) {
            let _slow = tokio::time::timeout(WAIT_MAX, async {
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

    /// Like [`Self::admit`], for a caller that cannot wait for a count, and is therefore admitted
    /// until one has ended.
    pub fn admit_at_once(self: &Arc<Self>, owner: QuotaOwner, bytes: usize) -> Result<(), Refusal> {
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

    /// For what running work adds in order to finish. That may pass the quota, but not without end.
    pub async fn admit_running(
        self: &Arc<Self>,
        owner: QuotaOwner,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let Err(refusal) = self.admit(owner, bytes).await else {
            return Ok(());
        };
        let quota = self.of(owner).map_or(0, |limit| limit.value);
        if self.estimate(owner).total().saturating_sub(quota) >= quota.max(EXCESS_BYTES_MIN) {
            return Err(refusal);
        }
        self.add(owner, bytes);
        Ok(())
    }

    fn admit_by_estimate(&self, owner: QuotaOwner, bytes: usize) -> Result<(), Refusal> {
        if let Some(limit) = self.reached(owner) {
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
            return Err(Refusal::saying(ErrorCode::QuotaExceeded, message).at(&limit));
        }

        self.add(owner, bytes);
        Ok(())
    }

    /// The owner's quota, if the estimate has reached it.
    fn reached(&self, owner: QuotaOwner) -> Option<Limit<u64>> {
        self.of(owner)
            .filter(|limit| self.estimate(owner).total() >= limit.value)
    }

    fn estimate(&self, owner: QuotaOwner) -> Estimate {
        let mut bytes = self
            .usage
            .with(&owner, |usage| usage.bytes)
            .unwrap_or_default();
        bytes.add(self.added.lock().get(&owner).copied().unwrap_or(0));
        bytes
    }

    fn needs_refresh(&self, owner: QuotaOwner) -> bool {
        self.of(owner).is_some_and(|limit| {
            let bytes = self.estimate(owner);
            bytes.needs_count(
                bytes.total() >= limit.value,
                self.environment.monotonic_ms(),
            )
        })
    }

    /// In a task of its own, since a count may outlast the request that began it.
    fn spawn_refresh(
        self: &Arc<Self>,
        owner: QuotaOwner,
        guard: tokio::sync::OwnedMutexGuard<()>,
    ) -> tokio::task::JoinHandle<()> {
        let quotas = self.clone();
        runtime::spawn(async move {
            static FAILURES: FailureLog = FailureLog::new("stored bytes");
            FAILURES.note(quotas.refresh(owner).await);
            drop(guard);
        })
    }

    async fn refresh(&self, owner: QuotaOwner) -> StoreResult<()> {
        if self
            .estimate(owner)
            .is_expired(self.environment.monotonic_ms())
        {
            self.read(owner).await?;
        }

        let began_ms = self.environment.monotonic_ms();
        if self.reached(owner).is_none() || self.estimate(owner).is_paused(began_ms) {
            return Ok(());
        }

        let mut counted = self.count(owner, CountReason::BeforeRefusal).await;
        // The store discards this count if a periodic one ended first, and that one may include
        // deleted data.
        let has_capacity = self.usage.with(&owner, |usage| usage.is_counted_full) == Some(false);
        if counted.is_ok() && has_capacity && self.reached(owner).is_some() {
            counted = self.count(owner, CountReason::BeforeRefusal).await;
        }

        let ended_ms = self.environment.monotonic_ms();
        self.usage.with(&owner, |usage| {
            usage.bytes.pause_after_count(ended_ms - began_ms, ended_ms)
        });
        counted
    }

    async fn read(&self, owner: QuotaOwner) -> StoreResult<()> {
        // First, so that other requests do not wait for it.
        self.usage.with(&owner, |usage| {
            usage.bytes.expires_at_ms = self.environment.monotonic_ms() + FRESH_MS
        });
        // Wait for a running flush, or the bytes on their way to the store would be in neither sum.
        let _flushed = self.flushing.lock().await;
        let bytes = self.store.stored_bytes(owner).await?;
        self.usage
            .with(&owner, |usage| usage.bytes.set_count(bytes));
        Ok(())
    }

    /// Stores this node's estimates. If that fails, the next count makes up for them.
    pub async fn flush(&self) -> StoreResult<()> {
        let _alone = self.flushing.lock().await;
        let added = std::mem::take(&mut *self.added.lock());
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
        let before = self
            .store
            .begin_count(owner, self.environment.now().plus_ms(COUNT_TIMEOUT_MS))
            .await?;
        let began_ms = self.environment.monotonic_ms();
        let recent = self
            .usage
            .with(&owner, |usage| std::mem::take(&mut usage.recent_bytes))
            .unwrap_or(0);

        let counted = self.store.count_bytes(owner).await?;
        // A write is estimated before it commits, so the count may have missed it. Recent estimates
        // therefore last until the next count. A refusal must not rely on them, because the owner
        // may just have deleted that data.
        let bytes = match reason {
            CountReason::Periodic => before.bytes.clamp(counted, counted + recent),
            CountReason::BeforeRefusal => counted,
        };
        if recent > 0 && counted < before.bytes {
            // This schedules the next count, even if the owner writes nothing more.
            self.add(owner, 0);
        }

        let pause_ms = (self.environment.monotonic_ms() - began_ms) * PAUSE_PER_COUNT;
        let at = self.environment.now();
        let [earliest_at, due_at] = [CHANGED_EVERY_MS, UNCHANGED_EVERY_MS]
            .map(|least_ms| at.plus_ms(least_ms.max(pause_ms).cast_signed()));
        self.store
            .save_count(
                owner,
                Count {
                    before,
                    bytes,
                    at,
                    earliest_at,
                    due_at,
                },
            )
            .await?;

        let is_full = self.of(owner).is_some_and(|limit| counted >= limit.value);
        self.usage
            .with(&owner, |usage| usage.is_counted_full = is_full);
        self.read(owner).await
    }

    pub async fn count_due(&self) -> StoreResult<()> {
        let mut pacer = Pacer::new(&self.environment);
        let now = self.environment.now();
        while let Some(owner) = self.store.owner_to_count(now).await? {
            pacer.run(self.count(owner, CountReason::Periodic)).await?;
        }
        Ok(())
    }

    pub async fn totals(&self) -> StoreResult<UsageTotals> {
        self.store
            .usage_totals(self.limits.stored_bytes_per_owner_max)
            .await
    }
}
