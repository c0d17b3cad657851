//! Plans a node's queue scans: which lanes may hold work, from which position, and for which idle workers.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::Lane;
use super::turn::{Place, START};

/// Maximum lanes scanned per transaction.
const LANES_MAX: usize = 16;
/// Maximum rows read per lane and transaction.
const ROWS_MAX: usize = 256;
/// Maximum rows skipped per lane for a request whose wait is over.
const WALK_MAX: usize = 5_000;
/// Maximum time before skipped rows are rescanned.
const PASSED_MS_MAX: u64 = 60_000;

/// A planned scan of one lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    pub lane: Lane,
    pub from: Place,
    /// The workers to serve, longest idle first.
    pub takers: Vec<u64>,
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
    /// Whether the scan reached the end of the lane.
    pub is_end: bool,
}

/// The prefix of a lane known to hold nothing for a worker.
#[derive(Clone, Copy, Debug, Default)]
struct Passed {
    until: Place,
    is_end: bool,
    rows: usize,
}

#[derive(Debug, Default)]
struct Line {
    takers: usize,
    /// Workers with free slots, longest idle first.
    idle: BTreeMap<u64, u64>,
    /// Lower bound on the position of queued jobs; `None` if the lane is empty.
    floor: Option<Place>,
    passed: HashMap<u64, Passed>,
    /// When `passed` was last cleared.
    passed_since_ms: u64,
    served: u64,
}

impl Line {
    fn may_have_for(&self, taker: u64) -> bool {
        self.floor.is_some() && !self.passed.get(&taker).is_some_and(|passed| passed.is_end)
    }
}

#[derive(Debug, Default)]
struct Seat {
    lanes: Vec<Lane>,
    free: usize,
    idle_since: u64,
}

/// A node's workers and their lanes.
#[derive(Debug, Default)]
pub struct Board {
    lines: HashMap<Lane, Line>,
    seats: HashMap<u64, Seat>,
    /// Lanes that may hold a job for some worker.
    active: HashSet<Lane>,
    count: u64,
}

impl Board {
    /// Registers a worker for these lanes. It has no free slots until [`Self::set_free`].
    pub fn enter(&mut self, taker: u64, mut lanes: Vec<Lane>) {
        self.leave(taker);
        lanes.sort_unstable();
        lanes.dedup();
        for lane in &lanes {
            let line = self.lines.entry(*lane).or_default();
            line.takers += 1;
            line.floor.get_or_insert(START);
        }
        self.seats.insert(taker, Seat { lanes, ..Seat::default() });
    }

    /// Unregisters a worker.
    pub fn leave(&mut self, taker: u64) {
        self.set_free(taker, 0);
        for lane in self.seats.remove(&taker).into_iter().flat_map(|seat| seat.lanes) {
            let Some(line) = self.lines.get_mut(&lane) else { continue };
            line.takers -= 1;
            line.passed.remove(&taker);
            if line.takers == 0 {
                self.lines.remove(&lane);
            }
        }
    }

    /// Sets a worker's free slots. Any change moves it to the back of the idle list.
    pub fn set_free(&mut self, taker: u64, free: usize) {
        let Some(seat) = self.seats.get_mut(&taker).filter(|seat| seat.free != free) else { return };
        self.count += 1;
        for lane in &seat.lanes {
            let Some(line) = self.lines.get_mut(lane) else { continue };
            line.idle.remove(&seat.idle_since);
            if free > 0 {
                line.idle.insert(self.count, taker);
                if line.may_have_for(taker) {
                    self.active.insert(*lane);
                }
            }
        }
        (seat.free, seat.idle_since) = (free, self.count);
    }

    #[must_use]
    pub fn free(&self, taker: u64) -> usize {
        self.seats.get(&taker).map_or(0, |seat| seat.free)
    }

    /// Whether all the worker's lanes were scanned to the end or to the skip limit.
    #[must_use]
    pub fn has_nothing_for(&self, taker: u64) -> bool {
        let lanes = self.seats.get(&taker).into_iter().flat_map(|seat| &seat.lanes);
        !lanes.filter_map(|lane| self.lines.get(lane)).any(|line| {
            line.may_have_for(taker) && line.passed.get(&taker).is_none_or(|passed| passed.rows < WALK_MAX)
        })
    }

    /// The lanes that have workers.
    #[must_use]
    pub fn lanes(&self) -> Vec<Lane> {
        self.lines.keys().copied().collect()
    }

    /// Signals that a job was queued at this turn.
    pub fn hint(&mut self, lane: Lane, turn: i64) {
        let Some(line) = self.lines.get_mut(&lane) else { return };
        let place = (turn, START.1);
        line.floor = Some(line.floor.map_or(place, |floor| floor.min(place)));
        line.passed
            .values_mut()
            .for_each(|passed| (passed.until, passed.is_end) = (passed.until.min(place), false));
        self.active.insert(lane);
    }

    /// Scans again, for one worker, the rows that did not match it.
    pub fn rescan(&mut self, taker: u64) {
        for lane in self.seats.get(&taker).into_iter().flat_map(|seat| &seat.lanes) {
            if self.lines.get_mut(lane).and_then(|line| line.passed.remove(&taker)).is_some() {
                self.active.insert(*lane);
            }
        }
    }

    /// Reports a lane's lowest turn in the store. Skipped rows are rescanned after a delay that grows with their
    /// number.
    pub fn polled(&mut self, lane: Lane, turn: i64, now_ms: u64) {
        let Some(line) = self.lines.get_mut(&lane) else { return };
        let rows = line.passed.values().map(|passed| passed.rows).max().unwrap_or(0);
        if now_ms >= line.passed_since_ms + (rows as u64).min(PASSED_MS_MAX) {
            line.passed.clear();
            line.passed_since_ms = now_ms;
            self.hint(lane, turn);
        }
    }

    /// The scans to run now. Lanes are served round-robin.
    pub fn plan(&mut self) -> Vec<Scan> {
        let Self { lines, active, .. } = self;
        active.retain(|lane| {
            let line = lines.get(lane).filter(|line| line.floor.is_some());
            line.is_some_and(|line| line.idle.values().any(|taker| line.may_have_for(*taker)))
        });
        let mut waiting: Vec<_> = active.iter().filter_map(|lane| lines.get_key_value(lane)).collect();
        waiting.sort_unstable_by_key(|(_, line)| line.served);
        let scan = |(lane, line): (&Lane, &Line)| {
            let takers: Vec<u64> = line
                .idle
                .values()
                .copied()
                .filter(|taker| line.may_have_for(*taker))
                .take(ROWS_MAX)
                .collect();
            let passed = || takers.iter().map(|taker| line.passed.get(taker).copied().unwrap_or_default());
            let from = passed().map(|passed| passed.until).min().max(line.floor).unwrap_or(START);
            Scan { lane: *lane, from, spare: passed().map(|passed| passed.rows).min().unwrap_or(0), takers }
        };
        waiting.into_iter().take(LANES_MAX).map(scan).collect()
    }

    /// Records a scan's result. Free slots must already be updated.
    pub fn scanned(&mut self, scan: &Scan, found: Scanned) {
        let Some(line) = self.lines.get_mut(&scan.lane) else { return };
        self.count += 1;
        line.served = self.count;
        if line.floor == Some(scan.from) {
            line.floor = found.left.or((!found.is_end).then_some(found.last));
            if found.left.is_none() {
                return;
            }
        }
        for taker in
            scan.takers.iter().filter(|taker| self.seats.get(taker).is_some_and(|seat| seat.free > 0))
        {
            let passed = line.passed.entry(*taker).or_default();
            // The scan may have reread, for other workers, rows that this one had already skipped.
            if found.last >= passed.until || found.is_end {
                *passed = Passed {
                    until: passed.until.max(found.last),
                    is_end: found.is_end,
                    rows: passed.rows + found.unfit,
                };
            }
        }
    }
}
