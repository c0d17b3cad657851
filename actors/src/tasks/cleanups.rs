//! Registers and withdraws cleanups. A running task can register a cleanup, which is a separate
//! task that starts after the running task has ended. The transaction that ends a task also submits
//! its cleanups. An *undo* is a cleanup that reverses one step. This module also takes the workers'
//! reports on whether their steps have stopped, for which cleanups wait.

use std::sync::Arc;

use muster_protocol::admin::report::CleanupRow;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::tasks::access::may_see_cleanup;
use muster_protocol::tasks::cleanups::stopping::{LateResult, StoppedRequest, StoppingAttempt};
use muster_protocol::tasks::cleanups::undos::UndoRequest;
use muster_protocol::tasks::cleanups::{
    CleanupChange, CleanupId, DeferRequest, WithdrawCleanupRequest,
};
use muster_protocol::tasks::lifecycle::event::{
    JobEvent, ProgressReport, WaitRequest, WorkerAction, WorkerIdentity,
};
use muster_protocol::tasks::record::Task;
use muster_store::StoreResult;
use muster_store::types::FileParty;

use super::access::{TaskAccess, TaskInspector};
use crate::context::Context;
use crate::files::attaching::require_readable;
use crate::files::holding::{hold_for_worker, reader_for};
use crate::queues::Queues;

pub struct TaskCleanups {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) access: Arc<TaskAccess>,
}

impl TaskCleanups {
    /// Registers a cleanup for a task that the worker is running.
    pub async fn defer(
        &self,
        worker: &Agent,
        task: TaskId,
        request: DeferRequest,
    ) -> Result<CleanupId, Refusal> {
        let task = self
            .access
            .load_claimed_task(worker, task, "task_id")
            .await?;
        let attempt = request.attempt;
        let cleanup = request.validate(worker, &task, &self.context.limits)?;

        let reader = reader_for(FileParty::Agent(worker.id), &task);
        require_readable(&self.context, &cleanup.input, &reader).await?;
        let files = MentionedFiles::in_documents([&cleanup.input]);
        hold_for_worker(&self.context, worker.id, task.id, files).await?;

        let id = cleanup.id;
        self.apply(worker, &task, attempt, CleanupChange::Defer(cleanup))
            .await
            .map(|()| id)
    }

    /// Registers the undo of a step that the worker is about to run.
    pub async fn register_undo(
        &self,
        worker: &Agent,
        task: TaskId,
        request: UndoRequest,
    ) -> Result<CleanupId, Refusal> {
        let task = self
            .access
            .load_claimed_task(worker, task, "task_id")
            .await?;

        let store = &self.context.store;
        let stored_step = store.step_with_key(task.id, request.step.clone()).await?;
        let attempt = request.attempt;
        let undo = request.validate(worker, &task, stored_step, &self.context.limits)?;
        let id = undo.id;
        self.apply(worker, &task, attempt, CleanupChange::Defer(undo))
            .await
            .map(|()| id)
    }

    /// Records that one of the worker's attempts has left a step running.
    pub async fn report_stopping(
        &self,
        worker: &Agent,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Result<(), Refusal> {
        let store = &self.context.store;
        let task = store.task_without_input(task).await?;
        let attempt = StoppingAttempt::reported_by(worker.id, &task, attempt)?;
        let now = self.context.environment.now();
        Ok(store.mark_stopping(attempt, now).await?)
    }

    /// Records that no step of one of the worker's attempts is running any more.
    pub async fn report_stopped(
        &self,
        worker: &Agent,
        task: TaskId,
        request: StoppedRequest,
    ) -> Result<(), Refusal> {
        let store = &self.context.store;
        let task = store.task_without_input(task).await?;
        let attempt = StoppingAttempt::reported_by(worker.id, &task, request.attempt)?;
        let interrupted_at = request.interrupted.then(|| self.context.environment.now());
        let results = request.into_results(&task, &self.context.limits)?;

        let bytes = results.iter().map(LateResult::bytes).sum();
        store.mark_stopped(attempt, results, interrupted_at).await?;
        self.context.quotas.add(task.client_owner, bytes);
        Ok(())
    }

    /// Withdraws a cleanup of a task that the worker is running. This also works if an earlier
    /// worker of the same owner registered the cleanup.
    pub async fn withdraw(
        &self,
        worker: &Agent,
        task: TaskId,
        request: WithdrawCleanupRequest,
    ) -> Result<(), Refusal> {
        let task = self
            .access
            .load_claimed_task(worker, task, "task_id")
            .await?;
        self.apply(worker, &task, request.attempt, request.validate(worker)?)
            .await
    }

    /// Lists those of the task's cleanups that the caller may see, oldest first.
    pub async fn list(
        &self,
        task: &Task,
        inspector: TaskInspector,
    ) -> StoreResult<Vec<CleanupRow>> {
        if !task.has_cleanups() {
            return Ok(Vec::new());
        }

        let reader = self.access.reader_for(inspector).await?;
        let sees_work = self.access.may_see_work(task, inspector).await?;
        let mut rows = Vec::new();
        for cleanup in self.context.store.cleanups(task.id).await? {
            if may_see_cleanup(reader, &cleanup, sees_work) {
                rows.push(CleanupRow {
                    task_status: cleanup.task_status(),
                    cleanup: cleanup.view,
                });
            }
        }
        Ok(rows)
    }

    /// Stores a change to the task's cleanups. The change must take effect only if the worker still
    /// holds the task. It is therefore sent as part of a *renewal*, the action with which a worker
    /// extends its claim on a task.
    ///
    /// The limits on cleanups are checked before the transaction. Concurrent requests can therefore
    /// exceed the limits, by one cleanup each.
    async fn apply(
        &self,
        worker: &Agent,
        task: &Task,
        attempt: Option<u32>,
        change: CleanupChange,
    ) -> Result<(), Refusal> {
        let totals = self
            .context
            .store
            .cleanup_totals(task.id, change.id(), change.counted_in())
            .await?;
        change.check(totals)?;

        let bytes = change.bytes();
        // Despite its name, this `WaitRequest` does not make the task wait. It only carries the
        // change along with the renewal.
        let wait = Box::new(WaitRequest {
            cleanup: Some(Arc::new(change)),
            ..WaitRequest::new(WorkerAction::Renew(ProgressReport::default()))
        });
        let event = JobEvent::WorkerCall(
            WorkerIdentity {
                agent: worker.id,
                socket: None,
            },
            attempt,
            WorkerAction::Wait(wait),
        );
        self.queues.calls.apply(task.id, event).await?;
        self.context.quotas.add(task.client_owner, bytes);
        Ok(())
    }
}
