//! The console's list of failures. It groups the failed tasks that have not been retried by their
//! capability, error type and failed step.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use muster_actors::ports::store::{AdminQuery, Page};
use muster_protocol::admin::stored::{FailureRow, StoredRow};
use muster_protocol::base::json::Json;
use muster_protocol::base::text::cut_middle;
use muster_protocol::step_records::record::failed_step;
use muster_protocol::tasks::record::{cause_of, error_reason, error_type};

use super::select::page_of;
use super::{Rows, task_history};
use crate::sql::{Failure, Row, Sql, Value};
use crate::tables::tasks::damaged;
use crate::tables::tasks::lists::{RecordFilteredList, TaskList};
use crate::tables::tasks::selection::{NOT_ERASED, awaits_retry};

/// Only this many of the newest failed tasks are grouped.
const TASKS_MAX: usize = 1_000;
const MESSAGE_CHARS: usize = 120;

fn read(row: &mut Row<'_>) -> Result<StoredRow, Failure> {
    let task_id = row.take()?;
    let error = damaged::document(row.cell()?, task_id).unwrap_or_else(Json::null);
    let cause = cause_of(&error);

    Ok(StoredRow::Failure(FailureRow {
        task_id,
        error_type: error_type(&cause),
        failed_step: failed_step(&error),
        message: error_reason(&cause).map(|text| cut_middle(&text, MESSAGE_CHARS).into_owned()),
        capability: row.take()?,
        created_at: row.take()?,
        count: 0,
    }))
}

pub async fn failures(sql: &Sql<'_>, query: &AdminQuery, tasks: TaskList) -> Rows {
    let mut list = task_history::matching(sql, tasks, &query.filter).await?;
    list.statuses(&["failed"]);
    list.and(&awaits_retry("tasks"));
    let ids = RecordFilteredList::new(list, vec![NOT_ERASED])
        .newest_ids(sql, None, TASKS_MAX)
        .await?;

    let select_errors =
        "SELECT id, CASE WHEN octet_length(error) <= 65536 THEN error END, capability, created_at
        FROM tasks WHERE id = ANY(?1) ORDER BY id DESC";
    let mut groups = BTreeMap::new();
    for row in sql.many(select_errors, &[Value::Ids(ids)], read).await? {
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

    let (page_groups, page) = page_of(groups, &query.page);
    Ok(Page {
        items: page_groups.into_iter().map(StoredRow::Failure).collect(),
        ..page
    })
}
