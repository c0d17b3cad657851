//! Finds the files that nothing keeps, and deletes their rows.

use std::collections::HashMap;

use muster_actors::ports::store::files::{AT_ONCE, FileSelection};
use muster_protocol::base::ids::{AgentId, FileId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::file::StoredFile;

use super::{COLUMNS, read};
use crate::sql::{Failure, Row, Sql, Value, values};

/// Pieces that one transaction deletes of each file. The embedded store overwrites them.
const PIECES_MAX: usize = 4;

/// A deletion that has failed is tried again after this time.
const AGAIN_MS: i64 = 60_000;

const HAS_TASK: &str = "EXISTS (SELECT 1 FROM tasks t WHERE t.id = task_files.task)";

/// Makes the files of these tasks due, before the tasks lose their content.
pub async fn release(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), Failure> {
    let tasks = [Value::ids(tasks.iter().copied())];
    let held = "SELECT id FROM files WHERE id = ANY(ARRAY(SELECT file FROM task_files WHERE task = ANY(?1))) ORDER BY id FOR UPDATE";
    let files: Vec<FileId> = sql.many(held, &tasks, |row| row.take()).await?;
    if files.is_empty() {
        return Ok(());
    }

    // A file that was uploaded again is about to be attached again.
    let release = "UPDATE files SET due_at = ?2, kept_until = CASE WHEN is_attached THEN 0 ELSE kept_until END WHERE id = ANY(?1)";
    sql.execute(release, &[Value::ids(files), AT_ONCE.into()])
        .await?;
    sql.execute("DELETE FROM task_files WHERE task = ANY(?1)", &tasks)
        .await
        .map(drop)
}

async fn is_held(sql: &Sql<'_>, id: FileId) -> Result<bool, Failure> {
    sql.exists(
        &format!("SELECT 1 FROM task_files WHERE file = ?1 AND {HAS_TASK} LIMIT 1"),
        &values![id],
    )
    .await
}

pub async fn discard(sql: &Sql<'_>, selection: &FileSelection) -> Result<usize, Failure> {
    let (condition, asked): (_, Vec<Value<'_>>) = match selection {
        FileSelection::Unfinished(id) => ("id = ?1 AND state = 'uploading'", values![*id].into()),
        FileSelection::Unattached(id) => {
            sql.lock(
                "SELECT 1 FROM files WHERE id = ?1 FOR UPDATE",
                &values![*id],
            )
            .await?;
            if is_held(sql, *id).await? {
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
        &format!("UPDATE files SET state = 'discarded', due_at = {AT_ONCE} WHERE {condition}"),
        &asked,
    )
    .await
}

pub async fn released(
    sql: &Sql<'_>,
    clients: &[AgentId],
    now: Timestamp,
    limit: usize,
) -> Result<Vec<FileId>, Failure> {
    // Twice the time, since another node's clock may be ahead. `coalesce` keeps the planner from
    // reading all files of a client.
    let query = format!(
        "SELECT id FROM files WHERE due_at IS NOT NULL AND due_at <= ?2 AND coalesce(client, id) = ANY(?1)
            AND (due_at = {AT_ONCE} OR state = 'discarded') ORDER BY due_at LIMIT ?3"
    );
    let asked = [
        Value::ids(clients.iter().copied()),
        now.plus_ms(2 * AGAIN_MS).into(),
        limit.into(),
    ];
    sql.many(&query, &asked, |row| row.take()).await
}

/// Returns the files that are to be deleted.
pub async fn review(
    sql: &Sql<'_>,
    ids: &[FileId],
    now: Timestamp,
) -> Result<Vec<StoredFile>, Failure> {
    let due = format!(
        "SELECT {COLUMNS}, state = 'ready', kept_until FROM files WHERE id = ANY(?1) AND (due_at <= ?2 OR state = 'discarded')
         ORDER BY id FOR UPDATE"
    );
    let read_due = |row: &mut Row<'_>| Ok((read(row)?, row.take()?, row.take()?));
    let found: Vec<(StoredFile, bool, Timestamp)> = sql
        .many(
            &due,
            &[Value::ids(ids.iter().copied()), now.into()],
            read_due,
        )
        .await?;

    let ready = [
        Value::ids(
            found
                .iter()
                .filter(|(_, is_ready, _)| *is_ready)
                .map(|(file, ..)| file.id),
        ),
        now.into(),
    ];

    sql.defer(
        &format!(
            "DELETE FROM task_files WHERE file = ANY(?1) AND stored_by <= ?2 AND NOT {HAS_TASK}"
        ),
        &ready,
    )
    .await?;

    let holders = format!(
        "SELECT id, (SELECT 1 FROM task_files WHERE file = files.id AND {HAS_TASK} LIMIT 1) IS NOT NULL,
             (SELECT max(stored_by) FROM task_files WHERE file = files.id AND NOT {HAS_TASK}) FROM files WHERE id = ANY(?1)"
    );
    let holders = sql
        .many(&holders, &ready[..1], |row| {
            Ok((row.take()?, (row.take()?, row.take()?)))
        })
        .await?;
    let holders: HashMap<FileId, (bool, Option<Timestamp>)> = holders.into_iter().collect();
    let mut kept = Vec::new();
    let mut discarded = Vec::new();

    for (file, _, kept_until) in found {
        match holders.get(&file.id).copied() {
            Some((true, next) | (_, next @ Some(_))) => {
                kept.push(Vec::from(values![file.id, next]))
            }
            Some(_) if kept_until > now => kept.push(Vec::from(values![file.id, kept_until])),
            _ => discarded.push(file),
        }
    }

    sql.defer_each("UPDATE files SET due_at = ?2 WHERE id IN (?1)", &kept)
        .await?;
    let asked = [
        Value::ids(discarded.iter().map(|file| file.id)),
        now.plus_ms(AGAIN_MS).into(),
    ];
    sql.defer(
        "UPDATE files SET state = 'discarded', due_at = ?2 WHERE id = ANY(?1)",
        &asked,
    )
    .await?;
    Ok(discarded)
}

/// Returns whether the files are gone.
pub async fn delete_some(sql: &Sql<'_>, ids: &[FileId]) -> Result<bool, Failure> {
    let lock =
        "SELECT id FROM files WHERE id = ANY(?1) AND state = 'discarded' ORDER BY id FOR UPDATE";
    let ids: Vec<FileId> = sql
        .many(lock, &[Value::ids(ids.iter().copied())], |row| row.take())
        .await?;
    if ids.is_empty() {
        return Ok(true);
    }

    let pieces_max = PIECES_MAX * ids.len();
    let asked = [Value::ids(ids), pieces_max.into()];
    let some = "DELETE FROM file_pieces WHERE ctid = ANY(ARRAY(SELECT ctid FROM file_pieces WHERE file = ANY(?1) LIMIT ?2))";
    if sql.execute(some, &asked).await? == pieces_max {
        return Ok(false);
    }

    sql.defer("DELETE FROM task_files WHERE file = ANY(?1)", &asked[..1])
        .await?;
    sql.defer("DELETE FROM files WHERE id = ANY(?1)", &asked[..1])
        .await
        .map(|()| true)
}
