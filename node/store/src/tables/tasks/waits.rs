//! Stores the data that a task needs in order to wait and resume: checkpoints, messages, changed
//! options and server parts. Also finds the descendants for which a task may be waiting.
//!
//! A turn can save state for later turns in `turn_states`.
//!
//! A *server part* is a piece of a task's output that the server writes rather than the worker,
//! such as a question or its answer. It is first stored in `server_parts`. The node that writes the
//! task's stream then appends it to the stream.

use std::sync::LazyLock;

use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::conversations::view::AssembledOutput;
use muster_protocol::limits::REPEATED_INPUT_BYTES_MAX;
use muster_protocol::streams::chunk::ServerPart;
use muster_protocol::streams::log::StreamLog;
use muster_protocol::streams::summary::StreamSummary;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::job::{Job, JobSubject};
use muster_protocol::tasks::record::prerequisite::CleanupProgress;
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_protocol::tasks::steps::children::QueuedChildren;

use super::damaged::{self, LOST_PARTS};
use super::{
    boundary, channels, cleanups, descendants, prerequisites, reads, retry_overlaps, steps,
    stream_output, task_messages,
};
use crate::append::checkpoints;
use crate::damage::Damage;
use crate::logs::reading::StreamSnapshot;
use crate::logs::rows;
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::{Store, StoreResult};

/// The placeholder for a corrupt server part.
const LOST_PART: &str = r#"{"type":"data","data":{},"id":"lost","name":"chunks_lost"}"#;

/// Writes those effects of a job that are stored outside the task's row. Call this
/// before saving the job itself, because saving the job closes the stream if the task has ended.
pub async fn save(sql: &Sql<'_>, job: &mut Job, now: Timestamp) -> Result<(), SqlFailure> {
    let is_restarting = job.restarts_after_reassignment();
    let mut part_rows = Vec::new();
    for effect in &job.effects {
        match (effect, &mut job.subject) {
            (JobEffect::Part(new), _) => part_rows.push(Vec::from(values![
                job.id,
                new.number,
                new.attempt,
                &new.part,
                new.answered_at
            ])),
            // A negative number keeps the answer out of the stream, which takes the parts from 1 up.
            (JobEffect::ProviderAnswer(new), _) => part_rows.push(Vec::from(values![
                job.id,
                -i64::from(new.number),
                new.attempt,
                &new.part,
                new.answered_at
            ])),
            (JobEffect::Checkpoint(new), _) => checkpoints::save(sql, job.id, new, now).await?,
            // Delete the data that the former worker saved. Otherwise, a client could read that
            // data by reassigning the task to its own agent.
            (JobEffect::Reassigned { .. }, _) if is_restarting => {
                for table in ["worker_checkpoints", "turn_states", "steps"] {
                    sql.execute(
                        &format!("DELETE FROM {table} WHERE task = ?1"),
                        &values![job.id],
                    )
                    .await?;
                }
            }
            (JobEffect::MessageReceived(note), _) => {
                task_messages::insert_message(sql, job.id, note).await?
            }
            (JobEffect::ReplaceOptions { options, .. }, JobSubject::Task(task)) => {
                replace_options(sql, task, options).await?
            }
            _ => {}
        }
    }

    let insert = "INSERT INTO server_parts (task, number, attempt, part, answered_at) VALUES (?1, ?2, ?3, ?4, ?5)";
    sql.defer_each(insert, &part_rows).await?;

    // Server parts are output items that the server writes, such as questions and answers. When a
    // task ends, move its remaining server parts into its stream. If the task failed or was
    // cancelled, first copy the answers into its step records, so that a retry does not have to ask
    // again.
    let part_count = job.state.waits.server_part_count;
    let has_rows = part_count > 0 || job.state.waits.provider_answer_count > 0;
    if has_rows && job.has_just_ended() {
        if job.state.waits.times_asked > 0 && job.state.status() != TaskStatus::Completed {
            Box::pin(steps::outcomes::save_unseen_answers(sql, job)).await?;
        }
        if part_count > 0 {
            job.last_seq = Some(append_missing_parts(sql, job.id, part_count, now).await?);
        }
        sql.execute("DELETE FROM server_parts WHERE task = ?1", &values![job.id])
            .await?;
    }

    Ok(())
}

async fn replace_options(sql: &Sql<'_>, task: &mut Task, options: &Json) -> Result<(), SqlFailure> {
    let stored = reads::task(sql, task.id).await?;
    // Adding options to the placeholder for a corrupt input would hide the corruption.
    if damage::is_placeholder(&stored.input) {
        return Ok(());
    }

    let input = Json::from_value(&TurnInput {
        options: Some(options.clone()),
        ..TurnInput::from_task(&stored)
    });
    sql.execute(
        "UPDATE tasks SET input = ?2 WHERE id = ?1",
        &values![task.id, &input],
    )
    .await?;

    task.input_omitted = input.as_bytes().len() > REPEATED_INPUT_BYTES_MAX;
    task.input = if task.input_omitted {
        Json::null()
    } else {
        input
    };
    Ok(())
}

/// Appends the server parts that are still missing from the stream of a task that is ending. This
/// is the last chance to do so, because no node writes to the stream of an ended task. Returns the
/// stream's last sequence number.
async fn append_missing_parts(
    sql: &Sql<'_>,
    task: TaskId,
    part_count: u32,
    now: Timestamp,
) -> Result<u64, SqlFailure> {
    let create_stream = "INSERT INTO streams (task, epoch, first_seq, last_seq) VALUES (?1, 0, 1, 0) ON CONFLICT (task) DO NOTHING";
    sql.execute(create_stream, &values![task]).await?;
    let last_seq = stream_output::lock(sql, task)
        .await?
        .map_or(0, |head| head.last_seq);

    // Parts are appended in order, so none is missing if the last one is in the stream.
    let has_last_part = !stream_output::seqs_of_keys(sql, task, &[ServerPart::key(part_count)])
        .await?
        .is_empty();
    if has_last_part {
        return Ok(last_seq);
    }

    let mut summary = StreamSummary::default();
    stream_output::each_chunk(sql, task, |chunk| summary.add(chunk)).await?;
    let mut log = StreamLog::restore(last_seq, Vec::new());
    log.summarise(summary);

    for part in server_parts(sql, task, summary.server_parts).await? {
        let chunk = log.append(part.into_chunk(0), now);
        rows::insert(sql, &[(task, &chunk)]).await?;
    }

    sql.execute(
        "UPDATE streams SET last_seq = ?2 WHERE task = ?1",
        &values![task, log.last_seq()],
    )
    .await?;
    sql.execute(
        "UPDATE tasks SET has_chunks = true WHERE id = ?1",
        &values![task],
    )
    .await?;
    Ok(log.last_seq())
}

async fn server_parts(
    sql: &Sql<'_>,
    task: TaskId,
    after: u32,
) -> Result<Vec<ServerPart>, SqlFailure> {
    let query = "SELECT task, number, attempt, answered_at, part FROM server_parts WHERE task = ?1 AND number > ?2 ORDER BY number";
    let read = |row: &mut Row<'_>| {
        let damage = Damage::for_task("server_parts", row.take()?);
        let number = row.take()?;
        let attempt = row.take()?;
        let answered_at = row.take()?;
        Ok(ServerPart {
            number,
            attempt,
            answered_at,
            part: row
                .cell()?
                .json_or(LOST_PART, damage)
                .ok_or_else(damaged_row_error)?,
        })
    };
    sql.many(query, &values![task, after], read).await
}

/// Returns the last sequence number that the stream will have once all of its `part_count` server
/// parts are appended.
pub async fn last_seq_with_server_parts(
    sql: &Sql<'_>,
    task: TaskId,
    part_count: u32,
) -> Result<u64, SqlFailure> {
    /// How many of the task's newest server parts (output items that the server writes) are looked
    /// up in its stream. Parts are appended in order, so older parts are assumed to be there
    /// already.
    const MISSING_MAX: usize = 4_096;
    let keys: Vec<_> = (1..=part_count)
        .rev()
        .take(MISSING_MAX)
        .map(ServerPart::key)
        .collect();

    let log = StreamSnapshot::open(sql, task).await?;
    let appended = if keys.is_empty() {
        0
    } else {
        Box::pin(log.seqs_of_keys(sql, &keys)).await?.len()
    };
    Ok(log.last_seq() + (keys.len() - appended) as u64)
}

/// Returns the task's newest checkpoint, whether it was saved by a queue worker or through the task
/// channel.
pub async fn checkpoint(sql: &Sql<'_>, task: TaskId) -> Result<Option<Checkpoint>, SqlFailure> {
    let query = "SELECT task, seq, state FROM worker_checkpoints w WHERE task = ?1
        AND NOT EXISTS (SELECT 1 FROM task_checkpoints c WHERE c.task = ?1 AND c.updated_at > w.updated_at)";
    let read = |row: &mut Row<'_>| damaged::read_checkpoint(row, "worker_checkpoints");
    match sql.optional(query, &values![task], read).await? {
        None => channels::checkpoint(sql, task).await,
        found => Ok(found),
    }
}

async fn children_among(
    sql: &Sql<'_>,
    parent: TaskId,
    tasks: &[TaskId],
) -> Result<Vec<TaskId>, SqlFailure> {
    let query = "SELECT id FROM tasks WHERE parent = ?1 AND id = ANY(?2)";
    sql.many(
        query,
        &[parent.into(), Value::ids(tasks.iter().copied())],
        |row| row.take(),
    )
    .await
}

async fn unfinished_order(sql: &Sql<'_>, parent: TaskId) -> Result<Option<TaskId>, SqlFailure> {
    let query = "SELECT id FROM tasks t
        WHERE parent = ?1 AND status NOT IN ('completed', 'failed')
            AND (hiring IS NOT NULL OR (SELECT 1 FROM handoffs WHERE task = t.id AND declined_at IS NULL) = 1)
            AND NOT EXISTS (SELECT 1 FROM retry_links l WHERE l.task = t.id AND l.is_fork = false)
        LIMIT 1";
    sql.optional(query, &values![parent], |row| row.take())
        .await
}

/// Returns the children that are queued, or that have a queued descendant. The search does not go
/// below a running task, because that task's worker makes the same check for its own children.
async fn queued_children(sql: &Sql<'_>, parent: TaskId) -> Result<QueuedChildren, SqlFailure> {
    // The query looks at each descendant's queue phase. `queued` means that the task waits for a
    // worker. `parked` means that the task's handler is waiting, so the search continues with that
    // task's children. `limited` means that one of the owner's limits blocks the task. A `limited`
    // task is reported only if `parent` also counts against a limit, which shows as a row in
    // `rule_claims`.
    let query = "WITH RECURSIVE tree (child, id, phase) AS (
            SELECT id, id, (SELECT phase FROM work WHERE work.id = tasks.id) FROM tasks WHERE parent = ?1 AND ended_at IS NULL
            UNION ALL SELECT tree.child, c.id, (SELECT phase FROM work WHERE work.id = c.id)
            FROM tree JOIN tasks c ON c.parent = tree.id WHERE tree.phase = 'parked' AND c.ended_at IS NULL)
        SELECT DISTINCT child, phase = 'limited' FROM tree
        WHERE phase = 'queued' OR phase = 'limited' AND EXISTS (SELECT 1 FROM rule_claims WHERE task = ?1)";
    let found: Vec<(TaskId, bool)> = sql
        .many(query, &values![parent], |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;

    let mut queued = QueuedChildren::default();
    for (child, is_limited) in found {
        if is_limited {
            queued.for_rule.push(child);
        } else {
            queued.for_worker.push(child);
        }
    }

    Ok(queued)
}

/// Lists a task's open descendants. For a retry, these include the descendants of the tasks that it
/// continues. Once a seller has completed a task, its remaining children no longer work for the
/// buyer, and are left out.
async fn open_descendants(
    sql: &Sql<'_>,
    root: TaskId,
    limit: usize,
) -> Result<Vec<TaskId>, SqlFailure> {
    let stored = reads::without_input(sql, root).await?;
    let side = boundary::side("c");
    let query = format!(
        "WITH RECURSIVE tree (id, ended_at, status, side) AS (SELECT id, ended_at, status, {side} FROM tasks c WHERE id = ANY(?1)
            UNION ALL SELECT c.id, c.ended_at, c.status, {side} FROM tree JOIN tasks c ON c.parent = tree.id
            WHERE tree.status <> 'completed' OR {side} = tree.side)
        SELECT id FROM tree WHERE ended_at IS NULL AND id <> ALL(?1) LIMIT ?2"
    );
    sql.many(
        &query,
        &[
            Value::ids(stored.predecessors().chain([root])),
            limit.into(),
        ],
        |row| row.take(),
    )
    .await
}

/// These methods only read. The queues' transactions write the data of waiting tasks.
impl Store {
    /// Returns the children that might start if `parent` released its worker.
    pub async fn queued_children(&self, parent: TaskId) -> StoreResult<QueuedChildren> {
        self.read(transaction!(|sql| queued_children(sql, parent).await))
            .await
    }

    /// Returns up to `limit` of a task's open descendants, including those whose parent has ended.
    pub async fn open_descendants(&self, task: TaskId, limit: usize) -> StoreResult<Vec<TaskId>> {
        self.read(transaction!(|sql| open_descendants(sql, task, limit).await))
            .await
    }

    /// Returns a task below a completed child of `task` that was cancelled with the tree, and has not
    /// been retried. The search leaves out `repeated_children`.
    pub async fn cancelled_below_completed_child(
        &self,
        task: TaskId,
        repeated_children: Vec<TaskId>,
    ) -> StoreResult<Option<TaskId>> {
        self.read(transaction!(|sql| {
            descendants::cancelled_below_completed_child(sql, task, &repeated_children).await
        }))
        .await
    }

    /// Returns up to `limit` agents with a cleanup that has failed since `since`, and has not been retried.
    pub async fn clients_with_failed_cleanups(
        &self,
        since: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<AgentId>> {
        self.read(transaction!(|sql| {
            cleanups::clients_with_failures(sql, since, limit).await
        }))
        .await
    }

    /// Returns the cleanup that runs next among those of `ended_task` and its descendants. Only the
    /// cleanups of the owner of `waiting_task` count.
    pub async fn next_cleanup(
        &self,
        ended_task: TaskId,
        waiting_task: TaskId,
    ) -> StoreResult<Option<TaskId>> {
        self.read(transaction!(|sql| {
            prerequisites::next_cleanup(sql, ended_task, waiting_task).await
        }))
        .await
    }

    /// Returns how far the cleanups of `tasks`, and then the undos of their descendants, have come. If
    /// `needs_undos` is false, a failed undo counts as ended.
    pub async fn cleanup_progress(
        &self,
        tasks: Vec<TaskId>,
        needs_undos: bool,
    ) -> StoreResult<CleanupProgress> {
        self.read(transaction!(|sql| prerequisites::cleanup_progress(
            sql,
            &tasks,
            needs_undos
        )
        .await))
            .await
    }

    /// After a task's parent has ended, a client can still retry that task on its own. Given the
    /// ended task `task`, this looks for a descendant that is open again because of such a retry.
    pub async fn separately_retried_descendant(&self, task: TaskId) -> StoreResult<Option<TaskId>> {
        self.read(transaction!(|sql| {
            retry_overlaps::separately_retried_descendant(sql, task).await
        }))
        .await
    }

    /// Returns up to `limit` open descendants of a conversation's turns.
    pub async fn open_children_in(
        &self,
        conversation: ConversationId,
        limit: usize,
    ) -> StoreResult<Vec<TaskId>> {
        // A seller's children are cancelled only together with the purchase that they work on.
        static QUERY: LazyLock<String> = LazyLock::new(|| {
            format!(
                "SELECT id FROM tasks WHERE conversation = ?1 AND parent IS NOT NULL AND ended_at IS NULL AND NOT {} LIMIT ?2",
                boundary::has_foreign_root()
            )
        });
        let query = QUERY.as_str();
        self.read(transaction!(|sql| sql
            .many(query, &values![conversation, limit], |row| row.take())
            .await))
            .await
    }

    pub async fn message_id_of_turn(&self, task: TaskId) -> StoreResult<Option<String>> {
        let query = "SELECT message_id FROM turns WHERE task = ?1";
        self.read(transaction!(|sql| sql
            .one(query, &values![task], |row| row.take())
            .await))
            .await
    }

    /// Returns the saved output of a child task. The output is saved as complete parts when the
    /// child's chunks expire, in case the parent still needs it.
    pub async fn retained_child_output(
        &self,
        task: TaskId,
    ) -> StoreResult<Option<AssembledOutput>> {
        let query = "SELECT task, parts, last_seq FROM turn_parts WHERE task = ?1";
        let read = |row: &mut Row<'_>| {
            let damage = Damage::for_task("turn_parts", row.take()?);
            let parts = row
                .cell()?
                .json_or(LOST_PARTS, damage)
                .ok_or_else(damaged_row_error)?;
            Ok(AssembledOutput {
                parts,
                last_seq: row.take()?,
            })
        };
        self.read(transaction!(|sql| sql
            .optional(query, &values![task], read)
            .await))
            .await
    }

    /// Returns the output parts that the server itself has written for an open task, skipping the
    /// first `after` parts.
    pub async fn server_parts(&self, task: TaskId, after: u32) -> StoreResult<Vec<ServerPart>> {
        self.read_shared(transaction!(|sql| server_parts(sql, task, after).await))
            .await
    }

    /// Returns a task's newest checkpoint, even if the task's client may not see it.
    pub async fn worker_checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>> {
        self.read(transaction!(|sql| checkpoint(sql, task).await))
            .await
    }

    /// Returns a hiring or handoff among the children of an ended task that was cancelled or is
    /// still open, and has not been retried. A declined handoff does not count.
    pub async fn unfinished_order(&self, parent: TaskId) -> StoreResult<Option<TaskId>> {
        self.read(transaction!(|sql| unfinished_order(sql, parent).await))
            .await
    }

    /// Filters `tasks` to the children of `parent`.
    pub async fn children_among(
        &self,
        parent: TaskId,
        tasks: Vec<TaskId>,
    ) -> StoreResult<Vec<TaskId>> {
        self.read_shared(transaction!(|sql| children_among(sql, parent, &tasks).await))
            .await
    }
}
