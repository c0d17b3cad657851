//! Keeps large tasks from filling memory when many are read at once.

use std::sync::LazyLock;

use muster_actors::ports::store::Page;
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::REPEATED_INPUT_BYTES_MAX;
use muster_protocol::tasks::task::Task;

use super::tasks::{self, COLUMNS, read_task};
use crate::sql::{Failure, Sql, values};

/// A listed task with more input and output than this is read on its own.
const LISTED_BYTES_MAX: usize = 64 * 1024;
/// A page ends once its tasks have this many bytes.
const PAGE_BYTES: usize = 8 * 1024 * 1024;

/// [`COLUMNS`] without an input that events do not repeat.
pub static BRIEF_COLUMNS: LazyLock<String> = LazyLock::new(|| {
    COLUMNS.replace(
        "input",
        &format!("CASE WHEN octet_length(input) <= {REPEATED_INPUT_BYTES_MAX} THEN input END"),
    )
});

/// [`COLUMNS`] without the documents of large tasks, which [`fill_page`] then reads.
pub static LISTED_COLUMNS: LazyLock<String> = LazyLock::new(|| {
    let if_small =
        format!("CASE WHEN octet_length(input) + coalesce(octet_length(output), 0) <= {LISTED_BYTES_MAX}");
    COLUMNS.replace(
        "input, output",
        &format!("{if_small} THEN input END AS input, {if_small} THEN output END AS output"),
    )
});

/// A task by [`BRIEF_COLUMNS`].
pub async fn brief(sql: &Sql<'_>, id: TaskId) -> Result<Task, Failure> {
    sql.one(&format!("SELECT {} FROM tasks WHERE id = ?1", *BRIEF_COLUMNS), &values![id], read_task).await
}

/// Reads the large tasks of a page, and ends it early once it is full.
pub async fn fill_page(sql: &Sql<'_>, mut page: Page<Task>) -> Result<Page<Task>, Failure> {
    let mut bytes = 0;
    for at in 0..page.items.len() {
        if bytes >= PAGE_BYTES {
            page.items.truncate(at);
            page.next = page.items.last().map(|task| *task.id.as_bytes());
            break;
        }
        let task = &mut page.items[at];
        if task.input_omitted {
            *task = tasks::task(sql, task.id).await?;
        }
        bytes += task.input_bytes() + task.output.as_ref().map_or(0, |output| output.as_bytes().len());
    }
    Ok(page)
}
