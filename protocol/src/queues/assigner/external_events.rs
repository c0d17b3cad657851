//! Delivers external events, such as a payment provider's webhook, to the tasks that wait for them.
//!
//! An event can arrive at the same moment as its task starts to wait for it. The event is not
//! missed, because storing the event and starting the wait both lock the task, so one of them
//! happens first. If the wait comes first, storing the event wakes the task. If the event comes
//! first, the wait finds the event and ends at once.

use std::sync::Arc;

use super::Assigner;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::tasks::events::event::NewEvent;
use crate::tasks::events::inbox::{EventArrival, EventDelivery};
use crate::tasks::lifecycle::event::{JobEvent, Signal};

impl Assigner<'_> {
    /// Stores an external event, and wakes the task if it waits for that event.
    pub(super) fn deliver_external_event(
        &mut self,
        task_id: TaskId,
        event: &Arc<NewEvent>,
    ) -> Result<u32, Refusal> {
        let job = self.jobs.get_mut(&task_id).ok_or(ErrorCode::NotFound)?;
        let task = job.task().ok_or(ErrorCode::NotFound)?;
        let provider = task.provider;

        let inbox = self.inboxes.entry(task_id).or_default();
        let arrival = inbox.add(event, task, &self.batch.limits)?;

        if matches!(arrival, EventArrival::New(_)) {
            job.apply_signal(
                Signal::ExternalEventStored(event.name.clone()),
                self.batch.now,
            );
        }

        self.result.deliveries.push(EventDelivery {
            task: task_id,
            provider,
            event: event.clone(),
            arrival,
        });
        Ok(job.state.attempt)
    }

    /// Wakes a task that has just started to wait, if the awaited event arrived while the worker's
    /// request was in flight.
    pub(super) fn wake_if_event_already_arrived(&mut self, task_id: TaskId, event: &JobEvent) {
        let unseen_event_name = event
            .awaited_events()
            .and_then(|awaited| self.inboxes.get(&task_id)?.name_with_unseen_event(awaited));
        if let Some(name) = unseen_event_name
            && let Some(job) = self.jobs.get_mut(&task_id)
        {
            job.apply_signal(Signal::ExternalEventStored(name.clone()), self.batch.now);
        }
    }
}
