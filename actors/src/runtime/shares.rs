//! Divides a capacity among its holders, so that none can use it up.
//!
//! A holder may have as much as remains free. One alone thus gets half, and there is always room
//! for the next. Since anybody can appear as many strangers, all ownerless agents together count on
//! half of the capacity, and all anonymous clients on a quarter.
//!
//! An end user is a *member* of their app's owner. A member uses the owner's share, and gets only a
//! part of it.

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

pub trait Holder: Copy + Eq + Hash + Send + Sync + 'static {
    /// Holders of rank `n` together get the capacity halved `n` times.
    fn rank(&self) -> usize {
        0
    }

    /// The holder that this one is a member of.
    fn group(&self) -> Option<Self> {
        None
    }

    fn with_group(self) -> impl Iterator<Item = Self> {
        self.group().into_iter().chain([self])
    }
}

/// A group's share is as large as those of so many members.
const MEMBERS_PER_SHARE: usize = 4;

impl Holder for AgentId {}
impl Holder for AppId {}
impl Holder for std::net::IpAddr {}

impl Holder for Tenant {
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

pub struct Shares<K: Holder>(Arc<Pool<K>>);

struct Pool<K> {
    capacity: usize,
    /// A fixed share for each holder, in place of the rule above.
    each: Option<usize>,
    usage: Mutex<Usage<K>>,
    released: Notify,
}

struct Usage<K> {
    by_holder: HashMap<K, usize>,
    by_rank: [usize; 3],
    /// Only the first in a holder's line watches for room, which keeps their order and a release
    /// cheap.
    lines: HashMap<K, Arc<Line>>,
}

#[derive(Default)]
struct Line {
    first: tokio::sync::Mutex<()>,
    /// How many requests have got their share after waiting.
    served: AtomicU64,
}

/// A part of the capacity, released on drop.
pub struct Share<K: Holder> {
    pool: Arc<Pool<K>>,
    holder: K,
    amount: usize,
}

impl<K: Holder> Pool<K> {
    fn free(&self, usage: &Usage<K>) -> usize {
        self.capacity.saturating_sub(usage.by_rank.iter().sum())
    }

    /// True for a holder that is no member, or holds nothing yet.
    fn fits_member(&self, usage: &Usage<K>, holder: K, amount: usize) -> bool {
        let part = self.each.unwrap_or(self.capacity / 2) / MEMBERS_PER_SHARE;
        let own = holder
            .group()
            .and_then(|_| usage.by_holder.get(&holder).copied())
            .unwrap_or(0);
        own == 0 || own + amount <= part
    }

    fn add(&self, usage: &mut Usage<K>, holder: K, amount: usize) -> bool {
        if !self.fits_member(usage, holder, amount) {
            return false;
        }

        let own = usage
            .by_holder
            .get(&holder.group().unwrap_or(holder))
            .copied()
            .unwrap_or(0);
        let of_rank = usage.by_rank[holder.rank()];
        let free = self.free(usage);
        let fits = match self.each {
            Some(each) => amount <= free && (own == 0 || own + amount <= each),
            None if of_rank == 0 => amount <= free,
            None => {
                own + amount <= free.min((self.capacity >> holder.rank()).saturating_sub(of_rank))
            }
        };

        if fits {
            hold(usage, holder, amount);
        }
        fits
    }
}

/// A place in a holder's line. The last to leave removes the line.
struct InLine<'a, K: Holder>(&'a Pool<K>, K, Option<Arc<Line>>);

impl<'a, K: Holder> InLine<'a, K> {
    fn join(pool: &'a Pool<K>, usage: &mut Usage<K>, holder: K) -> Self {
        Self(
            pool,
            holder,
            Some(usage.lines.entry(holder).or_default().clone()),
        )
    }

    async fn until_first(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        Some(self.2.as_ref()?.first.lock().await)
    }
}

impl<K: Holder> Drop for InLine<'_, K> {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        if self
            .2
            .take()
            .is_some_and(|line| Arc::strong_count(&line) == 2)
        {
            usage.lines.remove(&self.1);
        }
    }
}

impl<K: Holder> Clone for Shares<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: Holder> Shares<K> {
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self::with(capacity, None)
    }

    /// Gives every holder the same fixed share.
    #[must_use]
    pub fn fixed(each: usize, capacity: usize) -> Self {
        Self::with(capacity, Some(each))
    }

    fn with(capacity: usize, each: Option<usize>) -> Self {
        let usage = Mutex::new(Usage {
            by_holder: HashMap::new(),
            by_rank: [0; 3],
            lines: HashMap::new(),
        });
        Self(Arc::new(Pool {
            capacity,
            each,
            usage,
            released: Notify::new(),
        }))
    }

    /// An amount above the capacity counts as the whole capacity.
    #[must_use]
    pub fn try_take(&self, holder: K, amount: usize) -> Option<Share<K>> {
        self.take_in(&mut self.0.usage.lock(), holder, amount)
    }

    fn take_in(&self, usage: &mut Usage<K>, holder: K, amount: usize) -> Option<Share<K>> {
        let amount = amount.min(self.0.capacity);
        self.0.add(usage, holder, amount).then(|| Share {
            pool: self.0.clone(),
            holder,
            amount,
        })
    }

    /// Waits for room, behind the holder's earlier calls.
    pub async fn take(&self, holder: K, amount: usize) -> Share<K> {
        let line = {
            let mut usage = self.0.usage.lock();
            if !holder
                .with_group()
                .any(|holder| usage.lines.contains_key(&holder))
                && let Some(share) = self.take_in(&mut usage, holder, amount)
            {
                return share;
            }
            InLine::join(&self.0, &mut usage, holder)
        };

        // Boxed, since few calls wait and each caller's future would carry this.
        Box::pin(self.wait(line, amount)).await
    }

    /// Like [`Self::take`], but gives up once the holder's line has stood still for `timeout`. A
    /// deadline for the whole wait would refuse the end of a burst on a slow machine, though all
    /// before it passed.
    pub async fn take_unless_stuck(
        &self,
        holder: K,
        amount: usize,
        timeout: Duration,
    ) -> Option<Share<K>> {
        let served = || -> u64 {
            let usage = self.0.usage.lock();
            let lines = holder
                .with_group()
                .filter_map(|holder| usage.lines.get(&holder));
            lines.map(|line| line.served.load(Ordering::Relaxed)).sum()
        };

        let mut taking = pin!(self.take(holder, amount));
        loop {
            let before = served();
            match tokio::time::timeout(timeout, &mut taking).await {
                Ok(share) => return Some(share),
                Err(_) if served() == before => return None,
                Err(_) => {}
            }
        }
    }

    /// A member first waits for room in their own part, and only then joins their group's line,
    /// which they so never block.
    async fn wait(&self, line: InLine<'_, K>, amount: usize) -> Share<K> {
        let holder = line.1;
        let _first = line.until_first().await;
        let mut of_group = None;
        if let Some(group) = holder.group() {
            self.until(|usage| self.0.fits_member(usage, holder, amount).then_some(()))
                .await;
            of_group = Some(InLine::join(&self.0, &mut self.0.usage.lock(), group));
        }

        let _first_of_group = match &of_group {
            Some(line) => line.until_first().await,
            None => None,
        };
        let share = self
            .until(|usage| self.take_in(usage, holder, amount))
            .await;

        for line in of_group
            .iter()
            .chain([&line])
            .filter_map(|place| place.2.as_ref())
        {
            line.served.fetch_add(1, Ordering::Relaxed);
        }

        share
    }

    async fn until<T>(&self, attempt: impl Fn(&mut Usage<K>) -> Option<T>) -> T {
        loop {
            let mut released = pin!(self.0.released.notified());
            released.as_mut().enable();
            let done = attempt(&mut self.0.usage.lock());
            if let Some(done) = done {
                return done;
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

impl<K: Holder> Share<K> {
    /// Changes the amount. Returns false, and changes nothing, if the holder has no room for more.
    pub fn resize(&mut self, amount: usize) -> bool {
        let amount = amount.min(self.pool.capacity);
        let mut usage = self.pool.usage.lock();
        release(&mut usage, self.holder, self.amount);
        let fits = amount > self.amount && self.pool.add(&mut usage, self.holder, amount);
        if !fits {
            hold(&mut usage, self.holder, amount.min(self.amount));
        }

        drop(usage);
        if amount < self.amount {
            self.pool.released.notify_waiters();
        }

        let is_done = fits || amount <= self.amount;
        self.amount = if is_done { amount } else { self.amount };
        is_done
    }
}

fn hold<K: Holder>(usage: &mut Usage<K>, holder: K, amount: usize) {
    usage.by_rank[holder.rank()] += amount;
    for holder in holder.with_group() {
        *usage.by_holder.entry(holder).or_default() += amount;
    }
}

fn release<K: Holder>(usage: &mut Usage<K>, holder: K, amount: usize) {
    usage.by_rank[holder.rank()] -= amount;
    for holder in holder.with_group() {
        let left = usage.by_holder.remove(&holder).unwrap_or(0) - amount;
        usage.by_holder.extend((left > 0).then_some((holder, left)));
    }
}

impl<K: Holder> Drop for Share<K> {
    fn drop(&mut self) {
        let mut usage = self.pool.usage.lock();
        release(&mut usage, self.holder, self.amount);
        let is_awaited = !usage.lines.is_empty();
        drop(usage);
        if is_awaited {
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

    fn fill(shares: &Shares<Tenant>, tenant: Tenant) -> Vec<Share<Tenant>> {
        std::iter::from_fn(|| shares.try_take(tenant, 1)).collect()
    }

    #[test]
    fn neither_one_user_nor_any_number_of_strangers_uses_up_the_capacity() {
        let shares = Shares::new(256);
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
        for (shares, of_owner) in [(Shares::new(256), 128), (Shares::fixed(16, usize::MAX), 16)] {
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
        let shares = Shares::fixed(1, 100);
        let timeout = Duration::from_secs(30);
        let hold_for = async |seconds| {
            let share = shares.take_unless_stuck(Tenant::OPERATOR, 1, timeout).await;
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            share.is_some()
        };
        assert_eq!(join_all([20; 5].map(&hold_for)).await, [true; 5]);
        assert_eq!(join_all([40; 3].map(&hold_for)).await, [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn end_users_take_turns_in_their_owners_line_which_moves_for_all() {
        let shares = Shares::fixed(1, 100);
        let began = tokio::time::Instant::now();
        let served_at = async |n| {
            let end_user = Tenant::EndUser(
                UserId::from_bytes([1; 16]),
                CredentialId::from_bytes([n; 16]),
            );
            let _share = shares
                .take_unless_stuck(end_user, 1, Duration::from_secs(30))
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
        assert!(shares.0.usage.lock().lines.is_empty());
    }

    #[tokio::test]
    async fn a_holder_waits_in_order_and_leaves_nothing_behind() {
        let shares = Shares::fixed(10, 100);
        let tenant = Tenant::OPERATOR;
        let mut held = shares.take(tenant, 8).await;
        let mut large = Box::pin(shares.take(tenant, 5));
        let mut small = Box::pin(shares.take(tenant, 1));
        assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());
        assert!(held.resize(4));

        let both = (large.await, small.await);
        assert!(!held.resize(5));
        drop((held, both));
        let usage = shares.0.usage.lock();
        assert!(usage.by_holder.is_empty() && usage.lines.is_empty() && usage.by_rank == [0; 3]);
    }
}
