//! Finds the earlier task whose work a new request of an OpenAI client starts again. The new task
//! then gets the warning `task_restarted`.
//!
//! Some of these requests name no task, so they are matched by their text. Such a match is only
//! likely, and must never be used to answer or cancel a task.

use muster_actors::ports::store::{PageRequest, TaskFilter};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::request::{TurnInput, TurnRequest};
use muster_protocol::protocol_endpoints::history::ChatMessage;
use muster_protocol::protocol_endpoints::openai::text_reply::TextReply;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::{Task, TaskStatus};

use super::client::EndpointClient;

/// Only this many of the caller's newest tasks are searched.
const SEARCHED_TASKS_MAX: usize = 20;
/// OpenAI's clients count their automatic retries in this header.
const RETRY_COUNT_HEADER: &str = "x-stainless-retry-count";
/// OpenAI's clients wait at most a minute before they retry.
const RETRY_DELAY_MS_MAX: i64 = 70_000;

impl EndpointClient {
    /// Returns whether a new task that takes the place of this one could repeat its effects. A task
    /// without steps or children, such as a relayed model's, loses nothing when it starts again. The
    /// id comes from the client's history, so the task may not exist.
    pub(super) async fn has_work_to_repeat(&self, id: TaskId) -> Result<bool, Refusal> {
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

    /// Returns the waiting task whose question the user has replied to in the chat.
    pub(super) async fn find_asking_task(
        &self,
        target: &TaskTarget,
        reply: &TextReply,
    ) -> Option<TaskId> {
        let waiting = self.newest_tasks(target, TaskStatus::Pending).await;
        let asking = waiting
            .iter()
            .find(|task| reply.is_meant_for(task, self.respondent()));
        asking.map(|task| task.id)
    }

    /// If the request is an automatic retry, returns the task that was cancelled when the earlier
    /// try lost its connection. A task that has no work to repeat does not count.
    pub(super) async fn find_retried_task(
        &self,
        target: &TaskTarget,
        request: &TurnRequest,
    ) -> Result<Option<TaskId>, Refusal> {
        let retry_count = self.headers.get(RETRY_COUNT_HEADER);
        if retry_count.is_none_or(|count| count == "0") {
            return Ok(None);
        }
        let Some(Ok(message)) = request
            .message
            .as_ref()
            .map(|sent| sent.parse::<ChatMessage>())
        else {
            return Ok(None);
        };

        let text = message.text();
        let now = self.app.core.environment.now();
        for task in self.newest_tasks(target, TaskStatus::Cancelled).await {
            let is_recent = task
                .ended_at
                .is_some_and(|at| now.ms_since(at) <= RETRY_DELAY_MS_MAX);
            if is_recent
                && TurnInput::from_task(&task).text == text
                && self.has_work_to_repeat(task.id).await?
            {
                return Ok(Some(task.id));
            }
        }

        Ok(None)
    }

    /// Returns the newest chat tasks that this caller has given to the target, with their inputs.
    /// A failure is only logged, because a search for a warning must not fail the request.
    async fn newest_tasks(&self, target: &TaskTarget, status: TaskStatus) -> Vec<Task> {
        let filter = TaskFilter {
            client: Some(self.owner.client),
            external_client: self.owner.external_client.clone(),
            status: Some(status),
            ..TaskFilter::default()
        };
        let page = PageRequest {
            limit: SEARCHED_TASKS_MAX,
            after: None,
        };

        let mut tasks = match self.app.core.tasks.queries.list(filter, page).await {
            Ok(page) => page.items,
            Err(error) => {
                tracing::warn!(%error, "cannot search for the task that a request restarts");
                return Vec::new();
            }
        };

        tasks.retain(|task| {
            task.has_chat_input()
                && self.requester().is_task_listed(task)
                && task.external_client == self.owner.external_client
                && target.is_target_of(task)
        });
        tasks
    }
}
