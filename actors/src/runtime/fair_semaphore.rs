//! A semaphore that divides its capacity fairly among holders, such as users, so that no single
//! holder can use all of it.
//!
//! A holder can get more permits only while it has fewer than are still free. For example, if there
//! are 100 permits, a single busy holder stops at about 50. Some capacity therefore always remains
//! for the next holder.
//!
//! Identities that belong to no user are easy to create in bulk, so they have lower limits. Agents
//! without an owner can use half of the capacity between them, and anonymous clients a quarter.
//!
//! Holders can form groups. For example, the end users of an app are *members* of the group of the
//! app's owner. A member's usage counts against the group's quota, and each member may use only a
//! part of that quota.

use std::collections::HashMap;
use std::hash::Hash;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_protocol::base::ids::{AgentId, AppId};
use muster_protocol::limits::Tenant;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The key by which a semaphore tracks usage, such as a user, an agent or an IP address.
pub trait PermitHolder: Copy + Eq + Hash + Send + Sync + 'static {
    /// Returns how much the holder is trusted, where rank 0 is the most trusted. All holders of
    /// rank `n` together may use `capacity / 2^n`.
    fn rank(&self) -> usize {
        0
    }

    /// Returns the group that this holder is a member of, if any.
    fn group(&self) -> Option<Self> {
        None
    }

    /// Returns the holder's group, if any, followed by the holder itself.
    fn with_group(self) -> impl Iterator<Item = Self> {
        self.group().into_iter().chain([self])
    }
}

/// A single member may use at most `1 / MEMBER_QUOTA_DIVISOR` of its group's quota.
const MEMBER_QUOTA_DIVISOR: usize = 4;

impl PermitHolder for AgentId {}
impl PermitHolder for AppId {}
impl PermitHolder for std::net::IpAddr {}

impl PermitHolder for Tenant {
    fn rank(&self) -> usize {
        match self {
            Self::User(_) | Self::EndUser(..) => 0,
            Self::Ownerless(_) | Self::Agent(_) => 1,
            Self::Anonymous(_) => 2,
        }
    }

    fn group(&self) -> Option<Self> {
        if let Self::EndUser(owner, _) = self {
            Some(Self::User(*owner))
        } else {
            None
        }
    }
}

pub struct FairSemaphore<K: PermitHolder>(Arc<PermitPool<K>>);

struct PermitPool<K> {
    capacity: usize,
    /// If set, each holder may use up to this amount. Otherwise, a holder's limit depends on how
    /// much capacity is free.
    fixed_quota: Option<usize>,
    usage: Mutex<PoolUsage<K>>,
    released: Notify,
}

struct PoolUsage<K> {
    by_holder: HashMap<K, usize>,
    by_rank: [usize; 3],
    /// The wait queue of each holder. Only the first request in a queue checks for free capacity.
    /// This preserves the order of requests and keeps releases cheap.
    wait_queues: HashMap<K, Arc<PermitWaitQueue>>,
}

#[derive(Default)]
struct PermitWaitQueue {
    /// The request at the head of the queue holds this lock. The mutex is fair, so the others wait
    /// in order.
    head_lock: tokio::sync::Mutex<()>,
    /// The number of requests that have received their permit after waiting in this queue.
    served: AtomicU64,
}

/// A reserved part of the capacity, which is released on drop.
pub struct FairPermit<K: PermitHolder> {
    pool: Arc<PermitPool<K>>,
    holder: K,
    amount: usize,
}

impl<K: PermitHolder> PermitPool<K> {
    fn free(&self, usage: &PoolUsage<K>) -> usize {
        self.capacity.saturating_sub(usage.by_rank.iter().sum())
    }

    /// Returns whether `holder` may acquire `amount` more without exceeding the limit for one
    /// member of a group. A holder that is not in a group has no such limit. A member's first
    /// permit always fits.
    fn fits_member_quota(&self, usage: &PoolUsage<K>, holder: K, amount: usize) -> bool {
        let member_quota = self.fixed_quota.unwrap_or(self.capacity / 2) / MEMBER_QUOTA_DIVISOR;
        let used = holder
            .group()
            .and_then(|_| usage.by_holder.get(&holder).copied())
            .unwrap_or(0);
        used == 0 || used + amount <= member_quota
    }

    /// Adds `amount` to the holder's usage if all limits allow it. Returns whether the amount was
    /// added.
    fn try_add_usage(&self, usage: &mut PoolUsage<K>, holder: K, amount: usize) -> bool {
        if !self.fits_member_quota(usage, holder, amount) {
            return false;
        }

        let used_by_holder = usage
            .by_holder
            .get(&holder.group().unwrap_or(holder))
            .copied()
            .unwrap_or(0);
        let used_by_rank = usage.by_rank[holder.rank()];
        let free = self.free(usage);
        let fits = match self.fixed_quota {
            Some(quota) => {
                amount <= free && (used_by_holder == 0 || used_by_holder + amount <= quota)
            }
            None if used_by_rank == 0 => amount <= free,
            None => {
                let rank_capacity = self.capacity >> holder.rank();
                let free_for_rank = rank_capacity.saturating_sub(used_by_rank);
                used_by_holder + amount <= free.min(free_for_rank)
            }
        };

        if fits {
            add_usage(usage, holder, amount);
        }
        fits
    }
}

/// A request's entry in a holder's wait queue. Dropping the last entry removes the queue.
struct WaitQueueEntry<'a, K: PermitHolder> {
    pool: &'a PermitPool<K>,
    holder: K,
    /// This is `None` only while the entry is being dropped.
    queue: Option<Arc<PermitWaitQueue>>,
}

impl<'a, K: PermitHolder> WaitQueueEntry<'a, K> {
    fn join(pool: &'a PermitPool<K>, usage: &mut PoolUsage<K>, holder: K) -> Self {
        let queue = usage.wait_queues.entry(holder).or_default().clone();
        Self {
            pool,
            holder,
            queue: Some(queue),
        }
    }

    async fn until_first(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        Some(self.queue.as_ref()?.head_lock.lock().await)
    }
}

impl<K: PermitHolder> Drop for WaitQueueEntry<'_, K> {
    fn drop(&mut self) {
        let mut usage = self.pool.usage.lock();
        // This is the queue's last entry if only two references remain: this entry's and the map's.
        let is_last = self
            .queue
            .take()
            .is_some_and(|queue| Arc::strong_count(&queue) == 2);
        if is_last {
            usage.wait_queues.remove(&self.holder);
        }
    }
}

impl<K: PermitHolder> Clone for FairSemaphore<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: PermitHolder> FairSemaphore<K> {
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self::build(capacity, None)
    }

    /// Creates a semaphore that gives every holder the same fixed quota.
    #[must_use]
    pub fn with_fixed_quota(fixed_quota: usize, capacity: usize) -> Self {
        Self::build(capacity, Some(fixed_quota))
    }

    fn build(capacity: usize, fixed_quota: Option<usize>) -> Self {
        let usage = Mutex::new(PoolUsage {
            by_holder: HashMap::new(),
            by_rank: [0; 3],
            wait_queues: HashMap::new(),
        });
        Self(Arc::new(PermitPool {
            capacity,
            fixed_quota,
            usage,
            released: Notify::new(),
        }))
    }

    /// Acquires a permit without waiting. An amount above the capacity is reduced to the capacity.
    #[must_use]
    pub fn try_acquire(&self, holder: K, amount: usize) -> Option<FairPermit<K>> {
        self.try_acquire_locked(&mut self.0.usage.lock(), holder, amount)
    }

    fn try_acquire_locked(
        &self,
        usage: &mut PoolUsage<K>,
        holder: K,
        amount: usize,
    ) -> Option<FairPermit<K>> {
        let amount = amount.min(self.0.capacity);
        self.0
            .try_add_usage(usage, holder, amount)
            .then(|| FairPermit {
                pool: self.0.clone(),
                holder,
                amount,
            })
    }

    /// Waits for a permit. The requests of one holder are served in order.
    pub async fn acquire(&self, holder: K, amount: usize) -> FairPermit<K> {
        let entry = {
            let mut usage = self.0.usage.lock();
            let has_waiters = holder
                .with_group()
                .any(|holder| usage.wait_queues.contains_key(&holder));
            if !has_waiters
                && let Some(permit) = self.try_acquire_locked(&mut usage, holder, amount)
            {
                return permit;
            }
            WaitQueueEntry::join(&self.0, &mut usage, holder)
        };

        // Box the waiting future. Few calls have to wait, and without the box, every caller's
        // future would reserve memory for the wait.
        Box::pin(self.wait(entry, amount)).await
    }

    /// Like [`Self::acquire`], but gives up if the holder's wait queue makes no progress for
    /// `timeout`. The timeout restarts whenever a request in that queue gets its permit, so the
    /// total wait may be longer.
    ///
    /// A limit on the total wait would be worse. On a slow machine, it would reject the last
    /// requests of a burst even though the queue is still moving.
    pub async fn acquire_unless_stalled(
        &self,
        holder: K,
        amount: usize,
        timeout: Duration,
    ) -> Option<FairPermit<K>> {
        let served_count = || -> u64 {
            let usage = self.0.usage.lock();
            let queues = holder
                .with_group()
                .filter_map(|holder| usage.wait_queues.get(&holder));
            queues
                .map(|queue| queue.served.load(Ordering::Relaxed))
                .sum()
        };

        let mut acquiring = pin!(self.acquire(holder, amount));
        loop {
            let served_before = served_count();
            match tokio::time::timeout(timeout, &mut acquiring).await {
                Ok(permit) => return Some(permit),
                Err(_) if served_count() == served_before => return None,
                Err(_) => {}
            }
        }
    }

    /// Waits until the request is first in its queue and its amount fits.
    ///
    /// A member of a group waits in two stages. It first waits until it is within its own limit,
    /// and only then joins the group's queue. A member that has reached its own limit therefore
    /// does not block the rest of the group.
    async fn wait(&self, own_entry: WaitQueueEntry<'_, K>, amount: usize) -> FairPermit<K> {
        let holder = own_entry.holder;
        let _first = own_entry.until_first().await;
        let mut group_entry = None;
        if let Some(group) = holder.group() {
            self.retry_on_release(|usage| {
                self.0
                    .fits_member_quota(usage, holder, amount)
                    .then_some(())
            })
            .await;
            group_entry = Some(WaitQueueEntry::join(
                &self.0,
                &mut self.0.usage.lock(),
                group,
            ));
        }

        let _first_in_group = match &group_entry {
            Some(entry) => entry.until_first().await,
            None => None,
        };
        let permit = self
            .retry_on_release(|usage| self.try_acquire_locked(usage, holder, amount))
            .await;

        for entry in group_entry.iter().chain([&own_entry]) {
            if let Some(queue) = &entry.queue {
                queue.served.fetch_add(1, Ordering::Relaxed);
            }
        }

        permit
    }

    /// Calls `attempt` after each release of a permit until it returns a value.
    async fn retry_on_release<T>(&self, attempt: impl Fn(&mut PoolUsage<K>) -> Option<T>) -> T {
        loop {
            let mut released = pin!(self.0.released.notified());
            released.as_mut().enable();
            let result = attempt(&mut self.0.usage.lock());
            if let Some(result) = result {
                return result;
            }
            released.await;
        }
    }

    /// Whether all holders together have used up the capacity.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.free(&self.0.usage.lock()) == 0
    }
}

impl<K: PermitHolder> FairPermit<K> {
    /// Changes the reserved amount. Returns `false` and changes nothing if an increase would exceed
    /// the holder's quota.
    pub fn resize(&mut self, amount: usize) -> bool {
        let amount = amount.min(self.pool.capacity);
        let mut usage = self.pool.usage.lock();
        remove_usage(&mut usage, self.holder, self.amount);
        let has_grown =
            amount > self.amount && self.pool.try_add_usage(&mut usage, self.holder, amount);
        if !has_grown {
            add_usage(&mut usage, self.holder, amount.min(self.amount));
        }

        drop(usage);
        if amount < self.amount {
            self.pool.released.notify_waiters();
        }

        let is_resized = has_grown || amount <= self.amount;
        if is_resized {
            self.amount = amount;
        }
        is_resized
    }
}

fn add_usage<K: PermitHolder>(usage: &mut PoolUsage<K>, holder: K, amount: usize) {
    usage.by_rank[holder.rank()] += amount;
    for holder in holder.with_group() {
        *usage.by_holder.entry(holder).or_default() += amount;
    }
}

fn remove_usage<K: PermitHolder>(usage: &mut PoolUsage<K>, holder: K, amount: usize) {
    usage.by_rank[holder.rank()] -= amount;
    for holder in holder.with_group() {
        let remaining = usage.by_holder.remove(&holder).unwrap_or(0) - amount;
        if remaining > 0 {
            usage.by_holder.insert(holder, remaining);
        }
    }
}

impl<K: PermitHolder> Drop for FairPermit<K> {
    fn drop(&mut self) {
        let mut usage = self.pool.usage.lock();
        remove_usage(&mut usage, self.holder, self.amount);
        let has_waiters = !usage.wait_queues.is_empty();
        drop(usage);
        if has_waiters {
            self.pool.released.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use muster_protocol::base::ids::{CredentialId, UserId};

    use super::*;

    fn fill(shares: &FairSemaphore<Tenant>, tenant: Tenant) -> Vec<FairPermit<Tenant>> {
        std::iter::from_fn(|| shares.try_acquire(tenant, 1)).collect()
    }

    #[test]
    fn neither_one_user_nor_any_number_of_strangers_uses_up_the_capacity() {
        let shares = FairSemaphore::new(256);
        let user = |n| Tenant::User(UserId::from_bytes([n; 16]));
        assert_eq!(fill(&shares, user(1)).len(), 128);
        let mut strangers = Vec::new();
        for n in 0..=255 {
            strangers.extend(fill(&shares, Tenant::Anonymous([10, 0, 0, n].into())));
            strangers.extend(fill(&shares, Tenant::Ownerless([10, 0, 0, n].into())));
        }

        assert_eq!(
            (strangers.len(), fill(&shares, user(2)).len()),
            (64 + 128, 32)
        );
    }

    #[test]
    fn an_end_user_gets_a_quarter_of_the_owners_share_and_all_together_no_more_than_the_owner() {
        let owner = UserId::from_bytes([1; 16]);
        let end_user = |n| Tenant::EndUser(owner, CredentialId::from_bytes([n; 16]));
        for (shares, of_owner) in [
            (FairSemaphore::new(256), 128),
            (FairSemaphore::with_fixed_quota(16, usize::MAX), 16),
        ] {
            let held: Vec<_> = (0..8).map(|n| fill(&shares, end_user(n))).collect();
            assert_eq!(held[0].len(), of_owner / 4);
            assert_eq!(held[1].len(), of_owner / 4);
            assert_eq!(held.iter().flatten().count(), of_owner);
            assert!(fill(&shares, Tenant::User(owner)).is_empty());
            drop(held);
            assert!(shares.0.usage.lock().by_holder.is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_is_given_up_only_when_its_line_stands_still() {
        let shares = FairSemaphore::with_fixed_quota(1, 100);
        let timeout = Duration::from_secs(30);
        let hold_for = async |seconds| {
            let share = shares
                .acquire_unless_stalled(Tenant::OPERATOR, 1, timeout)
                .await;
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            share.is_some()
        };
        assert_eq!(join_all([20; 5].map(&hold_for)).await, [true; 5]);
        assert_eq!(join_all([40; 3].map(&hold_for)).await, [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn end_users_take_turns_in_their_owners_line_which_moves_for_all() {
        let shares = FairSemaphore::with_fixed_quota(1, 100);
        let began = tokio::time::Instant::now();
        let served_at = async |n| {
            let end_user = Tenant::EndUser(
                UserId::from_bytes([1; 16]),
                CredentialId::from_bytes([n; 16]),
            );
            let _share = shares
                .acquire_unless_stalled(end_user, 1, Duration::from_secs(30))
                .await
                .unwrap();

            let at = began.elapsed().as_secs();
            tokio::time::sleep(Duration::from_secs(20)).await;
            at
        };

        assert_eq!(
            join_all([1, 1, 1, 2, 3].map(&served_at)).await,
            [0, 60, 80, 20, 40]
        );
        assert!(shares.0.usage.lock().wait_queues.is_empty());
    }

    #[tokio::test]
    async fn a_holder_waits_in_order_and_leaves_nothing_behind() {
        let shares = FairSemaphore::with_fixed_quota(10, 100);
        let tenant = Tenant::OPERATOR;
        let mut held = shares.acquire(tenant, 8).await;
        let mut large = Box::pin(shares.acquire(tenant, 5));
        let mut small = Box::pin(shares.acquire(tenant, 1));
        assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());
        assert!(held.resize(4));

        let both = (large.await, small.await);
        assert!(!held.resize(5));
        drop((held, both));
        let usage = shares.0.usage.lock();
        assert!(
            usage.by_holder.is_empty() && usage.wait_queues.is_empty() && usage.by_rank == [0; 3]
        );
    }
}
