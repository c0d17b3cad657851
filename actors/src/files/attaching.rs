//! Attaches files to tasks. A task can refer to a file in its input, in its output or in a `file`
//! part of its stream. The file is attached to every task that does so, and is retained as long as
//! the task is.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, FileId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::files::references::{MentionedFiles, files_in};
use muster_protocol::limit;
use muster_store::StoreError;
use muster_store::types::{FileAttachment, FileParty, FileReader};

use super::holding::{STORED_WITHIN_MS, hold_for_worker, may_write_to, reader_for};
use crate::context::Context;

fn unreadable_file_error(file: FileId) -> Refusal {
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
/// The task holds any other files that the document mentions.
///
/// Does nothing if the task has ended, or if the worker has never worked on the task. In both
/// cases, the worker's output will be rejected anyway.
pub async fn attach_output(
    context: &Context,
    worker: AgentId,
    task: TaskId,
    document: &Json,
) -> Result<(), Refusal> {
    let files = files_in(document);
    let other_files = MentionedFiles::in_documents([document]).without(&files);
    hold_for_worker(context, worker, task, other_files).await?;
    if files.is_empty() {
        return Ok(());
    }

    let attaching = async {
        let task = context.store.task_without_input(task).await?;
        if !may_write_to(&task, worker) {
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

/// Fails unless `reader` may read every file that a document refers to.
pub async fn require_readable(
    context: &Context,
    document: &Json,
    reader: &FileReader,
) -> Result<(), Refusal> {
    let files = files_in(document);
    let limit = limit!(context.limits, files_per_task_max);
    if files.len() > limit.value {
        return Err(limit.refusal(ErrorCode::LimitReached));
    }

    for id in files {
        let file = context.store.file(id, Some(reader.clone())).await?;
        file.ok_or_else(|| unreadable_file_error(id))?;
    }
    Ok(())
}
