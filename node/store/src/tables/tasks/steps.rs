//! Reads step records and task logs. [`crate::append::steps`] writes the records.
//!
//! A record has the status `waiting` while its operation waits for a child task or an answer.
//! `began` and `order` place the operation's start and end among the task's other operations. A
//! `former_child` is the child task that a step had started before a retry reset the step.

pub mod batch;
pub(super) mod outcomes;
pub mod retry;

use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::step_records::log::LogLine;
use muster_protocol::step_records::record::{RecordPage, StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::cleanups::progress::StoredCleanup;
use muster_protocol::tasks::cleanups::stopping::{LateResult, StoppingAttempt};
use muster_protocol::tasks::cleanups::{CleanupId, CleanupTotals};
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::tags::{PARKED_FOR, tag_id};

use super::columns::{WITHOUT_INPUT, read_task};
use super::flags::TaskFlag;
use super::{cleanups, retries, stopping};
use crate::append::steps::{DETAIL_COLUMNS, SUMMARY_COLUMNS, hash_of};
use crate::damage::Damage;
use crate::sql::filtered_scan::FilteredScan;
use crate::sql::pages::{self, id_upper_bound, page_rows};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::{PageRequest, ResultPage, StepList, StepSelection};
use crate::{Store, StoreResult};

const PAGE_RECORDS_MAX: usize = 1_000;
/// A page ends as soon as its records exceed this total size. The record that exceeds it is still
/// included.
const PAGE_BYTES: usize = 2 * 1024 * 1024;

/// Reads the columns [`SUMMARY_COLUMNS`], which make up a record without its JSON documents.
fn read_outline(row: &mut Row<'_>) -> Result<StepRecord, SqlFailure> {
    Ok(StepRecord {
        number: row.take()?,
        revision: row.take()?,
        kind: row.parse_name(StepKind::parse)?,
        status: row.parse_name(StepStatus::parse)?,
        parent: row.take()?,
        tries: row.take()?,
        attempt: row.take()?,
        started_ms: row.take()?,
        ended_ms: row.take()?,
        began: row.take()?,
        order: row.take()?,
        child: row.take()?,
        left_behind: row.take()?,
        cleanup: row.take()?,
        name: row.take()?,
        question: row.take()?,
        ..StepRecord::default()
    })
}

/// Reads the columns [`SUMMARY_COLUMNS`], `task` and `error`.
fn read_with_error(row: &mut Row<'_>) -> Result<StepRecord, SqlFailure> {
    let outline = read_outline(row)?;
    let damage = Damage::for_task("steps", row.take()?);
    Ok(StepRecord {
        error: row.cell()?.json_or(PLACEHOLDER, damage),
        ..outline
    })
}

/// Reads the columns [`SUMMARY_COLUMNS`], `task` and [`DETAIL_COLUMNS`].
fn read_full_record(row: &mut Row<'_>) -> Result<StepRecord, SqlFailure> {
    let outline = read_outline(row)?;
    let damage = Damage::for_task("steps", row.take()?);
    Ok(StepRecord {
        error: row.cell()?.json_or(PLACEHOLDER, damage),
        key: row.take()?,
        digest: row.take()?,
        marks: row.cell()?.json_or(PLACEHOLDER, damage),
        state: row.cell()?.json_or(PLACEHOLDER, damage),
        output: row.cell()?.json_or(PLACEHOLDER, damage),
        result: row.cell()?.json_or(PLACEHOLDER, damage),
        event: row.take()?,
        ..outline
    })
}

/// Reads a page of complete records for a worker, starting at the record number `from`.
async fn read_page(
    sql: &Sql<'_>,
    task: TaskId,
    from: u32,
    only_waiting: bool,
) -> Result<RecordPage, SqlFailure> {
    let condition = if only_waiting {
        "task = ?1 AND status = 'waiting'"
    } else {
        "task = ?1"
    };

    // Read the sizes first, to choose a page without loading too many documents.
    let sizes_query = format!(
        "SELECT number, bytes FROM steps WHERE {condition} AND number >= ?2 ORDER BY number LIMIT ?3"
    );
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let sizes: Vec<(u32, usize)> = sql
        .many(
            &sizes_query,
            &values![task, from, PAGE_RECORDS_MAX + 1],
            read,
        )
        .await?;

    let mut count = 0;
    let mut bytes = 0;
    while count < sizes.len().min(PAGE_RECORDS_MAX) && bytes < PAGE_BYTES {
        bytes += sizes[count].1;
        count += 1;
    }

    let next = sizes.get(count).map(|(number, _)| *number);
    let query = format!(
        "SELECT {SUMMARY_COLUMNS}, task, {DETAIL_COLUMNS} FROM steps WHERE {condition} AND number >= ?2 ORDER BY number LIMIT ?3"
    );
    let records = sql
        .many(&query, &values![task, from, count], read_full_record)
        .await?;
    Box::pin(outcomes::page_with_outcomes(sql, task, records, next)).await
}

async fn list(
    sql: &Sql<'_>,
    task: TaskId,
    selection: StepSelection,
) -> Result<StepList, SqlFailure> {
    let select = |condition: &str, order: &str| {
        format!(
            "SELECT {SUMMARY_COLUMNS}, task, error FROM steps WHERE task = ?1 AND number >= ?2 {condition} ORDER BY number {order} LIMIT ?3"
        )
    };
    let records = match selection {
        StepSelection::From { number, limit } => {
            sql.many(
                &select("", ""),
                &values![task, number.max(1), limit],
                read_with_error,
            )
            .await?
        }
        StepSelection::Notable { limit } => {
            // Take the newest `limit` records. If the task may have more records than that, also
            // add its newest failed or skipped records.
            let params = values![task, 1_u32, limit];
            let mut records = sql
                .many(&select("", "DESC"), &params, read_with_error)
                .await?;
            if records.len() == limit {
                let notable = select("AND (status = 'failed' OR left_behind = true)", "DESC");
                records.extend(sql.many(&notable, &params, read_with_error).await?);
            }

            records.sort_by_key(|record| record.number);
            records.dedup_by_key(|record| record.number);
            records
        }
    };

    if records.is_empty() && matches!(selection, StepSelection::Notable { .. }) {
        return Ok(StepList::default());
    }

    let total = sql
        .count(
            "SELECT count(*) FROM steps WHERE task = ?1 AND number > 0",
            &values![task],
        )
        .await?;

    Ok(StepList {
        steps: outcomes::with_child_statuses(sql, task, records).await?,
        total,
    })
}

async fn log_lines(
    sql: &Sql<'_>,
    task: TaskId,
    key: Option<&str>,
) -> Result<Vec<(AgentId, LogLine)>, SqlFailure> {
    let query = "SELECT agent, at, level, step, message FROM task_logs
        WHERE task = ?1 AND (?2::uuid IS NULL OR step_key = ?2) ORDER BY number";
    let read = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            LogLine {
                at: row.take()?,
                level: row.take()?,
                step: row.take()?,
                message: row.take()?,
            },
        ))
    };
    sql.many(query, &values![task, key.map(hash_of)], read)
        .await
}

/// Lists the tasks that a worker has run before, but that no worker has claimed at the moment. The
/// list is limited to three kinds of task: tasks that belong to `owner`, tasks that `agent` has
/// run, and tasks that name `agent` as an allowed worker.
async fn list_parked(
    sql: &Sql<'_>,
    agent: AgentId,
    owner: Option<UserId>,
    request: &PageRequest,
) -> Result<ResultPage<Task>, SqlFailure> {
    // A tag outlasts a reassignment, so `read_if_listed` checks the record too.
    let has_workers = TaskFlag::HasWorkers.is_set("t");
    let is_tagged = "(SELECT 1 FROM task_tags WHERE tag = ?1 AND task = t.id) IS NOT NULL";
    let query = format!(
        "SELECT id, {} FROM tasks WHERE id = ANY(ARRAY(SELECT w.id FROM work w WHERE w.id < ?3 AND w.phase <> 'claimed'
            AND (SELECT ended_at IS NULL AND {has_workers} AND (client_owner = ?2 OR {is_tagged}) FROM tasks t WHERE t.id = w.id)
            ORDER BY w.id DESC LIMIT ?4)) ORDER BY 1 DESC",
        *WITHOUT_INPUT
    );
    let scan = FilteredScan {
        query: &query,
        parameters: Vec::from(values![
            tag_id(PARKED_FOR, &agent.to_string()),
            owner,
            id_upper_bound(request),
            page_rows(request)
        ]),
        cursor_index: 2,
    };

    let read_if_listed = |_, row: &mut Row<'_>| {
        let task = read_task(row)?;
        let record = &task.queue;

        let is_owners_task = owner.is_some() && task.client_owner == owner;
        let mut allowed_agents = record.options.agents.iter().flatten();
        let names_agent =
            record.recent_workers.contains(&agent) || allowed_agents.any(|id| *id == agent);
        Ok((is_owners_task || names_agent).then_some(task))
    };
    let tasks = scan
        .take(sql, request.limit.saturating_add(1), read_if_listed)
        .await?;

    let total = tasks.len().min(request.limit) as u64;
    Ok(pages::build_page(tasks, request.limit, total, |task| {
        *task.id.as_bytes()
    }))
}

/// Step records are written together with stream chunks, or by the queues' transactions.
impl Store {
    /// Lists parked tasks, newest first. These tasks have run before, and are now waiting without a
    /// worker. A task is listed if `agent` has worked on it, or if one of `owner`'s agents
    /// submitted it.
    pub async fn parked_tasks(
        &self,
        agent: AgentId,
        owner: Option<UserId>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Task>> {
        self.read(transaction!(
            |sql| list_parked(sql, agent, owner, &page).await
        ))
        .await
    }

    /// Reads a page of complete records, starting at number `from`. For a step that is still
    /// waiting, the page includes the outcome of the wait if one has arrived.
    pub async fn step_records(
        &self,
        task: TaskId,
        from: u32,
        only_waiting: bool,
    ) -> StoreResult<RecordPage> {
        self.read(transaction!(
            |sql| read_page(sql, task, from, only_waiting).await
        ))
        .await
    }

    pub async fn step_record(&self, task: TaskId, number: u32) -> StoreResult<StepRecord> {
        let query = format!(
            "SELECT {SUMMARY_COLUMNS}, task, {DETAIL_COLUMNS} FROM steps WHERE task = ?1 AND number = ?2"
        );
        self.read(transaction!(|sql| sql
            .one(&query, &values![task, number], read_full_record)
            .await))
            .await
    }

    pub async fn steps(&self, task: TaskId, selection: StepSelection) -> StoreResult<StepList> {
        self.read(transaction!(|sql| list(sql, task, selection).await))
            .await
    }

    /// Reads all records, with only the fields that are needed to plan a retry.
    pub async fn step_outlines(&self, task: TaskId) -> StoreResult<Vec<StepRecord>> {
        let query =
            format!("SELECT {SUMMARY_COLUMNS}, key FROM steps WHERE task = ?1 ORDER BY number");
        let read = |row: &mut Row<'_>| {
            let outline = read_outline(row)?;
            Ok(StepRecord {
                key: row.take()?,
                ..outline
            })
        };
        self.read(transaction!(|sql| sql
            .many(&query, &values![task], read)
            .await))
            .await
    }

    pub async fn step_bytes(&self, task: TaskId) -> StoreResult<usize> {
        let query = "SELECT coalesce(sum(bytes), 0)::bigint FROM steps WHERE task = ?1";
        self.read_shared(transaction!(|sql| sql
            .one(query, &values![task], |row| row.take())
            .await))
            .await
    }

    /// Lists the task's cleanups, oldest first. A cleanup is a separate task that starts after this
    /// task has ended.
    pub async fn cleanups(&self, task: TaskId) -> StoreResult<Vec<StoredCleanup>> {
        self.read(transaction!(|sql| cleanups::list(sql, task).await))
            .await
    }

    /// Counts the task's cleanups, and the undos below `counted_in`. Also looks for the cleanup with this id.
    pub async fn cleanup_totals(
        &self,
        task: TaskId,
        id: CleanupId,
        counted_in: Option<TaskId>,
    ) -> StoreResult<CleanupTotals> {
        self.read_shared(transaction!(|sql| cleanups::totals(
            sql, task, id, counted_in
        )
        .await))
            .await
    }

    /// Returns the number and the name of the step record with this key.
    pub async fn step_with_key(
        &self,
        task: TaskId,
        key: String,
    ) -> StoreResult<Option<(u32, String)>> {
        // The step is usually the task's newest.
        let query = "SELECT number, name FROM steps WHERE task = ?1 AND key = ?2 ORDER BY number DESC LIMIT 1";
        let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
        self.read(transaction!(|sql| sql
            .optional(query, &values![task, &key], read)
            .await))
            .await
    }

    /// Records that the steps of an ended attempt are still running, so that cleanups wait for them.
    pub async fn mark_stopping(&self, attempt: StoppingAttempt, now: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| sql
            .defer(stopping::INSERT, &stopping::row(attempt, now))
            .await))
            .await
    }

    /// Records that the attempt's steps have stopped, and stores the results that their undos need.
    /// If `interrupted_at` is set, a step's request may still arrive, so cleanups wait briefly and
    /// then warn.
    pub async fn mark_stopped(
        &self,
        attempt: StoppingAttempt,
        results: Vec<LateResult>,
        interrupted_at: Option<Timestamp>,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| stopping::mark_stopped(
            sql,
            attempt,
            &results,
            interrupted_at
        )
        .await))
            .await
    }

    /// Returns the id of the retry that continues this task's work. If there were several retries,
    /// this is usually the last one. The retry may have been deleted since.
    pub async fn current_retry(&self, task: TaskId) -> StoreResult<Option<TaskId>> {
        self.read(transaction!(|sql| retries::current_retry(sql, task).await))
            .await
    }

    /// When a task is retried, the retry inherits its step records, but the child tasks that those
    /// steps started still belong to the earlier task. Given the retry `task`, this returns the
    /// child that the inherited step `number` started.
    pub async fn former_child(&self, task: TaskId, number: u32) -> StoreResult<Option<TaskId>> {
        let query = "SELECT former_child FROM steps WHERE task = ?1 AND number = ?2 AND former_child IS NOT NULL";
        self.read(transaction!(|sql| sql
            .optional(query, &values![task, number], |row| row.take())
            .await))
            .await
    }

    /// Finds the descendants of `task` that have an answered approval, by following the child ids
    /// in step records. Each descendant comes with the number of `task`'s record that leads to it.
    pub async fn descendants_with_approvals(
        &self,
        task: TaskId,
    ) -> StoreResult<Vec<(u32, TaskId)>> {
        // `UNION` ends the recursion even if a worker has written child ids that form a cycle.
        let query = "WITH RECURSIVE reached (call_number, descendant) AS (
                SELECT number, coalesce(child, former_child) FROM steps WHERE task = ?1 AND kind = 'call'
                UNION SELECT reached.call_number, coalesce(s.child, s.former_child)
                FROM reached JOIN steps s ON s.task = reached.descendant WHERE s.kind = 'call')
            SELECT call_number, descendant FROM reached WHERE (SELECT 1 FROM steps s
                WHERE s.task = reached.descendant AND s.kind = 'approval' AND s.status = 'completed' LIMIT 1) IS NOT NULL
            ORDER BY call_number";
        let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
        self.read(transaction!(|sql| sql
            .many(query, &values![task], read)
            .await))
            .await
    }

    /// Returns whether a step record of one of these tasks refers to this child.
    pub async fn is_recorded_child(
        &self,
        parents: Vec<TaskId>,
        child: TaskId,
    ) -> StoreResult<bool> {
        let query = "SELECT 1 FROM steps WHERE task = ANY(?1) AND (child = ?2 OR former_child = ?2) LIMIT 1";
        self.read(transaction!(|sql| sql
            .exists(query, &[Value::ids(parents.iter().copied()), child.into()])
            .await))
            .await
    }

    /// Returns whether `worker` has inherited the task `child`. When a task is retried, the retry
    /// inherits the finished children of the original task. So the result is `true` if `worker` is
    /// running a retry of the task that started `child`.
    pub async fn is_inherited_child(&self, child: TaskId, worker: AgentId) -> StoreResult<bool> {
        self.read(transaction!(|sql| outcomes::is_child_of_running_retry(
            sql, child, worker
        )
        .await))
            .await
    }

    /// Reads a task's log, oldest line first, with the agent that wrote each line. If `key` is
    /// given, only the lines of that step are returned.
    pub async fn log_lines(
        &self,
        task: TaskId,
        key: Option<String>,
    ) -> StoreResult<Vec<(AgentId, LogLine)>> {
        self.read(transaction!(
            |sql| log_lines(sql, task, key.as_deref()).await
        ))
        .await
    }
}
