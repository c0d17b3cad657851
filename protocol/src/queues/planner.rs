//! Plans a node's queue scans: which lanes may hold work, from which position, and for which idle
//! workers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use crate::tasks::position::{Place, START};
use crate::tasks::record::terms::Lane;

/// Maximum lanes scanned per transaction.
const LANES_MAX: usize = 16;
/// Maximum rows read per lane and transaction.
const ROWS_MAX: usize = 256;
/// Maximum rows skipped per lane for a request whose wait is over.
const WALK_MAX: usize = 5_000;
/// How many batches a request whose wait is over still reacts to new jobs, which its own scan may
/// have unblocked.
const GRACE_BATCHES: u64 = 8;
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
    /// Where the lane was last found empty. Below it lie only the index entries of earlier jobs,
    /// which PostgreSQL keeps for as long as any older transaction is open.
    emptied_at: i64,
    skipped: HashMap<u64, Skipped>,
    /// When `skipped` was last cleared.
    skipped_since_ms: u64,
    served: u64,
    /// The rows that the last scan has moved to wait lanes. More of them are likely to follow.
    limited: usize,
    /// An overdue request leads only every second scan, so that the workers behind it are still
    /// served.
    is_turn_of_overdue: bool,
}

impl LaneState {
    /// The position from which a worker needs the lane to be scanned.
    fn start_for(&self, worker: u64) -> Place {
        self.skipped
            .get(&worker)
            .map(|skipped| skipped.until)
            .max(self.floor)
            .unwrap_or(START)
    }

    /// Whether a request whose wait is over still needs a scan of this lane.
    fn delays(&self, worker: u64) -> bool {
        self.may_have_for(worker)
            && self
                .skipped
                .get(&worker)
                .is_none_or(|skipped| skipped.rows < WALK_MAX)
    }

    fn may_have_for(&self, worker: u64) -> bool {
        self.floor.is_some()
            && !self
                .skipped
                .get(&worker)
                .is_some_and(|skipped| skipped.is_end)
    }
}

#[derive(Debug, Default)]
struct WorkerState {
    lanes: Vec<Lane>,
    free: usize,
    idle_since: u64,
}

/// The requests whose wait is over, and the number of batches that were planned since.
#[derive(Debug, Default)]
struct Finishing(HashMap<u64, u64>);

impl Finishing {
    /// Nothing restarts the scan of an overdue request, because that scan might otherwise never end
    /// on a busy lane.
    fn is_overdue(&self, worker: u64) -> bool {
        self.0
            .get(&worker)
            .is_some_and(|batches| *batches > GRACE_BATCHES)
    }
}

/// A node's workers and their lanes.
#[derive(Debug, Default)]
pub struct ScanPlanner {
    lanes: HashMap<Lane, LaneState>,
    workers: HashMap<u64, WorkerState>,
    /// Lanes that may hold a job for some worker.
    active: HashSet<Lane>,
    finishing: Finishing,
    count: u64,
}

impl ScanPlanner {
    /// Registers a worker for these lanes. It has no free slots until [`Self::set_free`].
    pub fn register(&mut self, worker: u64, mut lanes: Vec<Lane>) {
        let before = self
            .workers
            .get(&worker)
            .map_or(&[][..], |entry| &entry.lanes);
        let known: HashMap<Lane, i64> = before
            .iter()
            .map(|lane| (*lane, self.floor(*lane)))
            .collect();

        self.leave_lanes(worker);
        lanes.sort_unstable();
        lanes.dedup();
        for lane in &lanes {
            let state = self.lanes.entry(*lane).or_default();
            state.workers += 1;
            state.floor.get_or_insert(
                known
                    .get(lane)
                    .map_or(START, |position| (*position, START.1)),
            );
            // The lane no longer counts as empty, so its other workers need a scan even if this
            // worker stays busy.
            self.active.insert(*lane);
        }

        self.workers.insert(
            worker,
            WorkerState {
                lanes,
                ..WorkerState::default()
            },
        );
    }

    /// Unregisters a worker.
    pub fn unregister(&mut self, worker: u64) {
        self.finishing.0.remove(&worker);
        self.leave_lanes(worker);
    }

    fn leave_lanes(&mut self, worker: u64) {
        self.set_free(worker, 0);
        for lane in self
            .workers
            .remove(&worker)
            .into_iter()
            .flat_map(|entry| entry.lanes)
        {
            let Some(state) = self.lanes.get_mut(&lane) else {
                continue;
            };
            state.workers -= 1;
            state.skipped.remove(&worker);
            if state.workers == 0 {
                self.lanes.remove(&lane);
            }
        }
    }

    /// Sets a worker's free slots. Any change moves it to the back of the idle list.
    pub fn set_free(&mut self, worker: u64, free: usize) {
        let Some(entry) = self
            .workers
            .get_mut(&worker)
            .filter(|entry| entry.free != free)
        else {
            return;
        };

        self.count += 1;
        for lane in &entry.lanes {
            let Some(state) = self.lanes.get_mut(lane) else {
                continue;
            };
            state.idle.remove(&entry.idle_since);
            if free > 0 {
                state.idle.insert(self.count, worker);
                if state.may_have_for(worker) {
                    self.active.insert(*lane);
                }
            }
        }

        entry.free = free;
        entry.idle_since = self.count;
    }

    #[must_use]
    pub fn free(&self, worker: u64) -> usize {
        self.workers.get(&worker).map_or(0, |entry| entry.free)
    }

    /// Notes that a request's wait is over. The request gets its response once its lanes are
    /// scanned.
    pub fn finish(&mut self, worker: u64) {
        self.finishing.0.insert(worker, 0);
    }

    /// The requests whose wait is over.
    pub fn finishing(&self) -> impl Iterator<Item = u64> {
        self.finishing.0.keys().copied()
    }

    /// Whether all the worker's lanes were scanned to the end or to the skip limit.
    #[must_use]
    pub fn has_nothing_for(&self, worker: u64) -> bool {
        let lanes = self
            .workers
            .get(&worker)
            .into_iter()
            .flat_map(|entry| &entry.lanes);
        !lanes
            .filter_map(|lane| self.lanes.get(lane))
            .any(|state| state.delays(worker))
    }

    /// A position below which the lane holds no job, as far as hints and polls have shown.
    #[must_use]
    pub fn floor(&self, lane: Lane) -> i64 {
        self.lanes.get(&lane).map_or(START.0, |state| {
            state
                .floor
                .map_or(state.emptied_at, |(position, _)| position)
        })
    }

    /// Whether a lane was found empty, and nothing was queued since.
    #[must_use]
    pub fn is_empty(&self, lane: Lane) -> bool {
        self.lanes
            .get(&lane)
            .is_some_and(|state| state.floor.is_none())
    }

    /// Up to `count` workers with free slots for which the lane holds nothing, longest idle first.
    #[must_use]
    pub fn idle_workers(&self, lane: Lane, count: usize) -> Vec<u64> {
        let Some(state) = self.lanes.get(&lane) else {
            return Vec::new();
        };

        // An overdue request may have ignored a job that comes before the new ones.
        let is_up_to_date =
            |worker: &u64| !state.may_have_for(*worker) && !self.finishing.is_overdue(*worker);
        state
            .idle
            .values()
            .copied()
            .filter(is_up_to_date)
            .take(count)
            .collect()
    }

    /// The lanes that have workers.
    #[must_use]
    pub fn lanes(&self) -> Vec<Lane> {
        self.lanes.keys().copied().collect()
    }

    /// Signals that a job was queued at this position.
    pub fn hint(&mut self, lane: Lane, position: i64) {
        let Some(state) = self.lanes.get_mut(&lane) else {
            return;
        };

        let place = (position, START.1);
        state.floor = Some(state.floor.map_or(place, |floor| floor.min(place)));
        for (_, skipped) in state
            .skipped
            .iter_mut()
            .filter(|(worker, _)| !self.finishing.is_overdue(**worker))
        {
            skipped.until = skipped.until.min(place);
            skipped.is_end = false;
        }

        self.active.insert(lane);
    }

    /// Scans again, for one worker, the rows that did not match that worker.
    pub fn rescan(&mut self, worker: u64) {
        for lane in self
            .workers
            .get(&worker)
            .into_iter()
            .flat_map(|entry| &entry.lanes)
        {
            if self
                .lanes
                .get_mut(lane)
                .and_then(|state| state.skipped.remove(&worker))
                .is_some()
            {
                self.active.insert(*lane);
            }
        }
    }

    /// Reports a lane's lowest position in the store. Skipped rows are rescanned after a delay that
    /// grows with their number.
    pub fn polled(&mut self, lane: Lane, position: i64, now_ms: u64) {
        let Some(state) = self.lanes.get_mut(&lane) else {
            return;
        };

        let rows = state
            .skipped
            .values()
            .map(|skipped| skipped.rows)
            .max()
            .unwrap_or(0);
        if now_ms >= state.skipped_since_ms + (rows as u64).min(SKIPPED_MS_MAX) {
            state
                .skipped
                .retain(|worker, _| self.finishing.is_overdue(*worker));
            state.skipped_since_ms = now_ms;
            self.hint(lane, position);
        }
    }

    /// The scans to run now. Lanes are served round-robin.
    pub fn plan(&mut self) -> Vec<Scan> {
        self.finishing
            .0
            .values_mut()
            .for_each(|batches| *batches += 1);
        self.active.retain(|lane| {
            let state = self.lanes.get(lane).filter(|state| state.floor.is_some());
            state.is_some_and(|state| {
                state
                    .idle
                    .values()
                    .any(|worker| state.may_have_for(*worker))
            })
        });

        let mut waiting: Vec<_> = self
            .active
            .iter()
            .filter_map(|lane| self.lanes.get_key_value(lane))
            .collect();
        waiting.sort_unstable_by_key(|(_, state)| state.served);
        waiting
            .into_iter()
            .take(LANES_MAX)
            .map(|(lane, state)| self.next_scan(*lane, state))
            .collect()
    }

    fn next_scan(&self, lane: Lane, state: &LaneState) -> Scan {
        let may_lead = |worker: &u64| {
            state.is_turn_of_overdue
                && self.finishing.is_overdue(*worker)
                && state.delays(*worker)
                && self
                    .workers
                    .get(worker)
                    .is_some_and(|entry| entry.free > 0 && entry.lanes.contains(&lane))
        };

        // A shared scan starts at the worker that is furthest behind, which would hold an overdue
        // request back.
        let leaders = self.finishing().filter(may_lead);
        let leader = leaders.max_by_key(|worker| {
            (
                state.start_for(*worker),
                Reverse(self.workers[worker].idle_since),
            )
        });
        let lead = leader.map(|worker| state.start_for(worker));
        let joins = |worker: &u64| {
            state.may_have_for(*worker) && lead.is_none_or(|lead| state.start_for(*worker) >= lead)
        };
        let mut workers: Vec<u64> = state
            .idle
            .values()
            .copied()
            .filter(joins)
            .take(ROWS_MAX)
            .collect();

        workers.extend(leader.filter(|leader| !workers.contains(leader)));
        let skipped_rows = |worker| state.skipped.get(worker).map_or(0, |skipped| skipped.rows);
        Scan {
            lane,
            from: workers
                .iter()
                .map(|worker| state.start_for(*worker))
                .min()
                .unwrap_or(START),
            spare: workers.iter().map(skipped_rows).min().unwrap_or(0) + 4 * state.limited,
            workers,
        }
    }

    /// Records a scan's result. Free slots must already be updated.
    pub fn scanned(&mut self, scan: &Scan, found: Scanned) {
        let Some(state) = self.lanes.get_mut(&scan.lane) else {
            return;
        };

        self.count += 1;
        state.served = self.count;
        state.limited = found.limited;
        state.is_turn_of_overdue = !state.is_turn_of_overdue;
        let is_from_floor = state.floor == Some(scan.from);
        if is_from_floor {
            state.floor = found.left.or((!found.is_end).then_some(found.last));
            if state.floor.is_none() {
                state.emptied_at = found.last.0;
            }
        }

        // If no row is left, the new floor holds the progress, but only until the next hint lowers
        // that floor.
        let has_skipped_rows = !is_from_floor || found.left.is_some();
        let keeps_progress = |worker: &&u64| {
            (has_skipped_rows || self.finishing.is_overdue(**worker))
                && self.workers.get(worker).is_some_and(|entry| entry.free > 0)
        };

        for worker in scan.workers.iter().filter(keeps_progress) {
            let skipped = state.skipped.entry(*worker).or_default();
            // The scan may have reread, for other workers, rows that this worker had already
            // skipped.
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
    fn a_request_ends_although_polls_jobs_and_other_workers_keep_restarting_the_scan() {
        // No row matches any worker. The longest lane has more rows than a request may skip.
        for (length, sockets) in [(0, 1), (50, 1), (50, 300), (4_000, 1), (1_000_000, 1)] {
            let mut planner = ScanPlanner::default();
            let lane = [1; 16];
            let request = 0;
            let socket = 1;
            planner.finish(request);

            // A change to the agent's record can register a request again after its wait is over.
            for worker in (socket..=sockets).chain([request]) {
                planner.register(worker, vec![lane]);
                planner.set_free(worker, 1);
            }

            let mut batches = 0;
            let mut scans_for_socket = 0;
            let mut furthest = 0;
            while !planner.has_nothing_for(request) {
                batches += 1;
                assert!(
                    batches < 100,
                    "the request does not end on a lane of {length} rows"
                );
                let scan = planner.plan().pop().unwrap();
                let first = scan.from.0.max(0);
                let last =
                    length.min(first + i64::try_from(scan.rows(scan.workers.len())).unwrap());
                let unfit = usize::try_from(last - first).unwrap();
                let left = (unfit > 0).then_some(scan.from);
                planner.scanned(
                    &scan,
                    Scanned {
                        last: (last, START.1),
                        left,
                        unfit,
                        limited: 0,
                        is_end: last == length,
                    },
                );
                scans_for_socket += u64::from(scan.workers.contains(&socket));
                furthest = furthest.max(last);

                planner.polled(lane, 0, batches * SKIPPED_MS_MAX);
                planner.hint(lane, 0);
                planner.register(sockets + batches, vec![lane]);
                planner.set_free(sockets + batches, 1);
                planner.finish(sockets + batches);
            }

            assert!(furthest >= length.min(4_000));
            assert!(scans_for_socket >= batches / 2);
            assert!(!planner.idle_workers(lane, usize::MAX).contains(&request));
        }
    }

    #[test]
    fn an_overdue_request_is_never_served_from_another_workers_lane() {
        let mut planner = ScanPlanner::default();
        for worker in 0..2_u8 {
            planner.register(worker.into(), vec![[worker; 16]]);
            planner.set_free(worker.into(), 1);
        }

        planner.finish(0);
        for _ in 0..2 * GRACE_BATCHES {
            let scans = planner.plan();
            assert_eq!(scans.len(), 2);
            for scan in scans {
                assert_eq!(scan.workers, [u64::from(scan.lane[0])]);
                let last = (scan.from.0 + 1, START.1);
                planner.scanned(
                    &scan,
                    Scanned {
                        last,
                        left: Some(scan.from),
                        unfit: 1,
                        limited: 0,
                        is_end: false,
                    },
                );
            }
        }
    }

    #[test]
    fn a_busy_worker_that_joins_an_empty_lane_does_not_stall_a_waiting_request() {
        let mut planner = ScanPlanner::default();
        let lane = [1; 16];
        planner.register(0, vec![lane]);
        planner.set_free(0, 1);

        for busy_worker in 1..=2 {
            planner.register(busy_worker, vec![lane]);
            while let Some(scan) = planner.plan().pop() {
                planner.scanned(
                    &scan,
                    Scanned {
                        last: scan.from,
                        left: None,
                        unfit: 0,
                        limited: 0,
                        is_end: true,
                    },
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
