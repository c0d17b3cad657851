//! Compares an agent with the other sellers of a capability.
//!
//! The comparison must not reveal the figures of any one rival:
//!
//! * A *rival* is an owner, with all of its agents together. Registering more agents therefore
//!   cannot steer the median towards somebody's figure. The asking agent's own owner is no rival.
//! * A median exists only if at least [`RIVALS_MIN`] rivals have that figure.
//! * A true median is one rival's figure. The reported median is the mean of the middle three or
//!   four figures instead.
//! * The result is rounded, so that one more task rarely changes it. The number of rivals is not
//!   reported.

use serde::Serialize;

use super::analytics::{
    AnalyticsInterval, AnalyticsPeriod, Figures, average_duration_ms, success_rate,
};
use crate::base::amount::Amount;
use crate::base::time::Timestamp;

/// How many rivals a median needs.
pub const RIVALS_MIN: usize = 5;
/// Success rates are averaged as whole millionths.
const RATE_SCALE: u64 = 1_000_000;

/// What a seller has done for one capability, and what it asks for that capability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SellerRecord {
    pub counters: Figures,
    /// This is `None` if the capability is metered.
    pub price: Option<Amount>,
}

/// The figures by which sellers are compared. A figure is `null` if it is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, utoipa::ToSchema)]
pub struct BenchmarkFigures {
    /// The share of completed tasks among completed and failed tasks, from 0 to 1.
    #[schema(required)]
    pub success_rate: Option<f64>,
    /// The average time from the creation of a task to its completion.
    #[schema(required)]
    pub avg_duration_ms: Option<u64>,
    /// The listed price.
    #[schema(required)]
    pub price: Option<Amount>,
}

/// An agent's figures for one capability, next to the medians of other owners.
#[derive(Clone, Debug, PartialEq, Serialize, utoipa::ToSchema)]
pub struct BenchmarksView {
    pub capability: String,
    #[schema(value_type = String)]
    pub period: AnalyticsPeriod,
    /// The start of the period, rounded down to the hour or the day.
    pub from: Timestamp,
    /// The agent's own figures.
    pub agent: BenchmarkFigures,
    /// The approximate medians of the other owners that sell the capability. A median is `null` unless at least five
    /// owners have that figure.
    pub median: BenchmarkFigures,
}

/// Returns the resolution of the counters from which benchmarks are computed. The resolution is
/// coarser than for one agent's totals, because the counters of many agents are read.
#[must_use]
pub const fn interval_for(period: AnalyticsPeriod) -> AnalyticsInterval {
    match period {
        AnalyticsPeriod::Hour | AnalyticsPeriod::Day => AnalyticsInterval::Hour,
        _ => AnalyticsInterval::Day,
    }
}

impl SellerRecord {
    /// Adds the record of another agent of the same owner. The owner's lowest price counts.
    pub fn add(&mut self, other: &Self) {
        self.counters.add(&other.counters);
        self.price = self.price.into_iter().chain(other.price).min();
    }

    #[must_use]
    pub fn figures(&self) -> BenchmarkFigures {
        BenchmarkFigures {
            success_rate: success_rate(&self.counters),
            avg_duration_ms: average_duration_ms(&self.counters),
            price: self.price,
        }
    }
}

/// Returns the medians of the rivals' figures. `rivals` has one record for each owner.
#[must_use]
pub fn medians(rivals: &[SellerRecord]) -> BenchmarkFigures {
    let mut rates = Vec::new();
    let mut durations = Vec::new();
    let mut prices = Vec::new();
    for SellerRecord { counters, price } in rivals {
        let ended_count = counters
            .tasks_completed
            .saturating_add(counters.tasks_failed);
        let scaled_completions = counters.tasks_completed.saturating_mul(RATE_SCALE);
        rates.extend(scaled_completions.checked_div(ended_count));
        durations.extend(average_duration_ms(counters));
        prices.extend(price.map(|price| price.micros().unsigned_abs()));
    }

    #[allow(clippy::cast_precision_loss, reason = "a rate is at most a million")]
    let to_rate = |scaled: u64| scaled as f64 / RATE_SCALE as f64;
    let to_amount = |micros: u64| Amount::from_micros(i64::try_from(micros).unwrap_or(i64::MAX));
    BenchmarkFigures {
        success_rate: blurred_median(rates).map(to_rate),
        avg_duration_ms: blurred_median(durations),
        price: blurred_median(prices).and_then(to_amount),
    }
}

/// Returns the mean of the middle three or four values, rounded to two significant digits.
fn blurred_median(mut values: Vec<u64>) -> Option<u64> {
    if values.len() < RIVALS_MIN {
        return None;
    }

    values.sort_unstable();
    let outer_count = (values.len() - 3) / 2;
    let middle = &values[outer_count..values.len() - outer_count];
    let sum: u128 = middle.iter().copied().map(u128::from).sum();
    let mean = sum / middle.len() as u128;

    let step = 10_u128.pow(mean.checked_ilog10().unwrap_or(0).saturating_sub(1));
    let rounded = (mean + step / 2) / step * step;
    Some(u64::try_from(rounded).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rival(completed: u64, failed: u64, duration_ms: u64, price: Option<&str>) -> SellerRecord {
        SellerRecord {
            counters: Figures {
                tasks_completed: completed,
                tasks_failed: failed,
                duration_ms: duration_ms * completed,
                ..Figures::default()
            },
            price: price.map(|price| Amount::parse(price).unwrap()),
        }
    }

    #[test]
    fn a_median_is_rounded_and_is_not_the_figure_of_the_rival_in_the_middle() {
        let rivals = [
            rival(1, 9, 1, Some("0")),
            rival(5, 5, 1_001, Some("2")),
            rival(6, 4, 1_502, Some("3")),
            rival(9, 1, 4_003, Some("9")),
            rival(9, 0, 900_000, Some("9223372036854")),
        ];
        let expected = BenchmarkFigures {
            success_rate: Some(0.67),
            avg_duration_ms: Some(2_200),
            price: Amount::parse("4.7").ok(),
        };
        assert_eq!(medians(&rivals), expected);
        assert_eq!(blurred_median(vec![0, 10, 20, 30, 40, 999]), Some(25));
    }

    #[test]
    fn each_figure_needs_enough_rivals_of_its_own() {
        let mut rivals = vec![rival(1, 0, 10, Some("2")); RIVALS_MIN - 1];
        rivals.push(rival(0, 1, 0, None));
        let expected = BenchmarkFigures {
            success_rate: Some(1.0),
            avg_duration_ms: None,
            price: None,
        };
        assert_eq!(medians(&rivals), expected);
    }
}
