//! Hands the events of a chain to its new retry, and withholds those that the retry must not
//! receive.

use muster_protocol::base::ids::TaskId;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::step_records::record::{StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::events::redelivery::{self, EventOutline};

use crate::postgres::clocks::any_node_without;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};

/// The tasks that a new retry concerns.
pub(super) struct Handover {
    pub old: TaskId,
    /// The tasks that follow `old` in its chain. The last of them has the events, or else `old`.
    pub later: Vec<TaskId>,
    pub new: TaskId,
    pub is_fork: bool,
}

impl Handover {
    pub fn holder(&self) -> TaskId {
        self.later.last().copied().unwrap_or(self.old)
    }

    /// Returns the number of the last event if the events have moved. A fork gets a snapshot
    /// instead.
    pub async fn give_events(&self, sql: &Sql<'_>) -> Result<Option<u32>, Failure> {
        let last = "SELECT max(number) FROM task_events WHERE task = ?1";
        let Some(last) = sql
            .one(last, &values![self.holder()], |row| row.take())
            .await?
        else {
            return Ok(None);
        };

        // An older node looks for a task's events only under that task, and does not know that some
        // are withheld.
        let has_older_nodes = sql.dialect() == Dialect::Postgres
            && sql
                .exists(
                    &format!("SELECT 1 WHERE {}", any_node_without(Feature::RetryChains)),
                    &[],
                )
                .await?;
        let moves = !self.is_fork && !has_older_nodes;
        let give = if moves {
            "UPDATE task_events SET task = ?2 WHERE task = ?1"
        } else {
            "INSERT INTO task_events (task, number, name, key, at, headers, body, withheld_from)
            SELECT ?2::uuid, number, name, key, at, headers, body, withheld_from FROM task_events WHERE task = ?1"
        };

        sql.execute(give, &values![self.holder(), self.new]).await?;
        self.withhold_events(sql).await?;
        if has_older_nodes {
            let blank = "UPDATE task_events SET headers = NULL, body = NULL WHERE task = ?1 AND withheld_from IS NOT NULL";
            sql.execute(blank, &values![self.new]).await?;
        }
        Ok(moves.then_some(last))
    }

    async fn withhold_events(&self, sql: &Sql<'_>) -> Result<(), Failure> {
        // What the later retries have repeated does not concern a retry that goes back to `old`.
        let release = "UPDATE task_events SET withheld_from = NULL WHERE task = ?1 AND withheld_from = ANY(?2)";
        sql.execute(
            release,
            &[self.new.into(), Value::ids(self.later.iter().copied())],
        )
        .await?;

        let mut events = event_outlines(sql, self.new).await?;
        let kept = record_outlines(sql, self.new).await?;
        let mut numbers =
            redelivery::withheld(&events, &record_outlines(sql, self.old).await?, &kept);
        if !self.later.is_empty() {
            let known = "SELECT coalesce(max(last_event), 0) FROM retry_links WHERE task = ?1";
            let known: u32 = sql.one(known, &values![self.old], |row| row.take()).await?;
            events.retain(|event| event.number > known);
            numbers.extend(redelivery::withheld(
                &events,
                &record_outlines(sql, self.holder()).await?,
                &kept,
            ));
        }

        let withhold =
            "UPDATE task_events SET withheld_from = ?1 WHERE task = ?1 AND number = ANY(?2)";
        sql.execute(
            withhold,
            &[
                self.new.into(),
                Value::Ints(numbers.into_iter().map(i64::from).collect()),
            ],
        )
        .await
        .map(drop)
    }
}

async fn event_outlines(sql: &Sql<'_>, task: TaskId) -> Result<Vec<EventOutline>, Failure> {
    let query =
        "SELECT number, name, headers IS NOT NULL, body IS NOT NULL AND withheld_from IS NULL
        FROM task_events WHERE task = ?1 ORDER BY number";
    let read = |row: &mut Row<'_>| {
        Ok(EventOutline {
            number: row.take()?,
            name: row.take()?,
            is_callback: row.take()?,
            has_body: row.take()?,
        })
    };
    sql.many(query, &values![task], read).await
}

async fn record_outlines(sql: &Sql<'_>, task: TaskId) -> Result<Vec<StepRecord>, Failure> {
    let query =
        "SELECT number, kind, status, name, began, end_order, event FROM steps WHERE task = ?1";
    let read = |row: &mut Row<'_>| {
        Ok(StepRecord {
            number: row.take()?,
            kind: row.named(StepKind::parse)?,
            status: row.named(StepStatus::parse)?,
            name: row.take()?,
            began: row.take()?,
            order: row.take()?,
            event: row.take()?,
            ..StepRecord::default()
        })
    };
    sql.many(query, &values![task], read).await
}
