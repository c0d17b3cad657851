//! Counts an agent's consecutive strikes. Some tasks are open to any agent. An agent gets a strike
//! if it claims such a task and then loses it or gives it up. After too many strikes in a row, the
//! agent is barred from claiming such tasks for a while.

use std::collections::BTreeMap;

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::matching::barred_until;
use muster_protocol::tasks::lifecycle::history::StrikeChange;

use crate::sql::{Sql, SqlFailure, Value, values};

pub async fn record_strikes(
    sql: &Sql<'_>,
    strikes: &BTreeMap<AgentId, StrikeChange>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    if strikes.is_empty() {
        return Ok(());
    }

    let lock = "SELECT 1 FROM work_strikes WHERE agent = ANY(?1) ORDER BY agent FOR UPDATE";
    sql.lock(lock, &[Value::ids(strikes.keys().copied())])
        .await?;

    let cleared = strikes.iter().filter(|(_, strikes)| strikes.is_cleared);
    let cleared: Vec<_> = cleared
        .map(|(agent, _)| Vec::from(values![*agent]))
        .collect();
    sql.defer_each(
        "UPDATE work_strikes SET in_a_row = 0 WHERE agent = ?1 AND in_a_row > 0",
        &cleared,
    )
    .await?;

    for (agent, StrikeChange { added, .. }) in strikes {
        for _ in 0..*added {
            // Do not count a strike while the agent is barred, because any task that it loses now
            // was claimed before it was barred. Otherwise, one crash of a worker with many tasks
            // would extend the penalty once for each task.
            let upsert = "INSERT INTO work_strikes (agent, in_a_row, barred_until) VALUES (?1, 1, 0) ON CONFLICT (agent)
                DO UPDATE SET in_a_row = work_strikes.in_a_row + 1 WHERE work_strikes.barred_until <= ?2 RETURNING in_a_row";
            let Some(in_a_row) = sql
                .optional(upsert, &values![*agent, now], |row| row.take())
                .await?
            else {
                break;
            };

            if let Some(until) = barred_until(in_a_row, now) {
                sql.execute(
                    "UPDATE work_strikes SET barred_until = ?2 WHERE agent = ?1",
                    &values![*agent, until],
                )
                .await?;
            }
        }
    }

    Ok(())
}
