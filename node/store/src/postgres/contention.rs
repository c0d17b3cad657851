//! Keeps a lock that somebody holds for long, such as a psql session or a frozen node, from stopping other work.
//!
//! A shared transaction waits only briefly for a lock. If that is not enough, it runs again and skips what is locked. So do
//! the next ones for some seconds, or each would wait as long again.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use tokio::sync::Semaphore;

use crate::sql::locks::Locks;
use crate::sql::postgres::pool::Pool;
use crate::sql::{Output, Sql, Statements};

/// The wait for a lock is this fraction of the statement timeout, which an operator raises for a slow database.
const WAITS_PER_TIMEOUT: u32 = 20;
/// The transactions that may wait for locks at once on the connections of the shared ones.
const SEPARATE_MAX: usize = 3;

pub struct Contention {
    pub lock_wait: Duration,
    skip_for_ms: i64,
    tries_max: u64,
    skip_until_ms: AtomicI64,
    separate: Semaphore,
}

pub async fn write(pool: &Pool, lock_wait: Option<Duration>, statements: &Statements) -> StoreResult<Output> {
    pool.write_within(lock_wait, |c| async move { statements.run(&Sql::Postgres(&c)).await }).await
}

impl Contention {
    pub fn new(limits: &Limits) -> Self {
        let timeout_ms = limits.store_statement_timeout_ms.max(1);
        Self {
            lock_wait: Duration::from_millis(timeout_ms) / WAITS_PER_TIMEOUT,
            skip_for_ms: timeout_ms.cast_signed(),
            tries_max: u64::from(WAITS_PER_TIMEOUT) * limits.store_call_timeout_ms / (2 * timeout_ms),
            skip_until_ms: AtomicI64::new(0),
            separate: Semaphore::new(SEPARATE_MAX),
        }
    }

    pub fn begin_skipping(&self, now: Timestamp) {
        self.skip_until_ms.store(now.unix_ms() + self.skip_for_ms, Ordering::Relaxed);
    }

    fn is_skipping(&self, now: Timestamp) -> bool {
        (1..=2 * self.skip_for_ms).contains(&(self.skip_until_ms.load(Ordering::Relaxed) - now.unix_ms()))
    }

    /// Runs a transaction that serves many tasks, and can leave some of them out.
    pub async fn write_shared(
        &self,
        pool: &Pool,
        now: Timestamp,
        statements: &(dyn Fn(Locks) -> Statements + Sync),
    ) -> StoreResult<Output> {
        if !self.is_skipping(now) {
            match write(pool, Some(self.lock_wait), &statements(Locks::Wait)).await {
                Err(StoreError::Locked) => self.begin_skipping(now),
                result => return result,
            }
        }
        // It can still meet a lock that it cannot skip, such as that of a table.
        write(pool, None, &statements(Locks::Skip)).await
    }

    /// Runs a transaction that has to wait for its locks. It gives up its connection and its locks between short waits, so
    /// that the transactions behind it go on.
    pub async fn write_in_turns(
        &self,
        pool: &Pool,
        lock_wait: Duration,
        statements: &Statements,
    ) -> StoreResult<Output> {
        for _ in 0..self.tries_max.max(1) {
            let permit = self.separate.acquire().await;
            match write(pool, Some(lock_wait), statements).await {
                Err(StoreError::Locked) => drop(permit),
                result => return result,
            }
            tokio::time::sleep(2 * self.lock_wait - lock_wait).await;
        }
        Err(StoreError::Unavailable("another transaction has held a lock for too long".into()))
    }
}
