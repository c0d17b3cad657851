//! Retries, cancels, releases or answers many tasks with one request, one page of tasks at a time.

use std::sync::Arc;

use futures_util::StreamExt;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::tasks::bulk::{
    BulkChange, BulkOperation, BulkRefusal, BulkRequest, BulkResult,
};
use muster_protocol::tasks::finish_requests::CancelRequest;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::steps::retry::RetryRequest;
use muster_store::types::{PageRequest, TaskFilter};

use super::access::{TaskInspector, TaskRequester};
use super::cancellation::TaskCancellation;
use super::replies::TaskReplies;
use super::retries::TaskRetries;
use crate::context::Context;
use crate::queues::Queues;

const TASKS_PER_PAGE: usize = 100;
const CONCURRENT_ACTIONS_MAX: usize = 16;

pub struct BulkActions {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) cancellation: Arc<TaskCancellation>,
    pub(crate) retries: Arc<TaskRetries>,
    pub(crate) replies: Arc<TaskReplies>,
}

impl BulkActions {
    /// Applies the action to one page of matching tasks, and returns the result with the cursor of
    /// the next page. For an agent, only the tasks that it submitted can match. For a user, only
    /// the tasks of the user's agents can match. For the operator, all tasks can match.
    pub async fn apply(
        &self,
        principal: &Principal,
        request: BulkRequest,
        after: Option<[u8; 16]>,
    ) -> Result<(BulkResult, Option<[u8; 16]>), Refusal> {
        let (action, selection) = request.parse(self.context.environment.now())?;
        let is_dry_run = request.dry_run == Some(true);
        let filter = TaskFilter {
            client: principal.agent,
            client_owner: principal.acting_user(),
            status: request.status_filter(),
            external_client: request.external_client,
            selection,
            allows_action: Some(action.clone()),
            ..TaskFilter::default()
        };

        let page_request = PageRequest {
            limit: if is_dry_run { 1 } else { TASKS_PER_PAGE },
            after,
        };
        let page = self.context.store.tasks(filter, page_request).await?;

        let mut result = BulkResult {
            matching: page.total,
            done: 0,
            refused: Vec::new(),
            changes: Vec::new(),
            cursor: None,
        };

        if is_dry_run {
            return Ok((result, None));
        }

        let mut actions = Vec::new();
        // Start with the oldest task, so that retries are created in the order of the original
        // tasks.
        for task in page.items.into_iter().rev() {
            actions.push(self.apply_to_task(principal, &action, task));
        }

        let outcomes: Vec<_> = futures_util::stream::iter(actions)
            .buffered(CONCURRENT_ACTIONS_MAX)
            .collect()
            .await;
        for outcome in outcomes {
            match outcome {
                Ok(change) => result.changes.push(change),
                Err(refusal) => result.refused.push(refusal),
            }
        }

        result.done = result.changes.len();
        Ok((result, page.next))
    }

    async fn apply_to_task(
        &self,
        principal: &Principal,
        action: &BulkOperation,
        task: Task,
    ) -> Result<BulkChange, BulkRefusal> {
        let task_id = task.id;
        let mut change = BulkChange {
            task_id,
            answers: None,
        };
        let outcome = match action {
            BulkOperation::Retry => Box::pin(self.retry_once(task)).await,
            BulkOperation::Cancel => {
                match self
                    .cancellation
                    .cancel_authorized(principal.agent, &task, CancelRequest::default())
                    .await
                {
                    // The task has already ended, either by itself or because its parent was
                    // cancelled.
                    Err(refusal) if refusal.code == ErrorCode::TaskNotActive => Ok(()),
                    cancelled => cancelled.map(drop),
                }
            }
            BulkOperation::Release => {
                let calls = &self.queues.calls;
                calls.apply(task_id, JobEvent::ReleaseHold).await.map(drop)
            }
            BulkOperation::Answer(answer) => {
                let client = Principal {
                    agent: Some(task.client),
                    ..principal.clone()
                };
                match BulkOperation::answer_for_task(answer, &task) {
                    Ok(answers) => {
                        change.answers = Some(answers.clone());
                        self.replies
                            .answer(TaskRequester::Account(&client), task_id, answers)
                            .await
                            .map(drop)
                    }
                    Err(refusal) => Err(refusal),
                }
            }
        };

        outcome.map(|()| change).map_err(|refusal| BulkRefusal {
            task_id,
            code: refusal.code.reason(),
            message: refusal.message_or_default().to_owned(),
        })
    }

    async fn retry_once(&self, task: Task) -> Result<(), Refusal> {
        let client = self.context.store.agent(task.client).await?;
        if !client.status.may_connect() {
            return Err(ErrorCode::AgentUnavailable.into());
        }
        self.retries
            .retry(
                &client,
                TaskInspector::Agent(client.id),
                task,
                &RetryRequest::default(),
                None,
            )
            .await
            .map(drop)
    }
}
