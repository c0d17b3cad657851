//! Bounds each owner's open jobs. Counting them takes linear time, so a node adds to its last
//! count.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::{Estimate, Limit};
use parking_lot::Mutex;

use crate::context::Context;

/// Minimum interval between recounts for an owner at its limit.
const RECOUNT_MS: u64 = 250;
/// A count misses the tasks that are not stored yet, so less room than this is counted anew.
const ESTIMATED_ROOM_MIN: u64 = 128;
const KEPT_MS: u64 = 60_000;

pub(crate) struct Quota {
    context: Arc<Context>,
    pub open_max: u64,
    owners: Mutex<HashMap<[u8; 16], Estimate>>,
}

impl Quota {
    pub(super) fn new(context: &Arc<Context>, open_max: u64) -> Self {
        Self {
            context: context.clone(),
            open_max,
            owners: Mutex::default(),
        }
    }

    pub(super) fn forget_old(&self, now_ms: u64) {
        self.owners
            .lock()
            .retain(|_, open| !open.is_expired(now_ms));
    }

    /// Begins a count if the last one has expired or `is_needed` says so. If this returns true, the
    /// caller must recount.
    fn begin_count_if(
        &self,
        owner: [u8; 16],
        is_needed: impl FnOnce(&Estimate, u64) -> bool,
    ) -> bool {
        let now_ms = self.context.environment.monotonic_ms();
        let mut owners = self.owners.lock();
        let open = owners.entry(owner).or_default();
        let is_due = open.is_expired(now_ms) || is_needed(open, now_ms);
        if is_due {
            open.begin_count();
            open.paused_until_ms = now_ms + RECOUNT_MS;
            open.expires_at_ms = now_ms + KEPT_MS;
        }
        is_due
    }

    /// Whether to recount an owner's open work: each time this node has used a quarter of the
    /// remaining quota.
    pub(super) fn wants_count(&self, owner: [u8; 16]) -> bool {
        self.begin_count_if(owner, |open, now_ms| {
            if open.counted() < self.open_max {
                open.is_near(0, self.open_max)
            } else {
                !open.is_paused(now_ms)
            }
        })
    }

    pub(super) async fn recount(&self, owner: [u8; 16]) -> Result<(), Refusal> {
        let counted = self.context.store.count_open(owner).await?;
        self.owners
            .lock()
            .entry(owner)
            .or_default()
            .finish_count(counted);
        Ok(())
    }

    pub(super) fn is_half_full(&self, owner: [u8; 16]) -> bool {
        self.owners
            .lock()
            .get(&owner)
            .is_some_and(|open| open.total() > self.open_max / 2)
    }

    /// How many tasks may be added by work that can wait. It leaves the last tenth of the limit to
    /// requests, which cannot.
    pub(crate) async fn spare_room(&self, owner: [u8; 16]) -> Result<u64, Refusal> {
        let room_of =
            |open: &Estimate| (self.open_max - self.open_max / 10).saturating_sub(open.total());
        let needs_count = self.begin_count_if(owner, |open, now_ms| match room_of(open) {
            0 => !open.is_paused(now_ms),
            room => room < ESTIMATED_ROOM_MIN,
        });
        if needs_count {
            self.recount(owner).await?;
        }
        Ok(self.owners.lock().get(&owner).map_or(0, room_of))
    }

    /// Adds `more` to an owner's open work, or returns `false` if it is already at its limit.
    pub(super) fn try_add(&self, owner: [u8; 16], more: u64) -> bool {
        let mut owners = self.owners.lock();
        let open = owners.entry(owner).or_default();
        let fits = open.fits(1, self.open_max);
        open.add(if fits { more } else { 0 });
        fits
    }

    /// Lowers an owner's count for a task that has ended, so that a queue that keeps up is seldom
    /// counted again.
    pub(super) fn remove(&self, owner: [u8; 16]) {
        if let Some(open) = self.owners.lock().get_mut(&owner) {
            open.remove(1);
        }
    }

    /// Counts one more task against the owner's limit, or fails with `limit_reached`.
    pub(crate) async fn admit(&self, owner: [u8; 16]) -> Result<(), Refusal> {
        if self.wants_count(owner) {
            self.recount(owner).await?;
        }

        let limit = Limit {
            setting: "queue.open_per_owner_max",
            value: self.open_max,
        };
        let full = || {
            Refusal::saying(
                ErrorCode::LimitReached,
                format!(
                    "you already have {} open tasks in queues. Wait for some to finish, or cancel them",
                    limit.value
                ),
            )
        };
        self.try_add(owner, 1)
            .then_some(())
            .ok_or_else(|| full().at(&limit))
    }
}
