//! A schedule's change together with the task that it starts. A batch stores both, or neither if the schedule's
//! version is no longer the one that was read, so any node may fire any schedule.

use std::sync::Arc;

use super::schedule::{Outcome, Run, Schedule, ScheduledBy};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::conversations::conversation::{Conversation, NewTurn};
use crate::tasks::conversations::request::{IfBusy, TurnInput};
use crate::tasks::lifecycle::event::Event;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::queues::batch::{Batch, BatchResult};
use crate::tasks::task::{Ending, Task};

#[derive(Clone, Debug)]
enum NewWork {
    Task(Box<Job>),
    Turn(Box<NewTurn>),
}

/// The task of one run.
#[derive(Clone, Debug)]
pub struct Start {
    due_at: Timestamp,
    work: NewWork,
    /// The open task of the last run, which this one cancels.
    interrupted: Option<TaskId>,
}

impl Start {
    /// `task` is what the schedule's request builds. In a conversation its input becomes the instruction.
    #[must_use]
    pub fn new(schedule: &Schedule, due_at: Timestamp, mut task: Task, interrupted: Option<TaskId>) -> Self {
        let conversation = schedule.conversation().zip(schedule.definition.conversation.as_ref());
        if let Some(record) = &mut task.queue {
            record.schedule = Some(Box::new(ScheduledBy { name: schedule.name.clone(), due_at }));
            record.is_instruction = conversation.is_some();
        }
        let Some((id, name)) = conversation else {
            return Self {
                due_at,
                work: NewWork::Task(Box::new(Job::new_task(Arc::new(task)))),
                interrupted,
            };
        };
        task.input = Json::of(&TurnInput::of_task(&task));
        let turn = NewTurn {
            conversation: Conversation::new(id, name, &task, ""),
            previous: None,
            if_busy: IfBusy::Wait,
            has_context: false,
            key: None,
            message_fingerprint: 0,
            message_id: None,
            job: Job::new_task(Arc::new(task)),
        };
        Self { due_at, work: NewWork::Turn(Box::new(turn)), interrupted }
    }

    #[must_use]
    pub const fn due_at(&self) -> Timestamp {
        self.due_at
    }

    fn job(&self) -> &Job {
        match &self.work {
            NewWork::Task(job) => job,
            NewWork::Turn(turn) => &turn.job,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Firing {
    /// The schedule after its change, but still with the version that was read.
    pub schedule: Schedule,
    pub start: Option<Start>,
}

impl Firing {
    #[must_use]
    pub fn job(&self) -> Option<&Job> {
        self.start.as_ref().map(Start::job)
    }

    #[must_use]
    pub fn interrupted(&self) -> Option<TaskId> {
        self.start.as_ref()?.interrupted
    }
}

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
            let ending = Ending::cancelled(Some("a newer run of its schedule took its place"));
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
            let place = if matches!(start.work, NewWork::Turn(_)) { placed.next() } else { None };
            let run = match place {
                Some(Err(refusal)) => Run::refused(start.due_at, refusal),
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
