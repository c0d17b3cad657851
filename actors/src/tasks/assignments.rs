//! Loads a task's *assignment*, which is the data that a worker needs to run the task, such as the
//! input and the step records. A worker receives the assignment when it claims the task.
//!
//! A worker can read a parked task's assignment without claiming the task, in order to test new
//! code against it. Such a test is called a *replay*.

use std::borrow::Cow;
use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::job::{Assignment, Job};
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::{Task, TaskReader};
use muster_store::types::{PageRequest, ResultPage};
use muster_store::{StoreResult, if_found};

use super::access::{TaskAccess, TaskInspector};
use super::completion::TaskCompletion;
use super::queries::TaskQueries;
use crate::context::Context;

pub struct Assignments {
    pub(crate) context: Arc<Context>,
    pub(crate) queries: Arc<TaskQueries>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) completion: Arc<TaskCompletion>,
}

impl Assignments {
    /// Lists the parked tasks that an agent may replay, newest first and without their inputs.
    /// Tasks are filtered after the query, so a page can be shorter than its limit.
    pub async fn list_parked_tasks(
        &self,
        agent: &Agent,
        request: PageRequest,
    ) -> StoreResult<ResultPage<Task>> {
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

    /// Returns the assignment that a worker would receive if it claimed the task now.
    pub async fn assignment_for_replay(&self, id: TaskId, agent: AgentId) -> Result<Json, Refusal> {
        let task = self.context.store.task(id).await?;
        let store = &self.context.store;
        if !self.access.may_replay(&task, agent).await? {
            return Err(ErrorCode::NotFound.into());
        }

        let task = self
            .add_outcome_for_cleanup(self.queries.with_input(&task).await?)
            .await?;
        let record = &task.queue;
        let checkpoint = store.worker_checkpoint(id).await?;
        // `replay` is set if the task has step records. Load the first page of them, starting at
        // record 0.
        let records = match record.replay {
            Some(_) => Some(store.step_records(id, 0, false).await?),
            None => None,
        };

        let conversation = match task.conversation_if_turn() {
            Some(conversation) => store.conversation(conversation).await?,
            None => None,
        };
        Ok(Json::from_value(&Assignment {
            key_seed: task.key_seed(),
            is_kept: false,
            task: task.worker_view(),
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
            has_untrusted_user: record.has_untrusted_user,
        }))
    }

    /// Builds the assignment that a worker receives for its claim. A large input and the step
    /// records are loaded only now, so that they use no memory while the claim waits for delivery.
    pub async fn assignment_for_claim(&self, job: &Job) -> Result<Json, Refusal> {
        self.encode_assignment(job, |assignment| Json::from_value(&assignment))
            .await
    }

    /// Like [`Self::assignment_for_claim`], in the form that `encode` chooses.
    pub(crate) async fn encode_assignment(
        &self,
        job: &Job,
        encode: impl FnOnce(Assignment<'_>) -> Json,
    ) -> Result<Json, Refusal> {
        let Some((task, assignment)) = job.task().zip(job.assignment()) else {
            return Ok(Json::null());
        };

        let task_with_input = self.load_for_worker(task, job.checkpoint.as_ref()).await?;
        let records = match job.record().and_then(|record| record.replay) {
            Some(_) => Some(Box::pin(self.context.store.step_records(job.id, 0, false)).await?),
            None => None,
        };
        if records.as_ref().is_some_and(damage::are_records_damaged) {
            return Err(self.completion.cancel_corrupt_task(job.id).await);
        }

        Ok(encode(Assignment {
            task: task_with_input.worker_view(),
            records,
            ..assignment
        }))
    }

    /// Returns the task with its input. If the stored data is too corrupt for the task to run, this
    /// ends the task and returns an error.
    pub(crate) async fn load_for_worker<'a>(
        &self,
        task: &'a Task,
        checkpoint: Option<&Checkpoint>,
    ) -> Result<Cow<'a, Task>, Refusal> {
        let task_with_input = self.queries.with_input(task).await?;
        if damage::must_end_task(&task_with_input, checkpoint) {
            return Err(self.completion.cancel_corrupt_task(task.id).await);
        }
        self.add_outcome_for_cleanup(task_with_input).await
    }

    /// A *cleanup* is a task that starts after another task has ended. That other task, called the
    /// original, registered the cleanup. If `task` is a cleanup, this adds the original's output or
    /// error to it. If `task` is the undo of a step, this also adds that step's result.
    async fn add_outcome_for_cleanup<'a>(
        &self,
        mut task: Cow<'a, Task>,
    ) -> Result<Cow<'a, Task>, Refusal> {
        let Some(cleanup) = task.cleanup() else {
            return Ok(task);
        };
        let undone_step = cleanup.undoes.as_ref();
        let undone_step = undone_step.map(|step| step.record_location(cleanup.task_id));
        let Some(original) = Box::pin(self.load_original(cleanup.task_id, &task)).await? else {
            return Ok(task);
        };

        let step_record = match undone_step {
            Some((task, number)) => if_found(self.context.store.step_record(task, number).await)?,
            None => None,
        };
        let reader = TaskReader::Account(task.client_viewer());
        let error = original.error_for(reader).cloned();
        if let Some(cleanup) = &mut task.to_mut().queue.cleanup_of {
            cleanup.document = original.output.or(error);
            if let Some((step, record)) = cleanup.undoes.as_mut().zip(step_record) {
                step.load_result(record);
            }
        }

        Ok(task)
    }

    /// Loads the task that registered a cleanup, if the cleanup may see that task's results. The
    /// task is boxed to keep the callers' futures small.
    async fn load_original(
        &self,
        original_task_id: TaskId,
        cleanup: &Task,
    ) -> StoreResult<Option<Box<Task>>> {
        let store = &self.context.store;
        let Some(original) = if_found(store.task_without_input(original_task_id).await)? else {
            return Ok(None);
        };
        if original.queue.is_erased {
            return Ok(None);
        }

        // Withhold the result if the original task's conversation was deleted. It is not enough to
        // check whether the task is marked as erased. Deleting a conversation cancels its tasks
        // before it erases them, and the cancellation can start a cleanup in between.
        if let Some(conversation) = original.queue.links.conversation
            && store.conversation(conversation).await?.is_none()
        {
            return Ok(None);
        }

        // The cleanup belongs to the worker that registered it. The original task may later have
        // moved to a worker with a different owner. In that case, the cleanup must not see the
        // task's result.
        let has_same_owner =
            cleanup.client_owner.is_some() && cleanup.client_owner == original.client_owner;
        let may_see = has_same_owner
            || self
                .access
                .may_see_results(&original, TaskInspector::Agent(cleanup.client))
                .await?;
        Ok(may_see.then(|| Box::new(original)))
    }
}
