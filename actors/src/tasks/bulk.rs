//! Retries, cancels or answers many tasks with one request, one page of tasks at a time.

use std::sync::Arc;

use futures_util::StreamExt;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::tasks::bulk::{Action, BulkRefusal, BulkRequest, BulkResult};
use muster_protocol::tasks::outcome::Withdrawal;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::steps::retry::RetryRequest;

use super::access::Requester;
use super::cancellation::Cancellation;
use super::replies::Replies;
use super::retries::Retries;
use crate::context::Context;
use crate::ports::store::{PageRequest, TaskFilter};

const PAGE_TASKS: usize = 100;
const AT_ONCE: usize = 16;

pub struct BulkActions {
    pub(crate) context: Arc<Context>,
    pub(crate) cancellation: Arc<Cancellation>,
    pub(crate) retries: Arc<Retries>,
    pub(crate) replies: Arc<Replies>,
}

impl BulkActions {
    /// Applies the action to one page of matching tasks, and returns the result with the cursor of
    /// the next page. An agent selects the tasks that it submitted, and a user selects the tasks of
    /// the user's agents. A principal that is neither selects from all tasks.
    pub async fn apply(
        &self,
        principal: &Principal,
        request: BulkRequest,
        after: Option<[u8; 16]>,
    ) -> Result<(BulkResult, Option<[u8; 16]>), Refusal> {
        let (action, selection) = request.read(self.context.environment.now())?;
        let is_dry_run = request.dry_run == Some(true);
        let filter = TaskFilter {
            client: principal.agent,
            client_owner: principal.acting_user(),
            status: request.status(),
            external_client: request.external_client,
            selection,
            admits: Some(action.clone()),
            ..TaskFilter::default()
        };

        let page_request = PageRequest {
            limit: if is_dry_run { 1 } else { PAGE_TASKS },
            after,
        };
        let page = self.context.store.tasks(filter, page_request).await?;

        let mut result = BulkResult {
            matching: page.total,
            done: 0,
            refused: Vec::new(),
            cursor: None,
        };

        if is_dry_run {
            return Ok((result, None));
        }

        let mut actions = Vec::new();
        // Start with the oldest task, so that retries are created in the order of the original
        // tasks.
        for task in page.items.into_iter().rev() {
            actions.push(self.act_on(principal, &action, task));
        }

        let outcomes: Vec<_> = futures_util::stream::iter(actions)
            .buffered(AT_ONCE)
            .collect()
            .await;
        for outcome in outcomes {
            match outcome {
                Ok(()) => result.done += 1,
                Err(refusal) => result.refused.push(refusal),
            }
        }

        Ok((result, page.next))
    }

    async fn act_on(
        &self,
        principal: &Principal,
        action: &Action,
        task: Task,
    ) -> Result<(), BulkRefusal> {
        let task_id = task.id;
        let outcome = match action {
            Action::Retry => Box::pin(self.retry_once(task)).await,
            Action::Cancel => {
                match self
                    .cancellation
                    .withdraw_as(principal.agent, task_id, Withdrawal::default())
                    .await
                {
                    // The task has already ended, either by itself or because its parent was
                    // cancelled.
                    Err(refusal) if refusal.code == ErrorCode::TaskNotActive => Ok(()),
                    cancelled => cancelled.map(drop),
                }
            }
            Action::Answer(answer) => {
                let client = Principal {
                    agent: Some(task.client),
                    ..principal.clone()
                };
                match Action::answers(answer, &task) {
                    Ok(answers) => self
                        .replies
                        .answer(Requester::Account(&client), task_id, answers)
                        .await
                        .map(drop),
                    Err(refusal) => Err(refusal),
                }
            }
        };

        outcome.map_err(|refusal| BulkRefusal {
            task_id,
            code: refusal.code.reason(),
            message: refusal.sentence().to_owned(),
        })
    }

    async fn retry_once(&self, task: Task) -> Result<(), Refusal> {
        let client = self.context.store.agent(task.client).await?;
        if !client.status.may_connect() {
            return Err(ErrorCode::AgentUnavailable.into());
        }
        self.retries
            .retry(&client, task, &RetryRequest::default(), None)
            .await
            .map(drop)
    }
}
