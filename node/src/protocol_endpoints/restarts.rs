//! Keeps the requests of OpenAI's clients from starting work again that an earlier task has begun.
//!
//! Those clients repeat a request automatically if its connection closes before the response. The
//! task of such a request is therefore *abandoned* for a few seconds before it is cancelled, and a
//! repeat of the request takes it over. A reply that cannot continue its task is rejected.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::TaskId;
use muster_protocol::protocol_endpoints::openai::text_reply::TextReply;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::TaskStatus;
use muster_store::types::{PageRequest, TaskFilter};

use super::client::EndpointClient;

/// Only this many of the caller's newest tasks are searched.
const SEARCHED_TASKS_MAX: usize = 20;
/// OpenAI's clients count their automatic retries in this header.
const RETRY_COUNT_HEADER: &str = "x-stainless-retry-count";
/// The clients wait this long before their first retry, and twice as long before each further one.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const RETRY_DELAY_DOUBLINGS_MAX: u32 = 4;
/// The time that a retry may take to arrive, beyond the client's delay.
const RETRY_ARRIVAL_TIME: Duration = Duration::from_secs(3);

/// A request that its client may repeat automatically.
#[derive(Clone, Copy)]
pub(super) struct RepeatableRequest {
    fingerprint: [u8; 16],
    retry_count: u32,
}

impl RepeatableRequest {
    /// Returns the mark of a task that this try of the request has abandoned. The mark tells whether
    /// the try created the task, or only continued it.
    fn mark(self, has_created_task: bool) -> [u8; 16] {
        let retry_count = self.retry_count.to_be_bytes();
        derive_id(&[
            &self.fingerprint,
            &retry_count,
            &[u8::from(has_created_task)],
        ])
    }

    /// Returns the tries whose tasks may still be waiting for this one, newest first. The previous try
    /// may not have reached the server.
    fn earlier_tries(self) -> impl Iterator<Item = Self> {
        let retry_counts = (0..self.retry_count).rev().take(2);
        retry_counts.map(move |retry_count| Self {
            retry_count,
            ..self
        })
    }

    /// Abandons `task`, and cancels it unless a retry of this request takes it over in time.
    pub(super) async fn abandon(
        self,
        client: Arc<EndpointClient>,
        task: TaskId,
        has_created_task: bool,
    ) -> Result<(), Refusal> {
        let cancellation = &client.app.core.tasks.cancellation;
        let mark = self.mark(has_created_task);
        if cancellation.mark_abandoned(mark, task).await.is_ok() {
            let doublings = self.retry_count.min(RETRY_DELAY_DOUBLINGS_MAX);
            let wait = FIRST_RETRY_DELAY * 2_u32.pow(doublings) + RETRY_ARRIVAL_TIME;
            let closing = &client.app.closing;
            closing.run_until_cancelled(tokio::time::sleep(wait)).await;

            // A node that shuts down cancels no task, but must not leave the mark behind.
            let unclaimed = cancellation.take_abandoned(mark, Some(task)).await?;
            if unclaimed.is_none() || closing.is_cancelled() {
                return Ok(());
            }
        }
        client.cancel(task).await.map(drop)
    }
}

impl EndpointClient {
    /// Returns `None` unless the request comes from a client that retries automatically.
    pub(super) fn repeatable_request(&self, body: &[u8]) -> Option<RepeatableRequest> {
        let retry_count = self.headers.get(RETRY_COUNT_HEADER)?.to_str().ok()?;
        Some(RepeatableRequest {
            fingerprint: derive_id(&[b"abandoned", &self.owner.id(), body]),
            retry_count: retry_count.parse().ok()?,
        })
    }

    /// If the request is a retry, takes over the task that an earlier try has abandoned. Returns that
    /// task if the earlier try created it. A request that continues a task can simply be repeated.
    pub(super) async fn take_over_task(
        &self,
        request: Option<RepeatableRequest>,
    ) -> Result<Option<TaskId>, Refusal> {
        let cancellation = &self.app.core.tasks.cancellation;
        for earlier in request
            .into_iter()
            .flat_map(RepeatableRequest::earlier_tries)
        {
            for has_created_task in [true, false] {
                let mark = earlier.mark(has_created_task);
                if let Some(task) = cancellation.take_abandoned(mark, None).await? {
                    return Ok(has_created_task.then_some(task));
                }
            }
        }
        Ok(None)
    }

    /// Rejects a request that answers the task `id` but cannot continue it, if a new task could
    /// repeat that task's effects. `field` is the request's field that refers to the task.
    pub(super) async fn check_may_restart(
        &self,
        id: TaskId,
        field: &'static str,
    ) -> Result<(), Refusal> {
        if !self.has_work_to_repeat(id).await? {
            return Ok(());
        }

        let message = format!(
            "answers the task {id}, but that task has ended, or the request has changed its model or its \
             earlier messages. A new task could repeat that task's steps. Send the answer with the same \
             model and messages, or leave the answered response out to start again"
        );
        Err(Refusal::field(ErrorCode::InvalidPayload, field, message).with_detail("task_id", &id))
    }

    /// Rejects a message that replies in the chat to the question of a waiting task, if a new task
    /// could repeat that task's effects. Such a message names no task, so it is matched by its text.
    /// The match is only likely, and must never be used to answer or cancel a task.
    pub(super) async fn check_text_reply(
        &self,
        target: &TaskTarget,
        reply: &TextReply,
        field: &'static str,
    ) -> Result<(), Refusal> {
        let filter = TaskFilter {
            client: Some(self.owner.client),
            external_client: self.owner.external_client.clone(),
            status: Some(TaskStatus::Pending),
            ..TaskFilter::default()
        };
        let page = PageRequest {
            limit: SEARCHED_TASKS_MAX,
            after: None,
        };
        let waiting_tasks = self.app.core.tasks.queries.list(filter, page).await?.items;
        let asking_task = waiting_tasks.iter().find(|task| {
            task.has_chat_input()
                && self.requester().is_task_listed(task)
                && task.external_client == self.owner.external_client
                && target.is_target_of(task)
                && reply.is_meant_for(task, self.respondent())
        });

        let Some(id) = asking_task.map(|task| task.id) else {
            return Ok(());
        };
        if !self.has_work_to_repeat(id).await? {
            return Ok(());
        }
        let message = format!(
            "replies to a question of the task {id}, but a message without the question's id is not an answer. \
             A new task could repeat that task's steps. Answer the task with POST /api/v1/tasks/{id}/answers, \
             or cancel it. To answer in the chat, use the Responses endpoint with `previous_response_id`"
        );
        Err(Refusal::field(ErrorCode::InvalidPayload, field, message).with_detail("task_id", &id))
    }

    /// Returns whether a new task that takes the place of this one could repeat its effects. A task
    /// without steps or children, such as a relayed model's, loses nothing when it starts again. The
    /// id comes from the client's history, so the task may not exist.
    async fn has_work_to_repeat(&self, id: TaskId) -> Result<bool, Refusal> {
        let task = match self.get_task(id).await {
            Err(refusal) if refusal.code == ErrorCode::NotFound => return Ok(false),
            task => task?,
        };
        // A client that edits the history of a completed task asks for new work on purpose.
        if task.status == TaskStatus::Completed {
            return Ok(false);
        }

        Ok(self.app.core.tasks.queries.has_steps_or_calls(id).await?)
    }
}
