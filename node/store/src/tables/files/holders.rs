//! Which tasks hold a file, and so who may read it.

use muster_actors::ports::store::StoreError;
use muster_actors::ports::store::files::{Attachment, FileParty, FileReader, TaskScope};
use muster_protocol::base::ids::FileId;
use muster_protocol::files::file::StoredFile;

use super::{COLUMNS, read};
use crate::sql::{Failure, Sql, Value, values};

/// Selects the tasks `t` that hold the file `?1`, and awaits a further condition.
const HOLDERS: &str =
    "SELECT 1 FROM task_files f JOIN tasks t ON t.id = f.task WHERE f.file = ?1 AND";

async fn is_own(sql: &Sql<'_>, file: &StoredFile, party: &FileParty) -> Result<bool, Failure> {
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

async fn is_in_scope(sql: &Sql<'_>, file: FileId, scope: &TaskScope) -> Result<bool, Failure> {
    let query =
        format!("{HOLDERS} (t.id = ANY(?2) OR t.parent = ANY(?2) OR t.conversation = ?3) LIMIT 1");
    sql.exists(
        &query,
        &[
            file.into(),
            Value::ids(scope.tasks.iter().copied()),
            scope.conversation.into(),
        ],
    )
    .await
}

/// A party to a task's parent or root reads that task's stream, and so its files too.
async fn is_party(sql: &Sql<'_>, file: FileId, party: &FileParty) -> Result<bool, Failure> {
    let (condition, asked): (_, Vec<Value<'_>>) = match party {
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
        "{HOLDERS} EXISTS (SELECT 1 FROM tasks a WHERE a.id IN (t.id, t.parent, t.root) AND {condition}) LIMIT 1"
    );
    sql.exists(&query, &asked).await
}

pub async fn may_read(
    sql: &Sql<'_>,
    file: &StoredFile,
    reader: &FileReader,
) -> Result<bool, Failure> {
    let is_own = is_own(sql, file, &reader.party).await?;
    let Some(scope) = &reader.task else {
        return Ok(is_own || is_party(sql, file.id, &reader.party).await?);
    };
    let is_of_other_user =
        file.external_client.is_some() && file.external_client != scope.external_client;
    Ok(is_own && !is_of_other_user || is_in_scope(sql, file.id, scope).await?)
}

pub async fn attach(
    sql: &Sql<'_>,
    attachment: &Attachment,
    reader: &FileReader,
) -> Result<Option<FileId>, Failure> {
    let Attachment {
        task,
        files,
        stored_by,
        count_max,
    } = attachment;
    let ids = Value::ids(files.iter().copied());
    let lock = format!(
        "SELECT {COLUMNS} FROM files WHERE id = ANY(?1) AND state = 'ready' ORDER BY id FOR UPDATE"
    );
    let found = sql.many(&lock, std::slice::from_ref(&ids), read).await?;

    for id in files {
        match found.iter().find(|file| file.id == *id) {
            Some(file) if may_read(sql, file, reader).await? => {}
            _ => return Ok(Some(*id)),
        }
    }

    let others = "SELECT count(*) FROM task_files WHERE task = ?1 AND file <> ALL(?2)";
    if sql.count(others, &[(*task).into(), ids.clone()]).await? + files.len() as u64
        > *count_max as u64
    {
        return Err(StoreError::LimitReached.into());
    }

    let insert =
        "INSERT INTO task_files (task, file, stored_by) VALUES (?1, ?2, ?3) ON CONFLICT DO NOTHING";
    let rows: Vec<_> = files
        .iter()
        .map(|file| Vec::from(values![*task, *file, *stored_by]))
        .collect();
    sql.each(insert, &rows).await?;

    // The review then removes the rows of tasks that were never stored.
    let mark = "UPDATE files SET is_attached = true, due_at = CASE WHEN due_at < ?2 THEN due_at ELSE ?2 END WHERE id = ANY(?1)";
    sql.execute(mark, &[ids, (*stored_by).into()])
        .await
        .map(|_| None)
}
