//! Bounds each owner's open jobs. Counting them takes linear time, so a node adds to its last count.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::Limit;
use parking_lot::Mutex;

use crate::context::Context;

/// Minimum interval between recounts for an owner at its limit.
const RECOUNT_MS: u64 = 250;
/// A count misses the tasks that are not stored yet, so less room than this is counted anew.
const ESTIMATED_ROOM_MIN: u64 = 128;
const KEPT_MS: u64 = 60_000;

#[derive(Default)]
struct Open {
    counted: u64,
    added: u64,
    at_ms: Option<u64>,
}

pub(crate) struct Quota {
    context: Arc<Context>,
    pub open_max: u64,
    owners: Mutex<HashMap<[u8; 16], Open>>,
}

impl Quota {
    pub(super) fn new(context: &Arc<Context>, open_max: u64) -> Self {
        Self { context: context.clone(), open_max, owners: Mutex::default() }
    }

    pub(super) fn forget_old(&self, now_ms: u64) {
        self.owners.lock().retain(|_, open| open.at_ms.is_some_and(|at_ms| now_ms < at_ms + KEPT_MS));
    }

    /// Whether to recount an owner's open work: each time this node has used a quarter of the remaining quota.
    pub(super) fn wants_count(&self, owner: [u8; 16]) -> bool {
        let now_ms = self.context.environment.monotonic_ms();
        let mut owners = self.owners.lock();
        let open = owners.entry(owner).or_default();
        let is_due = match (open.at_ms, self.open_max.saturating_sub(open.counted)) {
            (None, _) => true,
            (Some(at_ms), 0) => now_ms >= at_ms + RECOUNT_MS,
            (Some(_), room) => open.added > room / 4,
        };
        if is_due {
            *open = Open { counted: open.counted + open.added, added: 0, at_ms: Some(now_ms) };
        }
        is_due
    }

    pub(super) async fn recount(&self, owner: [u8; 16]) -> Result<(), Refusal> {
        let counted = self.context.store.count_open(owner).await?;
        self.owners.lock().entry(owner).or_default().counted = counted;
        Ok(())
    }

    pub(super) fn is_half_full(&self, owner: [u8; 16]) -> bool {
        self.owners.lock().get(&owner).is_some_and(|open| open.counted + open.added > self.open_max / 2)
    }

    /// How many tasks may be added by work that can wait. It leaves the last tenth of the limit to requests, which cannot.
    pub(crate) async fn spare_room(&self, owner: [u8; 16]) -> Result<u64, Refusal> {
        let room_of =
            |open: &Open| (self.open_max - self.open_max / 10).saturating_sub(open.counted + open.added);
        let now_ms = self.context.environment.monotonic_ms();
        let needs_count = {
            let mut owners = self.owners.lock();
            let open = owners.entry(owner).or_default();
            let needs_count = match (open.at_ms, room_of(open)) {
                (None, _) => true,
                (Some(at_ms), 0) => now_ms >= at_ms + RECOUNT_MS,
                (Some(_), room) => room < ESTIMATED_ROOM_MIN,
            };
            if needs_count {
                *open = Open { counted: open.counted + open.added, added: 0, at_ms: Some(now_ms) };
            }
            needs_count
        };
        if needs_count {
            self.recount(owner).await?;
        }
        Ok(self.owners.lock().get(&owner).map_or(0, room_of))
    }

    /// Adds `more` to an owner's open work, or returns `false` if it is already at its limit.
    pub(super) fn try_add(&self, owner: [u8; 16], more: u64) -> bool {
        let mut owners = self.owners.lock();
        let open = owners.entry(owner).or_default();
        let fits = open.counted + open.added < self.open_max;
        open.added += if fits { more } else { 0 };
        fits
    }

    /// Lowers an owner's count for a task that has ended, so that a queue that keeps up is seldom counted again.
    pub(super) fn remove(&self, owner: [u8; 16]) {
        if let Some(open) = self.owners.lock().get_mut(&owner) {
            open.added = open.added.saturating_sub(1);
        }
    }

    /// Counts one more task against the owner's limit, or fails with `limit_reached`.
    pub(crate) async fn admit(&self, owner: [u8; 16]) -> Result<(), Refusal> {
        if self.wants_count(owner) {
            self.recount(owner).await?;
        }
        let limit = Limit { setting: "queue.open_per_owner_max", value: self.open_max };
        let full = || {
            Refusal::saying(ErrorCode::LimitReached, format!("{} queued tasks are open already", limit.value))
        };
        self.try_add(owner, 1).then_some(()).ok_or_else(|| full().at(&limit))
    }
}
