//! Delivers external events to tasks. A client can send an event to one task or to all tasks with
//! certain tags, and another system can send an event to a task's callback URL.
//!
//! Each event gets its own transaction, so that a large event does not delay other tasks. That
//! transaction stores the event and wakes the task.
//!
//! An *inspector* is the caller that wants to read the events. Only events from a callback URL have
//! `headers`.

use std::sync::Arc;

use muster_protocol::agents::account::Secret;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::limit;
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::access::is_workers_event;
use muster_protocol::tasks::bulk::BulkRefusal;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::events::event::{
    CallbackRequest, NewEvent, StoredEvent, check_external_name, check_name,
};
use muster_protocol::tasks::events::inbox::{EventArrival, EventDelivery};
use muster_protocol::tasks::events::view::{EventReceipt, NotifyResult, TaskEvent};
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::{NOBODY, Task};
use muster_protocol::tasks::worker_check::check_provider;
use muster_protocol::wire::topic::agent_topic;
use muster_protocol::wire::topic::event::TASK_EVENT;
use muster_store::StoreResult;
use muster_store::types::{EventFilter, EventRecipients, FileParty, FilesToHold, ROW_BYTES};
use serde_json::json;

use super::access::{TaskAccess, TaskInspector};
use super::completion::TaskCompletion;
use crate::context::Context;
use crate::files::holding::hold;
use crate::queues::SeparateBatches;

/// The maximum number of tasks that receive an event in one transaction.
const BATCH_TASKS_MAX: usize = 100;
/// The maximum total size of the copies of an event that one transaction stores.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;
const BATCHES_PER_REQUEST: usize = 10;
/// If an event is sent to a task that has been retried, the event is forwarded to the retry. This
/// is the maximum number of forwards for one event. One is normally enough, because the store
/// reports the newest retry. More are needed only if that retry is itself being retried at the same
/// moment.
const FORWARDS_MAX: usize = 4;
const PREVIEWS_MAX: usize = 100;

type EventDeliveryResult = Result<EventReceipt, (TaskId, Refusal)>;

fn add_to_totals(totals: &mut NotifyResult, outcome: EventDeliveryResult) {
    match outcome {
        Ok(_) => totals.tasks += 1,
        // The task has ended or was deleted since it was listed.
        Err((_, refusal)) if matches!(refusal.code, ErrorCode::TaskEnded | ErrorCode::NotFound) => {
        }
        Err((task_id, refusal)) => {
            let message = refusal.message_or_default().to_owned();
            totals.refused.push(BulkRefusal {
                task_id,
                code: refusal.code.reason(),
                message,
            });
        }
    }
}

/// Returns the files that an event's recipients must hold. The sender of a callback is unknown, so a
/// callback shares no file.
fn files_of(event: &NewEvent, sender: Option<FileParty>) -> FilesToHold {
    let mut files = MentionedFiles::default();
    files.add_from(&event.body);

    let is_from_client = event.headers.is_none();
    FilesToHold {
        files: if is_from_client {
            files
        } else {
            files.unshared()
        },
        author: sender.map(Into::into),
        is_task_input: is_from_client,
    }
}

pub struct TaskEvents {
    pub(crate) context: Arc<Context>,
    pub(crate) batches: Arc<SeparateBatches>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) completion: Arc<TaskCompletion>,
}

impl TaskEvents {
    /// Stores an event for a task, or for the task's retry if it has one. The caller must already
    /// have checked that the sender may send the event. `sender` is `None` for the operator.
    pub async fn send(
        &self,
        task: &Task,
        event: NewEvent,
        sender: Option<FileParty>,
    ) -> Result<EventReceipt, Refusal> {
        self.context
            .quotas
            .admit_for_running_task(task.client_owner, ROW_BYTES + event.bytes())
            .await?;
        self.deliver_to_one(task.id, event, sender).await
    }

    /// Stores an event that the server itself has generated. The quota is not checked, because
    /// there is no client that could resend a rejected event.
    pub(crate) async fn send_without_quota(
        &self,
        task: TaskId,
        event: NewEvent,
    ) -> Result<EventReceipt, Refusal> {
        // Such an event repeats what other agents wrote, so it may not claim their files.
        let sender = Some(FileParty::Agent(NOBODY));
        self.deliver_to_one(task, event, sender).await
    }

    async fn deliver_to_one(
        &self,
        task: TaskId,
        event: NewEvent,
        sender: Option<FileParty>,
    ) -> Result<EventReceipt, Refusal> {
        let files = files_of(&event, sender);
        let outcome = self
            .deliver(vec![task], &Arc::new(event), &files)
            .await?
            .pop();
        outcome
            .ok_or(ErrorCode::Internal)?
            .map_err(|(_, refusal)| refusal)
    }

    /// Stores an event for the next page of matching tasks, starting after the task id `after`.
    /// Returns the totals, and the cursor for a further request if more tasks may match.
    pub async fn notify_tagged(
        &self,
        recipients: EventRecipients,
        event: NewEvent,
        sender: Option<FileParty>,
        mut after: [u8; 16],
    ) -> Result<(NotifyResult, Option<[u8; 16]>), Refusal> {
        let context = &self.context;

        // Make sure that the event has an idempotency key. A task and its retry can both match, and
        // a task's events are passed on to its retry. Without a key, the retry could receive the
        // event twice.
        let key = event.key.unwrap_or_else(|| context.environment.random());
        let event = Arc::new(NewEvent {
            key: Some(key),
            tags: Some(recipients.tags.clone()),
            ..event
        });
        let files = files_of(&event, sender);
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
                match context.quotas.admit_for_running_task(owner, bytes).await {
                    Ok(()) => tasks.push(task),
                    Err(refusal) => outcomes.push(Err((task, refusal))),
                }
            }

            outcomes.extend(self.deliver(tasks, &event, &files).await?);
            for outcome in outcomes {
                add_to_totals(&mut result, outcome);
            }
            if is_last {
                return Ok((result, None));
            }
        }

        Ok((result, Some(after)))
    }

    /// Handles a request to the callback URL that has this secret.
    pub async fn handle_callback(
        &self,
        secret: String,
        callback: CallbackRequest,
    ) -> Result<EventReceipt, Refusal> {
        let (task, name) = self.context.store.callback_target(secret).await?;
        let event = NewEvent::from_callback(name, callback, &self.context.limits)?;
        let task = self.context.store.task_without_input(task).await?;
        Box::pin(self.send(&task, event, Some(FileParty::Agent(task.client)))).await
    }

    /// Returns the secret of a task's callback URL to the task's worker. The secret does not change
    /// between attempts, or when the task is retried.
    pub async fn callback_secret(
        &self,
        worker: AgentId,
        id: TaskId,
        name: String,
    ) -> Result<String, Refusal> {
        let task = self.context.store.task_without_input(id).await?;
        check_provider(&task, worker, Refusal::from)?;
        check_external_name(&name)?;
        let context = &self.context;
        context.quotas.add(task.client_owner, ROW_BYTES);

        let new_secret = Secret::generate_callback(context.environment.random());
        let limit = limit!(context.limits, callbacks_per_task_max);
        context
            .store
            .callback_secret(id, name, new_secret, limit.value)
            .await
            .map_err(|error| error.into_refusal_with_limit(limit))
    }

    /// Lists the first events that match the filter.
    pub async fn list(
        &self,
        task: &Task,
        filter: EventFilter,
        inspector: TaskInspector,
    ) -> Result<Vec<TaskEvent>, Refusal> {
        if let Some(name) = &filter.name {
            check_name(name, "name")?;
        }
        let events = Box::pin(self.visible_page(task, filter, inspector)).await?;

        let is_worker = matches!(inspector, TaskInspector::Agent(agent) if agent == task.provider && agent != NOBODY);
        // If an event's stored headers are corrupt, the store returns a placeholder instead. Do not
        // pass a placeholder to a worker, because the worker could not run the task correctly with
        // it.
        if is_worker
            && events
                .iter()
                .filter_map(|event| event.headers.as_ref())
                .any(damage::is_placeholder)
        {
            return Err(self.completion.cancel_corrupt_task(task.id).await);
        }

        let may_see = is_worker || self.may_see_callbacks(task, &events, inspector).await?;
        Ok(events
            .into_iter()
            .map(|event| TaskEvent::from_stored(event, may_see))
            .collect())
    }

    /// Returns the first page that has an event for the caller, because an empty page marks the end
    /// of the list.
    async fn visible_page(
        &self,
        task: &Task,
        mut filter: EventFilter,
        inspector: TaskInspector,
    ) -> StoreResult<Vec<StoredEvent>> {
        loop {
            let store = &self.context.store;
            let mut events = store
                .task_events(task.id, task.status, filter.clone())
                .await?;
            let Some(last) = events.last() else {
                return Ok(events);
            };

            filter.after = last.number;
            self.hide_workers_events(task, &mut events, inspector)
                .await?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    async fn hide_workers_events(
        &self,
        task: &Task,
        events: &mut Vec<StoredEvent>,
        inspector: TaskInspector,
    ) -> StoreResult<()> {
        let is_private = |event: &StoredEvent| is_workers_event(&event.name);
        if events.iter().any(is_private) && !self.access.may_see_work(task, inspector).await? {
            events.retain(|event| !is_private(event));
        }
        Ok(())
    }

    pub async fn previews(
        &self,
        task: &Task,
        inspector: TaskInspector,
    ) -> StoreResult<Vec<TaskEvent>> {
        let mut events = self
            .context
            .store
            .event_previews(task.id, task.status, PREVIEWS_MAX)
            .await?;
        self.hide_workers_events(task, &mut events, inspector)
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
        inspector: TaskInspector,
    ) -> StoreResult<bool> {
        let has_callbacks = events.iter().any(|event| event.headers.is_some());
        Ok(has_callbacks && self.access.may_see_results(task, inspector).await?)
    }

    /// Delivers an event to the tasks, and returns one result for each task, in any order.
    async fn deliver(
        &self,
        mut tasks: Vec<TaskId>,
        event: &Arc<NewEvent>,
        files: &FilesToHold,
    ) -> Result<Vec<EventDeliveryResult>, Refusal> {
        let mut outcomes = Vec::new();
        for _ in 0..FORWARDS_MAX {
            if tasks.is_empty() {
                break;
            }

            let holders = tasks.iter().map(|task| *task.as_bytes()).collect();
            hold(&self.context, holders, files).await?;

            let events = tasks
                .iter()
                .map(|task| (*task, JobEvent::ExternalEvent(event.clone())))
                .collect();
            let result = Box::pin(self.batches.apply(Batch {
                events,
                ..Batch::default()
            }))
            .await?;

            let replies = std::mem::take(&mut tasks)
                .into_iter()
                .zip(result.event_results);
            for (task, reply) in replies {
                if let Err(refusal) = reply {
                    outcomes.push(Err((task, refusal)));
                }
            }

            for EventDelivery {
                task,
                provider,
                arrival,
                ..
            } in result.deliveries
            {
                let (number, existed) = match arrival {
                    EventArrival::New(number) => (number, false),
                    EventArrival::Repeated(number) => (number, true),
                    EventArrival::ForRetry(retry) => {
                        tasks.push(retry);
                        continue;
                    }
                };

                // Notify the worker even if the event is a duplicate. The node that stored the
                // first copy may have died before it notified the worker.
                if provider != NOBODY {
                    let payload = Json::from_value(&json!({ "task_id": task, "name": event.name }));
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
