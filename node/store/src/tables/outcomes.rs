//! Counts each agent's completed and failed tasks without a hot row.
//!
//! While an old transaction is open, PostgreSQL keeps every version of a row, and a lookup by its
//! key walks them all. Outcomes therefore go to `pending_outcomes`, whose key rises with each
//! change: read backwards, its index has the live version first. Readers add that row to the
//! agent's, so counts are exact. The agent's own row is updated only when its reputation changes,
//! by which discovery sorts, and while older nodes remain, since they read nothing else.
//!
//! A batch reads the counts without a lock. As long as the agent's row needs no change, its only
//! write is an addition that is sent with COMMIT, so that nodes which share a worker's key do not
//! wait for each other.

use std::collections::BTreeMap;

use muster_protocol::agents::agent::reputation;
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::lifecycle::history::Outcomes;

use crate::postgres::clocks::any_node_before;
use crate::sql::locks::Locks;
use crate::sql::{Dialect, Failure, Row, Sql, Value, Writes, values};

/// The first PostgreSQL format with `pending_outcomes`.
const FORMAT: usize = 32;
/// An agent's row has at least this many outcomes for each one that is pending. This is for nodes
/// of the first release, which do not record themselves in the store.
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

#[derive(Clone, Copy)]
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
        counted: Outcomes {
            completed: row.take()?,
            failed: row.take()?,
        },
        pending: Outcomes {
            completed: row.take()?,
            failed: row.take()?,
        },
        version: row.take()?,
        has_older_nodes: row.take()?,
    })
}

const fn sum(one: Outcomes, other: Outcomes) -> Outcomes {
    Outcomes {
        completed: one.completed + other.completed,
        failed: one.failed + other.failed,
    }
}

impl Counts {
    /// Whether the agent's own row has to take the pending outcomes, once these are among them.
    fn is_fold_due(&self, added: Outcomes) -> bool {
        let counted = self.counted;
        let pending = sum(self.pending, added);
        let total = sum(counted, pending);
        let is_far_behind = (pending.completed + pending.failed) * COUNTED_PER_PENDING
            > counted.completed + counted.failed;
        self.has_older_nodes
            || is_far_behind
            || reputation(total.completed, total.failed)
                != reputation(counted.completed, counted.failed)
    }
}

/// Counts that were read without a lock.
#[derive(Default)]
pub struct KnownOutcomes {
    counts: Vec<Counts>,
    /// Whether to leave the agents' own rows to a later batch, because somebody may have locked
    /// them.
    avoids_agents: bool,
}

impl KnownOutcomes {
    pub async fn read(sql: &Sql<'_>, agents: Vec<AgentId>, locks: Locks) -> Result<Self, Failure> {
        if agents.is_empty() || sql.dialect() == Dialect::Sqlite {
            return Ok(Self::default());
        }

        let query = format!(
            "SELECT id, tasks_completed, tasks_failed, completed, failed, version, {} FROM agents a,
             LATERAL (SELECT * FROM pending_outcomes WHERE agent = a.id ORDER BY version DESC LIMIT 1) p WHERE id = ANY(?1)",
any_node_before(FORMAT));
        Ok(Self {
            counts: sql.many(&query, &[Value::ids(agents)], read).await?,
            avoids_agents: locks == Locks::Skip,
        })
    }

    /// The values that add these outcomes, unless the agent's row has to be locked.
    fn addition(&self, agent: AgentId, added: Outcomes) -> Option<Vec<Value<'static>>> {
        let counts = self.counts.iter().find(|counts| counts.agent == agent)?;
        let may_add = !counts.is_fold_due(added) || self.avoids_agents && !counts.has_older_nodes;
        may_add.then(|| {
            Vec::from(values![
                agent,
                counts.version,
                added.completed,
                added.failed
            ])
        })
    }
}

/// Adds the writes that count these outcomes, and locks the agents if their own rows change.
pub async fn count(
    sql: &Sql<'_>,
    outcomes: &BTreeMap<AgentId, Outcomes>,
    known: &KnownOutcomes,
    writes: &mut Writes<'_>,
) -> Result<(), Failure> {
    if let Some(rows) = outcomes
        .iter()
        .map(|(agent, added)| known.addition(*agent, *added))
        .collect::<Option<Vec<_>>>()
    {
        // The bound on the version keeps the lookup away from older ones, and still holds after a
        // concurrent addition.
        let add = "UPDATE pending_outcomes SET version = version + 1, completed = completed + ?3, failed = failed + ?4
            WHERE agent IN (?1) AND version >= ?2";
        writes.add(add, rows);
        return Ok(());
    }

    let tables = match sql.dialect() {
        Dialect::Sqlite => "agents CROSS JOIN pending_outcomes WHERE id = ANY(?1) AND agent = id",
        // Both rows are locked, or a statement that had to wait would read one of them as it was
        // before.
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

    for counts in sql
        .many(&lock, &[Value::ids(outcomes.keys().copied())], read)
        .await?
    {
        let Counts { agent, version, .. } = counts;
        let added = outcomes.get(&agent).copied().unwrap_or_default();
        let mut pending = sum(counts.pending, added);
        if counts.is_fold_due(added) {
            let Outcomes { completed, failed } = sum(counts.counted, std::mem::take(&mut pending));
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
