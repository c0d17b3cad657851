//! The periodic cleanup of webhooks and their deliveries.

use muster_protocol::base::ids::DeliveryId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::first_attempt_due_ms;

use crate::sql::{Sql, SqlFailure, Value, values};
use crate::tables::losses;

/// Changes up to `rows_max` rows of each kind, and returns the total.
pub async fn purge(
    sql: &Sql<'_>,
    ended_before: Timestamp,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let mut changed = delete_ended(sql, rows_max).await?;
    changed += give_up_on_paused(sql, ended_before, rows_max).await?;
    Ok(changed)
}

/// Deletes the deliveries of disabled webhooks. Then deletes the webhooks that have no deliveries
/// left, if they are marked as removed.
async fn delete_ended(sql: &Sql<'_>, rows_max: usize) -> Result<usize, SqlFailure> {
    let delete_deliveries = "DELETE FROM deliveries WHERE id = ANY(ARRAY(SELECT id FROM deliveries
        WHERE webhook = ANY(ARRAY(SELECT id FROM webhooks WHERE disabled_at IS NOT NULL)) LIMIT ?1 FOR UPDATE SKIP LOCKED))";
    let deliveries = sql.execute(delete_deliveries, &values![rows_max]).await?;

    let delete_webhooks = "DELETE FROM webhooks WHERE id IN (SELECT id FROM webhooks w WHERE ends_at = 0
        AND NOT EXISTS (SELECT 1 FROM deliveries d WHERE d.webhook = w.id) LIMIT ?1 FOR UPDATE SKIP LOCKED)";
    let webhooks = sql.execute(delete_webhooks, &values![rows_max]).await?;
    Ok(deliveries + webhooks)
}

/// Discards the deliveries of paused webhooks that have been due since before `due_before`. A
/// delivery keeps its task from being deleted, and that task may belong to another owner. It must
/// therefore not wait for as long as a suspension can last.
async fn give_up_on_paused(
    sql: &Sql<'_>,
    due_before: Timestamp,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let select_overdue = concat!(
        "SELECT id FROM deliveries WHERE webhook = ANY(ARRAY(SELECT id FROM webhooks w WHERE ",
        is_paused!(),
        ")) AND due_at >= ?1 AND due_at < ?2 LIMIT ?3 FOR UPDATE SKIP LOCKED"
    );
    let first_attempts = (i64::MIN, first_attempt_due_ms(due_before));
    let retries = (0, due_before.unix_ms());

    let mut overdue: Vec<DeliveryId> = Vec::new();
    for (from_ms, until_ms) in [first_attempts, retries] {
        let params = values![from_ms, until_ms, rows_max];
        let mut found = sql.many(select_overdue, &params, |row| row.take()).await?;
        overdue.append(&mut found);
    }
    if overdue.is_empty() {
        return Ok(0);
    }

    losses::discard_deliveries(sql, "id = ANY(?1)", &[Value::ids(overdue)]).await
}
