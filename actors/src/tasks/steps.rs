//! Reads a task's steps, their results and the log of the task's handler, and hides the parts that
//! the caller may not see.
//!
//! The caller is called the *inspector*, and can be the operator, a user or an agent.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::step_records::log::LogLine;
use muster_protocol::step_records::record::{RecordPage, StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_protocol::tasks::steps::children::QueuedChildren;
use muster_protocol::tasks::steps::view::{EndedWait, StepDetail, StepView};
use muster_store::StoreResult;
use muster_store::types::{StepList, StepSelection};

use super::access::{TaskAccess, TaskInspector};
use super::completion::TaskCompletion;
use crate::context::Context;

pub struct StepQueries {
    pub(crate) context: Arc<Context>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) completion: Arc<TaskCompletion>,
}

impl StepQueries {
    /// Returns the selected steps, and the task's total number of steps. A buyer sees no steps.
    ///
    /// A step may have an error from which the handler recovered. Such an error is as private as a
    /// step's result, so it is left out unless the caller may see step results.
    pub async fn list(
        &self,
        task: &Task,
        selection: StepSelection,
        inspector: TaskInspector,
    ) -> StoreResult<(Vec<StepView>, u64)> {
        let StepList { steps, total } = self.context.store.steps(task.id, selection).await?;
        if total > 0 && !self.access.may_see_work(task, inspector).await? {
            return Ok((Vec::new(), 0));
        }

        let now = self.context.environment.now();
        let is_private =
            |record: &StepRecord| record.error.is_some() && record.status != StepStatus::Failed;
        let must_hide_errors = steps.iter().any(|(record, _)| is_private(record))
            && !self.access.may_see_results(task, inspector).await?;

        // A step that waits for a child or for an answer is shown as ended once that wait is over,
        // even if the worker has not updated its record yet.
        let view = |(mut record, child): (StepRecord, Option<EndedWait>)| {
            if must_hide_errors && is_private(&record) {
                record.error = None;
            }

            let is_answered = record
                .question
                .as_ref()
                .is_some_and(|id| task.queue.waits.is_answered(id));
            let answer = is_answered.then_some(EndedWait {
                status: TaskStatus::Completed,
                at: Some(task.updated_at),
            });
            StepView::from_record(record, child.or(answer), task.ended_at, now)
        };

        Ok((steps.into_iter().map(view).collect(), total))
    }

    pub async fn get(
        &self,
        task: &Task,
        number: u32,
        inspector: TaskInspector,
    ) -> Result<StepDetail, Refusal> {
        let record = self.context.store.step_record(task.id, number).await?;
        let (mut steps, _) = self
            .list(task, StepSelection::From { number, limit: 1 }, inspector)
            .await?;
        // A `Handler` record describes the handler as a whole, and is not a step.
        if record.kind == StepKind::Handler {
            return Err(ErrorCode::NotFound.into());
        }
        let step = steps.pop().ok_or(ErrorCode::NotFound)?;

        let result_hidden = !self.access.may_see_results(task, inspector).await?;
        let logs = self.log_lines(task.id, Some(record.key), inspector).await?;
        Ok(StepDetail {
            step,
            result: if result_hidden { None } else { record.result },
            result_hidden,
            logs,
        })
    }

    /// Returns the task's log lines that the caller may see. A line is visible to the agent that
    /// wrote it, to that agent's owner and to the operator. If `key` is set, returns only the lines
    /// of that step.
    pub async fn log_lines(
        &self,
        task: TaskId,
        key: Option<String>,
        inspector: TaskInspector,
    ) -> StoreResult<Vec<LogLine>> {
        let mut visibility_by_agent: HashMap<AgentId, bool> = HashMap::new();
        let mut lines = Vec::new();
        for (agent, line) in self.context.store.log_lines(task, key).await? {
            let may_see = match visibility_by_agent.get(&agent) {
                Some(cached) => *cached,
                None => self.access.may_read_log_of(inspector, agent).await?,
            };
            visibility_by_agent.insert(agent, may_see);
            if may_see {
                lines.push(line);
            }
        }

        Ok(lines)
    }

    /// Returns the task's children that cannot start yet. Only the task's current worker may call
    /// this.
    pub async fn queued_children(
        &self,
        task: &Task,
        agent: AgentId,
    ) -> Result<QueuedChildren, Refusal> {
        if agent != task.provider {
            return Err(ErrorCode::Forbidden.into());
        }
        Ok(self.context.store.queued_children(task.id).await?)
    }

    /// Returns a page of complete step records. The caller must be the task's current worker, or be
    /// allowed to replay the task.
    pub async fn records(
        &self,
        task: &Task,
        agent: AgentId,
        from: u32,
        only_waiting: bool,
    ) -> Result<RecordPage, Refusal> {
        if agent != task.provider && !self.access.may_replay(task, agent).await? {
            return Err(ErrorCode::Forbidden.into());
        }

        let page = self
            .context
            .store
            .step_records(task.id, from, only_waiting)
            .await?;
        if damage::are_records_damaged(&page) {
            return Err(self.completion.cancel_corrupt_task(task.id).await);
        }
        Ok(page)
    }
}
