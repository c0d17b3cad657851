//! Limits how many open (unfinished) jobs each owner has in the queues. Counting them in the store
//! takes linear time, so each node keeps an estimate: its last count, plus the changes that it has
//! made since.
//!
//! An *owner* is the id of the account that the job counts against, such as a user or an app.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::{EstimatedTotal, Limit};
use parking_lot::Mutex;

use crate::context::Context;

/// Minimum interval between recounts for an owner at its limit.
const RECOUNT_INTERVAL_MS: u64 = 250;
/// If the estimate leaves room for fewer than this many jobs, the jobs are counted again in the
/// store. Near the limit, the estimate is not precise enough, because the last count missed any
/// tasks that were still being stored.
const ESTIMATED_CAPACITY_MIN: u64 = 128;
/// How long a count is used before it expires.
const COUNT_TTL_MS: u64 = 60_000;

pub(crate) struct OpenJobQuota {
    context: Arc<Context>,
    pub open_max: u64,
    estimates: Mutex<HashMap<[u8; 16], EstimatedTotal>>,
}

impl OpenJobQuota {
    pub(super) fn new(context: &Arc<Context>, open_max: u64) -> Self {
        Self {
            context: context.clone(),
            open_max,
            estimates: Mutex::default(),
        }
    }

    pub(super) fn remove_expired(&self, now_ms: u64) {
        self.estimates
            .lock()
            .retain(|_, estimate| !estimate.is_expired(now_ms));
    }

    /// Decides whether an owner's jobs must be counted again. A count is needed if the last count
    /// has expired, or if `is_needed` returns true. In that case, this records that a count has
    /// begun and returns true. The caller must then call [`Self::recount`].
    fn begin_count_if(
        &self,
        owner: [u8; 16],
        is_needed: impl FnOnce(&EstimatedTotal, u64) -> bool,
    ) -> bool {
        let now_ms = self.context.environment.monotonic_ms();
        let mut owners = self.estimates.lock();
        let estimate = owners.entry(owner).or_default();

        let is_due = estimate.is_expired(now_ms) || is_needed(estimate, now_ms);
        if is_due {
            estimate.begin_count();
            estimate.paused_until_ms = now_ms + RECOUNT_INTERVAL_MS;
            estimate.expires_at_ms = now_ms + COUNT_TTL_MS;
        }
        is_due
    }

    /// Returns whether the caller must count an owner's open jobs again. A count is needed each
    /// time that this node has used a quarter of the remaining quota.
    pub(super) fn begin_count_if_needed(&self, owner: [u8; 16]) -> bool {
        // Below the limit, count again once a quarter of the remaining quota is used. At the limit,
        // count again at most every `RECOUNT_INTERVAL_MS`.
        self.begin_count_if(owner, |estimate, now_ms| {
            if estimate.counted() < self.open_max {
                estimate.is_near(0, self.open_max)
            } else {
                !estimate.is_paused(now_ms)
            }
        })
    }

    pub(super) async fn recount(&self, owner: [u8; 16]) -> Result<(), Refusal> {
        let counted = self.context.store.count_open(owner).await?;
        self.estimates
            .lock()
            .entry(owner)
            .or_default()
            .finish_count(counted);
        Ok(())
    }

    pub(super) fn is_half_full(&self, owner: [u8; 16]) -> bool {
        self.estimates
            .lock()
            .get(&owner)
            .is_some_and(|estimate| estimate.total() > self.open_max / 2)
    }

    /// Returns how many more tasks may be added by background work, such as schedules. The last
    /// tenth of the limit is reserved for clients' requests, which cannot wait.
    pub(crate) async fn spare_capacity(&self, owner: [u8; 16]) -> Result<u64, Refusal> {
        let spare_capacity_of = |estimate: &EstimatedTotal| {
            (self.open_max - self.open_max / 10).saturating_sub(estimate.total())
        };
        let needs_count = self.begin_count_if(owner, |estimate, now_ms| {
            match spare_capacity_of(estimate) {
                0 => !estimate.is_paused(now_ms),
                capacity => capacity < ESTIMATED_CAPACITY_MIN,
            }
        });
        if needs_count {
            self.recount(owner).await?;
        }

        Ok(self
            .estimates
            .lock()
            .get(&owner)
            .map_or(0, spare_capacity_of))
    }

    /// Adds `count` jobs to an owner's estimate. Returns `false` and adds nothing if the owner is
    /// already at the limit.
    pub(super) fn try_add(&self, owner: [u8; 16], count: u64) -> bool {
        let mut owners = self.estimates.lock();
        let estimate = owners.entry(owner).or_default();
        let fits = estimate.fits(1, self.open_max);
        estimate.add(if fits { count } else { 0 });
        fits
    }

    /// Subtracts an ended task from the owner's estimate. As long as workers keep up with new
    /// tasks, the estimate stays low, and recounts are rare.
    pub(super) fn remove(&self, owner: [u8; 16]) {
        if let Some(estimate) = self.estimates.lock().get_mut(&owner) {
            estimate.remove(1);
        }
    }

    /// Counts one more task against the owner's limit, or fails with `limit_reached`.
    pub(crate) async fn admit(&self, owner: [u8; 16]) -> Result<(), Refusal> {
        if self.begin_count_if_needed(owner) {
            self.recount(owner).await?;
        }

        if self.try_add(owner, 1) {
            return Ok(());
        }

        let limit = Limit {
            setting: "queue.open_per_owner_max",
            value: self.open_max,
        };
        let message = format!(
            "you already have {} open tasks. Wait for some to finish, or cancel them",
            limit.value
        );
        Err(Refusal::with_message(ErrorCode::LimitReached, message).with_limit(&limit))
    }
}
