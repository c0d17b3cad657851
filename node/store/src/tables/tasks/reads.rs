//! Reads tasks and their timelines. A list loads large tasks one at a time and stops when the page
//! is full, which bounds its memory use.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::bulk::BulkOperation;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::{Task, TimelineEntry};

use super::columns::{ALL_COLUMNS, LIST_COLUMNS, WITH_SMALL_INPUT, WITHOUT_INPUT, read_task};
use super::damaged;
use crate::sql::filtered_scan::FilteredScan;
use crate::sql::{Row, Sql, SqlFailure, Value, pages, values};
use crate::tables::lists::{ListQueries, read_page};
use crate::tables::tasks::lists::{TaskListBuilder, apply_filter};
use crate::types::{COUNTED_MAX, PageRequest, ResultPage, TaskFilter};

/// A page ends once its tasks have this many bytes.
const PAGE_BYTES: usize = 8 * 1024 * 1024;

/// Reads a task, omitting its input if that is large.
pub async fn with_small_input(sql: &Sql<'_>, id: TaskId) -> Result<Task, SqlFailure> {
    let query = format!("SELECT {} FROM tasks WHERE id = ?1", *WITH_SMALL_INPUT);
    sql.one(&query, &values![id], read_task).await
}

pub async fn without_input(sql: &Sql<'_>, id: TaskId) -> Result<Task, SqlFailure> {
    let query = format!("SELECT {} FROM tasks WHERE id = ?1", *WITHOUT_INPUT);
    sql.one(&query, &values![id], read_task).await
}

/// Loads the inputs and outputs that the list query omitted, and cuts the page short once it
/// reaches [`PAGE_BYTES`].
pub async fn load_large_tasks(
    sql: &Sql<'_>,
    mut page: ResultPage<Task>,
) -> Result<ResultPage<Task>, SqlFailure> {
    let mut bytes = 0;
    for index in 0..page.items.len() {
        if bytes >= PAGE_BYTES {
            page.items.truncate(index);
            page.next = page.items.last().map(|task| *task.id.as_bytes());
            break;
        }

        let task = &mut page.items[index];
        if task.input_omitted {
            *task = self::task(sql, task.id).await?;
        }

        let output_bytes = task
            .output
            .as_ref()
            .map_or(0, |output| output.as_bytes().len());
        bytes += task.input_bytes() + output_bytes;
    }

    Ok(page)
}

pub async fn task(sql: &Sql<'_>, id: TaskId) -> Result<Task, SqlFailure> {
    let query = format!("SELECT {} FROM tasks WHERE id = ?1", *ALL_COLUMNS);
    sql.one(&query, &values![id], read_task).await
}

/// Reads the task that was created by the request with this idempotency key.
pub async fn task_of_request(sql: &Sql<'_>, request: RequestHash) -> Result<Task, SqlFailure> {
    let query = format!("SELECT {} FROM tasks WHERE request = ?1", *ALL_COLUMNS);
    sql.one(&query, &values![&request], read_task).await
}

/// Lists tasks, newest first.
pub async fn tasks(
    sql: &Sql<'_>,
    filter: &TaskFilter,
    request: &PageRequest,
    has_filter_indexes: bool,
) -> Result<ResultPage<Task>, SqlFailure> {
    let builder = apply_filter(
        TaskListBuilder::new(sql.dialect(), has_filter_indexes),
        filter,
    );

    let page = if let Some(BulkOperation::Answer(answer)) = &filter.allows_action {
        let list = builder.build("tasks", "id, queue");
        Box::pin(page_of_askers(sql, &list, &answer.question, request)).await?
    } else {
        let list = builder.build("tasks", &LIST_COLUMNS);
        read_page(sql, &list, request, 0, read_task, |task| {
            *task.id.as_bytes()
        })
        .await?
    };
    load_large_tasks(sql, page).await
}

/// Returns the ids of the newest `count` tasks of a list that have this open question for their
/// client's side. With a cursor, only older tasks count.
async fn newest_askers(
    sql: &Sql<'_>,
    list: &ListQueries,
    question: &str,
    cursor: Option<[u8; 16]>,
    count: usize,
) -> Result<Vec<[u8; 16]>, SqlFailure> {
    let offset = 0_u8;
    let mut parameters = list.values.clone();
    parameters.extend(values![cursor.unwrap_or([0xFF; 16]), count, offset]);
    let scan = FilteredScan {
        query: &list.page_query,
        parameters,
        cursor_index: list.values.len(),
    };

    let id_if_asking = |id, row: &mut Row<'_>| {
        let record =
            damaged::read_queue_record(row.cell()?, TaskId::from_bytes(id), TaskLinks::default())?;
        let mut questions = record.iter().flat_map(|record| record.waits.questions());
        let is_asking = questions.any(|open| open.id == question && !open.is_for_provider());
        Ok(is_asking.then_some(id))
    };
    scan.take(sql, count, id_if_asking).await
}

async fn page_of_askers(
    sql: &Sql<'_>,
    list: &ListQueries,
    question: &str,
    request: &PageRequest,
) -> Result<ResultPage<Task>, SqlFailure> {
    // The extra id shows whether another page follows.
    let ids = newest_askers(
        sql,
        list,
        question,
        request.after,
        request.limit.saturating_add(1),
    )
    .await?;

    let is_only_page = request.after.is_none() && ids.len() <= request.limit;
    let total = if is_only_page {
        ids.len()
    } else {
        let count_max = usize::try_from(COUNTED_MAX).unwrap_or(usize::MAX);
        newest_askers(sql, list, question, None, count_max)
            .await?
            .len()
    };
    let id_page = pages::build_page(ids, request.limit, total as u64, |id| *id);

    let query = format!(
        "SELECT {} FROM tasks WHERE id = ANY(?1) ORDER BY id DESC",
        *LIST_COLUMNS
    );
    let items = sql
        .many(&query, &[Value::Ids(id_page.items)], read_task)
        .await?;
    Ok(ResultPage {
        items,
        total: id_page.total,
        next: id_page.next,
    })
}

/// Reads a task's timeline, oldest entry first.
pub async fn timeline(sql: &Sql<'_>, id: TaskId) -> Result<Vec<TimelineEntry>, SqlFailure> {
    let query =
        "SELECT at, event, agent, reason, message FROM timeline WHERE task = ?1 ORDER BY entry";
    let read = |row: &mut Row<'_>| {
        let mut entry = TimelineEntry {
            at: row.take()?,
            event: row.take()?,
            agent_id: row.take()?,
            reason: row.take()?,
            message: row.take()?,
            worker_name: None,
        };
        // These entries store the worker's name in the column `message`.
        if matches!(entry.event.as_str(), "task_claimed" | "task_started") {
            entry.worker_name = entry.message.take();
        }
        Ok(entry)
    };
    sql.many(query, &values![id], read).await
}
