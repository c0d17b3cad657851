//! Counts each agent's completed and failed tasks without a hot row.
//!
//! While an old transaction is open, PostgreSQL keeps every version of a row, and a lookup by its key walks them all.
//! Outcomes therefore go to `pending_outcomes`, whose key rises with each change: read backwards, its index has the live
//! version first. Readers add that row to the agent's, so counts are exact. The agent's own row is updated only when its
//! reputation changes, by which discovery sorts, and while older nodes remain, since they read nothing else.

use std::collections::BTreeMap;

use muster_protocol::agents::agent::reputation;
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::lifecycle::history::Outcomes;

use crate::postgres::clocks::any_node_before;
use crate::sql::{Dialect, Failure, Row, Sql, Value, Writes, values};

/// The first PostgreSQL format with `pending_outcomes`.
const FORMAT: usize = 32;
/// An agent's row has at least this many outcomes for each one that is pending. This is for nodes of the first release,
/// which do not record themselves in the store.
const COUNTED_PER_PENDING: u64 = 4;

/// The two columns with the exact counts, for a query that calls the table of agents `agents`.
pub fn columns(agents: &str) -> String {
    // With `=` the planner expects one row, and so may read all versions and sort them.
    let exact = |count| {
        format!(
            "{agents}.tasks_{count} + coalesce((SELECT CASE WHEN p.agent = {agents}.id THEN {count} END
                FROM pending_outcomes p WHERE p.agent <= {agents}.id ORDER BY p.agent DESC, version DESC LIMIT 1), 0)"
        )
    };
    ["completed", "failed"].map(exact).join(", ")
}

struct Counts {
    agent: AgentId,
    counted: Outcomes,
    pending: Outcomes,
    version: i64,
    has_older_nodes: bool,
}

fn read(row: &mut Row<'_>) -> Result<Counts, Failure> {
    Ok(Counts {
        agent: row.take()?,
        counted: Outcomes { completed: row.take()?, failed: row.take()? },
        pending: Outcomes { completed: row.take()?, failed: row.take()? },
        version: row.take()?,
        has_older_nodes: row.take()?,
    })
}

const fn sum(one: Outcomes, other: Outcomes) -> Outcomes {
    Outcomes { completed: one.completed + other.completed, failed: one.failed + other.failed }
}

/// Locks the agents, and adds the writes that count these outcomes.
pub async fn count(
    sql: &Sql<'_>,
    outcomes: &BTreeMap<AgentId, Outcomes>,
    writes: &mut Writes<'_>,
) -> Result<(), Failure> {
    if outcomes.is_empty() {
        return Ok(());
    }
    let tables = match sql.dialect() {
        Dialect::Sqlite => "agents CROSS JOIN pending_outcomes WHERE id = ANY(?1) AND agent = id",
        // Both rows are locked, or a statement that had to wait would read one of them as it was before.
        Dialect::Postgres => {
            "(SELECT id, tasks_completed, tasks_failed FROM agents WHERE id = ANY(?1) ORDER BY id FOR NO KEY UPDATE) a,
            LATERAL (SELECT * FROM pending_outcomes WHERE agent = a.id ORDER BY version DESC LIMIT 1 FOR UPDATE) p"
        }
    };
    let older = match sql.dialect() {
        Dialect::Sqlite => "false".to_owned(),
        Dialect::Postgres => any_node_before(FORMAT),
    };
    let lock = format!(
        "SELECT id, tasks_completed, tasks_failed, completed, failed, version, {older} FROM {tables}"
    );
    let mut agent_rows = Vec::new();
    let mut pending_rows = Vec::new();
    for Counts { agent, counted, pending, version, has_older_nodes } in
        sql.many(&lock, &[Value::ids(outcomes.keys().copied())], read).await?
    {
        let mut pending = sum(pending, outcomes.get(&agent).copied().unwrap_or_default());
        let total = sum(counted, pending);
        let rating = reputation(total.completed, total.failed);
        let is_far_behind =
            (pending.completed + pending.failed) * COUNTED_PER_PENDING > counted.completed + counted.failed;
        if has_older_nodes || is_far_behind || rating != reputation(counted.completed, counted.failed) {
            agent_rows.push(Vec::from(values![agent, total.completed, total.failed, rating]));
            pending = Outcomes::default();
        }
        pending_rows.push(Vec::from(values![agent, version, pending.completed, pending.failed]));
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
