//! Writes a task's step records and log lines. Records and log lines are committed together with a
//! stream chunk or with changes to the task.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::TaskId;
use muster_protocol::step_records::record::StepRecord;

use crate::sql::pages::placeholders;
use crate::sql::{Sql, SqlFailure, Value, values};
use crate::types::TaskSteps;

/// The columns that summarize a step record. Every read of a record includes them. `revision`
/// increases with each change of the record. `began` and `end_order` say when the step started and
/// ended, relative to the task's other steps. `left_behind` is set if a later run of the handler
/// skipped the step.
pub const SUMMARY_COLUMNS: &str = "number, revision, kind, status, parent, tries, attempt, started_at, ended_at, began, end_order, child, \
    left_behind, cleanup, name, question";
/// The remaining columns of a complete record. They follow the summary columns.
pub const DETAIL_COLUMNS: &str = "error, key, digest, marks, state, output, result, event";

static UPSERT: LazyLock<String> = LazyLock::new(|| {
    let columns = format!("task, {SUMMARY_COLUMNS}, {DETAIL_COLUMNS}, bytes");
    let changes: Vec<String> = columns
        .split(", ")
        .skip(2)
        .map(|name| format!("{name} = excluded.{name}"))
        .collect();
    format!(
        "INSERT INTO steps ({columns}) VALUES ({}) ON CONFLICT (task, number) DO UPDATE SET {}
        WHERE excluded.revision > steps.revision",
        placeholders(&columns),
        changes.join(", ")
    )
});

fn to_row(task: TaskId, record: &StepRecord) -> Vec<Value<'_>> {
    Vec::from(values![
        task,
        record.number,
        record.revision,
        record.kind.as_str(),
        record.status.as_str(),
        record.parent,
        record.tries,
        record.attempt,
        record.started_ms,
        record.ended_ms,
        record.began,
        record.order,
        record.child,
        record.left_behind,
        record.cleanup,
        &record.name,
        record.question.as_ref(),
        record.error.as_ref(),
        &record.key,
        record.digest.as_ref(),
        record.marks.as_ref(),
        record.state.as_ref(),
        record.output.as_ref(),
        record.result.as_ref(),
        record.event,
        record.bytes(),
    ])
}

/// Hashes a text. The store can save the hash instead of the text if it only needs to check the
/// text for equality.
pub fn hash_of(text: &str) -> [u8; 16] {
    derive_id(&[text.as_bytes()])
}

/// Writes the records of many tasks with one statement.
pub async fn save(sql: &Sql<'_>, task_steps: &[&TaskSteps]) -> Result<(), SqlFailure> {
    // One statement cannot change a row twice, so only the newest revision of each record is
    // written.
    let mut newest: BTreeMap<(TaskId, u32), &StepRecord> = BTreeMap::new();
    for steps in task_steps {
        for record in &steps.writes.records {
            let newest_record = newest.entry((steps.task, record.number)).or_insert(record);
            if record.revision > newest_record.revision {
                *newest_record = record;
            }
        }
    }

    let rows: Vec<_> = newest
        .into_iter()
        .map(|((task, _), record)| to_row(task, record))
        .collect();
    sql.defer_each(&UPSERT, &rows).await?;

    for steps in task_steps
        .iter()
        .filter(|steps| !steps.writes.logs.is_empty())
    {
        Box::pin(save_log(sql, steps)).await?;
    }
    Ok(())
}

async fn save_log(sql: &Sql<'_>, steps: &TaskSteps) -> Result<(), SqlFailure> {
    let TaskSteps {
        task,
        agent,
        writes,
        log_lines_max,
    } = steps;
    let count = "SELECT count(*), coalesce(max(number), 0) FROM task_logs WHERE task = ?1";
    let (count, last_number): (usize, u64) = sql
        .one(count, &values![*task], |row| Ok((row.take()?, row.take()?)))
        .await?;
    let mut rows = Vec::new();

    for (number, line) in (last_number + 1..).zip(&writes.logs) {
        let id = hash_of(&line.id);
        let key = line.key.as_deref().map(hash_of);
        let step = line.step.as_ref();
        rows.push(Vec::from(values![
            *task,
            id,
            number,
            *agent,
            line.at_ms,
            &line.level,
            key,
            step,
            &line.message
        ]));
    }

    let insert =
        "INSERT INTO task_logs (task, id, number, agent, at, level, step_key, step, message)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9) ON CONFLICT (task, id) DO NOTHING";
    let excess =
        (count + sql.execute_for_each(insert, &rows).await?).saturating_sub(*log_lines_max);
    if excess > 0 {
        let drop_oldest = "DELETE FROM task_logs WHERE task = ?1
            AND id = ANY(ARRAY(SELECT id FROM task_logs WHERE task = ?1 ORDER BY number LIMIT ?2))";
        sql.execute(drop_oldest, &values![*task, excess]).await?;
    }
    Ok(())
}
