//! Records that an agent was banned or has unregistered a handler, which is called a *departure*.
//!
//! The table `departures` works as an outbox. The transaction that changes the agent adds the row,
//! and a periodic job ends the waits on the agent. A newer departure replaces `departed_at`, so the
//! job cannot finish a departure that it has not seen.

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::time::Timestamp;

use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::types::Departure;
use crate::{Store, StoreResult};

/// Records the agent's latest update as a departure that is due at once.
pub async fn record(sql: &Sql<'_>, agent: &Agent) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO departures (agent, departed_at, due_at) VALUES (?1, ?2, 0)
        ON CONFLICT (agent) DO UPDATE SET departed_at = excluded.departed_at, due_at = 0";
    sql.defer(upsert, &values![agent.id, agent.updated_at])
        .await
}

fn read_departure(row: &mut Row<'_>) -> Result<Departure, SqlFailure> {
    Ok(Departure {
        agent: row.take()?,
        departed_at: row.take()?,
    })
}

async fn reschedule(
    sql: &Sql<'_>,
    departure: Departure,
    due_at: Option<Timestamp>,
) -> Result<(), SqlFailure> {
    let values = values![departure.agent, departure.departed_at, due_at];
    if due_at.is_some() {
        let update = "UPDATE departures SET due_at = ?3 WHERE agent = ?1 AND departed_at = ?2";
        sql.defer(update, &values).await
    } else {
        let delete = "DELETE FROM departures WHERE agent = ?1 AND departed_at = ?2";
        sql.defer(delete, &values[..2]).await
    }
}

impl Store {
    pub async fn due_departures(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<Departure>> {
        let query =
            "SELECT agent, departed_at FROM departures WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2";
        self.read(transaction!(|sql| sql
            .many(query, &values![now, limit], read_departure)
            .await))
            .await
    }

    /// Sets when a departure is checked next, or deletes it if `due_at` is `None`. Does nothing if
    /// the agent has a newer departure.
    pub async fn reschedule_departure(
        &self,
        departure: Departure,
        due_at: Option<Timestamp>,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| reschedule(sql, departure, due_at).await))
            .await
    }
}
