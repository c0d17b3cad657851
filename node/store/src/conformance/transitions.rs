//! Helpers that begin, end and reassign a stored task. Each runs one batch, at the time `at(at_ms)`.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::lifecycle::event::{
    JobEvent, ProgressReport, WorkerAction, WorkerIdentity,
};
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};

use super::at;
use crate::Store;

/// Applies one event, and returns the task as the batch has left it.
pub async fn apply_event(
    store: &Store,
    task: TaskId,
    event: JobEvent,
    at_ms: i64,
) -> Result<Task, Refusal> {
    let batch = Arc::new(Batch {
        now: at(at_ms),
        events: vec![(task, event)],
        ..Batch::default()
    });

    let mut result = store.apply_batch(batch).await.unwrap();
    result.event_results.pop().unwrap()?;
    Ok(result.jobs[&task].task().unwrap().clone())
}

/// Lets the task's provider begin it without asking for a claim, as its first chunk does.
pub async fn begin_task(store: &Store, task: TaskId, at_ms: i64) -> Task {
    let provider = WorkerIdentity {
        agent: store.task_without_input(task).await.unwrap().provider,
        socket: None,
    };
    let renewal = WorkerAction::Renew(ProgressReport::default());
    let call = JobEvent::WorkerCall(provider, None, renewal);
    apply_event(store, task, call, at_ms).await.unwrap()
}

/// Ends a task in no agent's name. Appends that are still queued may be shut out.
pub async fn end_task(
    store: &Store,
    task: TaskId,
    outcome: TaskOutcome,
    at_ms: i64,
) -> Result<Task, Refusal> {
    let end = JobEvent::End {
        outcome,
        by: None,
        provider: None,
    };
    apply_event(store, task, end, at_ms).await
}

/// Like [`end_task`], but in the name of the agent `by`.
pub async fn end_task_by(
    store: &Store,
    task: TaskId,
    outcome: TaskOutcome,
    by: AgentId,
    at_ms: i64,
) -> Result<Task, Refusal> {
    let end = JobEvent::End {
        outcome,
        by: Some(by),
        provider: None,
    };
    apply_event(store, task, end, at_ms).await
}

/// Cancels a task, which must be open.
pub async fn cancel_task(store: &Store, task: TaskId, at_ms: i64) -> Task {
    end_task(store, task, TaskOutcome::cancelled(None), at_ms)
        .await
        .unwrap()
}

/// Gives a task to another provider, in the name of its client.
pub async fn reassign_task(
    store: &Store,
    task: &Task,
    provider: AgentId,
    at_ms: i64,
) -> Result<Task, Refusal> {
    let reassign = JobEvent::Reassign {
        provider,
        by: task.client,
        starts_over: false,
        may_run_unclaimed: task.queue.options.policy.may_run_unclaimed,
    };
    apply_event(store, task.id, reassign, at_ms).await
}

/// Returns the refusal of an event that a task with this status does not allow.
pub fn not_active(status: TaskStatus) -> Refusal {
    Refusal::wrong_status(ErrorCode::TaskNotActive, status.as_str())
}
