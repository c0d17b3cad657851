//! Plans a node's queue scans: which lanes may hold work, from which position, and for which idle workers.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::tasks::position::{Place, START};
use crate::tasks::record::terms::Lane;

/// Maximum lanes scanned per transaction.
const LANES_MAX: usize = 16;
/// Maximum rows read per lane and transaction.
const ROWS_MAX: usize = 256;
/// Maximum rows skipped per lane for a request whose wait is over.
const WALK_MAX: usize = 5_000;
/// Maximum time before skipped rows are rescanned.
const SKIPPED_MS_MAX: u64 = 60_000;

/// A planned scan of one lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    pub lane: Lane,
    pub from: Place,
    /// The workers to serve, longest idle first.
    pub workers: Vec<u64>,
    /// Rows to read beyond the workers' free slots, because earlier rows did not match them.
    pub spare: usize,
}

impl Scan {
    /// Rows to read for `free` slots.
    #[must_use]
    pub fn rows(&self, free: usize) -> usize {
        (free + self.spare).min(ROWS_MAX)
    }
}

/// The result of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scanned {
    pub last: Place,
    /// The first row left unclaimed.
    pub left: Option<Place>,
    /// Rows that matched no worker with a free slot.
    pub unfit: usize,
    /// Rows that have moved to a wait lane.
    pub limited: usize,
    /// Whether the scan reached the end of the lane.
    pub is_end: bool,
}

/// The prefix of a lane known to hold nothing for a worker.
#[derive(Clone, Copy, Debug, Default)]
struct Skipped {
    until: Place,
    is_end: bool,
    rows: usize,
}

#[derive(Debug, Default)]
struct LaneState {
    workers: usize,
    /// Workers with free slots, longest idle first.
    idle: BTreeMap<u64, u64>,
    /// Lower bound on the position of queued jobs; `None` if the lane is empty.
    floor: Option<Place>,
    /// Where the lane was last found empty. Below it lie only the index entries of earlier jobs, which PostgreSQL
    /// keeps for as long as any older transaction is open.
    emptied_at: i64,
    skipped: HashMap<u64, Skipped>,
    /// When `skipped` was last cleared.
    skipped_since_ms: u64,
    served: u64,
    /// The rows that the last scan has moved to wait lanes. More of them are likely to follow.
    limited: usize,
}

impl LaneState {
    fn may_have_for(&self, worker: u64) -> bool {
        self.floor.is_some() && !self.skipped.get(&worker).is_some_and(|skipped| skipped.is_end)
    }
}

#[derive(Debug, Default)]
struct WorkerState {
    lanes: Vec<Lane>,
    free: usize,
    idle_since: u64,
}

/// A node's workers and their lanes.
#[derive(Debug, Default)]
pub struct ScanPlanner {
    lanes: HashMap<Lane, LaneState>,
    workers: HashMap<u64, WorkerState>,
    /// Lanes that may hold a job for some worker.
    active: HashSet<Lane>,
    /// The requests whose wait is over. Each gets its response when its current scan ends.
    finishing: HashSet<u64>,
    count: u64,
}

impl ScanPlanner {
    /// Registers a worker for these lanes. It has no free slots until [`Self::set_free`].
    pub fn register(&mut self, worker: u64, mut lanes: Vec<Lane>) {
        let before = self.workers.get(&worker).map_or(&[][..], |entry| &entry.lanes);
        let known: HashMap<Lane, i64> = before.iter().map(|lane| (*lane, self.floor(*lane))).collect();
        self.leave_lanes(worker);
        lanes.sort_unstable();
        lanes.dedup();
        for lane in &lanes {
            let state = self.lanes.entry(*lane).or_default();
            state.workers += 1;
            state.floor.get_or_insert(known.get(lane).map_or(START, |position| (*position, START.1)));
            // The lane no longer counts as empty, so its other workers need a scan even if this worker stays busy.
            self.active.insert(*lane);
        }
        self.workers.insert(worker, WorkerState { lanes, ..WorkerState::default() });
    }

    /// Unregisters a worker.
    pub fn unregister(&mut self, worker: u64) {
        self.finishing.remove(&worker);
        self.leave_lanes(worker);
    }

    fn leave_lanes(&mut self, worker: u64) {
        self.set_free(worker, 0);
        for lane in self.workers.remove(&worker).into_iter().flat_map(|entry| entry.lanes) {
            let Some(state) = self.lanes.get_mut(&lane) else { continue };
            state.workers -= 1;
            state.skipped.remove(&worker);
            if state.workers == 0 {
                self.lanes.remove(&lane);
            }
        }
    }

    /// Sets a worker's free slots. Any change moves it to the back of the idle list.
    pub fn set_free(&mut self, worker: u64, free: usize) {
        let Some(entry) = self.workers.get_mut(&worker).filter(|entry| entry.free != free) else { return };
        self.count += 1;
        for lane in &entry.lanes {
            let Some(state) = self.lanes.get_mut(lane) else { continue };
            state.idle.remove(&entry.idle_since);
            if free > 0 {
                state.idle.insert(self.count, worker);
                if state.may_have_for(worker) {
                    self.active.insert(*lane);
                }
            }
        }
        (entry.free, entry.idle_since) = (free, self.count);
    }

    #[must_use]
    pub fn free(&self, worker: u64) -> usize {
        self.workers.get(&worker).map_or(0, |entry| entry.free)
    }

    /// Keeps polls and new jobs from restarting a request's scan, which might otherwise never end on a busy lane.
    pub fn finish(&mut self, worker: u64) {
        self.finishing.insert(worker);
    }

    /// The requests whose wait is over.
    pub fn finishing(&self) -> impl Iterator<Item = u64> {
        self.finishing.iter().copied()
    }

    /// Whether all the worker's lanes were scanned to the end or to the skip limit.
    #[must_use]
    pub fn has_nothing_for(&self, worker: u64) -> bool {
        let lanes = self.workers.get(&worker).into_iter().flat_map(|entry| &entry.lanes);
        !lanes.filter_map(|lane| self.lanes.get(lane)).any(|state| {
            state.may_have_for(worker)
                && state.skipped.get(&worker).is_none_or(|skipped| skipped.rows < WALK_MAX)
        })
    }

    /// A position below which the lane holds no job, as far as hints and polls have shown.
    #[must_use]
    pub fn floor(&self, lane: Lane) -> i64 {
        self.lanes
            .get(&lane)
            .map_or(START.0, |state| state.floor.map_or(state.emptied_at, |(position, _)| position))
    }

    /// Whether a lane was found empty, and nothing was queued since.
    #[must_use]
    pub fn is_empty(&self, lane: Lane) -> bool {
        self.lanes.get(&lane).is_some_and(|state| state.floor.is_none())
    }

    /// Up to `count` workers with free slots for which the lane holds nothing, longest idle first.
    #[must_use]
    pub fn idle_workers(&self, lane: Lane, count: usize) -> Vec<u64> {
        let Some(state) = self.lanes.get(&lane) else { return Vec::new() };
        state.idle.values().copied().filter(|worker| !state.may_have_for(*worker)).take(count).collect()
    }

    /// The lanes that have workers.
    #[must_use]
    pub fn lanes(&self) -> Vec<Lane> {
        self.lanes.keys().copied().collect()
    }

    /// Signals that a job was queued at this position.
    pub fn hint(&mut self, lane: Lane, position: i64) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        let place = (position, START.1);
        state.floor = Some(state.floor.map_or(place, |floor| floor.min(place)));
        for (_, skipped) in state.skipped.iter_mut().filter(|(worker, _)| !self.finishing.contains(worker)) {
            (skipped.until, skipped.is_end) = (skipped.until.min(place), false);
        }
        self.active.insert(lane);
    }

    /// Scans again, for one worker, the rows that did not match that worker.
    pub fn rescan(&mut self, worker: u64) {
        for lane in self.workers.get(&worker).into_iter().flat_map(|entry| &entry.lanes) {
            if self.lanes.get_mut(lane).and_then(|state| state.skipped.remove(&worker)).is_some() {
                self.active.insert(*lane);
            }
        }
    }

    /// Reports a lane's lowest position in the store. Skipped rows are rescanned after a delay that grows with their
    /// number.
    pub fn polled(&mut self, lane: Lane, position: i64, now_ms: u64) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        let rows = state.skipped.values().map(|skipped| skipped.rows).max().unwrap_or(0);
        if now_ms >= state.skipped_since_ms + (rows as u64).min(SKIPPED_MS_MAX) {
            state.skipped.retain(|worker, _| self.finishing.contains(worker));
            state.skipped_since_ms = now_ms;
            self.hint(lane, position);
        }
    }

    /// The scans to run now. Lanes are served round-robin.
    pub fn plan(&mut self) -> Vec<Scan> {
        let Self { lanes, active, .. } = self;
        active.retain(|lane| {
            let state = lanes.get(lane).filter(|state| state.floor.is_some());
            state.is_some_and(|state| state.idle.values().any(|worker| state.may_have_for(*worker)))
        });
        let mut waiting: Vec<_> = active.iter().filter_map(|lane| lanes.get_key_value(lane)).collect();
        waiting.sort_unstable_by_key(|(_, state)| state.served);
        let scan = |(lane, state): (&Lane, &LaneState)| {
            let workers: Vec<u64> = state
                .idle
                .values()
                .copied()
                .filter(|worker| state.may_have_for(*worker))
                .take(ROWS_MAX)
                .collect();
            let skipped =
                || workers.iter().map(|worker| state.skipped.get(worker).copied().unwrap_or_default());
            let from = skipped().map(|skipped| skipped.until).min().max(state.floor).unwrap_or(START);
            Scan {
                lane: *lane,
                from,
                spare: skipped().map(|skipped| skipped.rows).min().unwrap_or(0) + 4 * state.limited,
                workers,
            }
        };
        waiting.into_iter().take(LANES_MAX).map(scan).collect()
    }

    /// Records a scan's result. Free slots must already be updated.
    pub fn scanned(&mut self, scan: &Scan, found: Scanned) {
        let Some(state) = self.lanes.get_mut(&scan.lane) else { return };
        self.count += 1;
        state.served = self.count;
        state.limited = found.limited;
        if state.floor == Some(scan.from) {
            state.floor = found.left.or((!found.is_end).then_some(found.last));
            if state.floor.is_none() {
                state.emptied_at = found.last.0;
            }
            if found.left.is_none() {
                return;
            }
        }
        for worker in
            scan.workers.iter().filter(|worker| self.workers.get(worker).is_some_and(|entry| entry.free > 0))
        {
            let skipped = state.skipped.entry(*worker).or_default();
            // The scan may have reread, for other workers, rows that this worker had already skipped.
            if found.last >= skipped.until || found.is_end {
                *skipped = Skipped {
                    until: skipped.until.max(found.last),
                    is_end: found.is_end,
                    rows: skipped.rows + found.unfit,
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn polls_and_new_jobs_restart_a_slow_scan_unless_its_request_has_stopped_waiting() {
        for is_finishing in [false, true] {
            let (mut planner, lane) = (ScanPlanner::default(), [1; 16]);
            planner.register(0, vec![lane]);
            if is_finishing {
                planner.finish(0);
            }
            // A change to the agent's record registers the request again.
            planner.register(0, vec![lane]);
            planner.set_free(0, 1);
            // The lane has 50 rows for other workers. Each second has a poll, a scan of ten rows and an urgent job.
            for second in 1..=5 {
                planner.polled(lane, 0, second * 1_000);
                let scan = planner.plan().pop().unwrap();
                let last = (scan.from.0.max(0) + 10, START.1);
                let found =
                    Scanned { last, left: Some(scan.from), unfit: 10, limited: 0, is_end: last.0 == 50 };
                planner.scanned(&scan, found);
                planner.hint(lane, 0);
            }
            assert_eq!(planner.has_nothing_for(0), is_finishing);
        }
    }

    #[test]
    fn a_busy_worker_that_joins_an_empty_lane_does_not_stall_a_waiting_request() {
        let (mut planner, lane) = (ScanPlanner::default(), [1; 16]);
        planner.register(0, vec![lane]);
        planner.set_free(0, 1);
        for busy_worker in 1..=2 {
            planner.register(busy_worker, vec![lane]);
            while let Some(scan) = planner.plan().pop() {
                planner.scanned(
                    &scan,
                    Scanned { last: scan.from, left: None, unfit: 0, limited: 0, is_end: true },
                );
            }
            assert!(planner.has_nothing_for(0));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1_000, rng_seed: RngSeed::Fixed(16), ..ProptestConfig::default() })]

        /// Each row is for the workers whose bits it has.
        #[test]
        fn scanning_comes_to_rest_with_nothing_left_for_a_free_slot(steps in vec((vec((1..60_i64, 0..8_u8), 0..4), 0..3_u64, 0..3_usize), 0..40)) {
            let (mut planner, mut rows, lane) = (ScanPlanner::default(), BTreeMap::new(), [1; 16]);
            (0..3).for_each(|worker| planner.register(worker, vec![lane]));
            for (new, worker, free) in steps {
                for (position, fits) in new {
                    rows.insert((position, [fits; 16]), fits);
                    planner.hint(lane, position);
                }
                planner.set_free(worker, free);
                for round in 0.. {
                    prop_assert!(round < 50);
                    let Some(scan) = planner.plan().pop() else { break };
                    let limit = scan.rows(scan.workers.iter().map(|worker| planner.free(*worker)).sum()) + 1;
                    let page: Vec<_> = rows.range(scan.from..).take(limit).map(|(place, fits)| (*place, *fits)).collect();
                    let mut found = Scanned { last: scan.from, left: None, unfit: 0, limited: 0, is_end: page.len() < limit };
                    for (place, fits) in page {
                        found.last = place;
                        if let Some(worker) = scan.workers.iter().find(|worker| planner.free(**worker) > 0 && fits >> **worker & 1 == 1) {
                            planner.set_free(*worker, planner.free(*worker) - 1);
                            rows.remove(&place);
                        } else {
                            found.left.get_or_insert(place);
                            found.unfit += 1;
                        }
                    }
                    planner.scanned(&scan, found);
                }
                prop_assert!((0..3).all(|worker| planner.free(worker) == 0 || rows.values().all(|fits| fits >> worker & 1 == 0)));
            }
        }
    }
}
