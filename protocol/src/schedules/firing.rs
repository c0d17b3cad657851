//! When a schedule is due, a node updates the schedule and starts a task. The update and the task
//! together are called a *firing*.
//!
//! One transaction stores both the update and the task. The transaction stores nothing if the
//! schedule's version has changed since the schedule was read. So any node may fire any schedule,
//! and a run never starts twice.

use std::sync::Arc;

use super::request;
use super::schedule::Schedule;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::conversations::conversation::{Conversation, NewTurn};
use crate::conversations::request::{TurnBusyPolicy, TurnInput};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;
use crate::tasks::record::queue_record::ScheduledBy;

#[derive(Clone, Debug)]
pub(crate) enum ScheduledWork {
    Task(Box<Job>),
    Turn(Box<NewTurn>),
}

/// The task that one run of a schedule starts.
#[derive(Clone, Debug)]
pub struct RunStart {
    pub(crate) due_at: Timestamp,
    pub(crate) work: ScheduledWork,
    /// The previous run's task, if that task is still open and this run cancels it.
    pub(crate) interrupted_task: Option<TaskId>,
}

impl RunStart {
    /// Prepares `task`, which was built from the schedule's definition, for one run. If the
    /// schedule has a conversation, the task becomes a turn of that conversation. The task's input
    /// then becomes an instruction that only the worker sees. `open_task` is the previous run's
    /// task, if that task has not ended.
    #[must_use]
    pub fn new(
        schedule: &Schedule,
        due_at: Timestamp,
        mut task: Task,
        open_task: Option<TaskId>,
    ) -> Self {
        let should_interrupt = schedule.definition.if_busy == request::ScheduleIfBusy::Interrupt;
        let interrupted = if should_interrupt { open_task } else { None };

        let conversation = schedule
            .conversation()
            .zip(schedule.definition.conversation.as_ref());
        task.queue.schedule = Some(Box::new(ScheduledBy {
            name: schedule.name.clone(),
            due_at,
        }));
        task.queue.is_instruction = conversation.is_some();

        let Some((id, name)) = conversation else {
            return Self {
                due_at,
                work: ScheduledWork::Task(Box::new(Job::new_task(Arc::new(task)))),
                interrupted_task: interrupted,
            };
        };

        task.input = Json::from_value(&TurnInput::from_task(&task));
        let conversation = Conversation::new(id, name, &task, "");
        let mut turn = NewTurn::new(
            Job::new_task(Arc::new(task)),
            conversation,
            TurnBusyPolicy::Wait,
        );

        // A scheduled turn is normally marked `cannot_be_resent`, so that it is accepted even if
        // the conversation is full. The mark is left off for a repeating schedule whose previous
        // run is still open. Otherwise, such a schedule could keep adding turns without limit.
        turn.cannot_be_resent =
            open_task.is_none() || interrupted.is_some() || !schedule.definition.timing.repeats();
        Self {
            due_at,
            work: ScheduledWork::Turn(Box::new(turn)),
            interrupted_task: interrupted,
        }
    }

    #[must_use]
    pub const fn due_at(&self) -> Timestamp {
        self.due_at
    }

    /// Returns whether the task is paid from earnings that another task may spend first.
    #[must_use]
    pub fn has_optional_escrow(&self) -> bool {
        let task = self.job().task();
        task.is_some_and(|task| task.payment.is_escrow_optional)
    }

    pub(crate) fn job(&self) -> &Job {
        match &self.work {
            ScheduledWork::Task(job) => job,
            ScheduledWork::Turn(turn) => &turn.job,
        }
    }
}

#[derive(Clone, Debug)]
pub struct ScheduleFiring {
    /// The updated schedule. It still has the version that was read from the store.
    pub schedule: Schedule,
    pub start: Option<RunStart>,
}

impl ScheduleFiring {
    #[must_use]
    pub fn job(&self) -> Option<&Job> {
        self.start.as_ref().map(RunStart::job)
    }

    #[must_use]
    pub fn interrupted_task(&self) -> Option<TaskId> {
        self.start.as_ref()?.interrupted_task
    }
}
