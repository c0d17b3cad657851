//! Limits the storage of the tasks that another owner can cause without paying: those that handle its
//! messages, offers and votes, and a seller's children for an order that has no money in escrow.
//!
//! Such a task belongs to an owner who has not asked for it. So neither it nor its children count
//! against that owner's storage quota. Instead, each owner has a second *pool* of the same size for
//! these tasks. A stranger is rejected once its tasks take up as much as is still free in the pool.
//! One stranger can therefore fill half of the pool, the next one a quarter, and so on, and there
//! is always room for a newcomer.
//!
//! As in [`super::quotas`], a node adds up what it admits, and corrects that estimate by counting
//! the rows in the store. A count also finds what the handlers have stored, and what was deleted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_platform::cache::Cache;
use muster_platform::environment::Environment;
use muster_platform::failure_log::FailureLog;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::EstimatedTotal;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::trigger::Stranger;
use muster_store::Store;
use muster_store::types::QuotaOwner;

use super::quotas::Quotas;

const CACHED_OWNERS_MAX: usize = 65_536;
/// Every stranger may use the pool's size divided by this number, even if the pool is full. Tasks
/// that were already admitted can overfill the pool, and must not lock out everybody else.
const GUARANTEED_SHARES_PER_POOL: u64 = 100;
/// The minimum pause between two counts of one pool.
const PAUSE_MS_MIN: u64 = 1_000;
/// The pause after a count, as a multiple of the count's duration.
const PAUSE_PER_COUNT: u64 = 20;
/// How long a request waits for a count before it is rejected on the basis of the estimate.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The estimated use of one owner's pool.
#[derive(Default)]
struct PoolEstimate {
    bytes_by_stranger: HashMap<Stranger, EstimatedTotal>,
    /// The sum over all strangers. The next count is due when this estimate expires.
    bytes: EstimatedTotal,
    is_counting: bool,
}

impl PoolEstimate {
    /// Returns how much a stranger may have stored and still send something new.
    fn share_bytes(&self, pool_bytes: u64) -> u64 {
        let free_bytes = pool_bytes.saturating_sub(self.bytes.total());
        free_bytes.max(pool_bytes.div_ceil(GUARANTEED_SHARES_PER_POOL))
    }

    /// Adds a stranger's bytes. Returns `false` and adds nothing if it has used `share_bytes`.
    fn try_add(&mut self, stranger: Stranger, bytes: u64, share_bytes: u64) -> bool {
        let used_bytes = self.bytes_by_stranger.entry(stranger).or_default();
        if used_bytes.total() >= share_bytes {
            return false;
        }

        used_bytes.add(bytes);
        self.bytes.add(bytes);
        true
    }

    /// Returns whether the caller must count the pool, and then call [`Self::finish_count`].
    fn begin_count_if_due(&mut self, now_ms: u64) -> bool {
        if self.is_counting || !self.bytes.is_expired(now_ms) {
            return false;
        }

        self.is_counting = true;
        self.bytes.begin_count();
        for bytes in self.bytes_by_stranger.values_mut() {
            bytes.begin_count();
        }
        true
    }

    /// Replaces the estimate with a count. `counted` is `None` if the count has failed.
    fn finish_count(&mut self, counted: Option<&HashMap<Stranger, u64>>, next_count_ms: u64) {
        self.is_counting = false;
        self.bytes.expires_at_ms = next_count_ms;
        let Some(counted) = counted else {
            return;
        };

        self.bytes.finish_count(counted.values().sum());
        for stranger in counted.keys() {
            self.bytes_by_stranger.entry(*stranger).or_default();
        }
        self.bytes_by_stranger.retain(|stranger, bytes| {
            bytes.finish_count(counted.get(stranger).copied().unwrap_or(0));
            bytes.total() > 0
        });
    }
}

pub(crate) struct StrangerStorage {
    store: Arc<Store>,
    environment: Environment,
    quotas: Arc<Quotas>,
    pools: Cache<QuotaOwner, PoolEstimate>,
}

impl StrangerStorage {
    pub(super) fn new(
        store: Arc<Store>,
        environment: Environment,
        quotas: Arc<Quotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            environment,
            quotas,
            pools: Cache::new(CACHED_OWNERS_MAX),
        })
    }

    /// Records a new task for the recipient's handler, or rejects it with `limit_reached` if the
    /// sender has another owner and has used its share.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        sender: QuotaOwner,
        recipient: QuotaOwner,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let Some(stranger) = Stranger::between(sender, recipient) else {
            return Ok(());
        };
        let Some(limit) = self.quotas.limit_for(recipient) else {
            return Ok(());
        };

        let try_add = |pool: &mut PoolEstimate| {
            pool.try_add(stranger, bytes as u64, pool.share_bytes(limit.value))
        };
        if self.reserve(recipient, try_add).await {
            return Ok(());
        }

        let message = "your messages, offers and votes have filled your share of the recipient's \
            storage. Retry after the recipient's tasks for them have been deleted or have expired";
        Err(Refusal::field(ErrorCode::LimitReached, "to_agent_id", message).with_limit(&limit))
    }

    /// Records a child or a retry that a stranger has caused.
    ///
    /// An unpaid order is stored by its buyer, so the seller's own children are the first tasks to
    /// enter the pool, and must fit in the buyer's share. Any other task continues work that the pool
    /// has accepted. So that such work can finish, it may take a stranger's use up to the size of the
    /// whole pool. Without any limit, an owner could avoid its quota by working under a stranger's
    /// message.
    pub(crate) async fn admit_further_task(
        self: &Arc<Self>,
        stranger: Stranger,
        task: &Task,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let Some(limit) = self.quotas.limit_for(task.client_owner) else {
            return Ok(());
        };

        let enters_pool = task.queue.links.has_foreign_parent();
        let try_add = |pool: &mut PoolEstimate| {
            let share_bytes = if enters_pool {
                pool.share_bytes(limit.value)
            } else {
                limit.value
            };
            pool.try_add(stranger, bytes as u64, share_bytes)
        };
        if self.reserve(task.client_owner, try_add).await {
            return Ok(());
        }

        let message = "the tasks for another owner's messages and unpaid orders have filled that \
            owner's share of the storage. Delete some that have finished, or ask the operator to \
            raise the quota";
        Err(Refusal::with_message(ErrorCode::QuotaExceeded, message).with_limit(&limit))
    }

    /// Returns whether `try_add` succeeds on the owner's estimate, either now or after a new count.
    async fn reserve(
        self: &Arc<Self>,
        owner: QuotaOwner,
        try_add: impl Fn(&mut PoolEstimate) -> bool + Send + Sync,
    ) -> bool {
        let running_count = self.spawn_count_if_due(owner);
        if self.pools.upsert(owner, &try_add) {
            return true;
        }

        // The owner may have deleted tasks since the last count.
        let Some(count) = running_count else {
            return false;
        };
        tokio::time::timeout(WAIT_MAX, count).await.is_ok() && self.pools.upsert(owner, &try_add)
    }

    fn spawn_count_if_due(
        self: &Arc<Self>,
        owner: QuotaOwner,
    ) -> Option<tokio::task::JoinHandle<()>> {
        let began_ms = self.environment.monotonic_ms();
        if !self
            .pools
            .upsert(owner, |pool| pool.begin_count_if_due(began_ms))
        {
            return None;
        }

        let storage = self.clone();
        Some(muster_platform::spawn(async move {
            static FAILURES: FailureLog = FailureLog::new("strangers' stored bytes");
            let counted = storage.store.count_stranger_bytes(owner).await;

            let ended_ms = storage.environment.monotonic_ms();
            let pause_ms = ((ended_ms - began_ms) * PAUSE_PER_COUNT).max(PAUSE_MS_MIN);
            storage.pools.with(&owner, |pool| {
                pool.finish_count(counted.as_ref().ok(), ended_ms + pause_ms);
            });
            FAILURES.record(counted.map(drop));
        }))
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::ids::UserId;

    use super::*;

    const POOL_BYTES: u64 = 1_600;

    fn stranger(number: u8) -> Stranger {
        Stranger::User(UserId::from_bytes([number; 16]))
    }

    /// Adds one byte at a time until the stranger is rejected, and returns the number of bytes.
    fn fill(pool: &mut PoolEstimate, stranger: Stranger) -> usize {
        (0..POOL_BYTES)
            .take_while(|_| pool.try_add(stranger, 1, pool.share_bytes(POOL_BYTES)))
            .count()
    }

    #[test]
    fn each_stranger_gets_half_of_what_is_left_but_at_least_a_hundredth() {
        let mut pool = PoolEstimate::default();
        let shares = [1, 2, 3].map(|number| fill(&mut pool, stranger(number)));
        assert_eq!(shares, [800, 400, 200]);

        assert!(pool.try_add(stranger(4), 10 * POOL_BYTES, POOL_BYTES));
        assert_eq!(fill(&mut pool, stranger(5)), 16);
    }

    #[test]
    fn a_count_frees_deleted_bytes_and_keeps_those_admitted_meanwhile() {
        let mut pool = PoolEstimate::default();
        fill(&mut pool, stranger(1));

        assert!(pool.begin_count_if_due(0));
        assert!(!pool.begin_count_if_due(0), "a count is running");
        assert!(pool.try_add(stranger(2), 100, POOL_BYTES));
        pool.finish_count(Some(&HashMap::from([(stranger(1), 300)])), 1_000);

        assert_eq!(fill(&mut pool, stranger(1)), 450);
        assert!(!pool.begin_count_if_due(999));
        assert!(pool.begin_count_if_due(1_000));
    }
}
