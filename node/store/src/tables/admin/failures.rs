//! The console's list of failures. It groups the failed tasks that have not been retried by their
//! capability, error type and failed step.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use muster_protocol::admin::stored::{FailureRow, StoredRow};
use muster_protocol::base::json::Json;
use muster_protocol::base::text::truncate_middle;
use muster_protocol::step_records::record::failed_step;
use muster_protocol::tasks::record::{error_reason, error_type, underlying_error};

use super::select::paginate_in_memory;
use super::{AdminPageResult, task_history};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::damaged;
use crate::tables::tasks::lists::TaskListBuilder;
use crate::tables::tasks::selection::can_be_retried;
use crate::types::{AdminQuery, ResultPage};

/// Only this many of the newest failed tasks are grouped.
const TASKS_MAX: usize = 1_000;
const MESSAGE_CHARS: usize = 120;

fn read_failure_row(row: &mut Row<'_>) -> Result<StoredRow, SqlFailure> {
    let task_id = row.take()?;
    let error = damaged::read_document(row.cell()?, task_id).unwrap_or_else(Json::null);
    let cause = underlying_error(&error);

    Ok(StoredRow::Failure(FailureRow {
        task_id,
        error_type: error_type(&cause),
        failed_step: failed_step(&error),
        message: error_reason(&cause)
            .map(|text| truncate_middle(&text, MESSAGE_CHARS).into_owned()),
        capability: row.take()?,
        created_at: row.take()?,
        count: 0,
    }))
}

pub async fn failures(
    sql: &Sql<'_>,
    query: &AdminQuery,
    tasks: TaskListBuilder,
) -> AdminPageResult {
    let mut list = task_history::matching_tasks(sql, tasks, &query.filter).await?;
    list.statuses(&["failed"]);
    list.and(&can_be_retried("tasks"));
    let list = list.build("tasks", "id");
    let (cursor, offset) = ([0xFF_u8; 16], 0_u8);
    let mut parameters = list.values;
    parameters.extend(values![cursor, TASKS_MAX, offset]);
    let ids = sql
        .many(&list.page_query, &parameters, |row| row.take())
        .await?;

    let select_errors =
        "SELECT id, CASE WHEN octet_length(error) <= 65536 THEN error END, capability, created_at
        FROM tasks WHERE id = ANY(?1) ORDER BY id DESC";
    let mut groups = BTreeMap::new();
    for row in sql
        .many(select_errors, &[Value::Ids(ids)], read_failure_row)
        .await?
    {
        if let StoredRow::Failure(row) = row {
            let key = (
                row.capability.clone(),
                row.error_type.clone(),
                row.failed_step.clone(),
            );
            groups.entry(key).or_insert(row).count += 1;
        }
    }

    let mut groups: Vec<FailureRow> = groups.into_values().collect();
    groups.sort_by_key(|group| Reverse(group.count));

    let (page_groups, page) = paginate_in_memory(groups, &query.page);
    Ok(ResultPage {
        items: page_groups.into_iter().map(StoredRow::Failure).collect(),
        ..page
    })
}
