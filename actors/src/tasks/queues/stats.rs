//! Queue statistics and the per-owner admission limit. Counting takes linear time, so counts are cached briefly.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::{Found, Query};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::limits::Limit;
use muster_protocol::tasks::queues::Lane;
use muster_protocol::tasks::queues::matching::WorkFilter;
use muster_protocol::tasks::queues::view::{Outlook, QueueView};
use muster_protocol::tasks::task::Task;
use parking_lot::Mutex;

use super::Queues;
use crate::ports::store::{Page, PageRequest};

/// Counts per second of a client's lane; further requests use the cached value.
const FRESH_PER_SECOND: u32 = 5;
/// Minimum interval between recounts for an owner at its limit.
const RECOUNT_MS: u64 = 250;
const KEPT_MS: u64 = 60_000;

#[derive(Default)]
struct Seen {
    second: u64,
    reads: u32,
    found: Option<(u64, Arc<Vec<Found>>)>,
}

#[derive(Default)]
struct Open {
    counted: u64,
    added: u64,
    at_ms: Option<u64>,
}

#[derive(Default)]
pub(super) struct Counts {
    lanes: Mutex<HashMap<(Lane, AgentId), Seen>>,
    owners: Mutex<HashMap<[u8; 16], Open>>,
}

impl Counts {
    pub fn forget_old(&self, now_ms: u64) {
        self.lanes.lock().retain(|_, seen| seen.second + 1 >= now_ms / 1_000);
        self.owners.lock().retain(|_, open| open.at_ms.is_some_and(|at_ms| now_ms < at_ms + KEPT_MS));
    }
}

impl Queues {
    /// Online agents that have the task's capability, are in its audience and are visible to `viewer`.
    pub(super) async fn able(&self, task: &Task, viewer: &Viewer) -> Result<Vec<Found>, Refusal> {
        let query = Query { capability: Some(task.capability.clone()), ..Query::default() };
        let mut found = self.tasks()?.online.find(&query, viewer, &HashSet::from([task.client]), usize::MAX);
        if let Some(standing) = task.queue.as_ref().filter(|_| !found.is_empty()) {
            let within = self
                .context
                .store
                .agents_within(standing.terms.circle, found.iter().map(|found| found.id).collect());
            let within: HashSet<AgentId> = within.await?.into_iter().collect();
            found.retain(|found| within.contains(&found.id));
        }
        Ok(found)
    }

    /// Queue length and worker count for a new task; `None` if it names its provider or the store fails.
    pub async fn outlook(&self, task: &Task) -> Option<Outlook> {
        let terms =
            task.queue.as_ref().map(|standing| &standing.terms).filter(|terms| !terms.rules.is_named)?;
        let (key, second) = (
            (terms.circle.lane(&task.capability), task.client),
            self.context.environment.monotonic_ms() / 1_000,
        );
        let known = {
            let mut lanes = self.counts.lanes.lock();
            let seen = lanes.entry(key).or_default();
            seen.reads =
                if std::mem::replace(&mut seen.second, second) == second { seen.reads + 1 } else { 1 };
            // Estimate one more waiting task, unless the queue was empty and so presumably keeps up.
            seen.found.iter_mut().for_each(|(waiting, _)| *waiting += u64::from(*waiting > 1));
            seen.found.clone().filter(|_| seen.reads > FRESH_PER_SECOND)
        };
        let (waiting, able) = match known {
            Some(known) => known,
            None => {
                let client = Viewer { agent: Some(task.client), owner: task.client_owner };
                let found = (
                    self.context.store.count_waiting(key.0).await.ok()?,
                    Arc::new(self.able(task, &client).await.ok()?),
                );
                self.counts.lanes.lock().entry(key).or_default().found.insert(found).clone()
            }
        };
        Some(Outlook {
            waiting,
            workers: able.iter().filter(|found| terms.admit(found.id, found.reputation)).count(),
        })
    }

    /// The queues in which the viewer's owner has tasks, and those from which its agent may claim.
    pub async fn list(&self, viewer: &Viewer, page: PageRequest) -> Result<Page<QueueView>, Refusal> {
        let now = self.context.environment.now();
        let owner = viewer.owner.map(|user| *user.as_bytes()).or(viewer.agent.map(|agent| *agent.as_bytes()));
        let own = self.context.store.candidates(viewer.agent.into_iter().collect(), now).await?;
        let lanes = own.values().flat_map(|candidate| candidate.lanes(&WorkFilter::default())).collect();
        let mut views = Vec::new();
        let Page { items, total, next } =
            self.context.store.lane_counts(owner.unwrap_or_default(), lanes, page).await?;
        for count in items {
            let Some(standing) =
                count.sample.queue.as_ref().filter(|standing| !standing.terms.rules.is_named)
            else {
                continue;
            };
            views.push(QueueView {
                capability: count.sample.capability.clone(),
                audience: standing.terms.circle.shown(),
                waiting: count.waiting,
                delayed: count.delayed,
                claimed: count.claimed,
                oldest_waiting_ms: count.oldest_at.map_or(0, |at| now.ms_since(at).max(0)),
                workers: self.able(&count.sample, viewer).await?.len(),
            });
        }
        Ok(Page { items: views, total, next })
    }

    /// Whether to recount an owner's open work: each time this node has used a quarter of the remaining quota.
    pub(super) fn wants_count(&self, owner: [u8; 16]) -> bool {
        let (mut owners, now_ms) = (self.counts.owners.lock(), self.context.environment.monotonic_ms());
        let open = owners.entry(owner).or_default();
        let is_due = match (open.at_ms, self.settings.open_per_owner_max.saturating_sub(open.counted)) {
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
        self.counts.owners.lock().entry(owner).or_default().counted = counted;
        Ok(())
    }

    pub(super) fn is_half_full(&self, owner: [u8; 16]) -> bool {
        self.counts
            .owners
            .lock()
            .get(&owner)
            .is_some_and(|open| open.counted + open.added > self.settings.open_per_owner_max / 2)
    }

    /// Adds `more` to an owner's open work, or returns `false` if it is already at its limit.
    pub(super) fn take_room(&self, owner: [u8; 16], more: u64) -> bool {
        let mut owners = self.counts.owners.lock();
        let open = owners.entry(owner).or_default();
        let fits = open.counted + open.added < self.settings.open_per_owner_max;
        open.added += if fits { more } else { 0 };
        fits
    }

    /// Counts one more task against the owner's limit, or fails with `limit_reached`.
    pub(crate) async fn admit(&self, owner: [u8; 16]) -> Result<(), Refusal> {
        if self.wants_count(owner) {
            self.recount(owner).await?;
        }
        let limit = Limit { setting: "queue.open_per_owner_max", value: self.settings.open_per_owner_max };
        let full = || {
            Refusal::saying(ErrorCode::LimitReached, format!("{} queued tasks are open already", limit.value))
        };
        self.take_room(owner, 1).then_some(()).ok_or_else(|| full().at(&limit))
    }
}
