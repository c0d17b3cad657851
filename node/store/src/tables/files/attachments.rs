//! Attaches files to tasks, and decides who may read a file. A file is readable by its owner and by
//! those who can read a task to which the file is attached. A shared hold lets the holder's
//! recipient read the file too.
//!
//! The owner is the agent that uploaded the file (`client`). The file may also belong to one of
//! that agent's end users (`external_client`).
//!
//! A reader that acts for a task has a *scope*. The scope names the tasks and the conversation
//! whose files the reader may read.

use muster_protocol::base::ids::{AgentId, FileId, TaskId};
use muster_protocol::files::file::StoredFile;

use super::{COLUMNS, read_file};
use crate::StoreError;
use crate::sql::{Sql, SqlFailure, Value, values};
use crate::tables::tasks::boundary;
use crate::types::{FileAttachment, FileParty, FileReader, TaskScope};

/// The beginning of a query for the tasks `t` to which the file `?1` is attached. The caller
/// appends a condition.
const ATTACHED_TASKS_WHERE: &str =
    "SELECT 1 FROM task_files f JOIN tasks t ON t.id = f.task WHERE f.file = ?1 AND";

async fn is_file_owner(
    sql: &Sql<'_>,
    file: &StoredFile,
    party: &FileParty,
) -> Result<bool, SqlFailure> {
    Ok(match party {
        FileParty::Agent(agent) => *agent == file.client,
        FileParty::EndUser(agent, name) => {
            *agent == file.client && file.external_client.as_ref() == Some(name)
        }
        FileParty::User(user) => {
            sql.exists(
                "SELECT 1 FROM agents WHERE id = ?1 AND owner = ?2",
                &values![file.client, *user],
            )
            .await?
        }
    })
}

/// Returns the SQL condition that the client of the task `t` is on the side of an account. `account` is
/// the placeholder for the id of an agent or a user.
fn is_submitted_by_side_of(account: &str) -> String {
    format!(
        "{} IN ({account}, (SELECT owner FROM agents WHERE id = {account}))",
        boundary::side("t")
    )
}

/// Returns whether the file is attached to a task in `scope`, to a child of such a task, or to a
/// task in the scope's conversation. Of the conversation's other children, only those of the party's
/// own side count.
async fn is_in_scope(
    sql: &Sql<'_>,
    file: FileId,
    party: &FileParty,
    scope: &TaskScope,
) -> Result<bool, SqlFailure> {
    let account: Value<'_> = match party {
        FileParty::Agent(agent) | FileParty::EndUser(agent, _) => (*agent).into(),
        FileParty::User(user) => (*user).into(),
    };
    let query = format!(
        "{ATTACHED_TASKS_WHERE} (t.id = ANY(?2) OR t.parent = ANY(?2)
            OR t.conversation = ?3 AND (t.parent IS NULL OR {})) LIMIT 1",
        is_submitted_by_side_of("?4")
    );
    sql.exists(
        &query,
        &[
            file.into(),
            Value::ids(scope.tasks.iter().copied()),
            scope.conversation.into(),
            account,
        ],
    )
    .await
}

/// Returns whether `party` is the client or the provider of a task to which the file is attached.
/// Taking part in that task's parent or root task is enough too, if the party's own side has submitted
/// the attached task.
async fn takes_part_in_attached_task(
    sql: &Sql<'_>,
    file: FileId,
    party: &FileParty,
) -> Result<bool, SqlFailure> {
    let (condition, params): (_, Vec<Value<'_>>) = match party {
        FileParty::Agent(agent) => ("?2 IN (a.client, a.provider)", values![file, *agent].into()),
        FileParty::User(user) => (
            "?2 IN (a.client_owner, (SELECT owner FROM agents WHERE id = a.provider))",
            values![file, *user].into(),
        ),
        FileParty::EndUser(agent, name) => (
            "a.client = ?2 AND a.external_client = ?3 AND a.parent IS NULL",
            values![file, *agent, name].into(),
        ),
    };

    let query = format!(
        "{ATTACHED_TASKS_WHERE} EXISTS (SELECT 1 FROM tasks a WHERE a.id IN (t.id, t.parent, t.root)
            AND {condition} AND (a.id = t.id OR {})) LIMIT 1",
        is_submitted_by_side_of("?2")
    );
    sql.exists(&query, &params).await
}

/// Returns whether the file was shared with `reader` through a hold. For a reader that acts for a
/// task, only the holds of that task count, and those of turns that the reader's own side has run
/// in the same conversation.
async fn is_shared_with(
    sql: &Sql<'_>,
    file: FileId,
    reader: &FileReader,
) -> Result<bool, SqlFailure> {
    let FileParty::Agent(agent) = reader.party else {
        return Ok(false);
    };

    let mut params: Vec<Value<'_>> = values![file, agent].into();
    let condition = match &reader.task {
        Some(scope) => {
            params.push(Value::ids(scope.tasks.iter().copied()));
            params.push(scope.conversation.into());
            "h.holder = ANY(?3) OR EXISTS (SELECT 1 FROM tasks t JOIN agents a ON a.id = t.provider
                WHERE t.id = h.holder AND t.conversation = ?4 AND t.parent IS NULL
                    AND (a.id = ?2 OR a.owner = (SELECT owner FROM agents WHERE id = ?2)))"
        }
        None => {
            "?2 IN ((SELECT provider FROM tasks WHERE id = h.holder), (SELECT to_agent FROM messages WHERE id = h.holder),
                (SELECT client FROM schedules WHERE id = h.holder))"
        }
    };

    let query = format!(
        "SELECT 1 FROM file_holds h WHERE h.file = ?1 AND h.is_shared AND ({condition}) LIMIT 1"
    );
    sql.exists(&query, &params).await
}

/// Returns whether `reader` may read the file. A reader that acts for a task may read only three
/// kinds of files:
///
/// * Files that are attached to that task or to related tasks (see [`is_in_scope`]).
/// * Files that were shared with that task (see [`is_shared_with`]).
/// * The reader's own files, unless they belong to a different end user than the task does.
pub async fn may_read(
    sql: &Sql<'_>,
    file: &StoredFile,
    reader: &FileReader,
) -> Result<bool, SqlFailure> {
    let is_owner = is_file_owner(sql, file, &reader.party).await?;
    let Some(scope) = &reader.task else {
        return Ok(is_owner
            || takes_part_in_attached_task(sql, file.id, &reader.party).await?
            || is_shared_with(sql, file.id, reader).await?);
    };

    let belongs_to_other_end_user =
        file.external_client.is_some() && file.external_client != scope.external_client;
    Ok(is_owner && !belongs_to_other_end_user
        || is_in_scope(sql, file.id, &reader.party, scope).await?
        || is_shared_with(sql, file.id, reader).await?)
}

/// Returns one of the agent's open tasks, if the agent has access to the file as a worker but has no
/// open task of the same client and end user. Returns `None` if the agent is such a client itself.
pub async fn open_task_foreign_to_file(
    sql: &Sql<'_>,
    file: FileId,
    agent: AgentId,
) -> Result<Option<TaskId>, SqlFailure> {
    let tasks_of_file_where = "SELECT 1 FROM (SELECT task FROM task_files WHERE file = ?1
            UNION ALL SELECT holder FROM file_holds WHERE file = ?1 AND is_shared) f
        JOIN tasks t ON t.id = f.task JOIN tasks a ON a.id IN (t.id, t.parent, t.root) WHERE";
    let open_tasks =
        "SELECT o.id FROM tasks o WHERE o.provider = ?2 AND o.status IN ('pending', 'in_progress')";
    let query = format!(
        "{open_tasks} AND EXISTS ({tasks_of_file_where} a.provider = ?2)
            AND NOT EXISTS ({tasks_of_file_where} a.client = ?2 OR EXISTS ({open_tasks}
                AND o.client = a.client AND coalesce(o.external_client, '') = coalesce(a.external_client, '')))
            LIMIT 1"
    );
    sql.optional(&query, &values![file, agent], |row| row.take())
        .await
}

/// Attaches files to a task. If the reader may not read one of the files, changes nothing and
/// returns that file's id.
pub async fn attach(
    sql: &Sql<'_>,
    attachment: &FileAttachment,
    reader: &FileReader,
) -> Result<Option<FileId>, SqlFailure> {
    let FileAttachment {
        task,
        files,
        task_stored_by: stored_by,
        count_max,
    } = attachment;

    let ids = Value::ids(files.iter().copied());
    let lock = format!(
        "SELECT {COLUMNS} FROM files WHERE id = ANY(?1) AND state = 'ready' ORDER BY id FOR UPDATE"
    );
    let stored_files = sql
        .many(&lock, std::slice::from_ref(&ids), read_file)
        .await?;

    for id in files {
        match stored_files.iter().find(|file| file.id == *id) {
            Some(file) if may_read(sql, file, reader).await? => {}
            _ => return Ok(Some(*id)),
        }
    }

    let count_other_files = "SELECT count(*) FROM task_files WHERE task = ?1 AND file <> ALL(?2)";
    let other_count = sql
        .count(count_other_files, &[(*task).into(), ids.clone()])
        .await?;
    if other_count + files.len() as u64 > *count_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    let insert =
        "INSERT INTO task_files (task, file, stored_by) VALUES (?1, ?2, ?3) ON CONFLICT DO NOTHING";
    let rows: Vec<_> = files
        .iter()
        .map(|file| Vec::from(values![*task, *file, *stored_by]))
        .collect();
    sql.execute_for_each(insert, &rows).await?;

    // Files are attached before their task is stored, and storing the task can fail. So schedule a
    // check of these files no later than `stored_by`, the deadline for storing the task. If the
    // task does not exist by then, the check removes the attachments.
    let mark = "UPDATE files SET is_attached = true, due_at = CASE WHEN due_at < ?2 THEN due_at ELSE ?2 END WHERE id = ANY(?1)";
    sql.execute(mark, &[ids, (*stored_by).into()])
        .await
        .map(|_| None)
}
