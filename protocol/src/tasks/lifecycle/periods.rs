//! Summarises a task's timeline as the periods that it spent queued, running or waiting. The
//! console and traces show these periods.
//!
//! The timeline is the list of events in a task's life. The event `parked` means that the task gave
//! up its worker in order to wait, and `woken` means that it returned to its queue. `held` means
//! that a rule or a hold stopped the task.

use serde::Serialize;

use crate::base::ids::AgentId;
use crate::base::time::Timestamp;
use crate::tasks::record::TimelineEntry;

/// The task's activity during a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PeriodKind {
    Queued,
    Attempt,
    Waiting,
}

/// A period in a task's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = TaskPeriod)]
pub struct TaskPeriod {
    pub kind: PeriodKind,
    pub started_at: Timestamp,
    /// When the period ended. Null if it has not ended.
    pub ended_at: Option<Timestamp>,
    /// The attempt number, starting at 1.
    pub number: Option<u32>,
    /// An attempt's worker.
    pub agent_id: Option<AgentId>,
    /// The name of that worker's process.
    pub worker_name: Option<String>,
    /// Why an attempt ended, or what the task waited for.
    pub reason: Option<String>,
    /// A description of why an attempt failed or was lost. If the task waited for a rule, this is the rule's name.
    pub message: Option<String>,
}

impl TaskPeriod {
    const fn new(kind: PeriodKind, started_at: Timestamp, reason: Option<String>) -> Self {
        Self {
            kind,
            started_at,
            reason,
            ended_at: None,
            number: None,
            agent_id: None,
            worker_name: None,
            message: None,
        }
    }

    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(
            self.reason.as_deref(),
            Some("failed" | "lease" | "silent" | "deadline")
        )
    }

    #[must_use]
    pub fn title(&self) -> String {
        match self.kind {
            PeriodKind::Queued => "Queued".into(),
            PeriodKind::Attempt => format!("Attempt {}", self.number.unwrap_or(1)),
            PeriodKind::Waiting => "Waiting".into(),
        }
    }

    /// Returns the reason as text for people.
    #[must_use]
    pub fn explanation(&self) -> String {
        let in_words = |reason| match reason {
            "turn" => "behind an earlier turn",
            "cleanup" => "behind another cleanup",
            "delay" => "scheduled for later",
            "retry" => "for the next try",
            "input" => "for an answer",
            "provider" => "for its provider's answer",
            "tasks" => "for its children",
            "event" => "for an event",
            "time" => "for its sleep to end",
            "rule" => "for a rule",
            "hold" => "while it is held",
            "lease" => "was lost",
            "silent" => "went silent",
            "released" => "gave the task back",
            "parked" => "parked the task",
            other => other,
        };

        let reason = self
            .reason
            .iter()
            .flat_map(|reasons| reasons.split(','))
            .map(in_words)
            .collect::<Vec<_>>()
            .join(" or ");
        match (&self.message, self.reason.as_deref()) {
            (Some(message), Some("failed" | "lease" | "silent")) => message.clone(),
            (Some(message), _) => format!("{reason}: {message}"),
            (None, _) => reason,
        }
    }
}

/// Converts a timeline to periods, ordered by their start times. Periods do not overlap, except
/// that a wait for an answer can run alongside another period.
#[must_use]
pub fn periods(timeline: &[TimelineEntry]) -> Vec<TaskPeriod> {
    let mut periods: Vec<TaskPeriod> = Vec::new();
    let mut current_index = 0;
    let mut attempt_count = 0;
    for entry in timeline {
        let start_period = |kind, reason| Some(TaskPeriod::new(kind, entry.at, reason));
        let event = entry.event.trim_start_matches("task_");
        let is_open_question = |period: &TaskPeriod| {
            period.ended_at.is_none()
                && period
                    .reason
                    .as_deref()
                    .is_some_and(|reason| reason.contains("input"))
        };

        let next_period = match event {
            "hold_released" if entry.reason.is_some() => {
                start_period(PeriodKind::Waiting, entry.reason.clone())
            }
            "created" | "woken" | "reassigned" | "hold_released" => {
                start_period(PeriodKind::Queued, entry.reason.clone())
            }
            "requeued" => start_period(PeriodKind::Queued, Some("retry".into())),
            "parked" => start_period(PeriodKind::Waiting, entry.reason.clone()),
            "held" => {
                start_period(PeriodKind::Waiting, entry.reason.clone()).map(|period| TaskPeriod {
                    message: entry.message.clone(),
                    ..period
                })
            }
            "claimed" | "started" => {
                attempt_count += 1;
                Some(TaskPeriod {
                    number: Some(attempt_count),
                    agent_id: entry.agent_id,
                    worker_name: entry.worker_name.clone(),
                    ..TaskPeriod::new(PeriodKind::Attempt, entry.at, None)
                })
            }
            "completed" | "failed" | "cancelled" => None,
            "input_needed" if !periods.last().is_some_and(is_open_question) => {
                periods.extend(start_period(PeriodKind::Waiting, Some("input".into())));
                continue;
            }
            // The last open question was answered, so the period of waiting for an answer ends.
            // That period is the last one in the list, after the period at `current_index`.
            "answered" if entry.reason.is_none() && periods.len() > current_index + 1 => {
                if let Some(question_period) = periods.last_mut() {
                    question_period.ended_at = Some(entry.at);
                }
                continue;
            }
            _ => continue,
        };

        // A task that is parked with an open question would get two periods for the same wait: one
        // for the question and one for being parked. Remove the question's period, so that the wait
        // is shown once.
        periods.pop_if(|question| event == "parked" && is_open_question(question));
        for period in periods
            .iter_mut()
            .skip(current_index)
            .filter(|period| period.ended_at.is_none())
        {
            period.ended_at = Some(entry.at);
            if period.kind == PeriodKind::Attempt {
                period.reason = match &entry.reason {
                    Some(reason) if event == "requeued" => Some(reason.clone()),
                    _ => Some(event.into()),
                };
                period.message.clone_from(&entry.message);
            }
        }

        current_index = periods.len();
        periods.extend(next_period);
    }

    periods
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeline_becomes_periods() {
        let events = "created claimed requeued:lease claimed input_needed answered input_needed parked:input,time answered woken claimed";
        let entry = |(at, event): (i64, &str)| TimelineEntry {
            at: Timestamp::from_unix_ms(at),
            event: format!("task_{}", event.split(':').next().unwrap()),
            agent_id: None,
            worker_name: None,
            reason: event.split(':').nth(1).map(Into::into),
            message: None,
        };
        let timeline: Vec<_> = (0..).zip(events.split(' ')).map(entry).collect();
        let line = |period: &TaskPeriod| {
            format!(
                "{} {} {} {}",
                period.started_at.unix_ms(),
                period.ended_at.map_or(-1, Timestamp::unix_ms),
                period.title(),
                period.explanation()
            )
        };

        assert_eq!(
            periods(&timeline).iter().map(line).collect::<Vec<_>>(),
            [
                "0 1 Queued ",
                "1 2 Attempt 1 was lost",
                "2 3 Queued for the next try",
                "3 7 Attempt 2 parked the task",
                "4 5 Waiting for an answer",
                "7 9 Waiting for an answer or for its sleep to end",
                "9 10 Queued ",
                "10 -1 Attempt 3 ",
            ]
        );
    }
}
