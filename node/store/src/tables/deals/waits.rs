//! Records which tasks wait for a deal.
//!
//! The table `deal_waits` works as an outbox. A transaction that changes a deal marks the deal's
//! row as due, and the waiting task is woken later. The deal may change again while its row is
//! being processed. Each change therefore increments the row's `revision`, so that the newer change
//! is not lost.

use muster_protocol::base::ids::{NegotiationId, TaskId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::tasks::worker_check::check_worker;

use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::tasks::jobs::after_end::FAILED_HANDLER_TEAM;
use crate::tables::tasks::jobs::locks;
use crate::tables::tasks::writes;
use crate::types::{Deal, DealWait, DealWrites, DueDealWait};
use crate::{Store, StoreError, StoreResult};

/// The condition that selects a deal's row, unless the row has changed since it was read.
const MATCHES_REVISION: &str = "deal = ?1 AND team = ?2 AND revision = ?3";
const NO_TEAM: [u8; 16] = [0; 16];

/// Returns the value of the column `team`: the team's id for a vote, and `NO_TEAM` for a
/// negotiation. A negotiation and a vote can have the same id, because an agent may choose any id
/// for a new negotiation. `team` is part of the primary key, which keeps their rows apart.
fn team_key(deal: Deal) -> [u8; 16] {
    match deal {
        Deal::Negotiation(_) => NO_TEAM,
        Deal::Vote(team, _) => *team.as_bytes(),
        Deal::FailedHandler(_) => FAILED_HANDLER_TEAM,
    }
}

/// If `writes` makes a task start waiting for a deal, locks that task and checks that the calling
/// agent is its worker. Call this first in a transaction. Another transaction that wants to end the
/// task then has to wait for this one, and so sees that the task is waiting for the deal.
pub async fn lock_task(sql: &Sql<'_>, writes: &DealWrites) -> Result<(), SqlFailure> {
    let Some(wait) = &writes.wait else {
        return Ok(());
    };

    let task = locks::lock_task(sql, wait.task).await?;
    check_worker(&task, wait.agent, None)
        .map_err(|refusal| StoreError::Refused(Box::new(refusal)))?;
    Ok(())
}

/// Stores a new wait, and marks the waits of changed deals as due. Also creates the tasks that the
/// change triggers, such as a task for an agent's handler to answer a new offer.
pub async fn apply_deal_writes(sql: &Sql<'_>, writes: &DealWrites) -> Result<(), SqlFailure> {
    if let Some(DealWait {
        deal,
        task,
        agent,
        ends_at,
    }) = writes.wait
    {
        let insert = "INSERT INTO deal_waits (deal, team, task, agent, ends_at, due_at, revision) VALUES (?1, ?2, ?3, ?4, ?5, ?5, 0)";
        sql.defer(
            insert,
            &values![deal.id(), team_key(deal), task, agent, ends_at],
        )
        .await?;
    }

    for (deal, result) in &writes.updates {
        let update = "UPDATE deal_waits SET revision = revision + 1, due_at = ?3, result = ?4 WHERE deal = ?1 AND team = ?2";
        sql.defer(
            update,
            &values![deal.id(), team_key(*deal), writes.now, result.as_ref()],
        )
        .await?;
    }

    Box::pin(writes::create_triggered(sql, &writes.tasks)).await
}

fn read_due_wait(row: &mut Row<'_>) -> Result<DueDealWait, SqlFailure> {
    let deal = match (row.take::<[u8; 16]>()?, row.take::<[u8; 16]>()?) {
        (id, NO_TEAM) => Deal::Negotiation(NegotiationId::from_bytes(id)),
        (id, FAILED_HANDLER_TEAM) => Deal::FailedHandler(TaskId::from_bytes(id)),
        (id, team) => Deal::Vote(TeamId::from_bytes(team), VoteId::from_bytes(id)),
    };
    Ok(DueDealWait {
        wait: DealWait {
            deal,
            task: row.take()?,
            agent: row.take()?,
            ends_at: row.take()?,
        },
        revision: row.take()?,
        result: row
            .cell()?
            .json_or(PLACEHOLDER, Damage::somewhere_in("deal_waits")),
        has_task_ended: row.take()?,
    })
}

impl Store {
    pub async fn due_deal_waits(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<DueDealWait>> {
        const DUE: &str = "SELECT deal, team, task, agent, ends_at, revision, result,
                (SELECT ended_at IS NULL FROM tasks WHERE tasks.id = deal_waits.task) IS NOT TRUE
            FROM deal_waits WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2";
        self.read(transaction!(|sql| sql
            .many(DUE, &values![now, limit], read_due_wait)
            .await))
            .await
    }

    /// Stores the result of a deal. Does nothing if the wait's revision has changed.
    pub async fn set_deal_result(
        &self,
        deal: Deal,
        revision: u64,
        result: Json,
    ) -> StoreResult<()> {
        let update = format!(
            "UPDATE deal_waits SET result = ?4, revision = revision + 1 WHERE {MATCHES_REVISION}"
        );
        self.write(transaction!(|sql| sql
            .defer(
                &update,
                &values![deal.id(), team_key(deal), revision, &result]
            )
            .await))
            .await
    }

    /// Sets when a waiting task is checked next, or deletes its record if `due_at` is `None`. Each
    /// change to the deal increments the record's revision, and this does nothing if `revision` is
    /// outdated.
    pub async fn finish_deal_wait(
        &self,
        deal: Deal,
        revision: u64,
        due_at: Option<Timestamp>,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| {
            let values = values![deal.id(), team_key(deal), revision, due_at];
            match due_at {
                Some(_) => {
                    sql.defer(
                        &format!("UPDATE deal_waits SET due_at = ?4 WHERE {MATCHES_REVISION}"),
                        &values,
                    )
                    .await
                }
                None => {
                    sql.defer(
                        &format!("DELETE FROM deal_waits WHERE {MATCHES_REVISION}"),
                        &values[..3],
                    )
                    .await
                }
            }
        }))
        .await
    }
}
