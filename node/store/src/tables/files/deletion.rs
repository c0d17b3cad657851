//! Finds the files that are no longer needed, and deletes their rows.
//!
//! A file is needed while it is attached to a task or held (see [`super::holds`]), or until the time
//! `kept_until`. The next check of the file is scheduled for `due_at`, and from then on the file is
//! called *due*. A file that is not needed gets the state `discarded`, and is then deleted in small
//! steps.

use std::collections::HashMap;

use muster_protocol::base::ids::{AgentId, FileId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::file::StoredFile;

use super::holds::CLASS_OWNER_OWNS_FILE;
use super::{COLUMNS, read_file};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::{DUE_IMMEDIATELY, FileSelection, HolderId};

/// The number of content pieces per file that one transaction deletes. It is small, because SQLite
/// overwrites deleted data.
const PIECES_MAX: usize = 4;

/// A failed deletion is retried after this delay.
const RETRY_DELAY_MS: i64 = 60_000;

/// An SQL condition on a row of `task_files`, which is true if the row's task exists. The task can
/// be missing, because a file is attached before its task is stored, and storing the task can fail.
const TASK_EXISTS: &str = "EXISTS (SELECT 1 FROM tasks t WHERE t.id = task_files.task)";

/// An SQL condition on a row of `file_holds`, which is true if the row's holder is a task, a schedule
/// or a message that exists at the time `?2`.
const HOLDER_EXISTS: &str = "(EXISTS (SELECT 1 FROM tasks t WHERE t.id = file_holds.holder)
    OR EXISTS (SELECT 1 FROM schedules s WHERE s.id = file_holds.holder)
    OR EXISTS (SELECT 1 FROM messages m WHERE m.id = file_holds.holder AND m.expires_at > ?2))";

/// A held file is checked this often, because not every holder releases its files when it goes. For
/// example, a message just expires.
const HOLD_CHECK_INTERVAL_MS: i64 = 24 * 3_600_000;

/// Releases the files that these tasks or schedules have attached or hold, and schedules an
/// immediate check of whether each file is still needed. Call this before erasing their content.
pub async fn release(sql: &Sql<'_>, holders: Vec<HolderId>) -> Result<(), SqlFailure> {
    let holders = [Value::Ids(holders)];
    let lock_files =
        "SELECT id FROM files WHERE id = ANY(ARRAY(SELECT file FROM task_files WHERE task = ANY(?1)
        UNION ALL SELECT file FROM file_holds WHERE holder = ANY(?1))) ORDER BY id FOR UPDATE";
    let files: Vec<FileId> = sql.many(lock_files, &holders, |row| row.take()).await?;
    if files.is_empty() {
        return Ok(());
    }

    // Set `due_at` to the present, so that the cleanup job checks right away whether each file is
    // still needed. Normally, also reset `kept_until`, which lets the job delete the file at once.
    // The exception is a file with `is_attached` unset. Someone has just uploaded that file again
    // for another task, so it must be kept.
    let mark_due = "UPDATE files SET due_at = ?2, kept_until = CASE WHEN is_attached THEN 0 ELSE kept_until END WHERE id = ANY(?1)";
    sql.execute(mark_due, &[Value::ids(files), DUE_IMMEDIATELY.into()])
        .await?;
    sql.defer("DELETE FROM file_holds WHERE holder = ANY(?1)", &holders)
        .await?;
    sql.execute("DELETE FROM task_files WHERE task = ANY(?1)", &holders)
        .await
        .map(drop)
}

/// Calls [`release`] for tasks.
pub async fn detach_from_tasks(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    release(sql, tasks.iter().map(|task| *task.as_bytes()).collect()).await
}

async fn is_attached_to_task(sql: &Sql<'_>, id: FileId) -> Result<bool, SqlFailure> {
    sql.exists(
        &format!("SELECT 1 FROM task_files WHERE file = ?1 AND {TASK_EXISTS} LIMIT 1"),
        &values![id],
    )
    .await
}

/// Marks the selected files for deletion, and returns how many were marked.
pub async fn discard(sql: &Sql<'_>, selection: &FileSelection) -> Result<usize, SqlFailure> {
    let (condition, params): (_, Vec<Value<'_>>) = match selection {
        FileSelection::Unfinished(id) => ("id = ?1 AND state = 'uploading'", values![*id].into()),
        FileSelection::Unattached(id) => {
            sql.lock(
                "SELECT 1 FROM files WHERE id = ?1 FOR UPDATE",
                &values![*id],
            )
            .await?;
            if is_attached_to_task(sql, *id).await? {
                return Ok(0);
            }
            ("id = ?1", values![*id].into())
        }
        FileSelection::OfEndUser(owner) => (
            "client = ?1 AND external_client = ?2",
            values![owner.client, owner.external_client.as_ref()].into(),
        ),
        FileSelection::OfClients(clients) => {
            ("client = ANY(?1)", vec![Value::Ids(clients.clone())])
        }
    };

    sql.execute(
        &format!(
            "UPDATE files SET state = 'discarded', due_at = {DUE_IMMEDIATELY} WHERE {condition}"
        ),
        &params,
    )
    .await
}

/// Returns the files of these clients that may be about to be deleted. Either the file is already
/// marked as discarded, or the check of whether it is still needed is due immediately.
pub async fn files_awaiting_deletion(
    sql: &Sql<'_>,
    clients: &[AgentId],
    now: Timestamp,
    limit: usize,
) -> Result<Vec<FileId>, SqlFailure> {
    // A discarded file's `due_at` is at most `RETRY_DELAY_MS` in the future. The query looks twice
    // that far ahead, in case a node with a fast clock set the time.
    //
    // `coalesce(client, id)` is used instead of `client` to stop the planner from choosing the
    // index by client, which would read all of a client's files.
    let query = format!(
        "SELECT id FROM files WHERE due_at IS NOT NULL AND due_at <= ?2 AND coalesce(client, id) = ANY(?1)
            AND (due_at = {DUE_IMMEDIATELY} OR state = 'discarded') ORDER BY due_at LIMIT ?3"
    );
    let params = [
        Value::ids(clients.iter().copied()),
        now.plus_ms(2 * RETRY_DELAY_MS).into(),
        limit.into(),
    ];
    sql.many(&query, &params, |row| row.take()).await
}

struct DueFile {
    file: StoredFile,
    /// Whether the upload is complete and the file has not been discarded.
    is_ready: bool,
    retain_until: Timestamp,
}

/// The tasks to which a file is attached, and its holds.
struct FileAttachments {
    has_stored_task: bool,
    is_held: bool,
    /// A file can be attached to tasks that are not stored yet, each of which must be stored by a
    /// deadline. This is the latest of those deadlines.
    pending_until: Option<Timestamp>,
}

/// Checks whether these due files are still needed. Schedules the next check of each needed file,
/// and discards and returns the others.
pub async fn discard_unneeded(
    sql: &Sql<'_>,
    ids: &[FileId],
    now: Timestamp,
) -> Result<Vec<StoredFile>, SqlFailure> {
    let lock_due_files = format!(
        "SELECT {COLUMNS}, state = 'ready', kept_until FROM files WHERE id = ANY(?1) AND (due_at <= ?2 OR state = 'discarded')
         ORDER BY id FOR UPDATE"
    );
    let read_due = |row: &mut Row<'_>| {
        Ok(DueFile {
            file: read_file(row)?,
            is_ready: row.take()?,
            retain_until: row.take()?,
        })
    };
    let params = [Value::ids(ids.iter().copied()), now.into()];
    let due_files = sql.many(&lock_due_files, &params, read_due).await?;

    // Remove the attachments to tasks that were not stored in time.
    let ready_files = due_files.iter().filter(|due_file| due_file.is_ready);
    let ready_params = [
        Value::ids(ready_files.map(|due_file| due_file.file.id)),
        now.into(),
    ];

    sql.defer(
        &format!(
            "DELETE FROM task_files WHERE file = ANY(?1) AND stored_by <= ?2 AND NOT {TASK_EXISTS}"
        ),
        &ready_params,
    )
    .await?;

    let drop_stale_holds = format!(
        "DELETE FROM file_holds WHERE file = ANY(?1) AND stored_by <= ?2 AND NOT {HOLDER_EXISTS}
            AND NOT EXISTS (SELECT 1 FROM hosted_instances i JOIN hosted_classes c ON c.class = i.class
                JOIN files f ON f.id = file_holds.file JOIN agents a ON a.id = f.client
                WHERE i.class = file_holds.class AND i.name = file_holds.instance AND {CLASS_OWNER_OWNS_FILE})"
    );
    sql.defer(&drop_stale_holds, &ready_params).await?;

    let select_attachments = format!(
        "SELECT id, (SELECT 1 FROM task_files WHERE file = files.id AND {TASK_EXISTS} LIMIT 1) IS NOT NULL,
             (SELECT 1 FROM file_holds WHERE file = files.id LIMIT 1) IS NOT NULL,
             (SELECT max(stored_by) FROM task_files WHERE file = files.id AND NOT {TASK_EXISTS}) FROM files WHERE id = ANY(?1)"
    );
    let read_attachments = |row: &mut Row<'_>| {
        let file_id: FileId = row.take()?;
        let attachments = FileAttachments {
            has_stored_task: row.take()?,
            is_held: row.take()?,
            pending_until: row.take()?,
        };
        Ok((file_id, attachments))
    };
    let rows = sql
        .many(&select_attachments, &ready_params[..1], read_attachments)
        .await?;
    let attachments_by_file: HashMap<FileId, FileAttachments> = rows.into_iter().collect();

    let mut next_checks = Vec::new();
    let mut discarded = Vec::new();
    for DueFile {
        file, retain_until, ..
    } in due_files
    {
        // `attachments_by_file` has entries only for ready files. Any other due file is an
        // abandoned upload, or is already discarded.
        let Some(attachments) = attachments_by_file.get(&file.id) else {
            discarded.push(file);
            continue;
        };

        if attachments.has_stored_task || attachments.pending_until.is_some() {
            next_checks.push(Vec::from(values![file.id, attachments.pending_until]));
        } else if retain_until > now {
            next_checks.push(Vec::from(values![file.id, retain_until]));
        } else if attachments.is_held {
            let next_check = now.plus_ms(HOLD_CHECK_INTERVAL_MS);
            next_checks.push(Vec::from(values![file.id, next_check]));
        } else {
            discarded.push(file);
        }
    }

    sql.defer_each(
        "UPDATE files SET due_at = ?2 WHERE id IN (?1)",
        &next_checks,
    )
    .await?;

    let discard_params = [
        Value::ids(discarded.iter().map(|file| file.id)),
        now.plus_ms(RETRY_DELAY_MS).into(),
    ];
    sql.defer(
        "UPDATE files SET state = 'discarded', due_at = ?2 WHERE id = ANY(?1)",
        &discard_params,
    )
    .await?;
    Ok(discarded)
}

/// Deletes some pieces of these discarded files, and the files' own rows once no pieces remain.
/// Returns whether the deletion is complete.
pub async fn delete_next_rows(sql: &Sql<'_>, ids: &[FileId]) -> Result<bool, SqlFailure> {
    let lock =
        "SELECT id FROM files WHERE id = ANY(?1) AND state = 'discarded' ORDER BY id FOR UPDATE";
    let ids: Vec<FileId> = sql
        .many(lock, &[Value::ids(ids.iter().copied())], |row| row.take())
        .await?;
    if ids.is_empty() {
        return Ok(true);
    }

    let pieces_max = PIECES_MAX * ids.len();
    let params = [Value::ids(ids), pieces_max.into()];
    let delete_pieces = "DELETE FROM file_pieces WHERE ctid = ANY(ARRAY(SELECT ctid FROM file_pieces WHERE file = ANY(?1) LIMIT ?2))";
    if sql.execute(delete_pieces, &params).await? == pieces_max {
        return Ok(false);
    }

    sql.defer("DELETE FROM task_files WHERE file = ANY(?1)", &params[..1])
        .await?;
    sql.defer("DELETE FROM file_holds WHERE file = ANY(?1)", &params[..1])
        .await?;
    sql.defer("DELETE FROM files WHERE id = ANY(?1)", &params[..1])
        .await
        .map(|()| true)
}
