//! Keeps large tasks from filling memory when many are read at once.

use muster_actors::ports::store::Page;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::task::Task;

use super::task_columns::{BRIEF, WITHOUT_INPUT, read_task};
use super::tasks;
use crate::sql::{Failure, Sql, values};

/// A page ends once its tasks have this many bytes.
const PAGE_BYTES: usize = 8 * 1024 * 1024;

/// A task by [`BRIEF`].
pub async fn brief(sql: &Sql<'_>, id: TaskId) -> Result<Task, Failure> {
    sql.one(&format!("SELECT {} FROM tasks WHERE id = ?1", *BRIEF), &values![id], read_task).await
}

pub async fn without_input(sql: &Sql<'_>, id: TaskId) -> Result<Task, Failure> {
    sql.one(&format!("SELECT {} FROM tasks WHERE id = ?1", *WITHOUT_INPUT), &values![id], read_task).await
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
