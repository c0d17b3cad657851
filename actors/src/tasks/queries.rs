//! Reads tasks. The caller must check who may see the result.
//!
//! An *inline file* is a file that the client embedded in the input. The server stores it
//! separately, and *restores* it into the input when the task is read.

use std::borrow::Cow;
use std::sync::Arc;

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::step_records::record::StepKind;
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::{Task, TaskStatus, TimelineEntry};
use muster_store::StoreResult;
use muster_store::types::{PageRequest, ResultPage, TaskFilter};

use crate::context::Context;
use crate::files::Files;

pub struct TaskQueries {
    pub(crate) context: Arc<Context>,
    pub(crate) files: Arc<Files>,
}

impl TaskQueries {
    /// Returns the task with its input as the client sent it. If the task was loaded without its
    /// input, this loads the input. It also restores inline files.
    pub async fn with_input<'a>(&self, task: &'a Task) -> Result<Cow<'a, Task>, Refusal> {
        if !task.needs_input_loaded() {
            return Ok(Cow::Borrowed(task));
        }

        let input = if task.input_omitted {
            self.context.store.task(task.id).await?.input
        } else {
            task.input.clone()
        };
        Box::pin(self.files.restore_inline_files(Task {
            input,
            input_omitted: false,
            ..task.clone()
        }))
        .await
        .map(Cow::Owned)
    }

    /// Restores the inline files in a page of tasks. The page is cut short once the restored inputs
    /// reach the size limit.
    pub async fn with_inputs(&self, stored: ResultPage<Task>) -> Result<ResultPage<Task>, Refusal> {
        let mut page = ResultPage {
            items: Vec::new(),
            ..stored
        };
        let mut bytes = 0;
        for mut task in stored.items {
            if bytes >= self.context.limits.task_document_bytes_max {
                page.next = page.items.last().map(|last| *last.id.as_bytes());
                break;
            }
            if task.has_stored_inline_files() {
                task = Box::pin(self.files.restore_inline_files(task)).await?;
                bytes += task.input_bytes();
            }
            page.items.push(task);
        }

        Ok(page)
    }

    pub async fn get(&self, id: TaskId) -> StoreResult<Task> {
        self.context.store.task(id).await
    }

    /// Loads a task without its input, which is cheaper. Use this if the task will not be sent to
    /// anyone.
    pub async fn get_without_input(&self, id: TaskId) -> StoreResult<Task> {
        self.context.store.task_without_input(id).await
    }

    /// Returns whether the task has recorded a step or a call. Its waits do not count.
    pub async fn has_steps_or_calls(&self, id: TaskId) -> StoreResult<bool> {
        let records = self.context.store.step_outlines(id).await?;
        Ok(records
            .iter()
            .any(|record| matches!(record.kind, StepKind::Step | StepKind::Call)))
    }

    /// Returns the id of the newest retry of a failed or cancelled task, if it has one.
    pub async fn latest_retry(&self, task: &Task) -> StoreResult<Option<TaskId>> {
        if !matches!(task.status, TaskStatus::Failed | TaskStatus::Cancelled) {
            return Ok(None);
        }
        self.context.store.current_retry(task.id).await
    }

    pub async fn list(
        &self,
        filter: TaskFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Task>> {
        self.context.store.tasks(filter, page).await
    }

    pub async fn checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>> {
        self.context.store.checkpoint(task).await
    }

    /// Returns a task's newest checkpoint, even if only the task's workers may see it.
    pub async fn worker_checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>> {
        self.context.store.worker_checkpoint(task).await
    }

    pub async fn timeline(&self, id: TaskId) -> StoreResult<Vec<TimelineEntry>> {
        self.context.store.timeline(id).await
    }

    pub async fn dead_letters(
        &self,
        owner: CredentialOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Task>> {
        self.context.store.dead_letters(owner, page).await
    }
}
