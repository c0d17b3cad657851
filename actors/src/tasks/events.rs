//! Brings events to tasks: from their clients, by their tags, and through their callback URLs.
//!
//! An event has a batch of its own, so that its body delays no other task's. That batch stores it
//! and wakes its task.

use std::sync::Arc;

use muster_protocol::agents::account::Secret;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::limit;
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::bulk::BulkRefusal;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::events::event::{
    Callback, NewEvent, StoredEvent, check_name, check_sent_name,
};
use muster_protocol::tasks::events::inbox::{Arrival, Delivery};
use muster_protocol::tasks::events::view::{EventReceipt, NotifyResult, TaskEvent};
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::record::{NOBODY, Task};
use muster_protocol::tasks::worker_check::check_provider;
use muster_protocol::wire::topic::agent_topic;
use muster_protocol::wire::topic::event::TASK_EVENT;
use serde_json::json;

use super::access::{Inspector, TaskAccess};
use super::endings::Endings;
use crate::context::Context;
use crate::ports::store::storage::ROW_BYTES;
use crate::ports::store::{EventFilter, Recipients, StoreResult};
use crate::queues::SeparateBatches;

/// A batch has so many of the tasks that one event reaches, and no more copies than fit these
/// bytes.
const BATCH_TASKS_MAX: usize = 100;
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;
const BATCHES_PER_REQUEST: usize = 10;
/// The store names a task's newest retry, so a further batch is needed only if that is retried in
/// the same moment.
const FORWARDS_MAX: usize = 4;
const PREVIEWS_MAX: usize = 100;

type Outcome = Result<EventReceipt, (TaskId, Refusal)>;

fn count(result: &mut NotifyResult, outcome: Outcome) {
    match outcome {
        Ok(_) => result.tasks += 1,
        // The task has ended or was deleted since it was listed.
        Err((_, refusal)) if matches!(refusal.code, ErrorCode::TaskEnded | ErrorCode::NotFound) => {
        }
        Err((task_id, refusal)) => {
            let message = refusal.sentence().to_owned();
            result.refused.push(BulkRefusal {
                task_id,
                code: refusal.code.reason(),
                message,
            });
        }
    }
}

pub struct Events {
    pub(crate) context: Arc<Context>,
    pub(crate) batches: Arc<SeparateBatches>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) endings: Arc<Endings>,
}

impl Events {
    /// Stores an event for a task, or for its retry. The caller has checked the sender's right to
    /// it.
    pub async fn send(&self, task: &Task, event: NewEvent) -> Result<EventReceipt, Refusal> {
        self.context.upgrades.require(Feature::StepRecords).await?;
        self.context
            .quotas
            .admit_running(task.client_owner, ROW_BYTES + event.bytes())
            .await?;
        self.send_without_quota(task.id, event).await
    }

    /// The server's own events must not be refused, because nobody would send them again.
    pub(crate) async fn send_without_quota(
        &self,
        task: TaskId,
        event: NewEvent,
    ) -> Result<EventReceipt, Refusal> {
        let outcome = self.deliver(vec![task], &Arc::new(event)).await?.pop();
        outcome
            .ok_or(ErrorCode::Internal)?
            .map_err(|(_, refusal)| refusal)
    }

    /// Stores an event for the next of its recipients. Also returns the id after which a further
    /// request goes on.
    pub async fn notify_tagged(
        &self,
        recipients: Recipients,
        event: NewEvent,
        mut after: [u8; 16],
    ) -> Result<(NotifyResult, Option<[u8; 16]>), Refusal> {
        let context = &self.context;
        context.upgrades.require(Feature::StepRecords).await?;

        // A task and the retry that copies its events may both be listed.
        let key = event.key.unwrap_or_else(|| context.environment.random());
        let event = Arc::new(NewEvent {
            key: Some(key),
            ..event
        });
        let bytes = ROW_BYTES + event.bytes();
        let limit = (BATCH_BYTES_MAX / bytes).clamp(1, BATCH_TASKS_MAX);
        let mut result = NotifyResult::default();

        for _ in 0..BATCHES_PER_REQUEST {
            let listed = context
                .store
                .event_recipients(recipients.clone(), after, limit)
                .await?;
            let is_last = listed.len() < limit;
            let mut tasks = Vec::new();
            let mut outcomes = Vec::new();

            for (task, owner) in listed {
                after = *task.as_bytes();
                match context.quotas.admit_running(owner, bytes).await {
                    Ok(()) => tasks.push(task),
                    Err(refusal) => outcomes.push(Err((task, refusal))),
                }
            }

            outcomes.extend(self.deliver(tasks, &event).await?);
            outcomes
                .into_iter()
                .for_each(|outcome| count(&mut result, outcome));
            if is_last {
                return Ok((result, None));
            }
        }

        Ok((result, Some(after)))
    }

    /// Takes a request to the callback URL with this secret.
    pub async fn call_back(
        &self,
        secret: String,
        callback: Callback,
    ) -> Result<EventReceipt, Refusal> {
        let (task, name) = self.context.store.callback_target(secret).await?;
        let event = NewEvent::callback(name, callback, &self.context.limits)?;
        let task = self.context.store.task_without_input(task).await?;
        Box::pin(self.send(&task, event)).await
    }

    /// The secret of a task's callback URL, for its worker. It is the same in every attempt, and in
    /// a retry.
    pub async fn callback_secret(
        &self,
        worker: AgentId,
        id: TaskId,
        name: String,
    ) -> Result<String, Refusal> {
        let task = self.context.store.task_without_input(id).await?;
        check_provider(&task, worker, Refusal::from)?;
        check_sent_name(&name)?;
        let context = &self.context;
        context.upgrades.require(Feature::StepRecords).await?;
        context.quotas.add(task.client_owner, ROW_BYTES);

        let new = Secret::generate_callback(context.environment.random());
        let limit = limit!(context.limits, callbacks_per_task_max);
        context
            .store
            .callback_secret(id, name, new, limit.value)
            .await
            .map_err(|error| error.at(limit))
    }

    /// The first events that match.
    pub async fn list(
        &self,
        task: &Task,
        filter: EventFilter,
        inspector: Inspector,
    ) -> Result<Vec<TaskEvent>, Refusal> {
        filter
            .name
            .iter()
            .try_for_each(|name| check_name(name, "name"))?;
        let events = self
            .context
            .store
            .task_events(task.id, task.status, filter)
            .await?;

        let is_worker = matches!(inspector, Inspector::Agent(agent) if agent == task.provider && agent != NOBODY);
        if is_worker
            && events
                .iter()
                .filter_map(|event| event.headers.as_ref())
                .any(damage::is_lost)
        {
            return Err(self.endings.end_damaged(task.id).await);
        }

        let may_see = is_worker || self.may_see_callbacks(task, &events, inspector).await?;
        Ok(events
            .into_iter()
            .map(|event| TaskEvent::of(event, may_see))
            .collect())
    }

    pub async fn previews(&self, task: &Task, inspector: Inspector) -> StoreResult<Vec<TaskEvent>> {
        let events = self
            .context
            .store
            .event_previews(task.id, task.status, PREVIEWS_MAX)
            .await?;
        let may_see = self.may_see_callbacks(task, &events, inspector).await?;
        Ok(events
            .into_iter()
            .map(|event| TaskEvent::preview(event, may_see))
            .collect())
    }

    async fn may_see_callbacks(
        &self,
        task: &Task,
        events: &[StoredEvent],
        inspector: Inspector,
    ) -> StoreResult<bool> {
        let has_callbacks = events.iter().any(|event| event.headers.is_some());
        Ok(has_callbacks && self.access.may_see_results(task, inspector).await?)
    }

    /// One outcome for each task, in any order.
    async fn deliver(
        &self,
        mut tasks: Vec<TaskId>,
        event: &Arc<NewEvent>,
    ) -> Result<Vec<Outcome>, Refusal> {
        let mut outcomes = Vec::new();
        for _ in 0..FORWARDS_MAX {
            if tasks.is_empty() {
                break;
            }

            let events = tasks
                .iter()
                .map(|task| (*task, Event::Deliver(event.clone())))
                .collect();
            let result = Box::pin(self.batches.apply(Batch {
                events,
                ..Batch::default()
            }))
            .await?;
            let answers = std::mem::take(&mut tasks).into_iter().zip(result.answers);
            outcomes.extend(answers.filter_map(|(task, answer)| Some(Err((task, answer.err()?)))));

            for Delivery {
                task,
                provider,
                arrival,
                ..
            } in result.deliveries
            {
                let (number, existed) = match arrival {
                    Arrival::New(number) => (number, false),
                    Arrival::Repeated(number) => (number, true),
                    Arrival::ForRetry(retry) => {
                        tasks.push(retry);
                        continue;
                    }
                };

                // Also for a repeat, whose first try may have been stored by a node that died.
                if provider != NOBODY {
                    let payload = Json::of(&json!({ "task_id": task, "name": event.name }));
                    self.context
                        .pubsub
                        .publish(&agent_topic(provider), TASK_EVENT, payload);
                }

                outcomes.push(Ok(EventReceipt {
                    task_id: task,
                    number,
                    existed,
                }));
            }
        }

        if tasks.is_empty() {
            Ok(outcomes)
        } else {
            Err(ErrorCode::Overloaded.into())
        }
    }
}
