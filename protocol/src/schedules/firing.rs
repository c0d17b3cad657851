//! A schedule's change together with the task that it starts. A batch stores both, or neither if
//! the schedule's version is no longer the one that was read, so any node may fire any schedule.

use std::sync::Arc;

use super::request;
use super::schedule::Schedule;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::conversations::conversation::{Conversation, NewTurn};
use crate::conversations::request::{IfBusy, TurnInput};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;
use crate::tasks::record::terms::ScheduledBy;

#[derive(Clone, Debug)]
pub(crate) enum NewWork {
    Task(Box<Job>),
    Turn(Box<NewTurn>),
}

/// The task of one run.
#[derive(Clone, Debug)]
pub struct Start {
    pub(crate) due_at: Timestamp,
    pub(crate) work: NewWork,
    /// The open task of the last run, which this one cancels.
    pub(crate) interrupted: Option<TaskId>,
}

impl Start {
    /// `task` is what the schedule's request builds. In a conversation its input becomes the
    /// instruction. `open_task` is the last run's task, if that has not ended.
    #[must_use]
    pub fn new(
        schedule: &Schedule,
        due_at: Timestamp,
        mut task: Task,
        open_task: Option<TaskId>,
    ) -> Self {
        let interrupted =
            open_task.filter(|_| schedule.definition.if_busy == request::IfBusy::Interrupt);
        let conversation = schedule
            .conversation()
            .zip(schedule.definition.conversation.as_ref());
        if let Some(record) = &mut task.queue {
            record.schedule = Some(Box::new(ScheduledBy {
                name: schedule.name.clone(),
                due_at,
            }));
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
        let conversation = Conversation::new(id, name, &task, "");
        let mut turn = NewTurn::new(Job::new_task(Arc::new(task)), conversation, IfBusy::Wait);

        // A repeating schedule whose last run still waits must not fill the conversation.
        turn.cannot_be_resent =
            open_task.is_none() || interrupted.is_some() || !schedule.definition.timing.repeats();
        Self {
            due_at,
            work: NewWork::Turn(Box::new(turn)),
            interrupted,
        }
    }

    #[must_use]
    pub const fn due_at(&self) -> Timestamp {
        self.due_at
    }

    pub(crate) fn job(&self) -> &Job {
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
