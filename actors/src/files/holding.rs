//! Keeps the files that a stored document mentions. The task, schedule or message that contains the
//! document *holds* the files until it is deleted.
//!
//! A hold differs from an attachment (see [`super::attaching`]) in these ways:
//!
//! * It is private. Only the document's recipient gains access, which for a task is its worker. A
//!   seller's step result therefore shows nothing to the buyer.
//! * It never causes an error. If the document's author may not read the file, the reference is
//!   plain text.
//! * It does not stop the file's owner from deleting the file.

use std::sync::Arc;

use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::tasks::record::Task;
use muster_store::types::{FileParty, FileReader, FilesToHold, HolderId, TaskScope};
use muster_store::{StoreResult, if_found};

use crate::context::Context;

/// Files are attached and held before the record that refers to them is stored. If the record has
/// not been stored after this long, the attachment or hold expires.
pub(super) const STORED_WITHIN_MS: i64 = 600_000;

/// Returns the file permissions that `party` has while it works on `task`. The party may read the
/// files of the task's conversation and of the task's children. If `task` is a retry of earlier
/// tasks, the party may also read the files of those tasks.
#[must_use]
pub fn reader_for(party: FileParty, task: &Task) -> FileReader {
    let earlier = task.queue.retry_of.iter().chain(&task.queue.continues);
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

/// Returns the identity whose file permissions a caller has, or `None` for the operator.
#[must_use]
pub fn party_of(principal: &Principal) -> Option<FileParty> {
    match principal.agent {
        Some(agent) => Some(FileParty::Agent(agent)),
        None => principal.user.map(FileParty::User),
    }
}

/// Returns whether the task is open, and this agent works or has worked on it.
pub(super) fn may_write_to(task: &Task, worker: AgentId) -> bool {
    let is_former_worker = task.queue.recent_workers.contains(&worker);
    !task.status.is_final() && (task.provider == worker || is_former_worker)
}

/// Makes each holder hold the files. Call this before the document that mentions them is stored.
pub async fn hold(
    context: &Context,
    holders: Vec<HolderId>,
    files: &FilesToHold,
) -> StoreResult<()> {
    if files.files.is_empty() {
        return Ok(());
    }

    let stored_by = context.environment.now().plus_ms(STORED_WITHIN_MS);
    context
        .store
        .hold_files(holders, files.clone(), stored_by)
        .await
}

/// Makes a task hold the files that its worker has mentioned, for example in a step's result. Does
/// nothing if the worker's write is going to be rejected anyway.
pub async fn hold_for_worker(
    context: &Context,
    worker: AgentId,
    task: TaskId,
    files: MentionedFiles,
) -> StoreResult<()> {
    if files.is_empty() {
        return Ok(());
    }

    let holding = async {
        let task = if_found(context.store.task_without_input(task).await)?;
        let Some(task) = task.filter(|task| may_write_to(task, worker)) else {
            return Ok(());
        };

        let files = FilesToHold {
            files,
            author: Some(reader_for(FileParty::Agent(worker), &task)),
            is_task_input: false,
        };
        hold(context, vec![*task.id.as_bytes()], &files).await
    };

    // Few writes mention files. Box this large future, so that only those allocate memory for it.
    Box::pin(holding).await
}

/// Like [`hold_for_worker`], for a write that was accepted and cannot wait. The task may end before
/// the hold is stored.
pub fn hold_in_background(context: &Arc<Context>, task: &Task, files: MentionedFiles) {
    if files.is_empty() {
        return;
    }

    let files = FilesToHold {
        files,
        author: Some(reader_for(FileParty::Agent(task.provider), task)),
        is_task_input: false,
    };
    let context = context.clone();
    let task = task.id;
    muster_platform::spawn(async move {
        if let Err(error) = hold(&context, vec![*task.as_bytes()], &files).await {
            tracing::warn!(%task, %error, "cannot keep the files that a task's streamed text names");
        }
    });
}
