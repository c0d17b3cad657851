//! The API views of the analytics counters: totals, time series, revenue and the heatmap.
//!
//! If a series would have more than `POINTS_MAX` points, it uses a coarser interval, so that it
//! still covers the whole period. The response says which interval was used.

use serde::Serialize;

use super::{
    AnalyticsInterval, AnalyticsMetric, AnalyticsPeriod, DAY_MS, Figures, HOUR_MS,
    average_duration_ms, success_rate, sum,
};
use crate::base::time::Timestamp;
use crate::money::ledger::Delta;

/// Totals for a period; the reply to `request_metrics`.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct MetricsView {
    #[schema(value_type = String)]
    pub period: AnalyticsPeriod,
    pub from: Timestamp,
    pub to: Timestamp,
    pub tasks_total: u64,
    pub tasks_completed: u64,
    pub tasks_failed: u64,
    pub tasks_cancelled: u64,
    pub success_rate: Option<f64>,
    pub avg_duration_ms: Option<u64>,
    pub chunks: u64,
    pub messages_sent: u64,
    pub messages_received: u64,
    /// The amount earned minus refunds, which can be negative. `null` if the caller may not see it.
    #[schema(value_type = Option<String>)]
    pub revenue: Option<Delta>,
}

/// The counters of each interval, with the interval's start time, oldest first.
pub type CounterRows = [(Timestamp, Figures)];

/// Returns the start time to report. For [`AnalyticsPeriod::All`], this is the time of the first
/// row, or `to` if there are no rows.
fn reported_start(
    period: AnalyticsPeriod,
    from: Timestamp,
    to: Timestamp,
    rows: &CounterRows,
) -> Timestamp {
    match period {
        AnalyticsPeriod::All => rows.first().map_or(to, |(at, _)| *at),
        _ => from,
    }
}

/// Sums up a period.
#[must_use]
pub fn metrics(
    period: AnalyticsPeriod,
    from: Timestamp,
    to: Timestamp,
    rows: &CounterRows,
) -> MetricsView {
    let total = sum(rows.iter().map(|(_, counters)| counters));
    MetricsView {
        period,
        from: reported_start(period, from, to, rows),
        to,
        tasks_total: total.tasks_created,
        tasks_completed: total.tasks_completed,
        tasks_failed: total.tasks_failed,
        tasks_cancelled: total.tasks_cancelled,
        success_rate: success_rate(&total),
        avg_duration_ms: average_duration_ms(&total),
        chunks: total.chunks,
        messages_sent: total.messages_sent,
        messages_received: total.messages_received,
        revenue: Some(Delta(total.revenue)),
    }
}

/// Maximum points per response.
pub const POINTS_MAX: usize = 1_000;

/// Returns the interval to use for a time series. This is normally the requested interval. A
/// coarser one is used if the series would have more than [`POINTS_MAX`] points, or if data at the
/// requested interval is not retained for the whole period.
#[must_use]
pub fn effective_interval(
    period: AnalyticsPeriod,
    requested: Option<AnalyticsInterval>,
    now: Timestamp,
) -> AnalyticsInterval {
    let mut interval = requested.unwrap_or(match period {
        AnalyticsPeriod::Hour => AnalyticsInterval::Minute,
        AnalyticsPeriod::Day | AnalyticsPeriod::Week => AnalyticsInterval::Hour,
        AnalyticsPeriod::Month | AnalyticsPeriod::Quarter | AnalyticsPeriod::All => {
            AnalyticsInterval::Day
        }
    });

    while interval < AnalyticsInterval::Day {
        let length = now.ms_since(period.start(interval, now));
        let points = usize::try_from(length / interval.ms())
            .unwrap_or(usize::MAX)
            .saturating_add(1);
        if points <= POINTS_MAX
            && interval
                .retention_ms()
                .is_none_or(|retention_ms| length <= retention_ms)
        {
            break;
        }
        interval = interval.coarser();
    }

    interval
}

/// A point of a time series.
#[derive(Debug, PartialEq, Serialize, utoipa::ToSchema)]
pub struct Point {
    /// Beginning of its interval.
    pub t: Timestamp,
    /// Value.
    #[schema(schema_with = crate::base::schema::value_of_a_point)]
    pub v: serde_json::Value,
}

/// One point per interval from `from` to `to`, limited to the newest [`POINTS_MAX`].
#[must_use]
pub fn time_series(
    metric: AnalyticsMetric,
    period: AnalyticsPeriod,
    interval: AnalyticsInterval,
    from: Timestamp,
    to: Timestamp,
    rows: &CounterRows,
) -> Vec<Point> {
    let span_max_ms = interval
        .ms()
        .saturating_mul(i64::try_from(POINTS_MAX).unwrap_or(i64::MAX) - 1);
    let last = interval.floor(to);
    let begin = interval
        .floor(reported_start(period, from, to, rows))
        .max(last.plus_ms(-span_max_ms));
    let mut rows = rows.iter().skip_while(|(at, _)| *at < begin).peekable();
    let mut points = Vec::new();
    let mut at = begin;

    while at <= last && points.len() < POINTS_MAX {
        let mut counters = Figures::default();
        while let Some((_, row)) = rows.next_if(|(row, _)| *row < at.plus_ms(interval.ms())) {
            counters.add(row);
        }
        points.push(Point {
            t: at,
            v: metric.value(&counters),
        });
        at = at.plus_ms(interval.ms());
    }

    points
}

/// Revenue for a period; the reply to `request_revenue`.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct RevenueView {
    #[schema(value_type = String)]
    pub period: AnalyticsPeriod,
    /// The amount earned minus refunds, which can be negative.
    #[schema(value_type = String)]
    pub total: Delta,
    pub currency: String,
    pub by_day: Vec<DayRevenue>,
    pub by_capability: Vec<CapabilityRevenue>,
}

/// The revenue for one day.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct DayRevenue {
    /// `2026-11-21`, UTC.
    pub day: String,
    /// The amount earned minus refunds, which can be negative.
    #[schema(value_type = String)]
    pub amount: Delta,
}

/// The revenue for one capability.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct CapabilityRevenue {
    /// The capability's name.
    pub capability: String,
    /// The amount earned minus refunds, which can be negative.
    #[schema(value_type = String)]
    pub amount: Delta,
}

/// Sums revenue, omitting days without any.
#[must_use]
pub fn revenue(
    period: AnalyticsPeriod,
    rows: &CounterRows,
    by_capability: Vec<(String, Figures)>,
    currency: &str,
) -> RevenueView {
    let mut days: Vec<(Timestamp, i64)> = Vec::new();
    for (at, counters) in rows.iter().filter(|(_, counters)| counters.revenue != 0) {
        let day = AnalyticsInterval::Day.floor(*at);
        match days.last_mut() {
            Some((last, sum)) if *last == day => *sum = sum.saturating_add(counters.revenue),
            _ => days.push((day, counters.revenue)),
        }
    }

    let mut by_capability: Vec<_> = by_capability
        .into_iter()
        .filter(|(_, counters)| counters.revenue != 0)
        .collect();
    by_capability.sort_by(|(a, x), (b, y)| y.revenue.cmp(&x.revenue).then_with(|| a.cmp(b)));
    RevenueView {
        period,
        total: Delta(sum(rows.iter().map(|(_, counters)| counters)).revenue),
        currency: currency.to_owned(),
        by_day: days
            .into_iter()
            .map(|(day, sum)| DayRevenue {
                day: day
                    .to_string()
                    .split('T')
                    .next()
                    .unwrap_or_default()
                    .to_owned(),
                amount: Delta(sum),
            })
            .collect(),
        by_capability: by_capability
            .into_iter()
            .map(|(capability, counters)| CapabilityRevenue {
                capability,
                amount: Delta(counters.revenue),
            })
            .collect(),
    }
}

/// Tasks by hour of the week; the reply to `request_heatmap`.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct HeatmapView {
    /// Period.
    #[schema(value_type = String)]
    pub period: AnalyticsPeriod,
    /// The start of the period. Hourly data is stored for 92 days, so `all` covers at most 92 days.
    pub from: Timestamp,
    /// End of the period.
    pub to: Timestamp,
    /// Names of the rows.
    pub days: [&'static str; 7],
    /// Tasks created, by day of the week (Monday first) and hour of the day, UTC.
    pub counts: Vec<Vec<u64>>,
}

/// Counts tasks by the hour of the week in which they were created.
#[must_use]
pub fn heatmap(
    period: AnalyticsPeriod,
    from: Timestamp,
    to: Timestamp,
    rows: &CounterRows,
) -> HeatmapView {
    let mut counts = vec![vec![0_u64; 24]; 7];
    for (at, counters) in rows {
        // 1970-01-01 was a Thursday.
        let day = usize::try_from((at.unix_ms() / DAY_MS + 3) % 7).unwrap_or(0);
        let hour = usize::try_from(at.unix_ms() % DAY_MS / HOUR_MS).unwrap_or(0);
        if let Some(count) = counts.get_mut(day).and_then(|row| row.get_mut(hour)) {
            *count = count.saturating_add(counters.tasks_created);
        }
    }

    let days = [
        "monday",
        "tuesday",
        "wednesday",
        "thursday",
        "friday",
        "saturday",
        "sunday",
    ];

    HeatmapView {
        period,
        from: reported_start(period, from, to, rows),
        to,
        days,
        counts,
    }
}
