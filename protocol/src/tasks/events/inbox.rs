//! Decides what becomes of an event that reaches a task.

use std::collections::HashMap;
use std::sync::Arc;

use super::event::{AwaitedEvents, EventKey, NewEvent};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::limit;
use crate::limits::Limits;
use crate::tasks::record::{Task, TaskStatus};

/// What a batch needs to know of a task's stored events. The store reads it once the task is
/// locked.
#[derive(Clone, Debug, Default)]
pub struct Inbox {
    /// The number of the newest event.
    pub last: u32,
    /// The numbers of the events whose keys the batch repeats.
    pub by_key: HashMap<EventKey, u32>,
    /// The number of the newest event of each name that the batch waits for.
    pub by_name: HashMap<String, u32>,
    /// The retry that has taken the task's events over.
    pub retry: Option<TaskId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The event is to be stored under this number.
    New(u32),
    /// The event with this number has the same key.
    Repeated(u32),
    /// The event belongs to this retry.
    ForRetry(TaskId),
}

/// What a batch has made of an event.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub task: TaskId,
    pub provider: AgentId,
    pub event: Arc<NewEvent>,
    pub arrival: Arrival,
}

impl Inbox {
    /// A repeat is recognised after the task's end too, since its sender may have missed the first
    /// answer.
    pub fn add(
        &mut self,
        event: &NewEvent,
        task: &Task,
        limits: &Limits,
    ) -> Result<Arrival, Refusal> {
        if let Some(retry) = self.retry {
            return Ok(Arrival::ForRetry(retry));
        }
        if let Some(number) = event.key.and_then(|key| self.by_key.get(&key)) {
            return Ok(Arrival::Repeated(*number));
        }

        // The retry of a cancelled task must learn that the negotiation or vote it waits for is
        // over.
        let is_for_retry = task.was_stopped_by_failure()
            || event.is_of_deal() && task.status == TaskStatus::Cancelled;
        if task.status.is_final() && !is_for_retry {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskEnded,
                task.status.as_str(),
            ));
        }

        let limit = limit!(limits, events_per_task_max);
        if self.last as usize >= limit.value && !event.is_of_deal() {
            return Err(limit.refusal(ErrorCode::LimitReached));
        }

        self.last += 1;
        self.by_key.extend(event.key.map(|key| (key, self.last)));
        self.by_name.insert(event.name.clone(), self.last);
        Ok(Arrival::New(self.last))
    }

    /// A name that has an event of which the worker does not know yet.
    #[must_use]
    pub fn unseen<'a>(&self, awaited: &'a AwaitedEvents) -> Option<&'a String> {
        let is_unseen =
            |name: &String, known: u32| self.by_name.get(name).is_some_and(|last| *last > known);
        awaited
            .iter()
            .find_map(|(name, known)| is_unseen(name, *known).then_some(name))
    }
}
