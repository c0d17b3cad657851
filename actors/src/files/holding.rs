//! Lets a task hold the files that its input, its `file` parts and its output refer to.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, FileId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::files::references::files_in;
use muster_protocol::limit;
use muster_protocol::tasks::record::Task;

use crate::context::Context;
use crate::ports::store::StoreError;
use crate::ports::store::files::{Attachment, FileParty, FileReader, TaskScope};

/// A new task is stored within this time after its files were attached, or not at all.
const STORED_WITHIN_MS: i64 = 600_000;

/// A party who works on a task, and so reads its history, its children and the steps of the tasks
/// that it retries.
#[must_use]
pub fn reader_for(party: FileParty, task: &Task) -> FileReader {
    let earlier = task
        .queue
        .iter()
        .flat_map(|record| record.retry_of.iter().chain(&record.continues));
    let tasks = [task.id].into_iter().chain(earlier.copied()).collect();
    let scope = TaskScope {
        tasks,
        conversation: task.turn_of(),
        external_client: task.external_client.clone(),
    };

    FileReader {
        party,
        task: Some(scope),
    }
}

#[must_use]
pub fn unreadable(file: FileId) -> Refusal {
    let message = "an attached file does not exist, has expired, or is not readable by the sender. Upload the file again";
    Refusal::saying(ErrorCode::InvalidPayload, message).with("file_id", &file)
}

pub async fn attach(
    context: &Context,
    task: TaskId,
    files: Vec<FileId>,
    reader: FileReader,
) -> Result<(), Refusal> {
    let limit = limit!(context.limits, files_per_task_max);
    if files.len() > limit.value {
        return Err(limit.refusal(ErrorCode::LimitReached));
    }

    let stored_by = context.environment.now().plus_ms(STORED_WITHIN_MS);
    match context
        .store
        .attach_files(
            Attachment {
                task,
                files,
                stored_by,
                count_max: limit.value,
            },
            reader,
        )
        .await
    {
        Err(StoreError::LimitReached) => Err(limit.refusal(ErrorCode::LimitReached)),
        refused => refused?.map(unreadable).map_or(Ok(()), Err),
    }
}

/// For a `file` part or an output. Does nothing unless the agent has the task, since the write is
/// then refused.
pub async fn attach_output(
    context: &Context,
    worker: AgentId,
    task: TaskId,
    document: &Json,
) -> Result<(), Refusal> {
    let files = files_in(document);
    if files.is_empty() {
        return Ok(());
    }

    let attaching = async {
        let task = context.store.task_without_input(task).await?;
        let has_had_it = task
            .queue
            .as_ref()
            .is_some_and(|record| record.workers.contains(&worker));
        if task.status.is_final() || task.provider != worker && !has_had_it {
            return Ok(());
        }

        attach(
            context,
            task.id,
            files,
            reader_for(FileParty::Agent(worker), &task),
        )
        .await
    };

    // Boxed, since few documents have files and each chunk's future would grow.
    Box::pin(attaching).await
}
