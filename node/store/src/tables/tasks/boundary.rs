//! The boundary between owners within a tree of tasks. A child is *foreign* if its client is on
//! another side than its parent's client. Such a child is a seller's own work, so it outlives
//! whatever the buyer deletes.
//!
//! `protocol/src/tasks/access.rs` has the rest of the access policy.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::record::Task;

use super::columns::{WITHOUT_INPUT, read_task};
use super::flags;
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The maximum numbers of foreign children, and of their descendants, that one transaction detaches.
const CHILDREN_MAX: usize = 32;
const DESCENDANTS_MAX: usize = 256;

/// Returns an SQL expression for the side of the client of a row of `tasks`.
pub fn side(table: &str) -> String {
    format!("coalesce({table}.client_owner, {table}.client)")
}

/// Returns the SQL condition that a row of `tasks` has a root whose client is on another side.
pub fn has_foreign_root() -> String {
    format!(
        "EXISTS (SELECT 1 FROM tasks r WHERE r.id = tasks.root AND {} <> {})",
        side("r"),
        side("tasks")
    )
}

/// Locks and reads tasks, which may be open. Like a queue transaction, this locks their roots first.
async fn lock_tasks(sql: &Sql<'_>, ids: &[TaskId]) -> Result<Vec<Task>, SqlFailure> {
    let parameters = [Value::ids(ids.iter().copied())];
    let lock_roots =
        "SELECT 1 FROM tasks WHERE id = ANY(ARRAY(SELECT root FROM tasks WHERE id = ANY(?1)))
        ORDER BY id FOR NO KEY UPDATE";
    sql.lock(lock_roots, &parameters).await?;
    let lock = "SELECT 1 FROM tasks WHERE id = ANY(?1) ORDER BY id FOR NO KEY UPDATE";
    sql.lock(lock, &parameters).await?;

    let query = format!("SELECT {} FROM tasks WHERE id = ANY(?1)", *WITHOUT_INPUT);
    sql.many(&query, &parameters, read_task).await
}

/// Takes a seller's children out of the buyer's conversation, which is being deleted.
pub async fn leave_conversation(sql: &Sql<'_>, ids: &[TaskId]) -> Result<(), SqlFailure> {
    let mut rows = Vec::new();
    for task in lock_tasks(sql, ids).await? {
        let mut record = task.queue;
        record.links.conversation = None;
        rows.push(Vec::from(values![
            task.id,
            Json::from_value(&record),
            flags::of(&record)
        ]));
    }

    let update = "UPDATE tasks SET conversation = NULL, queue = ?2, flags = ?3, updated_at = updated_at + 1 WHERE id IN (?1)";
    sql.defer_each(update, &rows).await
}

/// A task that will belong to the tree of `new_root`.
struct DetachedTask {
    id: TaskId,
    new_root: TaskId,
    /// The buyer's end user, whose name the task may have inherited.
    buyers_end_user: Option<String>,
}

/// Makes some foreign children of these tasks the roots of their own trees, so that `parents` can be
/// deleted. Returns `false` if there is no foreign child. Otherwise, call this again.
pub async fn detach_foreign_children(
    sql: &Sql<'_>,
    parents: &[TaskId],
) -> Result<bool, SqlFailure> {
    let read = |row: &mut Row<'_>| {
        Ok(DetachedTask {
            id: row.take()?,
            new_root: row.take()?,
            buyers_end_user: row.take()?,
        })
    };

    let children_query = format!(
        "SELECT c.id, c.id, p.external_client FROM tasks p JOIN tasks c ON c.parent = p.id
        WHERE p.id = ANY(?1) AND {} <> {} LIMIT {CHILDREN_MAX}",
        side("p"),
        side("c")
    );
    let parent_ids = [Value::ids(parents.iter().copied())];
    let children = sql.many(&children_query, &parent_ids, read).await?;
    if children.is_empty() {
        return Ok(false);
    }

    // The children come last, because an interrupted erasure finds their descendants through them.
    let descendants_query = format!(
        "WITH RECURSIVE tree (id, root, new_root) AS (SELECT id, root, parent FROM tasks WHERE parent = ANY(?1)
            UNION ALL SELECT c.id, c.root, tree.new_root FROM tree JOIN tasks c ON c.parent = tree.id)
        SELECT id, new_root, (SELECT p.external_client FROM tasks c JOIN tasks p ON p.id = c.parent WHERE c.id = tree.new_root)
        FROM tree WHERE root <> new_root LIMIT {DESCENDANTS_MAX}"
    );
    let child_ids = [Value::ids(children.iter().map(|child| child.id))];
    let descendants = sql.many(&descendants_query, &child_ids, read).await?;
    let next = if descendants.is_empty() {
        children
    } else {
        descendants
    };
    detach(sql, &next).await?;
    Ok(true)
}

async fn detach(sql: &Sql<'_>, detached: &[DetachedTask]) -> Result<(), SqlFailure> {
    let ids: Vec<TaskId> = detached.iter().map(|task| task.id).collect();
    let mut rows = Vec::new();
    for mut task in lock_tasks(sql, &ids).await? {
        let Some(plan) = detached.iter().find(|plan| plan.id == task.id) else {
            continue;
        };

        let is_new_root = task.id == plan.new_root;
        let parent = task.parent().filter(|_| !is_new_root);
        let root = (!is_new_root).then_some(plan.new_root);
        let ancestors = task.queue.links.ancestors.iter();
        let count = ancestors.take_while(|id| **id != plan.new_root).count();
        task.queue.links.drop_ancestors(count);

        // Without the buyer's task, the name would mean the seller's own end user of that name.
        let end_user = task
            .external_client
            .filter(|name| plan.buyers_end_user.as_ref() != Some(name));
        let record = Json::from_value(&task.queue);
        let flags = flags::of(&task.queue);
        rows.push(Vec::from(values![
            task.id, parent, root, end_user, record, flags
        ]));
    }

    let update = "UPDATE tasks SET parent = ?2, root = ?3, external_client = ?4, queue = ?5, flags = ?6, conversation = NULL,
        updated_at = updated_at + 1 WHERE id IN (?1)";
    sql.defer_each(update, &rows).await
}
