//! Builds the detailed report that the console shows for one task.
//!
//! A *period* is a stretch of the task's history, such as the time in the queue or one attempt. A
//! `user` of `None` stands for the operator, who sees everything.

use muster_protocol::admin::report::{PeriodRow, TaskReport, TriggerRow};
use muster_protocol::admin::stored::{StoredRow, TaskRow};
use muster_protocol::admin::{AgentRef, ListFilter, StoredList};
use muster_protocol::agents::handlers::{ON_DIRECT_FROM_PEERS, ON_VOTE};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::tasks::access::is_workers_event;
use muster_protocol::tasks::lifecycle::periods::{TaskPeriod, periods};
use muster_protocol::tasks::record::{Task, TaskReader};
use muster_store::StoreResult;
use muster_store::types::{PageRequest, StepSelection};

use super::Admin;
use crate::tasks::access::{TaskInspector, TaskRole};

const PERIODS_MAX: usize = 500;
const CHILDREN_MAX: usize = 100;
const STEPS_MAX: usize = 200;

impl Admin {
    /// Builds the report for a task. `roles` are the caller's roles in the task, and determine
    /// which details the report includes.
    pub async fn task_report(
        &self,
        task: &Task,
        user: Option<UserId>,
        roles: &[TaskRole],
    ) -> Result<TaskReport, Refusal> {
        let (mut task_rows, _) = self
            .task_rows(ListFilter {
                text: Some(task.id.to_string()),
                ..ListFilter::all(user)
            })
            .await?;
        task_rows.retain(|row| row.id == task.id);

        let (children, child_count) = self
            .task_rows(ListFilter {
                parent: Some(task.id),
                ..ListFilter::all(user)
            })
            .await?;
        let (priced_children, priced_child_count) = if child_count == 0 {
            (Vec::new(), 0)
        } else {
            self.task_rows(ListFilter {
                parent: Some(task.id),
                only_priced: true,
                ..ListFilter::all(user)
            })
            .await?
        };

        let tasks = &self.core.tasks;
        let inspector = user.map_or(TaskInspector::Operator, TaskInspector::User);
        let mut periods = periods(&tasks.access.timeline_for(task, roles, inspector).await?);
        periods.drain(..periods.len().saturating_sub(PERIODS_MAX));
        let worker_ids = periods
            .iter()
            .filter_map(|period| period.agent_id)
            .collect();
        let names = self.agent_names(worker_ids, user).await?;

        let now = self.core.environment.now();
        let to_period_row = |period: TaskPeriod| {
            let mut worker = period.agent_id.map(AgentRef::from);
            if let Some(worker) = &mut worker {
                self.fill_in_agent(worker, &names);
            }
            let duration_ms = period
                .ended_at
                .unwrap_or(now)
                .ms_since(period.started_at)
                .max(0);

            PeriodRow {
                duration_ms,
                worker,
                title: period.title(),
                explanation: period.explanation(),
                period,
            }
        };

        let output = Box::pin(self.core.conversations.view_of_task(task)).await?;
        let (steps, step_count) = tasks
            .steps
            .list(task, StepSelection::Notable { limit: STEPS_MAX }, inspector)
            .await?;
        let events = Box::pin(tasks.events.previews(task, inspector)).await?;

        let reader = TaskReader::administrator(user);
        let usage = self.core.usage.task_usage(task, reader).await?;
        let mut awaited_events = Vec::from_iter(task.queue.waits.awaited_events.iter().cloned());
        if !tasks.access.may_see_work(task, inspector).await? {
            awaited_events.retain(|name| !is_workers_event(name));
        }

        let view = task.view_for(reader);
        let mut warnings = view.warnings;
        warnings.extend(self.current_warnings(task).await?);
        Ok(TaskReport {
            warnings,
            steps,
            step_count,
            usage,
            logs: tasks.steps.log_lines(task.id, None, inspector).await?,
            failed_step: view.failed_step,
            row: task_rows.pop().ok_or(ErrorCode::NotFound)?,
            schedule: task.schedule().cloned(),
            periods: periods.into_iter().map(to_period_row).collect(),
            children,
            child_count,
            priced_children,
            priced_child_count,
            trigger: self.trigger_row(task, user).await?,
            cleanup_of: task.cleanup().map(|cleanup| cleanup.task_id),
            cleanups: Box::pin(tasks.cleanups.list(task, inspector)).await?,
            waiting_for_cleanup: task.awaited_cleanup().cloned(),
            last_seq: output.as_ref().map_or(0, |output| output.last_seq),
            parts: output.and_then(|output| output.parts),
            questions: view.questions.into_iter().cloned().collect(),
            awaited_events,
            events,
            error_reason: view.error_reason,
        })
    }

    /// Describes the message, vote or offer that started the task. Returns `None` if the task was
    /// not started by any of these.
    async fn trigger_row(
        &self,
        task: &Task,
        user: Option<UserId>,
    ) -> StoreResult<Option<TriggerRow>> {
        let Some(trigger) = task.trigger() else {
            return Ok(None);
        };

        let kind = match trigger.message_id {
            Some(_) => "message",
            None if task.capability == ON_DIRECT_FROM_PEERS => "message",
            None if task.capability == ON_VOTE => "vote",
            None => "offer",
        };
        let mut from = AgentRef::from(trigger.from_agent_id);
        let names = self.agent_names(vec![from.id], user).await?;
        self.fill_in_agent(&mut from, &names);
        Ok(Some(TriggerRow {
            kind,
            from,
            message_id: trigger.message_id,
        }))
    }

    pub(super) async fn task_rows(&self, filter: ListFilter) -> StoreResult<(Vec<TaskRow>, u64)> {
        let page_request = PageRequest {
            limit: CHILDREN_MAX,
            after: None,
        };
        let page = self
            .list_stored(StoredList::Tasks, filter, page_request)
            .await?;

        let rows = page.items.into_iter().filter_map(|row| {
            if let StoredRow::Task(task) = row {
                Some(*task)
            } else {
                None
            }
        });
        Ok((rows.collect(), page.total))
    }
}
