//! Prepares a new task to continue an ended one. Retries and the children of retries both use this.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::conversations::steering::is_steering;
use muster_protocol::tasks::cleanups::check_none_submitted;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::terms::QueueRecord;
use muster_protocol::tasks::steps::retry::RetryRequest;

use super::files::TaskFiles;
use super::notes::Notes;
use crate::context::Context;
use crate::ports::store::StoreError;
use crate::queues::Submission;

pub struct Continuation {
    pub(crate) context: Arc<Context>,
    pub(crate) task_files: Arc<TaskFiles>,
    pub(crate) notes: Arc<Notes>,
}

impl Continuation {
    /// Lets a new task continue from the records of an ended one. Also returns about how many bytes
    /// it copies.
    pub(crate) async fn prepare(
        &self,
        mut task: Task,
        old: &Task,
        request: &RetryRequest,
    ) -> Result<(Submission, usize), Refusal> {
        if request.from.is_none() && old.has_cleanups() {
            check_none_submitted(&self.context.store.cleanups(old.id).await?)?;
        }
        let records = self.context.store.step_outlines(old.id).await?;
        let inheritance = request.plan(old.id, old.status, &records)?;
        if let Some(record) = &mut task.queue {
            record.continue_from(old, inheritance.is_some(), request.from.is_some());
        }
        if request.from.is_none() {
            task.deduct_charges_of(old);
        }
        Box::pin(self.check_nothing_is_forgotten(&task, old)).await?;
        if inheritance.is_some() {
            Box::pin(self.task_files.inherit_files(&task, old)).await?;
        }
        let bytes = if inheritance.is_some() {
            self.context.store.step_bytes(old.id).await?
        } else {
            0
        };

        let notes = if task.turn_of().is_some() {
            self.notes.steering(old.id).await?
        } else {
            Vec::new()
        };
        let steering = notes.iter().map(|note| note.id).collect();
        Ok((
            Submission {
                task: Arc::new(task),
                inheritance: inheritance.map(Arc::new),
                steering,
            },
            bytes,
        ))
    }

    /// A long chain of retries forgets its oldest task. That must neither repeat the task's
    /// children nor lose its messages.
    async fn check_nothing_is_forgotten(&self, retry: &Task, old: &Task) -> Result<(), Refusal> {
        const MAX: usize = QueueRecord::PREDECESSORS_MAX;

        let Some(oldest) = old.earlier_tasks().nth(MAX - 1) else {
            return Ok(());
        };
        let oldest = match self.context.store.task_without_input(oldest).await {
            Err(StoreError::NotFound) => return Ok(()),
            found => found?,
        };
        let is_continued = retry.predecessors().count() == MAX && old.predecessors().count() == MAX;
        let advice = if self
            .notes
            .list(oldest.id)
            .await?
            .iter()
            .any(|note| is_steering(old, note))
        {
            "submit it again with its steering messages"
        } else if is_continued && oldest.queue.is_some_and(|record| record.links.has_children) {
            "to retry it again, pass `from: 0`. All of its steps and children will then run \
             again"
        } else {
            return Ok(());
        };
        Err(Refusal::saying(
            ErrorCode::LimitReached,
            format!("the task has been retried {MAX} times; {advice}"),
        ))
    }
}
