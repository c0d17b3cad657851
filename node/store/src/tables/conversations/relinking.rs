//! Changes the order of a conversation's turns. Each turn points to its predecessor, and its depth
//! is its position in that sequence. Several turns can have the same predecessor, and each of them
//! starts a branch.
//!
//! This file removes a turn, or makes turns follow a different predecessor.

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::TurnPosition;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_protocol::tasks::record::warnings::TaskWarning;

use super::{UPDATE, erasure, history, lock, update_values};
use crate::sql::{Sql, SqlFailure, values};
use crate::tables::tasks::{erased_keys, flags, reads};
use crate::types::TurnRemoval;

/// Defines `later` as the turn `?1` and all turns that follow it.
const WITH_LATER_TURNS: &str = "WITH RECURSIVE later (id) AS (SELECT ?1::uuid
    UNION ALL SELECT task FROM later JOIN turns ON coalesce(previous, conversation) = later.id)";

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
    if let Some(loser) = delete_states_from(sql, task)
        .await?
        .filter(|loser| *loser != task)
    {
        warn_of_deleted_state(sql, loser, "deleted", now).await?;
    }
    relink_successors(sql, task, turn.previous).await?;
    erased_keys::remember_turns(sql, &[task]).await?;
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
    now: Timestamp,
) -> Result<(), SqlFailure> {
    // Delete the states that this turn and later turns have saved, because they will not include
    // the retry's changes. The next new turn then starts from the state that the retry saves.
    if let Some(loser) = delete_states_from(sql, turn).await? {
        warn_of_deleted_state(sql, loser, "retried", now).await?;
    }
    sql.execute(
        "UPDATE turns SET previous = ?2 WHERE task = ?1",
        &values![turn, retry],
    )
    .await?;
    change_links(sql, turn, |links| links.previous = Some(retry)).await
}

/// Deletes the states of a turn and of all turns that follow it. Returns the last turn that had one.
async fn delete_states_from(sql: &Sql<'_>, task: TaskId) -> Result<Option<TaskId>, SqlFailure> {
    let query = format!(
        "{WITH_LATER_TURNS} SELECT task FROM turns WHERE task = ANY(ARRAY(SELECT id FROM later))
            AND EXISTS (SELECT 1 FROM turn_states s WHERE s.task = turns.task) ORDER BY depth DESC LIMIT 1"
    );
    let last_with_state: Option<TaskId> = sql
        .optional(&query, &values![task], |row| row.take())
        .await?;

    change_turn_and_successors(sql, task, "DELETE FROM turn_states").await?;
    Ok(last_with_state)
}

/// `cause` says what has happened to the earlier turn.
async fn warn_of_deleted_state(
    sql: &Sql<'_>,
    task: TaskId,
    cause: &str,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let warning = TaskWarning::from_server(
        "history_shortened",
        format!(
            "An earlier turn was {cause}, so the states that were saved since that turn are gone, \
             including this turn's."
        ),
        "Rebuild the state from the history, or save values that must last in your own database.",
        now,
    );
    change_record(sql, task, |record| {
        if warning.fits_beside(&record.warnings) {
            record.warnings.push(warning);
        }
    })
    .await
}

/// Runs an `UPDATE` or `DELETE` for a turn and all turns that follow it. `change` is the statement
/// without its `WHERE` clause.
async fn change_turn_and_successors(
    sql: &Sql<'_>,
    task: TaskId,
    change: &str,
) -> Result<(), SqlFailure> {
    let statement =
        format!("{WITH_LATER_TURNS} {change} WHERE task = ANY(ARRAY(SELECT id FROM later))");
    sql.execute(&statement, &values![task]).await.map(drop)
}

/// Changes a task's links to other tasks, which are stored in its JSON column `queue`.
async fn change_links(
    sql: &Sql<'_>,
    task: TaskId,
    change: impl FnOnce(&mut TaskLinks),
) -> Result<(), SqlFailure> {
    change_record(sql, task, |record| change(&mut record.links)).await
}

async fn change_record(
    sql: &Sql<'_>,
    task: TaskId,
    change: impl FnOnce(&mut QueueRecord),
) -> Result<(), SqlFailure> {
    let mut record = reads::without_input(sql, task).await?.queue;
    change(&mut record);

    let update = "UPDATE tasks SET queue = ?2, flags = ?3, conversation = ?4, updated_at = updated_at + 1 WHERE id = ?1";
    sql.execute(
        update,
        &values![
            task,
            Json::from_value(&record),
            flags::of(&record),
            record.links.conversation
        ],
    )
    .await
    .map(drop)
}
