//! Attaches files to tasks. A task can refer to a file in its input, in its output or in a `file`
//! part of its stream. The file is attached to every task that does so, and is retained as long as
//! the task is.
//!
//! A *part* is a typed item of a task's output. A task's *provider* is the agent that runs it.
//! `external_client` is the name of the end user on whose behalf a task was submitted.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, FileId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::files::references::files_in;
use muster_protocol::limit;
use muster_protocol::tasks::record::Task;

use crate::context::Context;
use crate::ports::store::StoreError;
use crate::ports::store::files::{FileAttachment, FileParty, FileReader, TaskScope};

/// Files are attached before their task is stored. If the task has not been stored after this long,
/// the attachment expires.
const STORED_WITHIN_MS: i64 = 600_000;

/// Returns the file permissions that `party` has while it works on `task`. The party may read the
/// files of the task's conversation and of the task's children. If `task` is a retry of earlier
/// tasks, the party may also read the files of those tasks.
#[must_use]
pub fn reader_for(party: FileParty, task: &Task) -> FileReader {
    let earlier = task
        .queue
        .iter()
        .flat_map(|record| record.retry_of.iter().chain(&record.continues));
    let tasks = [task.id].into_iter().chain(earlier.copied()).collect();
    let scope = TaskScope {
        tasks,
        conversation: task.conversation_if_turn(),
        external_client: task.external_client.clone(),
    };

    FileReader {
        party,
        task: Some(scope),
    }
}

#[must_use]
pub fn unreadable_file_error(file: FileId) -> Refusal {
    let message = "an attached file does not exist, has expired, or is not readable by the sender. Upload the file again";
    Refusal::with_message(ErrorCode::InvalidPayload, message).with_detail("file_id", &file)
}

/// Attaches files to a task. Fails if `reader` may not read one of the files, or if the task would
/// have too many files.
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
    let attachment = FileAttachment {
        task,
        files,
        task_stored_by: stored_by,
        count_max: limit.value,
    };
    match context.store.attach_files(attachment, reader).await {
        Ok(None) => Ok(()),
        Ok(Some(unreadable_file)) => Err(unreadable_file_error(unreadable_file)),
        Err(StoreError::LimitReached) => Err(limit.refusal(ErrorCode::LimitReached)),
        Err(error) => Err(error.into()),
    }
}

/// Finds the files that a worker's output or `file` part refers to, and attaches them to the task.
/// Does nothing if the task has ended, or if the worker has never worked on the task. In both
/// cases, the worker's output will be rejected anyway.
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
        let is_former_worker = task
            .queue
            .as_ref()
            .is_some_and(|record| record.recent_workers.contains(&worker));
        let is_worker = task.provider == worker || is_former_worker;
        if task.status.is_final() || !is_worker {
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

    // Every chunk write awaits this function, but few chunks refer to files. Box this large future,
    // so that only the writes with files allocate memory for it.
    Box::pin(attaching).await
}
