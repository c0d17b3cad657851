//! Keeps a lock that somebody holds for long, such as a psql session or a frozen node, from
//! stopping other work.
//!
//! A shared transaction waits only briefly for a lock. If that is not enough, it runs again and
//! skips what is locked. So do the next ones for some seconds, or each would wait as long again.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use tokio::sync::Semaphore;

use crate::sql::locks::Locks;
use crate::sql::postgres::pool::Pool;
use crate::sql::{Output, Sql, Statements};

/// The wait for a lock is this fraction of the statement timeout, which an operator raises for a
/// slow database.
const WAITS_PER_TIMEOUT: u32 = 20;
/// The transactions that may wait for locks at once on the connections of the shared ones.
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
    pool.write_within(lock_wait, |c| async move {
        statements.run(&Sql::Postgres(&c)).await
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
            // `now` is when the caller began, so a transaction that has waited for long must not
            // shorten the period.
            Locks::Skip => _ = self.skip_until_ms.fetch_max(until_ms, Ordering::Relaxed),
            Locks::Wait => self.skip_until_ms.store(until_ms, Ordering::Relaxed),
        }
    }

    fn locks(&self, now: Timestamp) -> Locks {
        let left_ms = self.skip_until_ms.load(Ordering::Relaxed) - now.unix_ms();
        // The upper bound is for a clock that was set back.
        if (1..=4 * self.skip_for_ms).contains(&left_ms) {
            Locks::Skip
        } else {
            Locks::Wait
        }
    }

    /// Runs a transaction that serves many tasks, and can leave some of them out.
    pub async fn write_shared(
        &self,
        pool: &Pool,
        now: Timestamp,
        statements: &(dyn Fn(Locks) -> Statements + Sync),
    ) -> StoreResult<Output> {
        // A transaction that skips also waits for the shared rows that were locked only a moment
        // ago.
        match write(pool, Some(self.lock_wait), &statements(self.locks(now))).await {
            Err(StoreError::Locked) => self.begin_skipping(now),
            result => return result,
        }
        // It can still meet a lock that it cannot skip, such as that of a table.
        write(pool, None, &statements(Locks::Skip)).await
    }

    /// Runs a transaction that needs all its locks, and fails with `Locked` where a shared one
    /// would skip. It gives up its connection and its locks between short waits, so that the
    /// transactions behind it go on.
    pub async fn write_in_turns(
        &self,
        pool: &Pool,
        lock_wait: Duration,
        now: Timestamp,
        statements: &(dyn Fn(Locks) -> Statements + Sync),
    ) -> StoreResult<Output> {
        let trying = async {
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

        let late = |_| {
            Err(StoreError::Unavailable(
                "a database call timed out. Either a lock was held for too long, or the database is not \
                 responding"
                    .into(),
            ))
        };
        tokio::time::timeout(self.call_timeout, trying)
            .await
            .unwrap_or_else(late)
    }
}
