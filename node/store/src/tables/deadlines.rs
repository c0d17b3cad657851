//! Finds the next time at which a payment channel, negotiation, vote, request for human input
//! (`interventions`) or schedule needs the server's attention. `deal_waits` lists the tasks that
//! wait for a negotiation or a vote.

use muster_protocol::base::time::Timestamp;

use crate::sql::{Sql, SqlFailure};

pub async fn earliest_deadline(sql: &Sql<'_>) -> Result<Option<Timestamp>, SqlFailure> {
    let query = "SELECT min(due_at) FROM (
        SELECT min(due_at) AS due_at FROM payment_channels WHERE due_at IS NOT NULL
        UNION ALL SELECT min(expires_at) FROM negotiations WHERE status = 'open'
        UNION ALL SELECT min(due_at) FROM teams WHERE due_at IS NOT NULL
        UNION ALL SELECT min(due_at) FROM deal_waits
        UNION ALL SELECT min(due_at) FROM schedules WHERE due_at IS NOT NULL
        UNION ALL SELECT min(ends_at) FROM interventions WHERE settled_at IS NULL) AS deadlines";
    sql.one(query, &[], |row| row.take()).await
}
