//! Does one action to a page of tasks.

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
    /// Acts on the tasks whose client is the principal's agent, or else its user's; with neither,
    /// on everybody's. Also returns where the next page begins.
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

        let page = self
            .context
            .store
            .tasks(
                filter,
                PageRequest {
                    limit: if is_dry_run { 1 } else { PAGE_TASKS },
                    after,
                },
            )
            .await?;

        let mut result = BulkResult {
            matching: page.total,
            done: 0,
            refused: Vec::new(),
            cursor: None,
        };

        if is_dry_run {
            return Ok((result, None));
        }

        let mut acts = Vec::new();
        // Oldest first, so that retries keep the order of their tasks.
        for task in page.items.into_iter().rev() {
            acts.push(self.act_on(principal, &action, task));
        }

        for outcome in futures_util::stream::iter(acts)
            .buffered(AT_ONCE)
            .collect::<Vec<_>>()
            .await
        {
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
                    // It has ended with its parent, or by itself.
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
