//! Counts the hires, messages and payments of a period, for the fleet map.
//!
//! The counts are read from the tasks, the messages and the ledger themselves. The code that writes
//! those records therefore does no extra work.
//!
//! A period is read in *slices* of time, newest first. A request reads at most one small slice. If
//! the period has more, the node counts it in the background and keeps the result in memory. All
//! viewers share that result. While somebody watches, the node often *refreshes* the edges of the
//! period (see [`PeriodCount`]), and less often *recounts* all of it.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::admin::map::{Coverage, MapPeriod};
use muster_protocol::admin::traffic::TrafficGraph;
use muster_protocol::admin::traffic::period::{
    PeriodCount, Refresh, base_range, recount_pause_ms_max,
};
use muster_protocol::base::time::Timestamp;
use muster_store::types::TrafficSlice;
use muster_store::{StoreError, StoreResult};
use parking_lot::Mutex;
use tokio::sync::RwLock;

use crate::services::Core;

/// How many tasks, messages and ledger entries, each, a request reads.
const REQUEST_SLICE_ROWS: usize = 500;
const BACKGROUND_SLICE_ROWS: usize = 5_000;
/// A count stops at this many pairs of agents, which take about 100 MB.
const LINES_MAX: usize = 500_000;
/// The pause after a refresh or a recount is this many times as long as that took.
const PAUSE_TO_WORK_RATIO: u64 = 10;
const PAUSE_MS_MIN: u64 = 1_000;
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(10);
/// After this many errors without a successful refresh, the count is dropped. The next request then
/// reads the store itself, so that a viewer sees the error instead of old sums.
const ERRORS_MAX: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// If the pause between two recounts is longer than this, the map says when the last one was.
const PROMPT_RECOUNT_PAUSE_MS_MAX: u64 = 10_000;
/// The store is no longer read when nobody has asked for this long. Open console pages ask more often.
const WATCHED_MS: u64 = 120_000;
/// A count that nobody has asked for in this time is dropped.
const RETAINED_MS: u64 = 3_600_000;

pub(super) type SharedCount = Arc<RwLock<PeriodCount>>;

/// The state that a period's background task shares with requests.
struct BackgroundCount {
    count: SharedCount,
    requested_ms: AtomicU64,
}

#[derive(Default)]
pub(super) struct TrafficCounts {
    /// Each background task owns its count, so the count is freed however the task ends.
    background: Mutex<HashMap<MapPeriod, Weak<BackgroundCount>>>,
}

impl TrafficCounts {
    pub async fn latest(&self, core: &Arc<Core>, period: MapPeriod) -> StoreResult<SharedCount> {
        let requested_ms = core.environment.monotonic_ms();
        let running = self.background.lock().get(&period).and_then(Weak::upgrade);
        if let Some(running) = running {
            running.requested_ms.store(requested_ms, Ordering::Relaxed);
            return Ok(running.count.clone());
        }

        let newest_part = count_newest_part(core, period).await?;
        let is_complete = newest_part.coverage() == Coverage::Complete;
        let count = Arc::new(RwLock::new(newest_part));
        if is_complete {
            return Ok(count);
        }

        let mut background = self.background.lock();
        // Another request may have started the background task meanwhile.
        let slot = background.entry(period).or_default();
        if slot.strong_count() == 0 {
            let shared = Arc::new(BackgroundCount {
                count: count.clone(),
                requested_ms: AtomicU64::new(requested_ms),
            });
            *slot = Arc::downgrade(&shared);
            let counter = BackgroundCounter {
                core: core.clone(),
                period,
                shared,
                recount: None,
                next_recount_ms: requested_ms,
                next_refresh_ms: requested_ms + PAUSE_MS_MIN,
                errors_since_refresh: 0,
            };
            muster_platform::spawn(counter.run());
        }
        Ok(count)
    }
}

async fn count_newest_part(core: &Core, period: MapPeriod) -> StoreResult<PeriodCount> {
    // The end is exclusive, and the records of the current millisecond belong on the map.
    let to = core.environment.now().plus_ms(1);
    let range = to.plus_ms(-period.duration_ms)..to;
    let slice = core.store.newest_traffic(range, REQUEST_SLICE_ROWS).await?;

    let mut graph = TrafficGraph::default();
    graph.count_all(&slice.lines);
    let counted = slice.from..to;
    Ok(PeriodCount::new(period, counted, Coverage::Counting, graph))
}

/// A count of the base that is in progress.
struct Recount {
    started_at: Timestamp,
    started_ms: u64,
    base: Range<Timestamp>,
    /// `graph` has the traffic from this time until the end of the base.
    counted_from: Timestamp,
    graph: TrafficGraph,
}

/// The background task of one period.
struct BackgroundCounter {
    core: Arc<Core>,
    period: MapPeriod,
    shared: Arc<BackgroundCount>,
    recount: Option<Recount>,
    next_recount_ms: u64,
    next_refresh_ms: u64,
    errors_since_refresh: u32,
}

impl BackgroundCounter {
    async fn run(mut self) {
        loop {
            let now_ms = self.core.environment.monotonic_ms();
            let unused_ms = now_ms.saturating_sub(self.shared.requested_ms.load(Ordering::Relaxed));
            if unused_ms > RETAINED_MS || self.core.is_draining() {
                return;
            }

            // A recount advances by one slice at a time, so that it does not delay the refreshes.
            let is_watched = unused_ms <= WATCHED_MS;
            let result = if is_watched && now_ms >= self.next_refresh_ms {
                self.refresh().await
            } else if self.recount.is_some() || (is_watched && now_ms >= self.next_recount_ms) {
                self.advance_recount().await
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
                Ok(())
            };

            if let Err(error) = result {
                tracing::warn!(%error, "could not count the traffic for the fleet map");
                self.errors_since_refresh += 1;
                if self.errors_since_refresh >= ERRORS_MAX {
                    return;
                }
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }

    /// Returns how long to pause after work that began at `started_ms` and has just ended.
    fn pause_ms(&self, started_ms: u64) -> u64 {
        let now_ms = self.core.environment.monotonic_ms();
        (now_ms.saturating_sub(started_ms) * PAUSE_TO_WORK_RATIO).max(PAUSE_MS_MIN)
    }

    async fn refresh(&mut self) -> StoreResult<()> {
        let started_ms = self.core.environment.monotonic_ms();
        let count = self.shared.count.clone();
        refresh_count(&self.core, count).await?;

        self.errors_since_refresh = 0;
        self.next_refresh_ms = self.core.environment.monotonic_ms() + self.pause_ms(started_ms);
        Ok(())
    }

    /// Counts the next slice of the base, and begins a recount if none is in progress.
    async fn advance_recount(&mut self) -> StoreResult<()> {
        let mut recount = self.recount.take().unwrap_or_else(|| self.new_recount());
        let remaining = recount.base.start..recount.counted_from;
        let store = &self.core.store;
        let slice = store
            .newest_traffic(remaining, BACKGROUND_SLICE_ROWS)
            .await?;

        let recount = compute(move || {
            recount.graph.count_all(&slice.lines);
            recount.counted_from = slice.from;
            recount
        })
        .await?;

        if recount.counted_from <= recount.base.start {
            self.finish_recount(recount, Coverage::Complete).await
        } else if recount.graph.line_count() >= LINES_MAX {
            self.finish_recount(recount, Coverage::Truncated).await
        } else {
            self.recount = Some(recount);
            Ok(())
        }
    }

    fn new_recount(&self) -> Recount {
        let started_at = self.core.environment.now();
        let base = base_range(self.period, started_at);
        Recount {
            started_at,
            started_ms: self.core.environment.monotonic_ms(),
            counted_from: base.end,
            base,
            graph: TrafficGraph::default(),
        }
    }

    /// Adds the edges to the new base, and shows the result in place of the previous count.
    async fn finish_recount(&mut self, recount: Recount, coverage: Coverage) -> StoreResult<()> {
        let period = self.period;
        let base = recount.counted_from..recount.base.end;
        let graph = recount.graph;
        let count = compute(move || PeriodCount::new(period, base, coverage, graph)).await?;
        let new_count = Arc::new(RwLock::new(count));
        refresh_count(&self.core, new_count.clone()).await?;

        let now_ms = self.core.environment.monotonic_ms();
        let pause_ms_max = recount_pause_ms_max(period, now_ms.saturating_sub(recount.started_ms));
        let pause_ms = self.pause_ms(recount.started_ms).min(pause_ms_max);
        self.next_recount_ms = now_ms + pause_ms;
        if pause_ms > PROMPT_RECOUNT_PAUSE_MS_MAX {
            new_count.write().await.recounted_at = Some(recount.started_at);
        }

        let mut replacement = new_count.write_owned().await;
        std::mem::swap(&mut *self.shared.count.write().await, &mut *replacement);
        // Freeing a large count takes a while too.
        compute(move || drop(replacement)).await
    }
}

/// Brings a count up to date. Requests can read the count while the store is being read.
async fn refresh_count(core: &Core, count: SharedCount) -> StoreResult<()> {
    let mut ranges = count.read().await.refresh_ranges(core.environment.now());
    let newest = read_traffic(core, &ranges.newest_edge).await?;
    let settled = read_traffic(core, &ranges.settled).await?;
    if newest.from > ranges.newest_edge.start || settled.from > ranges.settled.start {
        // A count must have no gap, so it stays behind until the next recount.
        return Ok(());
    }

    let oldest = read_traffic(core, &ranges.oldest_edge).await?;
    ranges.oldest_edge.start = oldest.from;
    let refresh = Refresh {
        ranges,
        settled_lines: settled.lines,
        edge_lines: [oldest.lines, newest.lines].concat(),
    };

    let mut count = count.write_owned().await;
    compute(move || count.apply(refresh)).await
}

/// Reads the traffic of a range of time, or of its newest part if it has too many lines.
async fn read_traffic(core: &Core, range: &Range<Timestamp>) -> StoreResult<TrafficSlice> {
    let mut traffic = TrafficSlice {
        from: range.end,
        lines: Vec::new(),
    };
    while traffic.from > range.start && traffic.lines.len() < LINES_MAX {
        let remaining = range.start..traffic.from;
        let store = &core.store;
        let slice = store
            .newest_traffic(remaining, BACKGROUND_SLICE_ROWS)
            .await?;
        traffic.from = slice.from;
        traffic.lines.extend(slice.lines);
    }
    Ok(traffic)
}

/// Runs work that takes too long for a thread that also serves requests.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> StoreResult<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| StoreError::Unavailable(error.to_string()))
}
