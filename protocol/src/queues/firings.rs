//! Builds the batch (one queue transaction) that creates the tasks of due schedules, and records
//! the batch's result in each schedule's list of runs. A *firing* is one update of a schedule,
//! together with the task that the update starts.

use super::batch::{Batch, BatchResult};
use crate::base::time::Timestamp;
use crate::conversations::conversation::NewTurn;
use crate::schedules::firing::{Firing, NewWork};
use crate::schedules::schedule::{Outcome, Run, Schedule};
use crate::tasks::lifecycle::event::Event;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Ending;

/// Returns a batch that creates the tasks of these firings. Its time and limits come from `batch`,
/// which contains the firings.
#[must_use]
pub fn batch_of(firings: &[&Firing], batch: &Batch) -> Batch {
    let mut new_batch = Batch {
        now: batch.now,
        serving: batch.serving,
        floors: batch.floors.clone(),
        limits: batch.limits.clone(),
        ..Batch::default()
    };

    for start in firings.iter().filter_map(|firing| firing.start.as_ref()) {
        if let Some(task_id) = start.interrupted {
            let cancellation =
                Ending::cancelled(Some("a newer run of the schedule replaced this task"));
            new_batch
                .events
                .push((task_id, Event::End(cancellation, None)));
        }
        match &start.work {
            NewWork::Task(job) => new_batch.new_jobs.push(Job::clone(job)),
            NewWork::Turn(turn) => new_batch.new_turns.push(NewTurn::clone(turn)),
        }
    }

    new_batch
}

/// Returns the schedules to store, each with the outcome of its run. `result` is the result of the
/// batch from [`batch_of`].
#[must_use]
pub fn fired(firings: &[&Firing], result: &BatchResult, now: Timestamp) -> Vec<Schedule> {
    let mut turn_results = result.placed.iter();
    let mut schedules = Vec::new();
    for Firing { schedule, start } in firings {
        let mut schedule = schedule.clone();
        if let Some(start) = start {
            let turn_result = if matches!(start.work, NewWork::Turn(_)) {
                turn_results.next()
            } else {
                None
            };
            let run = match (turn_result, result.rejected.get(&start.job().id)) {
                (Some(Err(refusal)), _) | (_, Some(refusal)) => Run::refused(start.due_at, refusal),
                _ => Run {
                    due_at: start.due_at,
                    outcome: Outcome::Started,
                    task_id: Some(start.job().id),
                    reason: None,
                },
            };
            schedule.note(run, now);
        }

        schedules.push(schedule);
    }

    schedules
}
