//! Copies a task's step records to its retry, in the transaction that creates the retry. The copies
//! get the attempt number 0, which marks a record as inherited.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::steps::retry::InheritedRecords;

use crate::StoreError;
use crate::sql::{Sql, SqlFailure, Value};

const COPIED_COLUMNS: &str = "number, revision, kind, status, parent, tries, started_at, ended_at, began, end_order, child, former_child, \
    left_behind, cleanup, bytes, name, question, key, error, digest, state, output, result, event";

fn number_list(list: &[u32]) -> Value<'static> {
    Value::Ints(list.iter().copied().map(i64::from).collect())
}

/// Copies all records except the dropped ones to `task`, and resets the records that must run
/// again.
pub async fn copy(
    sql: &Sql<'_>,
    task: TaskId,
    inheritance: &InheritedRecords,
) -> Result<(), SqlFailure> {
    let InheritedRecords {
        from,
        count,
        dropped,
        reopened,
    } = inheritance;

    let copy = format!(
        "INSERT INTO steps (task, attempt, {COPIED_COLUMNS}) SELECT ?1::uuid, 0, {COPIED_COLUMNS} FROM steps WHERE task = ?2 AND number <> ALL(?3)"
    );

    // If fewer records were copied than expected, the original task has just been deleted. Fail,
    // because otherwise the retry would run the missing steps a second time.
    let copied_count = sql
        .execute(&copy, &[task.into(), (*from).into(), number_list(dropped)])
        .await?;
    if copied_count != *count {
        return Err(StoreError::NotFound.into());
    }

    // Reset the steps that must run again. If a step had started a child task, save the child's id
    // in `former_child`, so that the step can continue the same child. The id was written by a
    // worker and cannot be trusted, so it is not saved if it names another task's child.
    //
    // A library takes work with a higher revision for what other code has done in a step's place.
    // So only a step that was already waiting to run again keeps its revision.
    let reopen = "UPDATE steps SET status = 'pending', tries = 0, ended_at = NULL, end_order = NULL, output = NULL, result = NULL,
            revision = CASE WHEN status = 'pending' OR status = 'failed' AND kind <> 'call' THEN revision
                ELSE (SELECT max(s.revision) FROM steps s WHERE s.task = ?1) END,
            former_child = CASE WHEN child IS NULL OR child = former_child THEN former_child
                WHEN NOT EXISTS (SELECT 1 FROM tasks c WHERE c.id = steps.child AND coalesce(c.parent, c.id) <> ?2) THEN child
            ELSE former_child END,
            child = NULL, event = NULL
        WHERE task = ?1 AND number = ANY(?3)";
    sql.execute(
        reopen,
        &[task.into(), (*from).into(), number_list(reopened)],
    )
    .await
    .map(drop)
}
