//! Release 0.1.0 stored references to files without the holds that keep those files from expiring.
//! This adds the holds of schedules and open tasks. As with every hold, a reference counts only if
//! its author may read the file.
//!
//! A row of `meta` says whether the store may have such references.

use std::collections::HashMap;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::files::references::MentionedFiles;

use super::json_object::JsonObject;
use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, SqlFailure, Value, values};

const IS_OPEN: &str = "status IN ('pending', 'in_progress')";
/// Few tasks are read at once, because all their documents are.
const TASKS_PER_READ: usize = 32;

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

pub const OF_SCHEDULES: Rewrite = Rewrite {
    rows: "schedules",
    batch: |sql, after| Box::pin(hold_for_schedules(sql, after)),
};

pub const OF_TASKS: Rewrite = Rewrite {
    rows: "tasks WHERE status IN ('pending', 'in_progress')",
    batch: |sql, after| Box::pin(hold_for_tasks(sql, after)),
};

/// Holds the file `?2` for the schedule `?1`, if the schedule's client `a` owns the file or takes part
/// in a task to which it is attached.
const HOLD_FOR_SCHEDULE: &str = "INSERT INTO file_holds (holder, file, is_shared, stored_by)
    SELECT s.id, f.id, CAST(?3 AS boolean), 0 FROM schedules s JOIN agents a ON a.id = s.client CROSS JOIN files f
    WHERE s.id = ?1 AND f.id = ?2 AND f.state = 'ready' AND (f.client = a.id OR EXISTS (
        SELECT 1 FROM task_files x JOIN tasks t ON t.id = x.task JOIN tasks r ON r.id IN (t.id, t.parent, t.root)
        WHERE x.file = f.id AND a.id IN (r.client, r.provider)
            AND (r.id = t.id OR coalesce(t.client_owner, t.client) IN (a.id, a.owner))))
    ON CONFLICT (holder, file) DO NOTHING";

/// Holds those of the files `?2` for the task `?1` that one of its parties `?3` owns, or that are
/// attached to the tasks `?4`, to their children or within the task's conversation.
///
/// The store does not say who wrote a document, so the task shares none of the files. A turn does not
/// hold the file of another turn, because deleting that turn must still delete its files.
const HOLD_FOR_TASK: &str = "INSERT INTO file_holds (holder, file, is_shared, stored_by)
    SELECT h.id, f.id, false, 0 FROM tasks h CROSS JOIN files f
    WHERE h.id = ?1 AND f.id = ANY(?2) AND f.state = 'ready'
        AND NOT coalesce(h.external_client <> f.external_client, false)
        AND NOT EXISTS (SELECT 1 FROM task_files x JOIN tasks t ON t.id = x.task WHERE x.file = f.id
            AND (t.id = h.id OR t.conversation = h.conversation AND t.parent IS NULL AND h.parent IS NULL))
        AND (f.client = ANY(?3) AND (f.external_client IS NULL OR f.external_client = h.external_client)
            OR EXISTS (SELECT 1 FROM task_files x JOIN tasks t ON t.id = x.task WHERE x.file = f.id
                AND (t.id = ANY(?4) OR t.parent = ANY(?4) OR t.conversation = h.conversation AND h.parent IS NULL)))
    ON CONFLICT (holder, file) DO NOTHING";

async fn may_lack_holds(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let query =
        "SELECT 1 FROM meta WHERE key = 'unheld_references' AND EXISTS (SELECT 1 FROM files)";
    sql.exists(query, &[]).await
}

/// Reads an id, and the files that the document beside it mentions.
fn read_mentions(row: &mut Row<'_>) -> Result<([u8; 16], MentionedFiles), SqlFailure> {
    let id = row.take()?;
    let mut files = MentionedFiles::default();
    files.add_from(row.cell()?.bytes());
    Ok((id, files))
}

async fn hold_for_schedules(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    if !may_lack_holds(sql).await? {
        return Ok(None);
    }

    let ids = next_ids(sql, "schedules", "true", after).await?;
    let query = "SELECT id, definition FROM schedules WHERE id = ANY(?1)";
    let page = [Value::Ids(ids.clone())];
    for (schedule, files) in sql.many(query, &page, read_mentions).await? {
        for file in files.ids() {
            let parameters = values![schedule, file, files.is_shared(file)];
            sql.defer(HOLD_FOR_SCHEDULE, &parameters).await?;
        }
    }
    Ok(Batch::of_ids(&ids))
}

async fn hold_for_tasks(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    if !may_lack_holds(sql).await? {
        return Ok(None);
    }

    let ids = next_ids(sql, "tasks", IS_OPEN, after).await?;
    let mut files_by_task: HashMap<[u8; 16], MentionedFiles> = HashMap::new();
    for page in ids.chunks(TASKS_PER_READ) {
        let page = [Value::Ids(page.to_vec())];
        for (table, column) in TASK_DOCUMENTS {
            let query = format!("SELECT task, {column} FROM {table} WHERE task = ANY(?1)");
            for (task, files) in sql.many(&query, &page, read_mentions).await? {
                files_by_task.entry(task).or_default().merge(files);
            }
        }
    }

    for (task, files) in files_by_task {
        if !files.is_empty() {
            hold_for_task(sql, TaskId::from_bytes(task), &files).await?;
        }
    }
    Ok(Batch::of_ids(&ids))
}

async fn hold_for_task(
    sql: &Sql<'_>,
    task: TaskId,
    files: &MentionedFiles,
) -> Result<(), SqlFailure> {
    let query = "SELECT client, provider, queue FROM tasks WHERE id = ?1";
    let read = |row: &mut Row<'_>| {
        let parties: Vec<AgentId> = vec![row.take()?, row.take()?];
        let record = JsonObject::parse(row.cell()?.bytes());
        Ok((parties, record.unwrap_or_default()))
    };
    let (mut parties, record) = sql.one(query, &values![task], read).await?;
    parties.extend(record.get::<Vec<AgentId>>("workers").unwrap_or_default());

    let mut tasks: Vec<TaskId> = record.get("continues").unwrap_or_default();
    tasks.extend(record.get::<TaskId>("retry_of"));
    tasks.push(task);

    let parameters = [
        task.into(),
        Value::ids(files.ids()),
        Value::ids(parties),
        Value::ids(tasks),
    ];
    sql.defer(HOLD_FOR_TASK, &parameters).await
}
