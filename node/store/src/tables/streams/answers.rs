//! Keeps the streamed answer of a task that has completed without a result. Just before the stream
//! expires, its text becomes the task's result. Doing that at the task's end would slow every task.

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::final_text::FinalText;

use crate::logs::reading::read_chunks;
use crate::sql::{Sql, SqlFailure, Value, values};

/// The maximum number of tasks whose text is held in memory at once.
const TASKS_AT_ONCE: usize = 32;
const READ_BYTES_MAX: usize = 1024 * 1024;

/// Saves the answers of these tasks, which must be locked. `bytes_max` limits each answer. A task
/// whose parts were saved in `turn_parts` needs no other copy.
pub async fn save(sql: &Sql<'_>, ids: &[TaskId], bytes_max: usize) -> Result<(), SqlFailure> {
    // The length is compared first, so that a large output is not read. A long stream is deleted in
    // several transactions, and only the first of them finds it whole.
    let query = "SELECT id FROM tasks t WHERE id = ANY(?1) AND status = 'completed'
        AND CASE WHEN octet_length(output) = 4 THEN output = 'null' ELSE false END
        AND (SELECT first_seq FROM streams WHERE task = t.id) = 1
        AND (SELECT 1 FROM turn_parts WHERE task = t.id) IS NULL";
    let params = [Value::ids(ids.iter().copied())];
    let candidates: Vec<TaskId> = sql.many(query, &params, |row| row.take()).await?;

    for tasks in candidates.chunks(TASKS_AT_ONCE) {
        let mut answers = Vec::new();
        for task in tasks {
            answers.push(save_answer(sql, *task, bytes_max));
        }
        sql.pipelined(answers).await?;
    }
    Ok(())
}

async fn save_answer(sql: &Sql<'_>, task: TaskId, bytes_max: usize) -> Result<(), SqlFailure> {
    let mut text = FinalText::new(bytes_max);
    let mut after = 0;
    while !text.is_full() {
        let chunks = read_chunks(sql, task, after, u64::MAX, READ_BYTES_MAX).await?;
        let Some(last) = chunks.last() else {
            break;
        };
        after = last.seq;
        for chunk in &chunks {
            text.add(chunk);
        }
    }

    let Some(answer) = text.into_document() else {
        return Ok(());
    };
    let update = "UPDATE tasks SET output = ?2 WHERE id = ?1";
    sql.defer(update, &values![task, &answer]).await
}
