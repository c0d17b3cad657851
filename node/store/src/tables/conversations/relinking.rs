//! Changes the order of a conversation's turns (the tasks that answer its messages). Each turn
//! points to its predecessor, and its depth is its position in that sequence. Several turns can
//! have the same predecessor, and each of them starts a branch. The *head* is the last turn of the
//! current branch.
//!
//! This file removes a turn, or makes turns follow a different predecessor.

use muster_actors::ports::store::TurnRemoval;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::TurnPosition;
use muster_protocol::tasks::record::links::TaskLinks;

use super::{UPDATE, erasure, history, lock, update_values};
use crate::sql::{Sql, SqlFailure, values};
use crate::tables::tasks::reads;

/// Removes a turn from a conversation. The turn's successors then follow its predecessor. Removing
/// the only turn deletes the conversation.
pub async fn remove_turn(
    sql: &Sql<'_>,
    id: ConversationId,
    task: TaskId,
    now: Timestamp,
) -> Result<TurnRemoval, SqlFailure> {
    let mut conversation = lock(sql, id).await?;
    if !conversation.open_turns.is_empty() {
        return Ok(TurnRemoval::Busy(conversation.open_turns));
    }

    let Some(turn) = history::select_turns(sql, "task = ?1", &values![task])
        .await?
        .pop()
    else {
        return Ok(TurnRemoval::Removed);
    };
    if conversation.turn_count == 1 || conversation.is_deleted {
        return erasure::mark_deleted(sql, id)
            .await
            .map(|_| TurnRemoval::WasLast);
    }

    // A turn can save state for the turns after it. Delete the states of the later turns too,
    // because they may contain this turn's content.
    change_turn_and_successors(sql, task, "DELETE FROM turn_states").await?;
    relink_successors(sql, task, turn.previous).await?;
    sql.execute("DELETE FROM turns WHERE task = ?1", &values![task])
        .await?;
    change_links(sql, task, |links| links.conversation = None).await?;

    let head = match conversation.head {
        Some(head) if head.task == task => turn.previous,
        Some(head) => Some(head.task),
        None => None,
    };
    conversation.head = history::select_turns(sql, "task = ?1", &values![head])
        .await?
        .pop()
        .map(|head| head.position);
    conversation.record_erased_turn(&reads::task(sql, task).await?.input, now);
    sql.execute(&UPDATE, &update_values(&conversation)).await?;
    Ok(TurnRemoval::Removed)
}

/// Makes a turn's successors follow its predecessor.
async fn relink_successors(
    sql: &Sql<'_>,
    task: TaskId,
    previous: Option<TaskId>,
) -> Result<(), SqlFailure> {
    change_turn_and_successors(sql, task, "UPDATE turns SET depth = depth - 1").await?;
    let relink =
        "UPDATE turns SET previous = ?2 WHERE coalesce(previous, conversation) = ?1 RETURNING task";
    let successors: Vec<TaskId> = sql
        .many(relink, &values![task, previous], |row| row.take())
        .await?;
    for next in successors {
        change_links(sql, next, |links| links.previous = previous).await?;
    }
    Ok(())
}

/// Moves waiting instructions (turns whose messages only the worker sees) to another branch. Each
/// instruction is paired with its new predecessor.
pub(super) async fn move_instructions(
    sql: &Sql<'_>,
    instructions: &[(TaskId, TurnPosition)],
) -> Result<(), SqlFailure> {
    // Detach the last instruction first. If an earlier instruction were detached first, the
    // instructions after it would have to be relinked to its predecessor.
    for (task, previous) in instructions.iter().rev() {
        let former_previous = sql
            .one(
                "SELECT previous FROM turns WHERE task = ?1",
                &values![*task],
                |row| row.take(),
            )
            .await?;
        relink_successors(sql, *task, former_previous).await?;
        sql.execute(
            "UPDATE turns SET previous = NULL WHERE task = ?1",
            &values![*task],
        )
        .await?;
        change_links(sql, *task, |links| links.previous = Some(previous.task)).await?;
    }

    let rows: Vec<_> = instructions
        .iter()
        .map(|(task, previous)| Vec::from(values![*task, previous.task, previous.depth + 1]))
        .collect();
    sql.execute_for_each(
        "UPDATE turns SET previous = ?2, depth = ?3 WHERE task IN (?1)",
        &rows,
    )
    .await
    .map(drop)
}

/// Makes `turn` follow `retry`, a turn that retries an earlier one. No depths change, because
/// `retry` has the same position in the conversation as the turn that `turn` followed before.
pub(super) async fn move_behind(
    sql: &Sql<'_>,
    turn: TaskId,
    retry: TaskId,
) -> Result<(), SqlFailure> {
    // Delete the states that this turn and later turns have saved, because they will not include
    // the retry's changes. The next new turn then starts from the state that the retry saves.
    change_turn_and_successors(sql, turn, "DELETE FROM turn_states").await?;
    sql.execute(
        "UPDATE turns SET previous = ?2 WHERE task = ?1",
        &values![turn, retry],
    )
    .await?;
    change_links(sql, turn, |links| links.previous = Some(retry)).await
}

/// Runs an `UPDATE` or `DELETE` for a turn and all turns that follow it. `change` is the statement
/// without its `WHERE` clause.
async fn change_turn_and_successors(
    sql: &Sql<'_>,
    task: TaskId,
    change: &str,
) -> Result<(), SqlFailure> {
    let statement = format!(
        "WITH RECURSIVE later (id) AS (SELECT ?1::uuid
            UNION ALL SELECT task FROM later JOIN turns ON coalesce(previous, conversation) = later.id)
        {change} WHERE task = ANY(ARRAY(SELECT id FROM later))"
    );
    sql.execute(&statement, &values![task]).await.map(drop)
}

/// Changes a task's links to other tasks, which are stored in its JSON column `queue`.
async fn change_links(
    sql: &Sql<'_>,
    task: TaskId,
    change: impl FnOnce(&mut TaskLinks),
) -> Result<(), SqlFailure> {
    let Some(mut record) = reads::without_input(sql, task).await?.queue else {
        return Ok(());
    };

    change(&mut record.links);
    let update =
        "UPDATE tasks SET queue = ?2, conversation = ?3, updated_at = updated_at + 1 WHERE id = ?1";
    sql.execute(
        update,
        &values![task, Json::from_value(&record), record.links.conversation],
    )
    .await
    .map(drop)
}
