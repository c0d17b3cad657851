//! Passes a task's holds on files to the tasks that follow it. A *hold* keeps a file for as long as
//! the task exists.
//!
//! The files need no locks here, because the earlier task still has them.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::files::references::MentionedFiles;

use crate::sql::{Sql, SqlFailure, Value, values};

/// Gives a retry the holds of the task that it retries, because it inherits that task's events and
/// step records.
pub async fn copy_to_retry(sql: &Sql<'_>, old: TaskId, retry: TaskId) -> Result<(), SqlFailure> {
    let copy = "INSERT INTO file_holds (holder, file, is_shared, stored_by)
        SELECT ?1::uuid, file, is_shared, 0 FROM file_holds WHERE holder = ?2 ON CONFLICT DO NOTHING";
    sql.defer(copy, &values![retry, old]).await
}

/// Makes the task `to` hold the files that `document` mentions, so that it has them even if `from` is
/// deleted first. It receives only files that `from` has.
pub async fn copy_mentioned(
    sql: &Sql<'_>,
    from: TaskId,
    to: TaskId,
    document: &Json,
) -> Result<(), SqlFailure> {
    let files = MentionedFiles::in_documents([document]);
    if files.is_empty() {
        return Ok(());
    }

    let params = [to.into(), from.into(), Value::ids(files.ids())];
    for source in [
        "true, 0 FROM task_files WHERE task = ?2",
        "is_shared, 0 FROM file_holds WHERE holder = ?2",
    ] {
        let copy = format!(
            "INSERT INTO file_holds (holder, file, is_shared, stored_by)
            SELECT ?1::uuid, file, {source} AND file = ANY(?3) ON CONFLICT DO NOTHING"
        );
        sql.defer(&copy, &params).await?;
    }
    Ok(())
}
