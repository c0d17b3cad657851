//! The SQL for tasks and for the data that belongs to them, such as steps, events and retries.
//!
//! [`columns`] maps a task to its row, and [`reads`] loads tasks. [`jobs`] stores the changes that
//! the task state machine has made. The filters of task lists are in [`selection`] and [`lists`].
//!
//! A *note* is a message that a task's client and worker send each other about the task. A task's
//! *timeline* is the history of its status changes.

pub(crate) mod boundary;
pub(crate) mod channels;
pub(crate) mod chunk_deletion;
pub(crate) mod cleanups;
pub(crate) mod columns;
pub(crate) mod damaged;
pub(crate) mod descendants;
pub(crate) mod erased_keys;
pub(crate) mod events;
mod file_holds;
pub(crate) mod flags;
pub(crate) mod hirings;
pub(crate) mod idempotency_keys;
pub(crate) mod jobs;
pub(crate) mod lists;
pub(crate) mod missed_changes;
pub(crate) mod prerequisites;
pub(crate) mod reads;
pub(crate) mod retries;
mod retry_overlaps;
pub(crate) mod rules_version;
pub(crate) mod selection;
pub(crate) mod stalls;
pub(crate) mod steps;
pub(crate) mod stopping;
pub(crate) mod stream_output;
pub(crate) mod task_messages;
#[cfg(test)]
mod tests;
pub mod waits;
pub(crate) mod writes;

use std::sync::Arc;

use muster_protocol::base::ids::{HiringId, TaskId};
use muster_protocol::tasks::hiring::Hiring;
use muster_protocol::tasks::lifecycle::state::JobState;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::{Task, TaskMessage, TimelineEntry};

use crate::sql::{transaction, values};
use crate::types::{HiringFilter, PageRequest, ResultPage, TaskFilter};
use crate::{Backend, Store, StoreResult};

impl Store {
    /// Atomically adds a task, its queue entry and its hiring, if any, and moves its price into
    /// escrow (`Task::entries_at_creation`). Fails with `AlreadyExists` if its idempotency key has
    /// already created a task. Returns the task's position if it waits in a lane.
    pub async fn create_task(
        &self,
        task: Task,
        hiring: Option<Hiring>,
    ) -> StoreResult<Option<i64>> {
        let task = Arc::new(task);
        self.write_submission(
            task.clone(),
            transaction!(|sql| hirings::create_task(sql, &task, hiring.as_ref()).await),
        )
        .await
    }

    /// Marks a task whose request has lost its connection. `mark` identifies that request.
    pub async fn mark_abandoned(&self, mark: [u8; 16], task: TaskId) -> StoreResult<()> {
        let insert = "INSERT INTO task_tags (tag, task) SELECT ?1::uuid, id FROM tasks WHERE id = ?2 ON CONFLICT DO NOTHING";
        self.write(transaction!(|sql| sql
            .defer(insert, &values![mark, task])
            .await))
            .await
    }

    /// Removes the mark from `task`, or else from the newest task that has it, and returns that task.
    /// Of several simultaneous calls, only one gets each task.
    pub async fn take_abandoned(
        &self,
        mark: [u8; 16],
        task: Option<TaskId>,
    ) -> StoreResult<Option<TaskId>> {
        let delete = "DELETE FROM task_tags WHERE tag = ?1 AND task = (
            SELECT task FROM task_tags WHERE tag = ?1 AND task = coalesce(?2, task) ORDER BY task DESC LIMIT 1 FOR UPDATE SKIP LOCKED)
            RETURNING task";
        self.write(transaction!(|sql| {
            sql.optional(delete, &values![mark, task], |row| row.take())
                .await
        }))
        .await
    }

    pub async fn task(&self, id: TaskId) -> StoreResult<Task> {
        if let Backend::Postgres(_) = self.database {
            // Small reads share one connection, and reading a large input there would delay the
            // others. So this read omits a large input. In that case, the task is read again below,
            // outside the shared connection.
            let task = self
                .read_shared(transaction!(|sql| reads::with_small_input(sql, id).await))
                .await?;
            if !task.input_omitted {
                return Ok(task);
            }
        }

        self.read(transaction!(|sql| reads::task(sql, id).await))
            .await
    }

    /// Reads the state of a task's queue entry, or returns `None` if the task has no entry.
    pub async fn job_state(&self, id: TaskId) -> StoreResult<Option<JobState>> {
        const QUERY: &str = "SELECT id, state FROM work WHERE id = ?1";
        self.read_shared(transaction!(|sql| {
            sql.optional(QUERY, &values![id], |row| {
                let job = row.take()?;
                damaged::read_work_state(row.cell()?, job)
            })
            .await
        }))
        .await
    }

    /// Reads a task without its input, which may be large. Use this unless the task is sent to a
    /// client or worker.
    pub async fn task_without_input(&self, id: TaskId) -> StoreResult<Task> {
        self.read_shared(transaction!(|sql| reads::without_input(sql, id).await))
            .await
    }

    /// Returns the task that was created with an idempotency key.
    pub async fn task_of_request(&self, request: RequestHash) -> StoreResult<Task> {
        self.read(transaction!(
            |sql| reads::task_of_request(sql, request).await
        ))
        .await
    }

    pub async fn tasks(
        &self,
        filter: TaskFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Task>> {
        let has_indexes = self.has_filter_indexes();
        let is_quick_query = lists::selects_open_tasks_of_one_agent(&filter);
        let read_page = transaction!(|sql| reads::tasks(sql, &filter, &page, has_indexes).await);
        if is_quick_query {
            self.read(read_page).await
        } else {
            self.read_list(read_page).await
        }
    }

    /// A task's events, oldest first.
    pub async fn timeline(&self, id: TaskId) -> StoreResult<Vec<TimelineEntry>> {
        self.read(transaction!(|sql| reads::timeline(sql, id).await))
            .await
    }

    /// Adds a note to a task, unless the task already has `notes_max` notes.
    pub async fn add_note(
        &self,
        task: TaskId,
        note: TaskMessage,
        notes_max: usize,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| task_messages::add_within_limit(
            sql, task, &note, notes_max
        )
        .await))
            .await
    }

    /// The notes of a task, oldest first.
    pub async fn notes(&self, task: TaskId) -> StoreResult<Vec<TaskMessage>> {
        self.read(transaction!(
            |sql| task_messages::list_for_task(sql, task).await
        ))
        .await
    }

    /// Returns the newest `notes_max` notes across all tasks of a hiring, in chronological order.
    pub async fn notes_of_hiring(
        &self,
        hiring: HiringId,
        notes_max: usize,
    ) -> StoreResult<Vec<TaskMessage>> {
        self.read(transaction!(|sql| task_messages::list_for_hiring(
            sql, hiring, notes_max
        )
        .await))
            .await
    }

    pub async fn hiring(&self, id: HiringId) -> StoreResult<Hiring> {
        self.read(transaction!(|sql| hirings::hiring(sql, id).await))
            .await
    }

    pub async fn hirings(
        &self,
        filter: HiringFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Hiring>> {
        self.read_list(transaction!(
            |sql| hirings::hirings(sql, &filter, &page).await
        ))
        .await
    }

    /// Gives a failed or cancelled hiring a new task.
    pub async fn retry_hiring(&self, id: HiringId, task: Task) -> StoreResult<Hiring> {
        let task = Arc::new(task);
        self.write_submission(
            task.clone(),
            transaction!(|sql| hirings::retry_hiring(sql, id, &task).await),
        )
        .await
    }
}
