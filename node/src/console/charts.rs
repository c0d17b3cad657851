//! The charts of the last hour on the overview page of the web console. A `Figures` value holds the
//! task statistics of one minute.

use muster_protocol::admin::report::format_duration;
use muster_protocol::reports::analytics::{Figures, sum};
use serde_json::{Value, json};

/// Returns the four charts. Each has one bar per minute, with a height from 0 to 100.
pub fn charts(minutes: &[Figures]) -> [Value; 4] {
    let chart = |title, page, value: fn(&Figures) -> u64, format: fn(u64) -> String| {
        let highest = minutes.iter().map(value).max().unwrap_or(0);
        let bar = |count: u64| {
            let height = count.saturating_mul(100).div_ceil(highest.max(1));
            json!({ "height": height, "label": format(count) })
        };
        let bars: Vec<Value> = minutes.iter().map(value).map(bar).collect();
        json!({
            "title": title,
            "page": page,
            "total": format(value(&sum(minutes))),
            "highest": format(highest),
            "bars": bars,
        })
    };

    let count = |count: u64| count.to_string();
    let first_token_ms = |totals: &Figures| {
        totals
            .first_chunk_ms
            .checked_div(totals.first_chunks)
            .unwrap_or(0)
    };
    [
        chart("Tasks", "tasks", |totals| totals.tasks_created, count),
        chart("Output chunks", "tasks", |totals| totals.chunks, count),
        chart("Time to first token", "queues", first_token_ms, |ms| {
            format_duration(ms.cast_signed())
        }),
        chart(
            "Failures",
            "tasks?status=failed",
            |totals| totals.tasks_failed,
            count,
        ),
    ]
}
