//! Reads tasks. The caller decides who may see the result.

use std::borrow::Cow;
use std::sync::Arc;

use muster_protocol::agents::account::Owner;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::{Task, TimelineEntry};

use crate::context::Context;
use crate::files::Files;
use crate::ports::store::{Page, PageRequest, StoreResult, TaskFilter};

pub struct TaskQueries {
    pub(crate) context: Arc<Context>,
    pub(crate) files: Arc<Files>,
}

impl TaskQueries {
    /// The task with its input as that was sent.
    pub async fn with_input<'a>(&self, task: &'a Task) -> Result<Cow<'a, Task>, Refusal> {
        if !task.lacks_input() {
            return Ok(Cow::Borrowed(task));
        }

        let input = if task.input_omitted {
            self.context.store.task(task.id).await?.input
        } else {
            task.input.clone()
        };
        Box::pin(self.files.inline_task(Task {
            input,
            input_omitted: false,
            ..task.clone()
        }))
        .await
        .map(Cow::Owned)
    }

    /// A page of tasks with their inputs as those were sent. It ends early once their files have
    /// filled it.
    pub async fn with_inputs(&self, stored: Page<Task>) -> Result<Page<Task>, Refusal> {
        let mut page = Page {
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
                task = Box::pin(self.files.inline_task(task)).await?;
                bytes += task.input_bytes();
            }
            page.items.push(task);
        }

        Ok(page)
    }

    pub async fn get(&self, id: TaskId) -> StoreResult<Task> {
        self.context.store.task(id).await
    }

    /// For a caller that sends the task to nobody.
    pub async fn get_without_input(&self, id: TaskId) -> StoreResult<Task> {
        self.context.store.task_without_input(id).await
    }

    pub async fn list(&self, filter: TaskFilter, page: PageRequest) -> StoreResult<Page<Task>> {
        self.context.store.tasks(filter, page).await
    }

    pub async fn checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>> {
        self.context.store.checkpoint(task).await
    }

    /// A task's newest checkpoint, even if only its workers may see it.
    pub async fn worker_checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>> {
        self.context.store.worker_checkpoint(task).await
    }

    pub async fn timeline(&self, id: TaskId) -> StoreResult<Vec<TimelineEntry>> {
        self.context.store.timeline(id).await
    }

    pub async fn dead_letters(&self, of: Owner, page: PageRequest) -> StoreResult<Page<Task>> {
        self.context.store.dead_letters(of, page).await
    }
}
