//! Where a batch meets events from outside. It has the task's lock when it stores one and when it
//! parks the task, so whichever comes second wakes the task.

use std::sync::Arc;

use super::Assigner;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::tasks::events::event::NewEvent;
use crate::tasks::events::inbox::{Arrival, Delivery};
use crate::tasks::lifecycle::event::{Event, Signal};

impl Assigner<'_> {
    /// A direct task stays one, since it cannot be parked.
    pub(super) fn deliver(&mut self, id: TaskId, event: &Arc<NewEvent>) -> Result<u32, Refusal> {
        let job = self.jobs.get_mut(&id).ok_or(ErrorCode::NotFound)?;
        let task = job.task().ok_or(ErrorCode::NotFound)?;
        let provider = task.provider;
        let arrival = self
            .inboxes
            .entry(id)
            .or_default()
            .add(event, task, &self.batch.limits)?;
        if matches!(arrival, Arrival::New(_)) {
            job.take_signal(Signal::Event(event.name.clone()), self.batch.now);
        }

        self.result.deliveries.push(Delivery {
            task: id,
            provider,
            event: event.clone(),
            arrival,
        });
        Ok(job.work.attempt)
    }

    /// Wakes a task that was just parked for an event which had come while the request was on its
    /// way.
    pub(super) fn wake_if_unseen(&mut self, id: TaskId, event: &Event) {
        let unseen = event
            .awaited_events()
            .and_then(|awaited| self.inboxes.get(&id)?.unseen(awaited));
        if let Some((name, job)) = unseen.zip(self.jobs.get_mut(&id)) {
            job.take_signal(Signal::Event(name.clone()), self.batch.now);
        }
    }
}
