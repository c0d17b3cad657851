//! Shows a task's steps, their results and its handler's log, each to those who may see it.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::cluster::feature::Feature;
use muster_protocol::step_records::log::LogLine;
use muster_protocol::step_records::record::{RecordPage, StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_protocol::tasks::steps::children::QueuedChildren;
use muster_protocol::tasks::steps::view::{EndedWait, StepDetail, StepView};

use super::access::{Inspector, TaskAccess};
use super::endings::Endings;
use crate::context::Context;
use crate::ports::store::{StepList, StepSelection, StoreResult};

pub struct Steps {
    pub(crate) context: Arc<Context>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) endings: Arc<Endings>,
}

impl Steps {
    /// The steps, and how many the task has in all. An error that the handler has dealt with is as
    /// private as a result.
    pub async fn list(
        &self,
        task: &Task,
        selection: StepSelection,
        inspector: Inspector,
    ) -> StoreResult<(Vec<StepView>, u64)> {
        let StepList { steps, total } = self.context.store.steps(task.id, selection).await?;
        let now = self.context.environment.now();
        let is_private =
            |record: &StepRecord| record.error.is_some() && record.status != StepStatus::Failed;
        let hides = steps.iter().any(|(record, _)| is_private(record))
            && !self.access.may_see_results(task, inspector).await?;
        let view = |(mut record, child): (StepRecord, Option<EndedWait>)| {
            if hides && is_private(&record) {
                record.error = None;
            }

            let waits = task.queue.as_ref().map(|queue| &queue.waits);
            let is_answered = record
                .question
                .as_ref()
                .zip(waits)
                .is_some_and(|(id, waits)| waits.is_answered(id));
            let answer = is_answered.then_some(EndedWait {
                status: TaskStatus::Completed,
                at: Some(task.updated_at),
            });
            StepView::of(record, child.or(answer), task.ended_at, now)
        };
        Ok((steps.into_iter().map(view).collect(), total))
    }

    pub async fn get(
        &self,
        task: &Task,
        number: u32,
        inspector: Inspector,
    ) -> Result<StepDetail, Refusal> {
        let record = self.context.store.step_record(task.id, number).await?;
        let (mut steps, _) = self
            .list(task, StepSelection::From { number, limit: 1 }, inspector)
            .await?;
        let step = steps
            .pop()
            .filter(|_| record.kind != StepKind::Handler)
            .ok_or(ErrorCode::NotFound)?;

        let result_hidden = !self.access.may_see_results(task, inspector).await?;
        let logs = self.log_lines(task.id, Some(record.key), inspector).await?;
        Ok(StepDetail {
            step,
            result: record.result.filter(|_| !result_hidden),
            result_hidden,
            logs,
        })
    }

    /// The lines that the inspector's own workers have written; with a key, only in that step.
    pub async fn log_lines(
        &self,
        task: TaskId,
        key: Option<String>,
        inspector: Inspector,
    ) -> StoreResult<Vec<LogLine>> {
        let mut is_own: HashMap<AgentId, bool> = HashMap::new();
        let mut lines = Vec::new();
        for (agent, line) in self.context.store.log_lines(task, key).await? {
            let may_see = match is_own.get(&agent) {
                Some(known) => *known,
                None => self.access.speaks_for(inspector, agent).await?,
            };
            is_own.insert(agent, may_see);
            lines.extend(may_see.then_some(line));
        }

        Ok(lines)
    }

    /// The children that cannot start, for the task's present worker.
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

    /// A page of whole records, for the task's present worker, and for whoever may replay it.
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

        self.context.upgrades.require(Feature::StepRecords).await?;
        let page = self
            .context
            .store
            .step_records(task.id, from, only_waiting)
            .await?;
        if damage::in_records(&page) {
            return Err(self.endings.end_damaged(task.id).await);
        }
        Ok(page)
    }
}
