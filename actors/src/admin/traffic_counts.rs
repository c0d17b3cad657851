//! Counts the hires, messages and payments of a period, for the fleet map.
//!
//! The counts are read from the tasks, the messages and the ledger themselves. They therefore
//! include what older releases wrote, and the code that writes those records does no extra work.
//!
//! A period is read in *slices* of time, newest first. A request reads at most one small slice. If
//! the period has more, the node counts it in the background and keeps the result in memory. All
//! viewers share that result, and the node recounts it for as long as somebody asks for it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::admin::map::{Coverage, MapPeriod};
use muster_protocol::admin::traffic::{RankedTraffic, TrafficGraph};
use muster_protocol::base::time::Timestamp;
use parking_lot::Mutex;

use crate::ports::store::{StoreError, StoreResult};
use crate::runtime;
use crate::services::Core;

/// How many tasks, messages and ledger entries, each, a request reads.
const REQUEST_SLICE_ROWS: usize = 500;
const BACKGROUND_SLICE_ROWS: usize = 5_000;
/// A count stops at this many pairs of agents, which take about 100 MB.
const LINES_MAX: usize = 500_000;
/// The pause between two counts is this many times as long as a count takes.
const PAUSE_TO_COUNT_RATIO: u64 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// A count that nobody has asked for in this time is dropped. Open console pages ask more often.
const UNUSED_MS: u64 = 120_000;

/// The traffic of the whole server from `from` until just before `to`.
pub(super) struct TrafficCount {
    pub from: Timestamp,
    pub to: Timestamp,
    pub coverage: Coverage,
    pub traffic: RankedTraffic,
}

/// The state that a period's background task shares with requests.
struct BackgroundCount {
    latest: Arc<TrafficCount>,
    requested_ms: u64,
}

#[derive(Default)]
pub(super) struct TrafficCounts {
    /// Each background task owns its count, so the count is freed however the task ends.
    background: Mutex<HashMap<MapPeriod, Weak<Mutex<BackgroundCount>>>>,
}

impl TrafficCounts {
    pub async fn latest(
        &self,
        core: &Arc<Core>,
        period: MapPeriod,
    ) -> StoreResult<Arc<TrafficCount>> {
        let requested_ms = core.environment.monotonic_ms();
        let running = self.background.lock().get(&period).and_then(Weak::upgrade);
        if let Some(running) = running {
            let mut shared = running.lock();
            shared.requested_ms = requested_ms;
            return Ok(shared.latest.clone());
        }

        let mut counter = TrafficCounter::new(period, core.environment.now());
        counter.read_slice(core, REQUEST_SLICE_ROWS).await?;
        if counter.is_complete() {
            return Ok(Arc::new(counter.finish(Coverage::Complete)));
        }

        let newest_part = Arc::new(counter.finish(Coverage::Counting));
        let mut background = self.background.lock();
        // Another request may have started the background task meanwhile.
        let slot = background.entry(period).or_default();
        if slot.strong_count() == 0 {
            let shared = Arc::new(Mutex::new(BackgroundCount {
                latest: newest_part.clone(),
                requested_ms,
            }));
            *slot = Arc::downgrade(&shared);
            runtime::spawn(keep_counting(core.clone(), period, shared));
        }
        Ok(newest_part)
    }
}

async fn keep_counting(core: Arc<Core>, period: MapPeriod, shared: Arc<Mutex<BackgroundCount>>) {
    let clock = &core.environment;
    loop {
        let started_ms = clock.monotonic_ms();
        let unused_ms = started_ms.saturating_sub(shared.lock().requested_ms);
        if unused_ms > UNUSED_MS || core.is_draining() {
            return;
        }

        match count_period(&core, period).await {
            Ok(count) => {
                // Freeing a large count takes a while, so it happens after the lock is released.
                let previous = std::mem::replace(&mut shared.lock().latest, Arc::new(count));
                drop(previous);
            }
            Err(error) => {
                tracing::warn!(%error, "could not count the traffic for the fleet map");
                return;
            }
        }

        let elapsed_ms = clock.monotonic_ms().saturating_sub(started_ms);
        let pause = Duration::from_millis(elapsed_ms * PAUSE_TO_COUNT_RATIO);
        tokio::time::sleep(pause.max(PAUSE_MIN)).await;
    }
}

async fn count_period(core: &Core, period: MapPeriod) -> StoreResult<TrafficCount> {
    let mut counter = TrafficCounter::new(period, core.environment.now());
    while !counter.is_complete() && counter.graph.line_count() < LINES_MAX {
        counter.read_slice(core, BACKGROUND_SLICE_ROWS).await?;
    }

    let coverage = if counter.is_complete() {
        Coverage::Complete
    } else {
        Coverage::Truncated
    };
    tokio::task::spawn_blocking(move || counter.finish(coverage))
        .await
        .map_err(|error| StoreError::Unavailable(error.to_string()))
}

/// A count in progress. `graph` has the traffic from `counted_from` until just before `to`.
struct TrafficCounter {
    period_start: Timestamp,
    counted_from: Timestamp,
    to: Timestamp,
    graph: TrafficGraph,
}

impl TrafficCounter {
    fn new(period: MapPeriod, now: Timestamp) -> Self {
        // The end is exclusive, and the records of the current millisecond belong on the map.
        let to = now.plus_ms(1);
        Self {
            period_start: to.plus_ms(-period.duration_ms),
            counted_from: to,
            to,
            graph: TrafficGraph::default(),
        }
    }

    fn is_complete(&self) -> bool {
        self.counted_from <= self.period_start
    }

    async fn read_slice(&mut self, core: &Core, rows: usize) -> StoreResult<()> {
        let remaining = self.period_start..self.counted_from;
        let slice = core.store.newest_traffic(remaining, rows).await?;
        for event in &slice.events {
            self.graph.count(event);
        }
        self.counted_from = slice.from;
        Ok(())
    }

    fn finish(self, coverage: Coverage) -> TrafficCount {
        TrafficCount {
            from: self.counted_from,
            to: self.to,
            coverage,
            traffic: self.graph.rank(),
        }
    }
}
