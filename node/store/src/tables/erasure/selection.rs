//! The SQL that selects the tasks of an erasure.

use crate::sql::{Value, values};
use crate::tables::tasks::boundary;
use crate::types::TaskSelection;

/// The condition that a task belongs to the end user `?2` of the client `?1`.
///
/// It leaves out the child tasks whose root task has an end user. Such a child inherits the end
/// user's name from the root task, which another client may have created. That client's "alice" is
/// not the same person as this client's "alice".
pub const OF_END_USER: &str = "client = ?1 AND external_client = ?2 AND (SELECT r.external_client FROM tasks r WHERE r.id = tasks.root) IS NULL";

/// Returns the SQL condition for the selected rows of `tasks`, and its parameters.
pub fn selection_condition(selection: &TaskSelection) -> (&'static str, Vec<Value<'_>>) {
    match selection {
        TaskSelection::One(id) => ("id = ?1", Vec::from(values![*id])),
        TaskSelection::OfClients(clients) => {
            ("client = ANY(?1)", vec![Value::Ids(clients.clone())])
        }
        TaskSelection::OfEndUser(client, name) => (OF_END_USER, Vec::from(values![*client, name])),
    }
}

/// Returns an SQL `WITH` clause that defines `tree` as the tasks that meet `condition`, and their
/// descendants. Another owner's children are left out, because they outlive the erasure.
pub fn with_erased_tree(condition: &str) -> String {
    let root_side = boundary::side("tasks");
    let child_side = boundary::side("c");
    format!(
        "WITH RECURSIVE tree (id, side, escrow, ended_at) AS (
            SELECT id, {root_side}, escrow, ended_at FROM tasks WHERE {condition}
            UNION ALL SELECT c.id, tree.side, c.escrow, c.ended_at FROM tree JOIN tasks c ON c.parent = tree.id
                WHERE {child_side} = tree.side)"
    )
}
