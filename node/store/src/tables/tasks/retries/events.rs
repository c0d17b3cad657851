//! Transfers the external events of a retry chain (a task and its successive retries) to a new
//! retry. Some events must not be delivered to the new retry again. Those are *withheld*: their
//! column `withheld_from` is set to the retry's id.

use muster_protocol::base::ids::TaskId;
use muster_protocol::step_records::record::{StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::events::redelivery::{self, EventSummary};

use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The tasks that are involved in adding a retry.
pub(super) struct RetryTransfer {
    /// The task that is being retried.
    pub retried_task: TaskId,
    /// The existing retries that follow `retried_task` in its chain.
    pub later_retries: Vec<TaskId>,
    pub new_retry: TaskId,
    /// Whether the new retry starts a second chain, because the chain's last task is still open.
    pub is_fork: bool,
}

impl RetryTransfer {
    /// Returns the last task of the chain, under which the events are stored.
    pub fn last_task(&self) -> TaskId {
        self.later_retries
            .last()
            .copied()
            .unwrap_or(self.retried_task)
    }

    /// Moves the events to the new retry, and returns the number of the last event. Returns `None`
    /// if there are no events, or if the new retry is a fork, which gets a copy of the events.
    pub async fn transfer_events(&self, sql: &Sql<'_>) -> Result<Option<u32>, SqlFailure> {
        let query = "SELECT max(number) FROM task_events WHERE task = ?1";
        let Some(last_number) = sql
            .one(query, &values![self.last_task()], |row| row.take())
            .await?
        else {
            return Ok(None);
        };

        let can_move = !self.is_fork;
        let transfer = if can_move {
            "UPDATE task_events SET task = ?2 WHERE task = ?1"
        } else {
            "INSERT INTO task_events (task, number, name, key, at, headers, body, withheld_from)
            SELECT ?2::uuid, number, name, key, at, headers, body, withheld_from FROM task_events WHERE task = ?1"
        };

        sql.execute(transfer, &values![self.last_task(), self.new_retry])
            .await?;
        self.withhold_events(sql).await?;
        Ok(can_move.then_some(last_number))
    }

    async fn withhold_events(&self, sql: &Sql<'_>) -> Result<(), SqlFailure> {
        // `retried_task` may have been retried before. The new retry continues from `retried_task`
        // itself and ignores those earlier retries. So if an event was withheld from one of them,
        // make it visible again.
        let release = "UPDATE task_events SET withheld_from = NULL WHERE task = ?1 AND withheld_from = ANY(?2)";
        sql.execute(
            release,
            &[
                self.new_retry.into(),
                Value::ids(self.later_retries.iter().copied()),
            ],
        )
        .await?;

        let mut events = event_outlines(sql, self.new_retry).await?;
        let inherited_steps = step_outlines(sql, self.new_retry).await?;
        let mut withheld_numbers = redelivery::events_to_withhold(
            &events,
            &step_outlines(sql, self.retried_task).await?,
            &inherited_steps,
        );
        // If `retried_task` has been retried before, some events may have arrived after it was
        // retried, so its own steps say nothing about them. Use the steps of the last task in the
        // chain to decide which of those events to withhold.
        if !self.later_retries.is_empty() {
            let query = "SELECT coalesce(max(last_event), 0) FROM retry_links WHERE task = ?1";
            let last_event_before_retry: u32 = sql
                .one(query, &values![self.retried_task], |row| row.take())
                .await?;
            events.retain(|event| event.number > last_event_before_retry);
            withheld_numbers.extend(redelivery::events_to_withhold(
                &events,
                &step_outlines(sql, self.last_task()).await?,
                &inherited_steps,
            ));
        }

        let withhold =
            "UPDATE task_events SET withheld_from = ?1 WHERE task = ?1 AND number = ANY(?2)";
        sql.execute(
            withhold,
            &[
                self.new_retry.into(),
                Value::Ints(withheld_numbers.into_iter().map(i64::from).collect()),
            ],
        )
        .await
        .map(drop)
    }
}

/// Reads a task's events without their content.
async fn event_outlines(sql: &Sql<'_>, task: TaskId) -> Result<Vec<EventSummary>, SqlFailure> {
    let query =
        "SELECT number, name, headers IS NOT NULL, body IS NOT NULL AND withheld_from IS NULL
        FROM task_events WHERE task = ?1 ORDER BY number";
    let read = |row: &mut Row<'_>| {
        Ok(EventSummary {
            number: row.take()?,
            name: row.take()?,
            is_callback: row.take()?,
            has_body: row.take()?,
        })
    };
    sql.many(query, &values![task], read).await
}

/// Reads a task's step records without their JSON documents.
async fn step_outlines(sql: &Sql<'_>, task: TaskId) -> Result<Vec<StepRecord>, SqlFailure> {
    let query =
        "SELECT number, kind, status, name, began, end_order, event FROM steps WHERE task = ?1";
    let read = |row: &mut Row<'_>| {
        Ok(StepRecord {
            number: row.take()?,
            kind: row.parse_name(StepKind::parse)?,
            status: row.parse_name(StepStatus::parse)?,
            name: row.take()?,
            began: row.take()?,
            order: row.take()?,
            event: row.take()?,
            ..StepRecord::default()
        })
    };
    sql.many(query, &values![task], read).await
}
