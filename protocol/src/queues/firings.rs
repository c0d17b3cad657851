//! Builds the batch that creates the tasks of due schedules, and records the batch's result in each
//! schedule's list of runs. A *firing* is one update of a schedule, together with the task that the
//! update starts.
//!
//! A schedule starts either an ordinary task or a turn.

use super::batch::{Batch, BatchResult};
use crate::base::time::Timestamp;
use crate::conversations::conversation::NewTurn;
use crate::schedules::firing::{ScheduleFiring, ScheduledWork};
use crate::schedules::schedule::{RunOutcome, Schedule, ScheduleRun};
use crate::tasks::lifecycle::event::JobEvent;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::TaskOutcome;

/// Returns a new batch that creates the tasks of these firings. The new batch copies its time and
/// limits from `batch`.
#[must_use]
pub fn batch_for_firings(firings: &[&ScheduleFiring], batch: &Batch) -> Batch {
    let mut new_batch = Batch {
        now: batch.now,
        serving: batch.serving,
        min_positions: batch.min_positions.clone(),
        limits: batch.limits.clone(),
        ..Batch::default()
    };

    for start in firings.iter().filter_map(|firing| firing.start.as_ref()) {
        if let Some(task_id) = start.interrupted_task {
            let reason = "a newer run of the schedule replaced this task";
            let cancellation = JobEvent::End {
                outcome: TaskOutcome::cancelled(Some(reason)),
                by: None,
                provider: None,
            };
            new_batch.events.push((task_id, cancellation));
        }
        match &start.work {
            ScheduledWork::Task(job) => new_batch.new_jobs.push(Job::clone(job)),
            ScheduledWork::Turn(turn) => new_batch.new_turns.push(NewTurn::clone(turn)),
        }
    }

    new_batch
}

/// Returns the schedules to store, each with the outcome of its run. `result` is the result of the
/// batch from [`batch_for_firings`].
#[must_use]
pub fn schedules_after_firing(
    firings: &[&ScheduleFiring],
    result: &BatchResult,
    now: Timestamp,
) -> Vec<Schedule> {
    let mut turn_results = result.turn_results.iter();
    let mut schedules = Vec::new();
    for ScheduleFiring { schedule, start } in firings {
        let mut schedule = schedule.clone();
        if let Some(start) = start {
            let turn_result = if matches!(start.work, ScheduledWork::Turn(_)) {
                turn_results.next()
            } else {
                None
            };
            let run = match (turn_result, result.rejected.get(&start.job().id)) {
                (Some(Err(refusal)), _) | (_, Some(refusal)) => {
                    ScheduleRun::refused(start.due_at, refusal)
                }
                _ => ScheduleRun {
                    due_at: start.due_at,
                    outcome: RunOutcome::Started,
                    task_id: Some(start.job().id),
                    reason: None,
                },
            };
            schedule.record_run(run, now);
        }

        schedules.push(schedule);
    }

    schedules
}
