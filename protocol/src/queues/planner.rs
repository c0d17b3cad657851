//! Plans a node's scans. A lane is ordered by position, and a scan reads rows from the front of a
//! lane in order to assign them to idle workers.
//!
//! The planner remembers which lanes may contain jobs, and which rows did not match which worker,
//! so that the store reads as few rows as possible. It does no I/O.
//!
//! A worker is either a socket or one long-polling HTTP request. When a request's wait time is
//! over, the request is *finishing*: it gets its response as soon as its lanes have been scanned. A
//! request that is still finishing after several batches is *overdue*.
//!
//! A job that exceeds a rule's limit leaves its lane until the limit has capacity.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use crate::tasks::position::{LANE_START, LaneCursor, is_held_lane};
use crate::tasks::record::queue_record::Lane;

/// Maximum lanes scanned per transaction.
const LANES_MAX: usize = 16;
/// Maximum rows read per lane and transaction.
const ROWS_MAX: usize = 256;
/// Limits the last scan for a long-polling HTTP request whose wait time is over. If this many rows
/// of a queue (lane) do not match the request, the scan of that queue stops, so that the request
/// can be answered.
const SKIPPED_ROWS_MAX: usize = 5_000;
/// The number of batches (queue transactions) for which a long-polling HTTP request may still get
/// newly queued jobs after its wait time is over.
///
/// When the wait time ends, the request's queues are scanned one last time. That scan may itself
/// make more jobs available, so the scan returns to an earlier position whenever a job is queued
/// there. After this many batches, the request is called *overdue*. An overdue request ignores new
/// jobs, so that the scan can finish.
const GRACE_BATCHES: u64 = 8;
/// Maximum time before skipped rows are rescanned.
const SKIPPED_MS_MAX: u64 = 60_000;
/// Held tasks are rescanned this many times more slowly. They may wait for days, and the worker that
/// matches them is a new one, which has skipped nothing.
const HELD_RESCAN_FACTOR: u64 = 100;
const HELD_SKIPPED_MS_MAX: u64 = 600_000;

/// A planned scan of one lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneScan {
    pub lane: Lane,
    pub from: LaneCursor,
    /// The ids of the workers to serve, longest idle first.
    pub workers: Vec<u64>,
    /// How many extra rows to read, beyond one row per free slot. Extra rows are read when earlier
    /// rows did not match these workers.
    pub extra_rows: usize,
}

impl LaneScan {
    /// Returns how many rows to read for this many free slots.
    #[must_use]
    pub fn rows_to_read(&self, free_slots: usize) -> usize {
        (free_slots + self.extra_rows).min(ROWS_MAX)
    }
}

/// The result of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanResult {
    /// The key of the last row that was read.
    pub last_key: LaneCursor,
    /// The key of the first row that no worker claimed.
    pub first_unclaimed: Option<LaneCursor>,
    /// The number of rows that matched no worker with a free slot.
    pub unmatched_rows: usize,
    /// The number of rows that left the lane to wait for a rule's limit.
    pub limited_rows: usize,
    /// Whether the scan reached the end of the lane.
    pub reached_end: bool,
}

/// For one worker, the rows at the front of a lane that the worker cannot claim. Later scans for
/// that worker start after these rows.
#[derive(Clone, Copy, Debug, Default)]
struct SkippedRows {
    until: LaneCursor,
    /// Whether the skipped rows reach to the end of the lane.
    reached_end: bool,
    count: usize,
}

#[derive(Debug, Default)]
struct LaneState {
    worker_count: usize,
    /// The ids of the workers with free slots, longest idle first. The key is the value of
    /// `ScanPlanner::tick` when the worker became idle.
    idle_workers: BTreeMap<u64, u64>,
    /// A lower bound on the keys of the queued jobs, or `None` if the lane is empty.
    min_key: Option<LaneCursor>,
    /// The position at which the queue (lane) was last found empty. Later scans start here and not
    /// at the beginning. This is faster, because PostgreSQL keeps the index entries of deleted jobs
    /// while any older transaction is open, and a scan from the beginning would have to step over
    /// them.
    empty_at_position: i64,
    /// The rows that each worker has skipped, by worker id.
    skipped: HashMap<u64, SkippedRows>,
    /// When the skipped rows were last forgotten.
    skipped_since_ms: u64,
    /// The value of `ScanPlanner::tick` when the lane was last scanned.
    last_scan_tick: u64,
    /// The number of rows that a rule's limit blocked in the last scan. More such rows are likely
    /// to follow.
    limited_rows: usize,
    /// Whether the next scan starts where an overdue request needs it to start. An overdue request
    /// is a long-polling HTTP request that should have been answered by now.
    ///
    /// A scan that starts there leaves out the workers that still need earlier rows. The flag is
    /// therefore true for only every second scan, and the scans in between serve those workers.
    overdue_request_leads_next: bool,
}

impl LaneState {
    /// Returns the key at which a scan for this worker must start.
    fn start_key_for(&self, worker_id: u64) -> LaneCursor {
        self.skipped
            .get(&worker_id)
            .map(|skipped| skipped.until)
            .max(self.min_key)
            .unwrap_or(LANE_START)
    }

    /// Returns whether this lane must be scanned before the worker gets its response. The worker is
    /// an HTTP request whose wait time is over.
    fn must_scan_before_response(&self, worker_id: u64) -> bool {
        self.may_have_job_for(worker_id)
            && self
                .skipped
                .get(&worker_id)
                .is_none_or(|skipped| skipped.count < SKIPPED_ROWS_MAX)
    }

    fn may_have_job_for(&self, worker_id: u64) -> bool {
        self.min_key.is_some()
            && !self
                .skipped
                .get(&worker_id)
                .is_some_and(|skipped| skipped.reached_end)
    }
}

#[derive(Debug, Default)]
struct WorkerState {
    lanes: Vec<Lane>,
    free_slots: usize,
    idle_since: u64,
}

/// The *finishing* requests, which are long-polling HTTP requests whose wait time is over. The key
/// is the request's worker id. The value counts the batches that were planned since the wait ended.
#[derive(Debug, Default)]
struct FinishingRequests(HashMap<u64, u64>);

impl FinishingRequests {
    /// Returns whether the request is overdue, which means that its wait time ended more than
    /// `GRACE_BATCHES` batches ago. An overdue request ignores newly queued jobs. Otherwise, its
    /// scan might never end on a busy lane, because a scan goes back whenever a job is queued at an
    /// earlier position.
    fn is_overdue(&self, worker_id: u64) -> bool {
        self.0
            .get(&worker_id)
            .is_some_and(|batches| *batches > GRACE_BATCHES)
    }
}

/// Tracks a node's workers and their lanes, and plans the next scans.
#[derive(Debug, Default)]
pub struct ScanPlanner {
    lanes: HashMap<Lane, LaneState>,
    workers: HashMap<u64, WorkerState>,
    /// Lanes that may hold a job for some worker.
    active_lanes: HashSet<Lane>,
    finishing: FinishingRequests,
    /// A logical clock that orders idle workers and scanned lanes.
    tick: u64,
}

impl ScanPlanner {
    /// Registers a worker for these lanes. It has no free slots until [`Self::set_free_slots`].
    pub fn register(&mut self, worker_id: u64, mut lanes: Vec<Lane>) {
        let previous_lanes = self
            .workers
            .get(&worker_id)
            .map_or(&[][..], |entry| &entry.lanes);
        let previous_min_positions: HashMap<Lane, i64> = previous_lanes
            .iter()
            .map(|lane| (*lane, self.min_position(*lane)))
            .collect();

        self.leave_lanes(worker_id);
        lanes.sort_unstable();
        lanes.dedup();

        for lane in &lanes {
            let state = self.lanes.entry(*lane).or_default();
            state.worker_count += 1;
            state.min_key.get_or_insert(
                previous_min_positions
                    .get(lane)
                    .map_or(LANE_START, |position| (*position, LANE_START.1)),
            );
            // Activate the lane, because it no longer counts as empty. This is needed even if the
            // new worker never gets a free slot, because the lane's other workers now need a scan
            // too.
            self.active_lanes.insert(*lane);
        }

        self.workers.insert(
            worker_id,
            WorkerState {
                lanes,
                ..WorkerState::default()
            },
        );
    }

    /// Unregisters a worker.
    pub fn unregister(&mut self, worker_id: u64) {
        self.finishing.0.remove(&worker_id);
        self.leave_lanes(worker_id);
    }

    fn leave_lanes(&mut self, worker_id: u64) {
        self.set_free_slots(worker_id, 0);
        for lane in self
            .workers
            .remove(&worker_id)
            .into_iter()
            .flat_map(|entry| entry.lanes)
        {
            let Some(state) = self.lanes.get_mut(&lane) else {
                continue;
            };
            state.worker_count -= 1;
            state.skipped.remove(&worker_id);
            if state.worker_count == 0 {
                self.lanes.remove(&lane);
            }
        }
    }

    /// Sets a worker's free slots. Any change moves it to the back of the idle list.
    pub fn set_free_slots(&mut self, worker_id: u64, free_slots: usize) {
        let Some(entry) = self
            .workers
            .get_mut(&worker_id)
            .filter(|entry| entry.free_slots != free_slots)
        else {
            return;
        };

        self.tick += 1;
        for lane in &entry.lanes {
            let Some(state) = self.lanes.get_mut(lane) else {
                continue;
            };
            state.idle_workers.remove(&entry.idle_since);
            if free_slots > 0 {
                state.idle_workers.insert(self.tick, worker_id);
                if state.may_have_job_for(worker_id) {
                    self.active_lanes.insert(*lane);
                }
            }
        }

        entry.free_slots = free_slots;
        entry.idle_since = self.tick;
    }

    #[must_use]
    pub fn free_slots(&self, worker_id: u64) -> usize {
        self.workers
            .get(&worker_id)
            .map_or(0, |entry| entry.free_slots)
    }

    /// Marks a request as finishing, because its wait time is over. The request gets its response
    /// once its lanes have been scanned.
    pub fn mark_finishing(&mut self, worker_id: u64) {
        self.finishing.0.insert(worker_id, 0);
    }

    /// Returns the worker ids of the finishing requests.
    pub fn finishing(&self) -> impl Iterator<Item = u64> {
        self.finishing.0.keys().copied()
    }

    /// Returns whether all of the worker's lanes have been scanned to the end, or up to the limit
    /// on skipped rows.
    #[must_use]
    pub fn has_no_jobs_for(&self, worker_id: u64) -> bool {
        let lanes = self
            .workers
            .get(&worker_id)
            .into_iter()
            .flat_map(|entry| &entry.lanes);
        !lanes
            .filter_map(|lane| self.lanes.get(lane))
            .any(|state| state.must_scan_before_response(worker_id))
    }

    /// Returns a lower bound on the positions of the lane's jobs, as far as this node knows.
    #[must_use]
    pub fn min_position(&self, lane: Lane) -> i64 {
        self.lanes.get(&lane).map_or(LANE_START.0, |state| {
            state
                .min_key
                .map_or(state.empty_at_position, |(position, _)| position)
        })
    }

    /// Returns whether the lane was found empty, and no job has been queued since.
    #[must_use]
    pub fn is_empty(&self, lane: Lane) -> bool {
        self.lanes
            .get(&lane)
            .is_some_and(|state| state.min_key.is_none())
    }

    /// Returns up to `count` workers that may take a new job in this lane. Such a worker has a free
    /// slot, and the lane has no stored job for it. The worker that has been idle longest comes
    /// first.
    #[must_use]
    pub fn idle_workers(&self, lane: Lane, count: usize) -> Vec<u64> {
        let Some(state) = self.lanes.get(&lane) else {
            return Vec::new();
        };

        // Leave out overdue requests, which are long-polling requests that should have been
        // answered by now. The planner stops tracking newly queued jobs for such a request. An
        // older job might therefore be waiting, and the request must not take a new job ahead of
        // it.
        let is_up_to_date = |worker_id: &u64| {
            !state.may_have_job_for(*worker_id) && !self.finishing.is_overdue(*worker_id)
        };
        state
            .idle_workers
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

    /// Records that a job was queued at this position, so that the lane is scanned from there.
    pub fn record_queued_job(&mut self, lane: Lane, position: i64) {
        let Some(state) = self.lanes.get_mut(&lane) else {
            return;
        };

        let row_key = (position, LANE_START.1);
        state.min_key = Some(
            state
                .min_key
                .map_or(row_key, |min_key| min_key.min(row_key)),
        );

        for (_, skipped) in state
            .skipped
            .iter_mut()
            .filter(|(worker_id, _)| !self.finishing.is_overdue(**worker_id))
        {
            skipped.until = skipped.until.min(row_key);
            skipped.reached_end = false;
        }

        self.active_lanes.insert(lane);
    }

    /// Forgets which rows did not match this worker, so that they are scanned again.
    pub fn rescan(&mut self, worker_id: u64) {
        for lane in self
            .workers
            .get(&worker_id)
            .into_iter()
            .flat_map(|entry| &entry.lanes)
        {
            if let Some(state) = self.lanes.get_mut(lane)
                && state.skipped.remove(&worker_id).is_some()
            {
                self.active_lanes.insert(*lane);
            }
        }
    }

    /// Records the lowest position that a periodic poll has found in a lane. The rows that earlier
    /// scans skipped are scanned again, but only after a delay. The more rows were skipped, the
    /// longer the delay.
    pub fn record_poll(&mut self, lane: Lane, position: i64, now_ms: u64) {
        let Some(state) = self.lanes.get_mut(&lane) else {
            return;
        };

        let skipped_rows = state
            .skipped
            .values()
            .map(|skipped| skipped.count)
            .max()
            .unwrap_or(0);
        let delay_ms = if is_held_lane(lane) {
            (skipped_rows as u64 * HELD_RESCAN_FACTOR).min(HELD_SKIPPED_MS_MAX)
        } else {
            (skipped_rows as u64).min(SKIPPED_MS_MAX)
        };
        if now_ms >= state.skipped_since_ms + delay_ms {
            state
                .skipped
                .retain(|worker_id, _| self.finishing.is_overdue(*worker_id));
            state.skipped_since_ms = now_ms;
            self.record_queued_job(lane, position);
        }
    }

    /// Returns the scans for the next batch. The lanes that were scanned least recently come first.
    pub fn plan(&mut self) -> Vec<LaneScan> {
        for batch_count in self.finishing.0.values_mut() {
            *batch_count += 1;
        }

        self.active_lanes.retain(|lane| {
            let state = self.lanes.get(lane).filter(|state| state.min_key.is_some());
            state.is_some_and(|state| {
                state
                    .idle_workers
                    .values()
                    .any(|worker_id| state.may_have_job_for(*worker_id))
            })
        });

        let mut active_lanes: Vec<_> = self
            .active_lanes
            .iter()
            .filter_map(|lane| self.lanes.get_key_value(lane))
            .collect();
        active_lanes.sort_unstable_by_key(|(_, state)| state.last_scan_tick);
        active_lanes
            .into_iter()
            .take(LANES_MAX)
            .map(|(lane, state)| self.next_scan(*lane, state))
            .collect()
    }

    fn next_scan(&self, lane: Lane, state: &LaneState) -> LaneScan {
        let may_lead = |worker_id: &u64| {
            state.overdue_request_leads_next
                && self.finishing.is_overdue(*worker_id)
                && state.must_scan_before_response(*worker_id)
                && self
                    .workers
                    .get(worker_id)
                    .is_some_and(|entry| entry.free_slots > 0 && entry.lanes.contains(&lane))
        };

        // A scan serves several workers, and normally starts at the earliest key that any of them
        // needs. An overdue request, which should have been answered by now, would then wait while
        // the scan rereads old rows. So such a request can *lead* the scan. The scan then starts at
        // the leader's key, and leaves out the workers that need earlier rows.
        let possible_leaders = self.finishing().filter(may_lead);
        let leader = possible_leaders.max_by_key(|worker_id| {
            (
                state.start_key_for(*worker_id),
                Reverse(self.workers[worker_id].idle_since),
            )
        });
        let leader_start = leader.map(|worker_id| state.start_key_for(worker_id));

        let joins_scan = |worker_id: &u64| {
            state.may_have_job_for(*worker_id)
                && leader_start
                    .is_none_or(|leader_start| state.start_key_for(*worker_id) >= leader_start)
        };
        let mut workers: Vec<u64> = state
            .idle_workers
            .values()
            .copied()
            .filter(joins_scan)
            .take(ROWS_MAX)
            .collect();

        workers.extend(leader.filter(|leader| !workers.contains(leader)));

        let skipped_rows = |worker_id| {
            state
                .skipped
                .get(worker_id)
                .map_or(0, |skipped| skipped.count)
        };
        LaneScan {
            lane,
            from: workers
                .iter()
                .map(|worker_id| state.start_key_for(*worker_id))
                .min()
                .unwrap_or(LANE_START),
            extra_rows: workers.iter().map(skipped_rows).min().unwrap_or(0)
                + 4 * state.limited_rows,
            workers,
        }
    }

    /// Records the result of a scan. The workers' free slots must already have been updated.
    pub fn record_scan(&mut self, scan: &LaneScan, result: ScanResult) {
        let Some(state) = self.lanes.get_mut(&scan.lane) else {
            return;
        };

        self.tick += 1;
        state.last_scan_tick = self.tick;
        state.limited_rows = result.limited_rows;
        state.overdue_request_leads_next = !state.overdue_request_leads_next;

        let started_at_front = state.min_key == Some(scan.from);
        if started_at_front {
            let resume_key = if result.reached_end {
                None
            } else {
                Some(result.last_key)
            };
            state.min_key = result.first_unclaimed.or(resume_key);
            if state.min_key.is_none() {
                state.empty_at_position = result.last_key.0;
            }
        }

        // Decide which workers need their own entry in `skipped`, which records how far the lane
        // has been scanned for one worker. If the scan skipped no row, most workers need no entry,
        // because the lane's `min_key` records the same position for all of them.
        //
        // An overdue request is the exception, and always gets an entry. It cannot rely on
        // `min_key`, which moves back whenever a job is queued at an earlier position. The request
        // must be answered soon, so its scan must not go back.
        let has_skipped_rows = !started_at_front || result.first_unclaimed.is_some();
        let needs_own_progress = |worker_id: &&u64| {
            (has_skipped_rows || self.finishing.is_overdue(**worker_id))
                && self
                    .workers
                    .get(worker_id)
                    .is_some_and(|entry| entry.free_slots > 0)
        };

        for worker_id in scan.workers.iter().filter(needs_own_progress) {
            let skipped = state.skipped.entry(*worker_id).or_default();
            // Never move a worker's progress backwards. The scan may have started earlier for the
            // sake of other workers, and ended before this worker's position.
            if result.last_key >= skipped.until || result.reached_end {
                *skipped = SkippedRows {
                    until: skipped.until.max(result.last_key),
                    reached_end: result.reached_end,
                    count: skipped.count + result.unmatched_rows,
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_request_ends_although_polls_jobs_and_other_workers_keep_restarting_the_scan() {
        // No row matches any worker. The longest lane has more rows than a request may skip.
        for (length, sockets) in [(0, 1), (50, 1), (50, 300), (4_000, 1), (1_000_000, 1)] {
            let mut planner = ScanPlanner::default();
            let lane = [1; 16];
            let request = 0;
            let socket = 1;
            planner.mark_finishing(request);

            // A change to the agent's record can register a request again after its wait is over.
            for worker in (socket..=sockets).chain([request]) {
                planner.register(worker, vec![lane]);
                planner.set_free_slots(worker, 1);
            }

            let mut batches = 0;
            let mut scans_for_socket = 0;
            let mut furthest = 0;
            while !planner.has_no_jobs_for(request) {
                batches += 1;
                assert!(
                    batches < 100,
                    "the request does not end on a lane of {length} rows"
                );
                let scan = planner.plan().pop().unwrap();
                let first = scan.from.0.max(0);
                let last = length
                    .min(first + i64::try_from(scan.rows_to_read(scan.workers.len())).unwrap());
                let unfit = usize::try_from(last - first).unwrap();
                let left = (unfit > 0).then_some(scan.from);
                planner.record_scan(
                    &scan,
                    ScanResult {
                        last_key: (last, LANE_START.1),
                        first_unclaimed: left,
                        unmatched_rows: unfit,
                        limited_rows: 0,
                        reached_end: last == length,
                    },
                );
                scans_for_socket += u64::from(scan.workers.contains(&socket));
                furthest = furthest.max(last);

                planner.record_poll(lane, 0, batches * SKIPPED_MS_MAX);
                planner.record_queued_job(lane, 0);
                planner.register(sockets + batches, vec![lane]);
                planner.set_free_slots(sockets + batches, 1);
                planner.mark_finishing(sockets + batches);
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
            planner.set_free_slots(worker.into(), 1);
        }

        planner.mark_finishing(0);
        for _ in 0..2 * GRACE_BATCHES {
            let scans = planner.plan();
            assert_eq!(scans.len(), 2);
            for scan in scans {
                assert_eq!(scan.workers, [u64::from(scan.lane[0])]);
                let last = (scan.from.0 + 1, LANE_START.1);
                planner.record_scan(
                    &scan,
                    ScanResult {
                        last_key: last,
                        first_unclaimed: Some(scan.from),
                        unmatched_rows: 1,
                        limited_rows: 0,
                        reached_end: false,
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
        planner.set_free_slots(0, 1);

        for busy_worker in 1..=2 {
            planner.register(busy_worker, vec![lane]);
            while let Some(scan) = planner.plan().pop() {
                planner.record_scan(
                    &scan,
                    ScanResult {
                        last_key: scan.from,
                        first_unclaimed: None,
                        unmatched_rows: 0,
                        limited_rows: 0,
                        reached_end: true,
                    },
                );
            }

            assert!(planner.has_no_jobs_for(0));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1_000))]

        /// Each row is for the workers whose bits it has.
        #[test]
        fn scanning_comes_to_rest_with_nothing_left_for_a_free_slot(steps in vec((vec((1..60_i64, 0..8_u8), 0..4), 0..3_u64, 0..3_usize), 0..40)) {
            let (mut planner, mut rows, lane) = (ScanPlanner::default(), BTreeMap::new(), [1; 16]);
            (0..3).for_each(|worker| planner.register(worker, vec![lane]));
            for (new, worker, free) in steps {
                for (position, fits) in new {
                    rows.insert((position, [fits; 16]), fits);
                    planner.record_queued_job(lane, position);
                }
                planner.set_free_slots(worker, free);
                for round in 0.. {
                    prop_assert!(round < 50);
                    let Some(scan) = planner.plan().pop() else { break };
                    let limit = scan.rows_to_read(scan.workers.iter().map(|worker| planner.free_slots(*worker)).sum()) + 1;
                    let page: Vec<_> = rows.range(scan.from..).take(limit).map(|(place, fits)| (*place, *fits)).collect();
                    let mut found = ScanResult { last_key: scan.from, first_unclaimed: None, unmatched_rows: 0, limited_rows: 0, reached_end: page.len() < limit };
                    for (place, fits) in page {
                        found.last_key = place;
                        if let Some(worker) = scan.workers.iter().find(|worker| planner.free_slots(**worker) > 0 && fits >> **worker & 1 == 1) {
                            planner.set_free_slots(*worker, planner.free_slots(*worker) - 1);
                            rows.remove(&place);
                        } else {
                            found.first_unclaimed.get_or_insert(place);
                            found.unmatched_rows += 1;
                        }
                    }
                    planner.record_scan(&scan, found);
                }
                prop_assert!((0..3).all(|worker| planner.free_slots(worker) == 0 || rows.values().all(|fits| fits >> worker & 1 == 0)));
            }
        }
    }
}
