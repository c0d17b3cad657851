//! Stores holds. A *hold* keeps a file for as long as its *holder* exists. The holder is a task, a
//! schedule, a message or a hosted agent's instance that mentions the file. If the hold `is_shared`,
//! the holder's recipient may also read the file.

use muster_protocol::base::ids::FileId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::references::MentionedFiles;

use super::{COLUMNS, attachments, read_file};
use crate::sql::{Sql, SqlFailure, Value, values};
use crate::types::{FilesToHold, HolderId};

/// The maximum number of holds that [`insert`] should receive for a transaction of its own.
pub const HOLDS_PER_TRANSACTION: usize = 500;

/// An SQL condition that is true if the class `c` has the same owner as the agent `a`, which has
/// uploaded a file.
pub const CLASS_OWNER_OWNS_FILE: &str =
    "(c.owner IN (a.id, a.owner) OR a.owner = (SELECT owner FROM agents WHERE id = c.owner))";

/// A hold that is not stored yet.
#[derive(Clone, Copy)]
pub struct NewHold {
    holder: HolderId,
    file: FileId,
    is_shared: bool,
}

impl NewHold {
    pub const fn unshared(holder: HolderId, file: FileId) -> Self {
        Self {
            holder,
            file,
            is_shared: false,
        }
    }
}

/// Returns the holds that have to be added, so that `holder` keeps these files.
///
/// A turn does not hold a file that is attached to a turn of its conversation. Its steps and state
/// often repeat the whole history, and deleting an earlier turn must still delete that turn's files.
/// A task also never holds a file of another end user than its own.
pub async fn missing(
    sql: &Sql<'_>,
    holder: HolderId,
    request: &FilesToHold,
) -> Result<Vec<NewHold>, SqlFailure> {
    let FilesToHold { files, author, .. } = request;
    let shared_ids = files.ids().filter(|file| files.is_shared(*file));
    let mut params = vec![
        Value::ids(files.ids()),
        holder.into(),
        Value::ids(shared_ids),
    ];
    let mut query = format!(
        "SELECT {COLUMNS} FROM files WHERE id = ANY(?1) AND state = 'ready'
            AND NOT EXISTS (SELECT 1 FROM task_files f WHERE f.task = ?2 AND f.file = files.id)
            AND NOT EXISTS (SELECT 1 FROM file_holds h WHERE h.holder = ?2 AND h.file = files.id
                AND (h.is_shared OR h.file <> ALL(?3)))
            AND NOT EXISTS (SELECT 1 FROM tasks t WHERE t.id = ?2 AND t.external_client <> files.external_client)"
    );

    let scope = author.as_ref().and_then(|author| author.task.as_ref());
    if let Some(conversation) = scope.and_then(|scope| scope.conversation) {
        params.push(conversation.into());
        query.push_str(
            " AND NOT EXISTS (SELECT 1 FROM task_files f JOIN tasks t ON t.id = f.task
                WHERE f.file = files.id AND t.conversation = ?4 AND t.parent IS NULL)",
        );
    }

    let mut holds = Vec::new();
    for file in sql.many(&query, &params, read_file).await? {
        if let Some(author) = author
            && !attachments::may_read(sql, &file, author).await?
        {
            continue;
        }

        holds.push(NewHold {
            holder,
            file: file.id,
            is_shared: files.is_shared(file.id),
        });
    }
    Ok(holds)
}

/// Stores holds, except those whose file has been deleted in the meantime.
pub async fn insert(
    sql: &Sql<'_>,
    holds: &[NewHold],
    is_task_input: bool,
    stored_by: Timestamp,
) -> Result<(), SqlFailure> {
    let lock = "SELECT id FROM files WHERE id = ANY(?1) AND state = 'ready' ORDER BY id FOR UPDATE";
    let ids = [Value::ids(holds.iter().map(|hold| hold.file))];
    let locked_ids: Vec<FileId> = sql.many(lock, &ids, |row| row.take()).await?;

    let insert = "INSERT INTO file_holds (holder, file, is_shared, stored_by) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (holder, file) DO UPDATE SET is_shared = file_holds.is_shared OR excluded.is_shared";
    let rows: Vec<_> = holds
        .iter()
        .filter(|hold| locked_ids.contains(&hold.file))
        .map(|hold| Vec::from(values![hold.holder, hold.file, hold.is_shared, stored_by]))
        .collect();
    sql.execute_for_each(insert, &rows).await?;

    if is_task_input {
        sql.execute(
            "UPDATE files SET is_attached = true WHERE id = ANY(?1)",
            &ids,
        )
        .await?;
    }
    Ok(())
}

/// Returns the kinds of the file's holders that exist at `now`.
pub async fn holder_kinds(
    sql: &Sql<'_>,
    file: FileId,
    now: Timestamp,
) -> Result<Vec<String>, SqlFailure> {
    let query = "SELECT DISTINCT CASE
            WHEN h.class IS NOT NULL THEN 'hosted_agent'
            WHEN EXISTS (SELECT 1 FROM tasks t WHERE t.id = h.holder) THEN 'task'
            WHEN EXISTS (SELECT 1 FROM schedules s WHERE s.id = h.holder) THEN 'schedule'
            WHEN EXISTS (SELECT 1 FROM messages m WHERE m.id = h.holder AND m.expires_at > ?2) THEN 'message'
        END AS kind FROM file_holds h WHERE h.file = ?1 ORDER BY kind";
    let kinds: Vec<Option<String>> = sql
        .many(query, &values![file, now], |row| row.take())
        .await?;
    Ok(kinds.into_iter().flatten().collect())
}

/// Makes a schedule hold exactly these files. The schedule must be stored and locked.
pub async fn replace(
    sql: &Sql<'_>,
    schedule: HolderId,
    request: &FilesToHold,
) -> Result<(), SqlFailure> {
    if !request.files.is_empty() {
        let holds = missing(sql, schedule, request).await?;
        insert(sql, &holds, false, Timestamp::default()).await?;
    }

    release_others(sql, schedule, &request.files).await
}

/// Releases a holder's files, except `kept_files`. The next periodic check of a released file
/// deletes the file if this was its last hold.
pub async fn release_others(
    sql: &Sql<'_>,
    holder: HolderId,
    kept_files: &MentionedFiles,
) -> Result<(), SqlFailure> {
    let release = "DELETE FROM file_holds WHERE holder = ?1 AND file <> ALL(?2)";
    sql.defer(release, &[holder.into(), Value::ids(kept_files.ids())])
        .await
}
