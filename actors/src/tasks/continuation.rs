//! Prepares a new task to continue an ended one. Retries and the children of retries both use this.

use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::terms::{QueueRecord, Recorded};
use muster_protocol::tasks::steps::retry::RetryRequest;

use super::files::TaskFiles;
use crate::context::Context;
use crate::queues::Submission;

/// So many retries in a row find a child that none of them has recorded.
const CONTINUED_MAX: usize = 16;

pub struct Continuation {
    pub(crate) context: Arc<Context>,
    pub(crate) task_files: Arc<TaskFiles>,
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
            record.retry_of = Some(old.id);
            let version = old.queue.as_deref().and_then(QueueRecord::version);
            record.recorded = inheritance.as_ref().map(|_| Recorded { version });
            let earlier = old.queue.iter().flat_map(|record| record.continues.iter().copied());
            let continued = [old.id].into_iter().chain(earlier).take(CONTINUED_MAX);
            record.continues = continued.filter(|_| request.from.is_none()).collect();
        }
        let bytes = if inheritance.is_some() { self.context.store.step_bytes(old.id).await? } else { 0 };
        Ok((Submission { task: Arc::new(task), inheritance: inheritance.map(Arc::new) }, bytes))
    }
}
