//! Decides whether an external event is stored for a task, ignored as a duplicate, or passed on to
//! the task's retry.
//!
//! A *deal* is a negotiation or a vote between agents.

use std::collections::HashMap;
use std::sync::Arc;

use super::event::{AwaitedEvents, EventKey, NewEvent};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::limit;
use crate::limits::Limits;
use crate::tasks::record::{Task, TaskStatus};

/// The information about a task's stored events that one transaction needs. The store loads it
/// after locking the task.
#[derive(Clone, Debug, Default)]
pub struct EventInbox {
    /// The number of the newest event.
    pub last_number: u32,
    /// Maps idempotency keys to the numbers of stored events. Contains only the keys that this
    /// transaction's new events use.
    pub numbers_by_key: HashMap<EventKey, u32>,
    /// The bodies of the events in `numbers_by_key`. A far longer body than the new event's is cut.
    pub bodies_by_key: HashMap<EventKey, Vec<u8>>,
    /// Maps event names to the number of the newest event with that name. The store loads only the
    /// names that a worker asks to wait for in this transaction.
    pub last_number_by_name: HashMap<String, u32>,
    /// If this task was retried, the id of the new task. The new task has inherited this task's
    /// events.
    pub retry: Option<TaskId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventArrival {
    /// The event is to be stored under this number.
    New(u32),
    /// The event is a duplicate of the event with this number.
    Repeated(u32),
    /// The event must be sent to this retry instead.
    ForRetry(TaskId),
}

/// The result of delivering an event to one task.
#[derive(Clone, Debug)]
pub struct EventDelivery {
    pub task: TaskId,
    pub provider: AgentId,
    pub event: Arc<NewEvent>,
    pub arrival: EventArrival,
}

impl EventInbox {
    /// Accepts an event. A duplicate succeeds even after the task has ended, because its sender may
    /// have missed the first response. An event that repeats a key with another body is rejected.
    pub fn add(
        &mut self,
        event: &NewEvent,
        task: &Task,
        limits: &Limits,
    ) -> Result<EventArrival, Refusal> {
        if let Some(retry) = self.retry {
            return Ok(EventArrival::ForRetry(retry));
        }
        if let Some(number) = event.key.and_then(|key| self.numbers_by_key.get(&key)) {
            if self.has_other_body(event) && !event.may_change_when_repeated() {
                return Err(Refusal::with_message(
                    ErrorCode::IdempotencyMismatch,
                    "an earlier event has this name and key, but another body. Use a new key for \
                     each new event",
                ));
            }
            return Ok(EventArrival::Repeated(*number));
        }

        // A failed task still accepts events, because a retry of the task will inherit them. A
        // cancelled task can be retried too, but accepts only events about a negotiation or a vote.
        // If those events were lost, its retry could wait for a negotiation or vote that is already
        // over.
        let is_for_retry = task.was_stopped_by_failure()
            || event.is_from_deal() && task.status == TaskStatus::Cancelled;
        if task.status.is_final() && !is_for_retry {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskEnded,
                task.status.as_str(),
            ));
        }

        let limit = limit!(limits, events_per_task_max);
        if self.last_number as usize >= limit.value && !event.is_from_deal() {
            return Err(limit.refusal(ErrorCode::LimitReached));
        }

        self.last_number += 1;
        self.numbers_by_key
            .extend(event.key.map(|key| (key, self.last_number)));
        self.bodies_by_key
            .extend(event.key.map(|key| (key, event.body.clone())));
        self.last_number_by_name
            .insert(event.name.clone(), self.last_number);
        Ok(EventArrival::New(self.last_number))
    }

    /// Returns whether an earlier event has this key, but another body.
    fn has_other_body(&self, event: &NewEvent) -> bool {
        let Some(stored_body) = event.key.and_then(|key| self.bodies_by_key.get(&key)) else {
            return false;
        };

        // A sender that serializes its event again may change the order of the fields.
        let parse = |body: &[u8]| serde_json::from_slice::<serde_json::Value>(body).ok();
        *stored_body != event.body
            && parse(stored_body).is_none_or(|stored| Some(stored) != parse(&event.body))
    }

    /// Looks for an awaited event that has arrived, but that the worker has not seen yet. Returns
    /// that event's name.
    #[must_use]
    pub fn name_with_unseen_event<'a>(&self, awaited: &'a AwaitedEvents) -> Option<&'a String> {
        let is_unseen = |name: &String, last_seen: u32| {
            self.last_number_by_name
                .get(name)
                .is_some_and(|newest| *newest > last_seen)
        };
        awaited
            .iter()
            .find_map(|(name, last_seen)| is_unseen(name, *last_seen).then_some(name))
    }
}
