//! Computes the timeline chart that the console shows for a task. The chart has one horizontal bar
//! for each child task and each step. It also has one bar for each period in which the task itself
//! was queued, running or waiting. All bars share one time axis.
//!
//! A bar consists of segments, so that the time spent waiting is distinct from the time spent
//! working.

use muster_protocol::admin::report::TaskReport;
use muster_protocol::admin::stored::TaskRow;
use muster_protocol::base::time::Timestamp;
use muster_protocol::step_records::record::{StepKind, StepStatus};
use muster_protocol::tasks::lifecycle::periods::{PeriodKind, TaskPeriod};
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::steps::view::StepView;
use serde::Serialize;
use serde_json::{Value, json};

/// The width of the axis, in the units of the template's `viewBox`.
const SCALE: i64 = 1_000;
const WIDTH_MIN: i64 = 8;
/// The maximum number of ticks on the axis. More labels would overlap on a phone.
const TICKS_MAX: i64 = 5;
const DAY_MS: i64 = 86_400_000;
/// The time units of the axis. Each entry has a label, the unit's length in milliseconds, and the
/// allowed distances between ticks. For example, ticks can be 1, 2, 5, 10, 15 or 30 seconds apart.
const UNITS: [(&str, i64, &[i64]); 4] = [
    ("ms", 1, &[1, 2, 5, 10, 20, 50, 100, 200]),
    ("s", 1_000, &[1, 2, 5, 10, 15, 30]),
    ("min", 60_000, &[1, 2, 5, 10, 15, 30]),
    ("h", 3_600_000, &[1, 2, 3, 6, 12]),
];

/// What happened during a segment. Later variants are drawn over earlier variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum TimelinePhase {
    Queued,
    Backoff,
    Waiting,
    Working,
    Failed,
    Cancelled,
    Completed,
}

impl TimelinePhase {
    fn from_period(period: &TaskPeriod) -> Self {
        match (period.kind, period.reason.as_deref()) {
            (PeriodKind::Queued, Some("retry")) => Self::Backoff,
            // A task that is held back by a rule (a user's limit on running tasks) is shown as
            // queued.
            (PeriodKind::Queued, _) | (PeriodKind::Waiting, Some("rule")) => Self::Queued,
            (PeriodKind::Waiting, _) => Self::Waiting,
            (PeriodKind::Attempt, _) if period.has_failed() => Self::Failed,
            (PeriodKind::Attempt, Some("completed")) => Self::Completed,
            (PeriodKind::Attempt, Some("cancelled")) => Self::Cancelled,
            (PeriodKind::Attempt, _) => Self::Working,
        }
    }

    const fn is_wait(self) -> bool {
        matches!(self, Self::Queued | Self::Backoff | Self::Waiting)
    }
}

/// A part of a bar. Its bounds are Unix milliseconds.
#[derive(Clone, Copy)]
struct BarSegment {
    phase: TimelinePhase,
    start: i64,
    end: i64,
}

impl BarSegment {
    fn from_period(period: &TaskPeriod, now: Timestamp) -> Self {
        let start = period.started_at.unix_ms();
        Self {
            phase: TimelinePhase::from_period(period),
            start,
            end: period.ended_at.unwrap_or(now).unix_ms().max(start),
        }
    }
}

struct Bar {
    start: i64,
    segments: Vec<BarSegment>,
    /// The values that the template shows beside the bar.
    row: Value,
}

/// Returns the `rows` of the timeline in the order in which they started, and the `ticks` of its
/// axis. `children` is ordered from newest to oldest.
pub fn layout(
    report: &TaskReport,
    children: &[(&TaskRow, Vec<TaskPeriod>)],
    now: Timestamp,
) -> Value {
    let task_segments: Vec<BarSegment> = report
        .periods
        .iter()
        .map(|row| BarSegment::from_period(&row.period, now))
        .collect();
    let mut bars: Vec<Bar> = Vec::new();
    for (row, segment) in report.periods.iter().zip(&task_segments) {
        let row = json!({ "period": row, "ms": row.duration_ms });
        bars.push(Bar {
            start: segment.start,
            segments: vec![*segment],
            row,
        });
    }

    bars.extend(
        children
            .iter()
            .rev()
            .map(|(child, periods)| child_bar(child, periods, now)),
    );

    let task_segments = without_overlaps(task_segments);
    let mut inherited = Vec::new();
    for step in &report.steps {
        // Skip a step that created a child task, because the child task already has its own row.
        if children
            .iter()
            .any(|(child, _)| Some(child.id) == step.child_task_id)
        {
            continue;
        }

        let mut row = json!({ "step": step, "ms": step.duration_ms });
        // A step has an `attempt` number only if it ran in this task.
        if step.attempt.is_some() {
            bars.push(Bar {
                start: step.started_at.unix_ms(),
                segments: step_segments(step, &task_segments),
                row,
            });
        } else {
            // This task is a retry, and inherited the step from the original task. The step gets a
            // row but no bar, because it ran earlier and would stretch the time axis.
            row["segments"] = json!([]);
            inherited.push(row);
        }
    }

    bars.sort_by_key(|bar| bar.start);
    let start_ms = bars.first().map_or(0, |bar| bar.start);
    let total_ms = bars
        .iter()
        .flat_map(|bar| &bar.segments)
        .map(|part| part.end - start_ms)
        .fold(1, i64::max);

    let mut rows = inherited;
    for Bar {
        segments, mut row, ..
    } in bars
    {
        row["segments"] = Value::Array(rectangles(segments, start_ms, total_ms));
        rows.push(row);
    }

    json!({ "rows": rows, "ticks": ticks(total_ms) })
}

/// Removes each "waiting" segment that starts before the previous segment has ended. Such an
/// overlap occurs when a task asks a question, and keeps running while the question is unanswered.
fn without_overlaps(mut segments: Vec<BarSegment>) -> Vec<BarSegment> {
    segments.dedup_by(|next, previous| {
        next.phase == TimelinePhase::Waiting && next.start < previous.end
    });
    segments
}

fn child_bar(child: &TaskRow, periods: &[TaskPeriod], now: Timestamp) -> Bar {
    let start = child.created_at.unix_ms();
    let ms = child
        .duration_ms
        .unwrap_or(now.ms_since(child.created_at))
        .max(0);
    let mut segments = without_overlaps(
        periods
            .iter()
            .map(|period| BarSegment::from_period(period, now))
            .collect(),
    );

    let waited_ms: i64 = segments
        .iter()
        .filter(|part| part.phase.is_wait())
        .map(|part| part.end - part.start)
        .sum();
    let outcome = match child.status {
        TaskStatus::Pending | TaskStatus::InProgress => None,
        TaskStatus::Completed => Some(TimelinePhase::Completed),
        TaskStatus::Failed => Some(TimelinePhase::Failed),
        TaskStatus::Cancelled => Some(TimelinePhase::Cancelled),
    };

    // Add a zero-length segment that marks the outcome. If the task ended while it was waiting, no
    // other segment would show the outcome.
    segments.extend(outcome.map(|phase| BarSegment {
        phase,
        start: start + ms,
        end: start + ms,
    }));

    Bar {
        start,
        segments,
        row: json!({ "child": child, "ms": ms, "waited_ms": waited_ms }),
    }
}

/// Returns the segments of one step's bar. `task` contains the segments of the whole task. While
/// the task is waiting, none of its steps can run. The step's bar is therefore interrupted wherever
/// the task was waiting.
fn step_segments(step: &StepView, task: &[BarSegment]) -> Vec<BarSegment> {
    let phase = match step.status {
        StepStatus::Pending => return Vec::new(),
        StepStatus::Running => TimelinePhase::Working,
        StepStatus::Waiting => TimelinePhase::Waiting,
        StepStatus::Completed => TimelinePhase::Completed,
        StepStatus::Failed | StepStatus::Caught => TimelinePhase::Failed,
        StepStatus::Withdrawn => TimelinePhase::Cancelled,
    };

    let mut start = step.started_at.unix_ms();
    let end = start + step.duration_ms;
    // Two kinds of step run the user's code: a plain step, and a branch of a race. Any other step,
    // such as a sleep, just waits for something. Its bar is a single "waiting" segment, followed by
    // a mark that shows how the step ended.
    if !matches!(step.kind, StepKind::Step | StepKind::Branch) {
        let mut segments = vec![BarSegment {
            phase: TimelinePhase::Waiting,
            start,
            end,
        }];
        if !step.status.is_open() {
            segments.push(BarSegment {
                phase,
                start: end,
                end,
            });
        }

        return segments;
    }

    let mut segments = Vec::new();
    for wait in task {
        if wait.phase.is_wait() && wait.start >= start && wait.start < end {
            segments.push(BarSegment {
                phase: TimelinePhase::Working,
                start,
                end: wait.start,
            });
            start = wait.end.min(end);
            segments.push(BarSegment {
                end: start,
                ..*wait
            });
        }
    }

    if segments.is_empty() || start < end || !step.status.is_open() {
        segments.push(BarSegment { phase, start, end });
    }
    segments
}

/// Converts segments to rectangles on the time axis. Adjacent rectangles with the same phase are
/// merged, so that a bar never has very many rectangles.
fn rectangles(mut segments: Vec<BarSegment>, first: i64, total_ms: i64) -> Vec<Value> {
    segments.sort_by_key(|part| (part.phase, part.start));
    let mut merged: Vec<(TimelinePhase, i64, i64)> = Vec::new();
    for BarSegment { phase, start, end } in segments {
        let left = (SCALE * (start - first) / total_ms).clamp(0, SCALE - WIDTH_MIN);
        let right = (SCALE * (end - first) / total_ms).max(left + WIDTH_MIN);
        match merged.last_mut() {
            Some(last) if last.0 == phase && left <= last.2 => last.2 = right.max(last.2),
            _ => merged.push((phase, left, right)),
        }
    }

    let describe = |(phase, left, right): (TimelinePhase, i64, i64)| {
        let width = right - left;
        json!({ "phase": phase, "is_wait": phase.is_wait(), "x": left, "width": width })
    };
    merged.into_iter().map(describe).collect()
}

/// Returns the unit of the axis, the length of that unit, and the number of units between two
/// ticks.
fn tick_interval(total_ms: i64) -> (&'static str, i64, i64) {
    for (unit, unit_ms, multiples) in UNITS {
        for &multiple in multiples {
            if total_ms < TICKS_MAX * multiple * unit_ms {
                return (unit, unit_ms, multiple);
            }
        }
    }
    ("d", DAY_MS, total_ms / (TICKS_MAX * DAY_MS) + 1)
}

fn ticks(total_ms: i64) -> Vec<Value> {
    let (unit, unit_ms, multiple) = tick_interval(total_ms);
    let tick = |index: i64| {
        let count = index * multiple;
        let x = SCALE * count * unit_ms / total_ms;
        let label = if index == 0 {
            "0".to_owned()
        } else {
            format!("{count} {unit}")
        };
        json!({ "x": x, "label": label })
    };
    (0..=total_ms / (multiple * unit_ms)).map(tick).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_axis_has_a_few_round_ticks_at_any_length() {
        assert_eq!(ticks(8_000)[1], json!({ "x": 250, "label": "2 s" }));
        for power in 0..45 {
            assert!(
                (2..=5).contains(&ticks(1_i64 << power).len()),
                "2^{power} ms"
            );
        }
    }

    #[test]
    fn thousands_of_short_segments_are_merged() {
        let segment = |start: i64| {
            let phase = if start < 5_000 {
                TimelinePhase::Queued
            } else {
                TimelinePhase::Working
            };
            BarSegment {
                phase,
                start,
                end: start + 1,
            }
        };

        assert_eq!(
            rectangles((0..10_000).map(segment).collect(), 0, 10_000).len(),
            2
        );
    }
}
