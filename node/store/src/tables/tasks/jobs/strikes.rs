//! Counts the tasks for anybody that an agent has lost or released in a row.

use std::collections::BTreeMap;

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::matching::barred_until;
use muster_protocol::tasks::lifecycle::history::Strikes;

use crate::sql::{Failure, Sql, Value, values};

pub async fn count(
    sql: &Sql<'_>,
    strikes: &BTreeMap<AgentId, Strikes>,
    now: Timestamp,
) -> Result<(), Failure> {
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

    for (agent, Strikes { added, .. }) in strikes {
        for _ in 0..*added {
            // Claims lost during a ban predate it and do not count, so one crash with many slots is
            // not penalised repeatedly.
            let count = "INSERT INTO work_strikes (agent, in_a_row, barred_until) VALUES (?1, 1, 0) ON CONFLICT (agent)
                DO UPDATE SET in_a_row = work_strikes.in_a_row + 1 WHERE work_strikes.barred_until <= ?2 RETURNING in_a_row";
            let Some(in_a_row) = sql
                .optional(count, &values![*agent, now], |row| row.take())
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
