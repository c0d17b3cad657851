//! Checks whether the tasks that wait for a [`Prerequisite`] may start.
//!
//! The checks take no locks. What they wait for only ever ends, so an outdated answer merely keeps a
//! task waiting until its next check.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::cleanups::progress::progress_of;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::prerequisite::{CleanupProgress, Prerequisite};

use super::{boundary, cleanups, descendants, stopping};
use crate::sql::{Row, Sql, SqlFailure, values};

/// Checks the prerequisites of `jobs`.
pub async fn review(sql: &Sql<'_>, jobs: &mut [Job], now: Timestamp) -> Result<(), SqlFailure> {
    let mut reviews = Vec::new();
    for job in jobs {
        if let Some(prerequisite) = job.open_prerequisite().cloned() {
            reviews.push(review_one(sql, job, prerequisite, now));
        }
    }
    sql.pipelined(reviews).await.map(drop)
}

async fn review_one(
    sql: &Sql<'_>,
    job: &mut Job,
    prerequisite: Prerequisite,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    match prerequisite {
        Prerequisite::Steps(ended_task) => {
            let work = stopping::running_work(sql, ended_task).await?;
            let open_undo = descendants::open_undo(sql, ended_task, Some(job.id)).await?;
            if open_undo.is_some() {
                job.wait_for_undos_of_descendants(now);
            } else {
                job.review_steps_wait(&work, now);
            }
        }
        Prerequisite::CleanupsAhead(ended_task) => {
            let is_any_ahead = has_cleanup_ahead(sql, ended_task, job.id, now).await?;
            job.review_cleanups_ahead(ended_task, is_any_ahead, now);
        }
        Prerequisite::Cleanups(wait) => {
            let progress = cleanup_progress(sql, &wait.tasks, wait.needs_undos).await?;
            job.review_cleanups_wait(progress, now);
        }
        Prerequisite::EarlierTurn(turn) => {
            let progress = cleanup_progress(sql, &[turn.task], false).await?;
            job.review_turn_wait(turn, &progress, now);
        }
        Prerequisite::Rules => job.stop_waiting(now),
    }
    Ok(())
}

/// Returns how far the cleanups of `tasks`, and then the undos of their descendants, have come.
pub async fn cleanup_progress(
    sql: &Sql<'_>,
    tasks: &[TaskId],
    needs_undos: bool,
) -> Result<CleanupProgress, SqlFailure> {
    let mut awaited = Vec::new();
    for task in tasks {
        awaited.extend(cleanups::list(sql, *task).await?);
    }

    let progress = progress_of(&awaited, needs_undos);
    if progress != CleanupProgress::Ended {
        return Ok(progress);
    }

    for task in tasks {
        if let Some(undo) = descendants::open_undo(sql, *task, None).await? {
            return Ok(CleanupProgress::Open(undo));
        }
    }
    Ok(CleanupProgress::Ended)
}

/// Returns the cleanup that runs next among those of `ended_task` and its descendants. Only the
/// cleanups on the side of `waiting_task` count.
pub async fn next_cleanup(
    sql: &Sql<'_>,
    ended_task: TaskId,
    waiting_task: TaskId,
) -> Result<Option<TaskId>, SqlFailure> {
    if let Some(undo) = descendants::open_undo(sql, ended_task, Some(waiting_task)).await? {
        return Ok(Some(undo.task_id));
    }

    let query = format!(
        "SELECT submitted FROM cleanups WHERE task = ?1 AND (SELECT t.ended_at IS NULL AND {} = {}
            FROM tasks t, tasks w WHERE t.id = cleanups.submitted AND w.id = ?2) ORDER BY number DESC LIMIT 1",
        boundary::side("t"),
        boundary::side("w")
    );
    sql.optional(&query, &values![ended_task, waiting_task], |row| row.take())
        .await
}

/// Returns whether a cleanup that must run before `cleanup` is open, or was cancelled and has yet to
/// stop. The cleanups of one owner run newest first.
async fn has_cleanup_ahead(
    sql: &Sql<'_>,
    ended_task: TaskId,
    cleanup: TaskId,
    now: Timestamp,
) -> Result<bool, SqlFailure> {
    let query = "SELECT t.id, t.ended_at IS NULL FROM cleanups c JOIN tasks t ON t.id = c.submitted
        WHERE c.task = ?1 AND c.number > (SELECT number FROM cleanups WHERE task = ?1 AND submitted = ?2)
            AND coalesce(t.client_owner, t.client) = (SELECT coalesce(client_owner, client) FROM tasks WHERE id = ?2)
            AND (t.ended_at IS NULL OR EXISTS (SELECT 1 FROM stopping_attempts a WHERE a.task = t.id))";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let ahead: Vec<(TaskId, bool)> = sql.many(query, &values![ended_task, cleanup], read).await?;

    for (task, is_open) in ahead {
        if is_open {
            return Ok(true);
        }
        let work = stopping::running_work(sql, task).await?;
        if work.awaited_until.is_some_and(|until| until > now) {
            return Ok(true);
        }
    }
    Ok(false)
}
