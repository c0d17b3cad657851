//! Prepares a new task to continue an ended one. Retries and the children of retries both use this.

use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::tasks::record::Task;

use muster_protocol::tasks::steps::retry::RetryRequest;

use super::files::TaskFiles;
use super::notes::Notes;
use crate::context::Context;
use crate::queues::Submission;

pub struct Continuation {
    pub(crate) context: Arc<Context>,
    pub(crate) task_files: Arc<TaskFiles>,
    pub(crate) notes: Arc<Notes>,
}

impl Continuation {
    /// Lets a new task continue from the records of an ended one. Also returns about how many bytes it copies.
    pub(crate) async fn prepare(
        &self,
        mut task: Task,
        old: &Task,
        request: &RetryRequest,
    ) -> Result<(Submission, usize), Refusal> {
        let records = self.context.store.step_outlines(old.id).await?;
        let inheritance = request.plan(old.id, old.status, &records)?;
        if inheritance.is_some() {
            Box::pin(self.task_files.inherit_files(&task, old)).await?;
        }
        if let Some(record) = &mut task.queue {
            record.continue_from(old, inheritance.is_some(), request.from.is_some());
        }
        let bytes = if inheritance.is_some() { self.context.store.step_bytes(old.id).await? } else { 0 };

        let notes = if task.turn_of().is_some() { self.notes.steering(old.id).await? } else { Vec::new() };
        let steering = notes.iter().map(|note| note.id).collect();
        Ok((Submission { task: Arc::new(task), inheritance: inheritance.map(Arc::new), steering }, bytes))
    }
}
