//! Keeps the traffic of a period current without counting all of it again.
//!
//! Most of the period is the *base*, which is counted once. Its two *edges* are short, and a
//! *refresh* counts them anew. The oldest edge shrinks as the period moves on, and the newest edge
//! receives the new records.
//!
//! ```text
//! from               base.start                        base.end               to
//!  |--- oldest edge ---|-------------- base --------------|--- newest edge ---|
//! ```
//!
//! A task in the base can still be given to an agent, or be deleted. Only a new count notices that.

use std::ops::Range;

use super::{RankedTraffic, TrafficGraph};
use crate::admin::map::{Coverage, MapLine, MapPeriod};
use crate::base::time::Timestamp;

/// A record is stored a moment after its creation time, and most tasks find their agent soon after
/// that. Records therefore stay in the newest edge for this long before they join the base.
const NEWEST_EDGE_MS: i64 = 30_000;
/// The oldest edge starts as a hundredth of the period, and as at least five minutes. A count can
/// be refreshed until that edge is used up.
const OLDEST_EDGES_PER_PERIOD: i64 = 100;
const OLDEST_EDGE_MS_MIN: i64 = 300_000;

fn oldest_edge_ms(period: MapPeriod) -> i64 {
    (period.duration_ms / OLDEST_EDGES_PER_PERIOD).max(OLDEST_EDGE_MS_MIN)
}

/// Returns the time that the base of a new count should cover.
#[must_use]
pub fn base_range(period: MapPeriod, now: Timestamp) -> Range<Timestamp> {
    now.plus_ms(oldest_edge_ms(period) - period.duration_ms)..now.plus_ms(-NEWEST_EDGE_MS)
}

/// Returns the longest pause after a count that took `count_ms`, so that the next count is ready
/// before this one's oldest edge is used up. The next count may take twice as long. A store that
/// is too slow for that still rests for half of the time.
#[must_use]
pub fn recount_pause_ms_max(period: MapPeriod, count_ms: u64) -> u64 {
    let edge_ms = oldest_edge_ms(period).unsigned_abs();
    edge_ms.saturating_sub(3 * count_ms).max(count_ms)
}

/// The times that a refresh must read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefreshRanges {
    pub oldest_edge: Range<Timestamp>,
    /// The time that leaves the newest edge and joins the base.
    pub settled: Range<Timestamp>,
    pub newest_edge: Range<Timestamp>,
}

/// What a refresh has read.
pub struct Refresh {
    pub ranges: RefreshRanges,
    pub settled_lines: Vec<MapLine>,
    /// The lines of both edges.
    pub edge_lines: Vec<MapLine>,
}

/// The traffic of the whole server from `from` until just before `to`.
pub struct PeriodCount {
    period: MapPeriod,
    base: Range<Timestamp>,
    /// Says why the base starts later than it should, unless it is `Complete`.
    base_coverage: Coverage,
    /// What the edges have added to `traffic`, so that the next refresh can take it out again.
    edge_lines: Vec<MapLine>,
    pub from: Timestamp,
    pub to: Timestamp,
    pub traffic: RankedTraffic,
    /// When the reading of the base began. It is set only if the base is rarely counted again.
    pub recounted_at: Option<Timestamp>,
}

impl PeriodCount {
    /// Returns a count without edges. `graph` has the traffic of `base`.
    #[must_use]
    pub fn new(
        period: MapPeriod,
        base: Range<Timestamp>,
        base_coverage: Coverage,
        graph: TrafficGraph,
    ) -> Self {
        Self {
            period,
            from: base.start,
            to: base.end,
            base,
            base_coverage,
            edge_lines: Vec::new(),
            traffic: graph.rank(),
            recounted_at: None,
        }
    }

    #[must_use]
    pub fn coverage(&self) -> Coverage {
        if self.to.ms_since(self.from) >= self.period.duration_ms {
            Coverage::Complete
        } else if self.base_coverage == Coverage::Counting {
            Coverage::Counting
        } else {
            Coverage::Truncated
        }
    }

    #[must_use]
    pub fn refresh_ranges(&self, now: Timestamp) -> RefreshRanges {
        // Nothing can be taken out of the base. Once the period starts with the base, the count
        // therefore stays behind, instead of covering more than the period.
        let latest_end = self.base.start.plus_ms(self.period.duration_ms);
        // The end is exclusive, and the records of the current millisecond belong on the map.
        let to = now.plus_ms(1).min(latest_end).max(self.to);
        let from = if self.base_coverage == Coverage::Complete {
            to.plus_ms(-self.period.duration_ms)
        } else {
            self.base.start
        };

        let base_end = to.plus_ms(-NEWEST_EDGE_MS).max(self.base.end);
        RefreshRanges {
            oldest_edge: from..self.base.start,
            settled: self.base.end..base_end,
            newest_edge: base_end..to,
        }
    }

    /// Applies what was read for the latest [`Self::refresh_ranges`].
    pub fn apply(&mut self, refresh: Refresh) {
        let is_unchanged =
            refresh.settled_lines.is_empty() && refresh.edge_lines == self.edge_lines;
        if !is_unchanged {
            let new_lines = [&refresh.settled_lines[..], &refresh.edge_lines[..]].concat();
            self.traffic.replace(&self.edge_lines, &new_lines);
        }

        self.edge_lines = refresh.edge_lines;
        self.from = refresh.ranges.oldest_edge.start;
        self.base.end = refresh.ranges.settled.end;
        self.to = refresh.ranges.newest_edge.end;
    }
}
