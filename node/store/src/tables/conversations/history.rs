//! Reads the history of conversations. Each turn has a row in `turns` that points to the previous
//! turn. A turn's *path* consists of the turn and all of its predecessors, and its *depth* is the
//! length of that path. Reading the newest turns of a path costs the same however long the path is.
//!
//! A *fold* is a task's output chunks, combined into complete parts. Folds are saved in
//! `turn_parts`, where they outlive the chunks.

use std::sync::LazyLock;

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::conversation::{
    TurnEntry, TurnPosition, TurnSelector, hash_turn_key,
};
use muster_protocol::conversations::steering;
use muster_protocol::conversations::view::AssembledOutput;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::fold::PartFolder;
use muster_protocol::tasks::record::Task;

use crate::StoreError;
use crate::damage::Damage;
use crate::sql::pages::placeholders;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::columns::{ALL_COLUMNS, WITHOUT_INPUT, read_task};
use crate::tables::tasks::damaged::LOST_PARTS;
use crate::tables::tasks::flags::TaskFlag;
use crate::tables::tasks::{reads, retries, stream_output, task_messages};
use crate::types::{HistoryRequest, ResultPage, StoredTurn};

const COLUMNS: &str =
    "task, depth, conversation, previous, key, message_fingerprint, message_id, version";

/// Inserts a turn. [`insert_values`] returns the parameters.
pub(super) static INSERT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "INSERT INTO turns ({COLUMNS}) VALUES ({})",
        placeholders(COLUMNS)
    )
});

pub(super) fn insert_values(turn: &TurnEntry) -> Vec<Value<'_>> {
    Vec::from(values![
        turn.position.task,
        turn.position.depth,
        turn.conversation,
        turn.previous,
        turn.key,
        turn.message_fingerprint,
        turn.message_id.as_ref(),
        turn.version
    ])
}

pub(super) async fn select_turns(
    sql: &Sql<'_>,
    condition: &str,
    values: &[Value<'_>],
) -> Result<Vec<TurnEntry>, SqlFailure> {
    let read = |row: &mut Row<'_>| {
        Ok(TurnEntry {
            position: TurnPosition {
                task: row.take()?,
                depth: row.take()?,
            },
            conversation: row.take()?,
            previous: row.take()?,
            key: row.take()?,
            message_fingerprint: row.take()?,
            message_id: row.take()?,
            version: row.take()?,
        })
    };

    sql.many(
        &format!("SELECT {COLUMNS} FROM turns WHERE {condition}"),
        values,
        read,
    )
    .await
}

/// Tries the selectors in `names` in order, and stops at the first selector that matches any turn.
/// Returns the newest turn that this selector matches.
pub(super) async fn find(
    sql: &Sql<'_>,
    id: ConversationId,
    names: &[TurnSelector],
) -> Result<Option<TurnEntry>, SqlFailure> {
    for name in names {
        let found = match name {
            TurnSelector::Task(task) => select_turns(sql, "task = ?1", &values![*task]).await?,
            TurnSelector::After(previous) => {
                // The index is keyed by each turn's previous turn. A conversation's first turn has
                // no previous turn, so it is indexed under the conversation's id instead.
                let after = previous.map_or(*id.as_bytes(), |previous| *previous.as_bytes());
                select_turns(
                    sql,
                    "coalesce(previous, conversation) = ?1",
                    &values![after],
                )
                .await?
            }
            TurnSelector::Key(key) => {
                select_turns(sql, "key = ?1", &values![hash_turn_key(id, key)]).await?
            }
            TurnSelector::Message(message) => {
                select_turns(
                    sql,
                    "conversation = ?1 AND message_id = ?2",
                    &values![id, message],
                )
                .await?
            }
        };

        if let Some(newest) = found
            .into_iter()
            .filter(|entry| entry.conversation == id)
            .max_by_key(|entry| entry.position.task)
        {
            return Ok(Some(newest));
        }
    }

    Ok(None)
}

/// A `WITH` clause that defines `path`, which lists the turn `?1` and at most `?2` of its
/// predecessors. Each row also has its distance from `?1`. The clause uses a subquery instead of a
/// join, because a subquery is always one lookup by key, whatever the planner's statistics say.
const PATH: &str = "WITH RECURSIVE path (id, distance) AS (SELECT ?1::uuid, 0::bigint UNION ALL
    SELECT (SELECT previous FROM turns WHERE task = path.id), distance + 1 FROM path WHERE id IS NOT NULL AND distance < ?2)";

async fn turn_depth(
    sql: &Sql<'_>,
    conversation: ConversationId,
    task: TaskId,
) -> Result<u32, SqlFailure> {
    let entry = select_turns(sql, "task = ?1", &values![task]).await?.pop();
    Ok(entry
        .filter(|entry| entry.conversation == conversation)
        .ok_or(StoreError::NotFound)?
        .position
        .depth)
}

/// Returns the number of steps from the requested turn back to the turn `earlier`. Fails with
/// `NotFound` if `earlier` is not among its predecessors. This prevents a worker from reading other
/// branches of the conversation by passing one of their turns as a cursor.
async fn distance_on_path(
    sql: &Sql<'_>,
    request: &HistoryRequest,
    requested_depth: u32,
    earlier: TaskId,
) -> Result<u32, SqlFailure> {
    if earlier == request.task {
        return Ok(0);
    }
    let distance =
        requested_depth.saturating_sub(turn_depth(sql, request.conversation, earlier).await?);
    let on_path = format!("{PATH} SELECT 1 FROM path WHERE id = ?3");
    sql.one(&on_path, &values![request.task, distance, earlier], |_| {
        Ok(())
    })
    .await?;
    Ok(distance)
}

pub(super) async fn first_turn(sql: &Sql<'_>, task: TaskId) -> Result<TaskId, SqlFailure> {
    let query =
        format!("{PATH} SELECT id FROM path WHERE id IS NOT NULL ORDER BY distance DESC LIMIT 1");
    sql.one(&query, &values![task, u32::MAX], |row| row.take())
        .await
}

/// Reads a page of the requested turn's path, newest turn first.
pub(super) async fn read_path_page(
    sql: &Sql<'_>,
    request: &HistoryRequest,
) -> Result<ResultPage<StoredTurn>, SqlFailure> {
    let depth = turn_depth(sql, request.conversation, request.task).await?;
    let mut total = request
        .window
        .last
        .map_or(depth, |last| depth.min(last.saturating_add(1)));
    if let Some(after) = request.window.after {
        total = total.min(distance_on_path(sql, request, depth, after).await?);
    }

    let newest = request.page.after.map_or(request.task, TaskId::from_bytes);
    let skipped = distance_on_path(sql, request, depth, newest).await?;
    let older_count = total.checked_sub(skipped + 1).ok_or(StoreError::NotFound)? as usize;

    // Read the sizes first, to choose a page without loading too much data.
    let sizes_query = format!(
        "{PATH} SELECT id, (SELECT octet_length(input) + coalesce(octet_length(output), 0) FROM tasks WHERE tasks.id = path.id)
            + coalesce((SELECT octet_length(parts) FROM turn_parts WHERE task = path.id), 0)
        FROM path WHERE id IS NOT NULL ORDER BY distance"
    );
    let sizes: Vec<(TaskId, usize)> = sql
        .many(
            &sizes_query,
            &values![newest, request.page.limit.min(older_count)],
            |row| Ok((row.take()?, row.take()?)),
        )
        .await?;

    let mut ids = Vec::new();
    let mut bytes = 0;
    for (id, size) in sizes.iter().take(request.page.limit) {
        bytes += size;
        if bytes > request.bytes_max && !ids.is_empty() {
            break;
        }
        ids.push(*id);
    }

    let next = sizes.get(ids.len()).map(|(id, _)| *id.as_bytes());
    Ok(ResultPage {
        items: read_turns(sql, request, &ids).await?,
        total: total.into(),
        next,
    })
}

/// Reads turns with their folds and siblings, in the order of `ids`. Siblings are the turns that
/// follow the same predecessor.
async fn read_turns(
    sql: &Sql<'_>,
    request: &HistoryRequest,
    ids: &[TaskId],
) -> Result<Vec<StoredTurn>, SqlFailure> {
    let query = format!(
        "SELECT {}, (SELECT parts FROM turn_parts WHERE task = tasks.id AND ?2), (SELECT last_seq FROM turn_parts WHERE task = tasks.id),
            (SELECT previous FROM turns WHERE task = tasks.id)
        FROM tasks WHERE id = ANY(?1)",
        *ALL_COLUMNS
    );

    let read = |row: &mut Row<'_>| {
        let mut task = read_task(row)?;
        let parts = row
            .cell()?
            .json_or(LOST_PARTS, Damage::for_task("turn_parts", task.id));
        let folded = parts
            .zip(row.take()?)
            .map(|(parts, last_seq)| AssembledOutput { parts, last_seq });

        // Take the id of the previous turn from the table `turns`. The task's queue record normally
        // has that id too, but loses it if the record is corrupt.
        task.queue.links.previous = row.take()?;

        Ok(StoredTurn {
            task,
            folded,
            siblings: Vec::new(),
        })
    };

    let mut turns = sql
        .many(
            &query,
            &[Value::ids(ids.iter().copied()), request.with_parts.into()],
            read,
        )
        .await?;
    turns.sort_by_cached_key(|turn| ids.iter().position(|id| *id == turn.task.id));

    let predecessor_key = |turn: &StoredTurn| {
        let previous = turn.task.queue.links.previous;
        previous.map_or(*request.conversation.as_bytes(), |previous| {
            *previous.as_bytes()
        })
    };

    let query = "SELECT coalesce(previous, conversation), task FROM turns WHERE coalesce(previous, conversation) = ANY(?1)";
    let predecessor_keys = [Value::Ids(turns.iter().map(predecessor_key).collect())];
    let mut siblings: Vec<([u8; 16], TaskId)> = sql
        .many(query, &predecessor_keys, |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;
    siblings.sort_unstable();

    for turn in &mut turns {
        let own_key = predecessor_key(turn);
        turn.siblings = siblings
            .iter()
            .filter(|(after, _)| *after == own_key)
            .map(|(_, task)| *task)
            .collect();
    }

    Ok(turns)
}

/// Saves a turn's fold, which is its output combined into complete parts. Does nothing if the turn
/// already has a fold, or has been erased.
pub(super) async fn save_fold(
    sql: &Sql<'_>,
    task: TaskId,
    folded: &AssembledOutput,
) -> Result<(), SqlFailure> {
    let lock = "SELECT 1 FROM turns WHERE task = ?1 FOR KEY SHARE";
    if sql.exists(lock, &values![task]).await? {
        insert_fold(sql, task, folded).await?;
    }
    Ok(())
}

async fn insert_fold(
    sql: &Sql<'_>,
    task: TaskId,
    folded: &AssembledOutput,
) -> Result<(), SqlFailure> {
    let insert = "INSERT INTO turn_parts (task, last_seq, parts) VALUES (?1, ?2, ?3) ON CONFLICT (task) DO NOTHING";
    sql.defer(insert, &values![task, folded.last_seq, &folded.parts])
        .await
}

const CHILD_FOLD_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of tasks whose combined output (fold) is held in memory at once.
const FOLDED_AT_ONCE: usize = 64;

/// Saves the output of ended tasks as folds, before their chunks are deleted. A fold holds the
/// chunks combined into complete parts. A task's output is saved only if it is still needed, as in
/// these two cases:
///
/// * The task is a conversation turn that has no fold yet.
/// * The task is a completed child whose parent may still read its stream. The parent must be open
///   or retryable, and must either relay the stream or use it as the child's result.
pub async fn save_needed_folds(sql: &Sql<'_>, ids: &[TaskId]) -> Result<(), SqlFailure> {
    // The query only finds candidates, and `save_fold_if_needed` makes the final decision. A child
    // task whose result is its stream has the JSON output `null`. The query finds such tasks
    // cheaply by looking for outputs that are four bytes long.
    let wakes_parent = TaskFlag::WakesParent.is_set("t");
    let query = format!(
        "SELECT {} FROM tasks t WHERE id = ANY(?1) AND (SELECT 1 FROM turn_parts WHERE task = t.id) IS NULL
         AND ((SELECT 1 FROM turns WHERE task = t.id) IS NOT NULL OR status = 'completed'
             AND (octet_length(output) = 4 OR {wakes_parent})
             AND (SELECT p.status FROM tasks p WHERE p.id = t.parent) <> 'completed')",
        *WITHOUT_INPUT
    );

    let candidates = sql
        .many(&query, &[Value::ids(ids.iter().copied())], read_task)
        .await?;
    for tasks in candidates.chunks(FOLDED_AT_ONCE) {
        let mut folds = Vec::new();
        for task in tasks {
            folds.push(save_fold_if_needed(sql, task));
        }
        sql.pipelined(folds).await?;
    }

    Ok(())
}

async fn save_fold_if_needed(sql: &Sql<'_>, task: &Task) -> Result<(), SqlFailure> {
    let id = task.id;
    if task.conversation_if_turn().is_some() {
        let mut fold = stream_output::fold(sql, id).await?;
        // Some turns keep the messages that the user sent while the turn ran (steering messages),
        // even if the worker never read them. Add those messages to the output.
        if steering::keeps_unread_messages(task) {
            steering::append_unread_messages(
                &mut fold,
                task,
                &task_messages::list_for_task(sql, id).await?,
            );
        }
        return save_fold(sql, id, &AssembledOutput::from_ended_task(fold, task)).await;
    }

    // Limit the size of a child's fold here. A turn's output is limited while it is written, but a
    // child's output is not.
    let mut fold = PartFolder::default();
    let add = |chunk: &Chunk| {
        if fold.bytes <= CHILD_FOLD_BYTES_MAX {
            fold.add(chunk);
        }
    };
    stream_output::each_chunk(sql, id, add).await?;

    // The parent still needs this child's stream in two cases. If `wakes_parent` is set, the parent
    // forwards the stream to its own readers. If the child's output is `null`, the stream itself is
    // the child's result.
    let is_needed = task.queue.wakes_parent || task.output == Some(Json::null());
    if fold.bytes > CHILD_FOLD_BYTES_MAX || !is_needed {
        return Ok(());
    }
    insert_fold(sql, id, &AssembledOutput::from_ended_task(fold, task)).await
}

/// The maximum number of turns that are searched for the last message from the user. It is enough
/// for a conversation in which only a daily schedule has added turns for a year.
const SEARCHED_TURNS_MAX: usize = 400;

/// Returns the newest turn on this task's path that is not an instruction (a turn whose message
/// only the worker sees).
pub(super) async fn last_user_turn(
    sql: &Sql<'_>,
    task: TaskId,
) -> Result<Option<Task>, SqlFailure> {
    let is_instruction = format!(
        "(SELECT {} FROM tasks WHERE tasks.id = path.id)",
        TaskFlag::Instruction.is_set("tasks")
    );
    let query = format!(
        "WITH RECURSIVE path (id, distance) AS (SELECT ?1::uuid, 1::bigint UNION ALL
        SELECT (SELECT previous FROM turns WHERE task = path.id), distance + 1 FROM path
        WHERE distance < ?2 AND {is_instruction})
        SELECT id FROM path WHERE NOT {is_instruction}"
    );

    match sql
        .optional(&query, &values![task, SEARCHED_TURNS_MAX], |row| row.take())
        .await?
    {
        Some(id) => reads::without_input(sql, id).await.map(Some),
        None => Ok(None),
    }
}

/// Returns those of the turns that are instructions, whose messages only the worker sees.
pub(super) async fn instructions_among(
    sql: &Sql<'_>,
    turns: Vec<TaskId>,
) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!(
        "SELECT id FROM tasks WHERE id = ANY(?1) AND {}",
        TaskFlag::Instruction.is_set("tasks")
    );
    sql.many(&query, &[Value::ids(turns)], |row| row.take())
        .await
}

/// Returns the turn that should follow the new retry of `turn`, so that the rest of the
/// conversation is kept. For example, if the conversation has the turns A, B and C, and A is
/// retried, this returns B. If A has been retried before, B is the turn that follows that earlier
/// retry. `head` is the last turn of the conversation's current branch.
///
/// Returns `None` if the later turns need not be kept. They are kept only if one of them is an
/// instruction or an automatic follow-up, because a user cannot send those again.
pub(super) async fn first_follower(
    sql: &Sql<'_>,
    turn: TaskId,
    head: TurnPosition,
) -> Result<Option<TaskId>, SqlFailure> {
    let turn_entry = select_turns(sql, "task = ?1", &values![turn])
        .await?
        .pop()
        .ok_or(StoreError::NotFound)?;
    let query = format!(
        "{PATH} SELECT id, coalesce((SELECT {} OR {} FROM tasks WHERE tasks.id = path.id), false)
        FROM path WHERE id IS NOT NULL ORDER BY distance DESC",
        TaskFlag::Instruction.is_set("tasks"),
        TaskFlag::FollowUp.is_set("tasks")
    );
    let read_turn = |row: &mut Row<'_>| Ok((row.take::<TaskId>()?, row.take::<bool>()?));

    let distance = head.depth.saturating_sub(turn_entry.position.depth);
    let path = sql
        .many(&query, &values![head.task, distance], read_turn)
        .await?;

    // The first entry of `path` is the turn at the position of `turn` in the current branch, and
    // the second entry is the turn that follows it.
    let [(turn_on_branch, _), (follower, _), ..] = path[..] else {
        return Ok(None);
    };

    let has_unrepeatable_turn = path[1..]
        .iter()
        .any(|(_, is_unrepeatable)| *is_unrepeatable);
    let is_same_work = retries::current_retry(sql, turn_on_branch)
        .await?
        .unwrap_or(turn_on_branch)
        == retries::current_retry(sql, turn).await?.unwrap_or(turn);
    Ok((has_unrepeatable_turn && is_same_work).then_some(follower))
}
