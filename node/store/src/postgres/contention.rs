//! Prevents a long-lived row lock, for example from a psql session or a frozen node, from blocking
//! unrelated work.
//!
//! A transaction that changes many tasks at once is called *shared*. It waits only briefly for a
//! lock. After a lock timeout, it runs again and skips the locked rows. For the next few seconds,
//! other shared transactions skip locked rows from the start, because each of them would otherwise
//! run into the same timeout.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use tokio::sync::Semaphore;

use crate::sql::locks::LockPolicy;
use crate::sql::postgres::pool::PostgresPool;
use crate::sql::{ErasedOutput, ErasedTransaction, Sql};
use crate::{StoreError, StoreResult};

/// The lock timeout is the statement timeout divided by this number. It therefore grows when an
/// operator raises the statement timeout for a slow database.
const LOCK_TIMEOUT_DIVISOR: u32 = 20;
/// The maximum number of transactions in `write_retrying_locks` that may wait for locks at once.
/// The limit leaves connections free for the shared transactions, which use the same pool.
const LOCK_WAITERS_MAX: usize = 3;

pub struct LockContention {
    pub lock_wait: Duration,
    skip_for_ms: i64,
    call_timeout: Duration,
    skip_until_ms: AtomicI64,
    lock_waiter_permits: Semaphore,
}

pub async fn write(
    pool: &PostgresPool,
    lock_wait: Option<Duration>,
    statements: &ErasedTransaction,
) -> StoreResult<ErasedOutput> {
    pool.write_with_lock_timeout(lock_wait, |connection| async move {
        statements.run(&Sql::Postgres(&connection)).await
    })
    .await
}

impl LockContention {
    pub fn new(limits: &Limits) -> Self {
        let timeout_ms = limits.store_statement_timeout_ms.max(1);
        Self {
            lock_wait: Duration::from_millis(timeout_ms) / LOCK_TIMEOUT_DIVISOR,
            skip_for_ms: timeout_ms.cast_signed(),
            call_timeout: Duration::from_millis(limits.store_call_timeout_ms),
            skip_until_ms: AtomicI64::new(0),
            lock_waiter_permits: Semaphore::new(LOCK_WAITERS_MAX),
        }
    }

    pub fn begin_skipping(&self, now: Timestamp) {
        let until_ms = now.unix_ms() + self.skip_for_ms;
        match self.lock_mode(now) {
            // A period of skipping locked rows is already running. Use `fetch_max`, because a slow
            // caller's `now` may be old, and storing its `until_ms` could then shorten the period.
            LockPolicy::Skip => _ = self.skip_until_ms.fetch_max(until_ms, Ordering::Relaxed),
            LockPolicy::Wait => self.skip_until_ms.store(until_ms, Ordering::Relaxed),
        }
    }

    fn lock_mode(&self, now: Timestamp) -> LockPolicy {
        let left_ms = self.skip_until_ms.load(Ordering::Relaxed) - now.unix_ms();
        // After a lock timeout, locked rows are skipped for a short period. Ignore the period if
        // its end is implausibly far away, which happens when the system clock has been set back.
        if (1..=4 * self.skip_for_ms).contains(&left_ms) {
            LockPolicy::Skip
        } else {
            LockPolicy::Wait
        }
    }

    /// Runs a transaction that changes many tasks, and that can leave out the tasks whose rows are
    /// locked.
    pub async fn write_shared(
        &self,
        pool: &PostgresPool,
        now: Timestamp,
        statements: &(dyn Fn(LockPolicy) -> ErasedTransaction + Sync),
    ) -> StoreResult<ErasedOutput> {
        // Set the short lock timeout even if this attempt skips locked rows. Rows that many tasks
        // share, such as counters, are skipped only after they have been locked for a long time.
        // The transaction may therefore still have to wait for such a row.
        match write(pool, Some(self.lock_wait), &statements(self.lock_mode(now))).await {
            Err(StoreError::Locked) => self.begin_skipping(now),
            result => return result,
        }

        // The retry has no short lock timeout, because it may have to wait for a lock that cannot
        // be skipped, such as a table lock.
        write(pool, None, &statements(LockPolicy::Skip)).await
    }

    /// Runs a transaction that cannot skip any locked row. An attempt that meets a locked row fails
    /// with `Locked`, and is retried. Between attempts, the connection and the locks are released,
    /// so that other transactions can proceed.
    pub async fn write_retrying_locks(
        &self,
        pool: &PostgresPool,
        lock_wait: Duration,
        now: Timestamp,
        statements: &(dyn Fn(LockPolicy) -> ErasedTransaction + Sync),
    ) -> StoreResult<ErasedOutput> {
        let retry_loop = async {
            loop {
                let permit = self.lock_waiter_permits.acquire().await;
                let locks = self.lock_mode(now);
                match write(pool, Some(lock_wait), &statements(locks)).await {
                    Err(StoreError::Locked) if locks == LockPolicy::Wait => {
                        self.begin_skipping(now)
                    }
                    Err(StoreError::Locked) => {}
                    result => return result,
                }
                drop(permit);
                tokio::time::sleep(2 * self.lock_wait - lock_wait).await;
            }
        };

        let timeout_error = |_| {
            Err(StoreError::Unavailable(
                "a database call timed out. Either a lock was held for too long, or the database is not \
                 responding"
                    .into(),
            ))
        };
        tokio::time::timeout(self.call_timeout, retry_loop)
            .await
            .unwrap_or_else(timeout_error)
    }
}
