//! Loads what a worker receives with a claim. A worker can also read that without a claim, to check
//! new code against parked tasks.

use std::borrow::Cow;
use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::job::{Assignment, Job};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::progress::Checkpoint;

use super::access::{Inspector, TaskAccess};
use super::endings::Endings;
use super::queries::TaskQueries;
use crate::context::Context;
use crate::ports::store::{Page, PageRequest, StoreResult, if_found};

pub struct Assignments {
    pub(crate) context: Arc<Context>,
    pub(crate) queries: Arc<TaskQueries>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) endings: Arc<Endings>,
}

impl Assignments {
    /// The tasks that an agent may replay, newest first, without their inputs. A page may be short.
    pub async fn parked(&self, agent: &Agent, request: PageRequest) -> StoreResult<Page<Task>> {
        let mut page = self
            .context
            .store
            .parked_tasks(agent.id, agent.owner, request)
            .await?;

        for task in std::mem::take(&mut page.items) {
            if self.access.may_replay(&task, agent.id).await? {
                page.items.push(task);
            }
        }
        Ok(page)
    }

    /// What the task's next claim would bring.
    pub async fn replay(&self, id: TaskId, agent: AgentId) -> Result<Json, Refusal> {
        let task = self.context.store.task(id).await?;
        let store = &self.context.store;
        if !self.access.may_replay(&task, agent).await? {
            return Err(ErrorCode::NotFound.into());
        }

        let task = self
            .with_outcome(self.queries.with_input(&task).await?)
            .await?;
        let record = task.queue.as_ref().ok_or(ErrorCode::NotFound)?;
        let checkpoint = store.worker_checkpoint(id).await?;
        let records = match record.recorded {
            Some(_) => Some(store.step_records(id, 0, false).await?),
            None => None,
        };

        let conversation = match task.turn_of() {
            Some(conversation) => store.conversation(conversation).await?,
            None => None,
        };
        Ok(Json::of(&Assignment {
            task: task.view(),
            attempt: record.attempt + 1,
            lease_expires_at: None,
            last_seq: 0,
            checkpoint: checkpoint.as_ref(),
            records,
            conversation: conversation
                .as_ref()
                .map(|conversation| conversation.name.as_str()),
            check_budget: false,
            has_room: false,
            moved: false,
        }))
    }

    /// A claim as its worker gets it. A large input and the records are loaded only now, so that
    /// they do not wait in memory.
    pub async fn of_claim(&self, job: &Job) -> Result<Json, Refusal> {
        let Some(task) = job.task() else {
            return Ok(Json::null());
        };

        let whole = self.for_worker(task, job.checkpoint.as_ref()).await?;
        let records = match job.record().and_then(|record| record.recorded) {
            Some(_) => Some(Box::pin(self.context.store.step_records(job.id, 0, false)).await?),
            None => None,
        };
        if records.as_ref().is_some_and(damage::in_records) {
            return Err(self.endings.end_damaged(job.id).await);
        }

        Ok(Json::of(&job.assignment().map(|assignment| Assignment {
            task: whole.view(),
            records,
            ..assignment
        })))
    }

    /// The task with its input, unless damage stops it.
    pub(crate) async fn for_worker<'a>(
        &self,
        task: &'a Task,
        checkpoint: Option<&Checkpoint>,
    ) -> Result<Cow<'a, Task>, Refusal> {
        let whole = self.queries.with_input(task).await?;
        if damage::stops(&whole, checkpoint) {
            return Err(self.endings.end_damaged(task.id).await);
        }
        self.with_outcome(whole).await
    }

    /// Gives a cleanup task the output or error of the task that deferred it.
    pub(crate) async fn with_outcome<'a>(
        &self,
        mut task: Cow<'a, Task>,
    ) -> Result<Cow<'a, Task>, Refusal> {
        let Some(ended) = task.cleanup().map(|cleanup| cleanup.task_id) else {
            return Ok(task);
        };

        let document = Box::pin(self.ending_document(ended, &task)).await?;
        if let Some(cleanup) = task
            .to_mut()
            .queue
            .as_mut()
            .and_then(|record| record.cleanup_of.as_mut())
        {
            cleanup.document = document;
        }

        Ok(task)
    }

    async fn ending_document(&self, ended: TaskId, cleanup: &Task) -> StoreResult<Option<Json>> {
        let store = &self.context.store;
        let Some(ended) = if_found(store.task_without_input(ended).await)? else {
            return Ok(None);
        };
        let Some(record) = ended.queue.as_ref().filter(|record| !record.is_erased) else {
            return Ok(None);
        };

        // A deletion cancels a conversation's tasks before it erases them.
        if let Some(conversation) = record.links.conversation
            && store.conversation(conversation).await?.is_none()
        {
            return Ok(None);
        }

        // A worker that has left the task must not learn what another owner's worker has answered.
        let may_see = cleanup.client_owner.is_some() && cleanup.client_owner == ended.client_owner
            || self
                .access
                .may_see_results(&ended, Inspector::Agent(cleanup.client))
                .await?;
        Ok(ended.output.or(ended.error).filter(|_| may_see))
    }
}
