//! Turns due schedules into a batch, and the result of that batch into their runs.

use super::batch::{Batch, BatchResult};
use crate::base::time::Timestamp;
use crate::conversations::conversation::NewTurn;
use crate::schedules::firing::{Firing, NewWork};
use crate::schedules::schedule::{Outcome, Run, Schedule};
use crate::tasks::lifecycle::event::Event;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Ending;

/// The batch that starts the tasks of these firings, which are among those of `batch`.
#[must_use]
pub fn batch_of(firings: &[&Firing], batch: &Batch) -> Batch {
    let mut starting = Batch {
        now: batch.now,
        serving: batch.serving,
        floors: batch.floors.clone(),
        limits: batch.limits.clone(),
        ..Batch::default()
    };

    for start in firings.iter().filter_map(|firing| firing.start.as_ref()) {
        if let Some(task) = start.interrupted {
            let ending = Ending::cancelled(Some("a newer run of the schedule replaced this task"));
            starting.events.push((task, Event::End(ending, None)));
        }
        match &start.work {
            NewWork::Task(job) => starting.new_jobs.push(Job::clone(job)),
            NewWork::Turn(turn) => starting.new_turns.push(NewTurn::clone(turn)),
        }
    }

    starting
}

/// The schedules as they are to be stored, given the result of [`batch_of`].
#[must_use]
pub fn fired(firings: &[&Firing], result: &BatchResult, now: Timestamp) -> Vec<Schedule> {
    let mut placed = result.placed.iter();
    let mut schedules = Vec::new();
    for Firing { schedule, start } in firings {
        let mut schedule = schedule.clone();
        if let Some(start) = start {
            let place = if matches!(start.work, NewWork::Turn(_)) {
                placed.next()
            } else {
                None
            };
            let run = match (place, result.rejected.get(&start.job().id)) {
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
