//! Prevents a long-lived row lock, for example from a psql session or a frozen node, from blocking
//! unrelated work.
//!
//! A *shared* transaction, which changes many tasks at once, waits only briefly for a lock. After a
//! lock timeout, it runs again and skips the locked rows. The following transactions also skip
//! locked rows for some seconds, because each would otherwise wait just as long.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use tokio::sync::Semaphore;

use crate::sql::locks::Locks;
use crate::sql::postgres::pool::Pool;
use crate::sql::{Output, Sql, Statements};

/// The lock timeout is the statement timeout divided by this number. It therefore grows when an
/// operator raises the statement timeout for a slow database.
const WAITS_PER_TIMEOUT: u32 = 20;
/// The maximum number of single-purpose transactions that may wait for locks at the same time,
/// because they use the same connections as the shared transactions.
const SEPARATE_MAX: usize = 3;

pub struct Contention {
    pub lock_wait: Duration,
    skip_for_ms: i64,
    call_timeout: Duration,
    skip_until_ms: AtomicI64,
    separate: Semaphore,
}

pub async fn write(
    pool: &Pool,
    lock_wait: Option<Duration>,
    statements: &Statements,
) -> StoreResult<Output> {
    pool.write_within(lock_wait, |connection| async move {
        statements.run(&Sql::Postgres(&connection)).await
    })
    .await
}

impl Contention {
    pub fn new(limits: &Limits) -> Self {
        let timeout_ms = limits.store_statement_timeout_ms.max(1);
        Self {
            lock_wait: Duration::from_millis(timeout_ms) / WAITS_PER_TIMEOUT,
            skip_for_ms: timeout_ms.cast_signed(),
            call_timeout: Duration::from_millis(limits.store_call_timeout_ms),
            skip_until_ms: AtomicI64::new(0),
            separate: Semaphore::new(SEPARATE_MAX),
        }
    }

    pub fn begin_skipping(&self, now: Timestamp) {
        let until_ms = now.unix_ms() + self.skip_for_ms;
        match self.locks(now) {
            // `now` is the time at which the caller began. A caller that has waited for a long time
            // must not shorten the period.
            Locks::Skip => _ = self.skip_until_ms.fetch_max(until_ms, Ordering::Relaxed),
            Locks::Wait => self.skip_until_ms.store(until_ms, Ordering::Relaxed),
        }
    }

    fn locks(&self, now: Timestamp) -> Locks {
        let left_ms = self.skip_until_ms.load(Ordering::Relaxed) - now.unix_ms();
        // The upper bound handles a clock that was set back.
        if (1..=4 * self.skip_for_ms).contains(&left_ms) {
            Locks::Skip
        } else {
            Locks::Wait
        }
    }

    /// Runs a transaction that changes many tasks, and that can leave out the tasks whose rows are
    /// locked.
    pub async fn write_shared(
        &self,
        pool: &Pool,
        now: Timestamp,
        statements: &(dyn Fn(Locks) -> Statements + Sync),
    ) -> StoreResult<Output> {
        // The lock timeout also applies in skipping mode, because the transaction still waits for
        // shared rows, such as counters, that were locked only a moment ago.
        match write(pool, Some(self.lock_wait), &statements(self.locks(now))).await {
            Err(StoreError::Locked) => self.begin_skipping(now),
            result => return result,
        }

        // The retry may have to wait for a lock that cannot be skipped, such as a table lock.
        write(pool, None, &statements(Locks::Skip)).await
    }

    /// Runs a transaction that needs all its locks. It fails with `Locked` where a shared
    /// transaction would skip a row, and is then retried. Between attempts, it releases its
    /// connection and its locks, so that other transactions can proceed.
    pub async fn write_in_turns(
        &self,
        pool: &Pool,
        lock_wait: Duration,
        now: Timestamp,
        statements: &(dyn Fn(Locks) -> Statements + Sync),
    ) -> StoreResult<Output> {
        let retry_loop = async {
            loop {
                let permit = self.separate.acquire().await;
                let locks = self.locks(now);
                match write(pool, Some(lock_wait), &statements(locks)).await {
                    Err(StoreError::Locked) if locks == Locks::Wait => self.begin_skipping(now),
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
