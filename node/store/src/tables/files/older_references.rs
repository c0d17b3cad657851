//! Finds the files that documents mention, for the documents that an older release has stored without
//! holds. The migration that adds holds also adds a row to `meta`, which stays until they are complete.

use std::collections::HashMap;

use muster_actors::ports::store::files::{MentionsOfSchedule, MentionsOfTask};
use muster_protocol::base::ids::{ScheduleId, TaskId};
use muster_protocol::files::references::MentionedFiles;

use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// A page is small, because all documents of its tasks or schedules are read.
const PAGE_ROWS: usize = 32;

/// The tables and columns with the documents that an open task may still need. Answers are among the
/// `server_parts`.
const TASK_DOCUMENTS: [(&str, &str); 6] = [
    ("cleanups", "input"),
    ("server_parts", "part"),
    ("steps", "result"),
    ("steps", "state"),
    ("task_events", "body"),
    ("worker_checkpoints", "state"),
];

pub async fn exist(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let query =
        "SELECT 1 FROM meta WHERE key = 'unheld_references' AND EXISTS (SELECT 1 FROM files)";
    sql.exists(query, &[]).await
}

pub async fn mark_held(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    sql.defer("DELETE FROM meta WHERE key = 'unheld_references'", &[])
        .await
}

fn read_mentions(row: &mut Row<'_>) -> Result<MentionedFiles, SqlFailure> {
    let mut files = MentionedFiles::default();
    files.add_from(row.cell()?.bytes());
    Ok(files)
}

pub async fn of_schedules(
    sql: &Sql<'_>,
    after: Option<ScheduleId>,
) -> Result<Vec<MentionsOfSchedule>, SqlFailure> {
    let after = after.map_or([0; 16], |id| *id.as_bytes());
    let query = "SELECT id, client, definition FROM schedules WHERE id > ?1 ORDER BY id LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        Ok(MentionsOfSchedule {
            schedule: row.take()?,
            client: row.take()?,
            files: read_mentions(row)?,
        })
    };
    sql.many(query, &values![after, PAGE_ROWS], read).await
}

pub async fn of_open_tasks(
    sql: &Sql<'_>,
    after: Option<TaskId>,
) -> Result<Vec<MentionsOfTask>, SqlFailure> {
    let after = after.map_or([0; 16], |id| *id.as_bytes());
    let query = "SELECT id FROM tasks WHERE status IN ('pending', 'in_progress') AND id > ?1 ORDER BY id LIMIT ?2";
    let tasks: Vec<TaskId> = sql
        .many(query, &values![after, PAGE_ROWS], |row| row.take())
        .await?;

    let ids = [Value::ids(tasks.iter().copied())];
    let mut files_by_task: HashMap<TaskId, MentionedFiles> = HashMap::new();
    for (table, column) in TASK_DOCUMENTS {
        let query = format!("SELECT task, {column} FROM {table} WHERE task = ANY(?1)");
        let read = |row: &mut Row<'_>| Ok((row.take::<TaskId>()?, read_mentions(row)?));
        for (task, files) in sql.many(&query, &ids, read).await? {
            files_by_task.entry(task).or_default().merge(files);
        }
    }

    let mentions = tasks.into_iter().map(|task| MentionsOfTask {
        task,
        files: files_by_task.remove(&task).unwrap_or_default(),
    });
    Ok(mentions.collect())
}
