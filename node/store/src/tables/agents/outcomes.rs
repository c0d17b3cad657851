//! Counts each agent's completed and failed tasks, without updating the agent's row for every task.
//!
//! Updating the agent's row for every task would slow down reads of that row. While an old
//! transaction is open, PostgreSQL keeps every version of a row, and a lookup by key visits all
//! versions.
//!
//! New outcomes are therefore counted in the table `pending_outcomes`. Its rows change just as
//! often, but their key includes a version number that rises with each change. A backward index
//! scan thus finds the current version first, and can stop there. To get exact totals, readers add
//! the pending counts to the counts in the agent's row.
//!
//! Moving the pending counts into the agent's row is called a *flush*. A flush is due when the
//! agent's reputation changes, because discovery sorts by reputation.
//!
//! A transaction that ends tasks reads the counts without a lock. Unless a flush is due, it only
//! increments the pending counts, with a statement that is sent together with its `COMMIT`. Several
//! nodes can therefore end tasks of the same agent without waiting for each other.

use std::collections::BTreeMap;

use muster_protocol::agents::agent::reputation;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::tasks::lifecycle::history::{NewOutcomes, OutcomeCounts};

use crate::sql::locks::LockPolicy;
use crate::sql::{CombinedWrites, Dialect, Row, Sql, SqlFailure, Value, values};

/// Returns the SQL expressions for an agent's exact numbers of completed and failed tasks. `agents`
/// is the query's name for the table of agents.
pub fn columns(agents: &str) -> String {
    // Write `p.agent <= id` instead of `p.agent = id`, so that the query scans the index backwards
    // and stops at the newest version. With `=`, the planner expects a single row, and may read and
    // sort all versions.
    let exact = |count| {
        format!(
            "{agents}.tasks_{count} + coalesce((SELECT CASE WHEN p.agent = {agents}.id THEN {count} END
                FROM pending_outcomes p WHERE p.agent <= {agents}.id ORDER BY p.agent DESC, version DESC LIMIT 1), 0)"
        )
    };
    ["completed", "failed"].map(exact).join(", ")
}

#[derive(Clone, Copy)]
struct AgentOutcomeCounts {
    agent: AgentId,
    owner: Option<UserId>,
    /// The counts in the agent's own row.
    flushed: OutcomeCounts,
    /// The counts in `pending_outcomes`.
    pending: OutcomeCounts,
    version: i64,
}

fn read_counts(row: &mut Row<'_>) -> Result<AgentOutcomeCounts, SqlFailure> {
    Ok(AgentOutcomeCounts {
        agent: row.take()?,
        owner: row.take()?,
        flushed: OutcomeCounts {
            completed: row.take()?,
            failed: row.take()?,
        },
        pending: OutcomeCounts {
            completed: row.take()?,
            failed: row.take()?,
        },
        version: row.take()?,
    })
}

const fn sum(one: OutcomeCounts, other: OutcomeCounts) -> OutcomeCounts {
    OutcomeCounts {
        completed: one.completed + other.completed,
        failed: one.failed + other.failed,
    }
}

impl AgentOutcomeCounts {
    /// Returns whether it is time to move the agent's pending counts into the agent's own row. The
    /// outcomes in `added` count as pending too.
    fn is_flush_due(&self, added: OutcomeCounts) -> bool {
        let flushed = self.flushed;
        let pending = sum(self.pending, added);
        let total = sum(flushed, pending);
        reputation(total.completed, total.failed) != reputation(flushed.completed, flushed.failed)
    }
}

/// The counts of some agents, read without a lock.
#[derive(Default)]
pub struct OutcomeSnapshot {
    counts: Vec<AgentOutcomeCounts>,
    /// Whether to postpone moving the pending counts into the agent's row, even if that is due. The
    /// move has to lock the agent's row, and another transaction may be holding that lock.
    defers_flush: bool,
}

impl OutcomeSnapshot {
    pub async fn read(
        sql: &Sql<'_>,
        agents: Vec<AgentId>,
        locks: LockPolicy,
    ) -> Result<Self, SqlFailure> {
        if agents.is_empty() || sql.dialect() == Dialect::Sqlite {
            return Ok(Self::default());
        }

        let query = "SELECT id, owner, tasks_completed, tasks_failed, completed, failed, version FROM agents a,
            LATERAL (SELECT * FROM pending_outcomes WHERE agent = a.id ORDER BY version DESC LIMIT 1) p WHERE id = ANY(?1)";

        Ok(Self {
            counts: sql.many(query, &[Value::ids(agents)], read_counts).await?,
            defers_flush: locks == LockPolicy::Skip,
        })
    }

    /// Returns the parameters of the statement that increments an agent's pending counts. Returns
    /// `None` if an increment is not enough, for example because a flush is due.
    fn increment_values(
        &self,
        agent: AgentId,
        outcomes: &NewOutcomes,
    ) -> Option<Vec<Value<'static>>> {
        let counts = self.counts.iter().find(|counts| counts.agent == agent)?;
        let added = outcomes.counts_for(counts.owner);

        if counts.is_flush_due(added) && !self.defers_flush {
            return None;
        }

        Some(Vec::from(values![
            agent,
            counts.version,
            added.completed,
            added.failed
        ]))
    }
}

/// Counts a failure for each buyer of another owner that the agent has not failed before.
///
/// A failed task is refunded, so a buyer could repeat it for free. A completed task does not make
/// the buyer's failures count again, because its price can be tiny. If two nodes insert the same
/// row, the primary key lets only one of them count it. Both insert in the order of that key.
async fn count_first_failures(
    sql: &Sql<'_>,
    outcomes: &mut BTreeMap<AgentId, NewOutcomes>,
) -> Result<(), SqlFailure> {
    let insert = "INSERT INTO failed_buyers (agent, buyer)
        SELECT id, ?2 FROM agents WHERE id = ?1 AND coalesce(owner, id) <> ?2 ON CONFLICT DO NOTHING";
    for (agent, added) in outcomes {
        for buyer in added.take_failed_buyers() {
            if sql.execute(insert, &values![*agent, buyer]).await? > 0 {
                added.count_first_failure();
            }
        }
    }

    Ok(())
}

/// Adds the statements that count these outcomes to `writes`. Usually, they only increment the
/// pending counts. If any agent needs a flush, this first locks and reads the rows of all the
/// agents.
pub async fn record_outcomes(
    sql: &Sql<'_>,
    mut outcomes: BTreeMap<AgentId, NewOutcomes>,
    snapshot: &OutcomeSnapshot,
    writes: &mut CombinedWrites<'_>,
) -> Result<(), SqlFailure> {
    count_first_failures(sql, &mut outcomes).await?;

    let increments: Option<Vec<_>> = outcomes
        .iter()
        .map(|(agent, added)| snapshot.increment_values(*agent, added))
        .collect();
    if let Some(rows) = increments {
        // The condition on `version` lets the index lookup skip old versions of the row. It uses
        // `>=` instead of `=`, so that it still matches if another transaction has just incremented
        // the version.
        let add = "UPDATE pending_outcomes SET version = version + 1, completed = completed + ?3, failed = failed + ?4
            WHERE agent IN (?1) AND version >= ?2";
        writes.add(add, rows);
        return Ok(());
    }

    let tables = match sql.dialect() {
        Dialect::Sqlite => "agents CROSS JOIN pending_outcomes WHERE id = ANY(?1) AND agent = id",
        // Lock both the agent's row and its row in `pending_outcomes`. If the statement locked only
        // one of them and had to wait for that lock, it would then read an outdated version of the
        // other row.
        Dialect::Postgres => {
            "(SELECT id, owner, tasks_completed, tasks_failed FROM agents WHERE id = ANY(?1) ORDER BY id FOR NO KEY UPDATE) a,
            LATERAL (SELECT * FROM pending_outcomes WHERE agent = a.id ORDER BY version DESC LIMIT 1 FOR UPDATE) p"
        }
    };

    let lock = format!(
        "SELECT id, owner, tasks_completed, tasks_failed, completed, failed, version FROM {tables}"
    );
    let mut agent_rows = Vec::new();
    let mut pending_rows = Vec::new();

    for counts in sql
        .many(&lock, &[Value::ids(outcomes.keys().copied())], read_counts)
        .await?
    {
        let AgentOutcomeCounts { agent, version, .. } = counts;
        let added = outcomes
            .get(&agent)
            .map(|added| added.counts_for(counts.owner))
            .unwrap_or_default();
        let mut pending = sum(counts.pending, added);
        if counts.is_flush_due(added) {
            let OutcomeCounts { completed, failed } =
                sum(counts.flushed, std::mem::take(&mut pending));
            agent_rows.push(Vec::from(values![
                agent,
                completed,
                failed,
                reputation(completed, failed)
            ]));
        }

        pending_rows.push(Vec::from(values![
            agent,
            version,
            pending.completed,
            pending.failed
        ]));
    }

    writes.add(
        "UPDATE agents SET tasks_completed = ?2, tasks_failed = ?3, reputation = ?4 WHERE id IN (?1)",
        agent_rows,
    );
    writes.add(
        "UPDATE pending_outcomes SET version = version + 1, completed = ?3, failed = ?4 WHERE agent IN (?1) AND version = ?2",
        pending_rows,
    );
    Ok(())
}
