//! Removes webhooks without a long transaction. Deleting a full backlog takes seconds, during which
//! the embedded store could write nothing else.
//!
//! A webhook with a long backlog is therefore only marked as removed, which hides and disables it.
//! The periodic purge then deletes its deliveries in batches, and finally the webhook. The mark is an
//! `ends_at` of 0.

use crate::sql::{Sql, SqlFailure, Value};

/// The number of deliveries of one webhook that a transaction deletes at once.
pub const DELETED_AT_ONCE_MAX: usize = 2_000;

/// The SQL condition that a webhook is not marked as removed.
pub const IS_PRESENT: &str = "(ends_at IS NULL OR ends_at <> 0)";

/// Removes the webhooks that the SQL `condition` selects, and returns their number.
pub async fn remove_webhooks(
    sql: &Sql<'_>,
    condition: &str,
    params: &[Value<'_>],
) -> Result<usize, SqlFailure> {
    Ok(remove_and_count(sql, condition, params).await?.webhooks)
}

/// What a removal has deleted.
pub struct Removal {
    pub webhooks: usize,
    pub undelivered_events: u64,
}

/// Like [`remove_webhooks`], but also returns the number of events that will now never be sent. That
/// number is logged too, because no webhook remains that could count the events as lost.
pub async fn remove_and_count(
    sql: &Sql<'_>,
    condition: &str,
    params: &[Value<'_>],
) -> Result<Removal, SqlFailure> {
    // The deliveries of a disabled webhook have already been counted as lost.
    let count_waiting = format!(
        "SELECT count(*) FROM deliveries
        WHERE webhook = ANY(ARRAY(SELECT id FROM webhooks WHERE {condition} AND disabled_at IS NULL))"
    );
    let undelivered_events = sql.count(&count_waiting, params).await?;
    if undelivered_events > 0 {
        tracing::warn!(
            count = undelivered_events,
            "removing a webhook discards the events that it has not received yet"
        );
    }

    let mark = format!(
        "UPDATE webhooks SET ends_at = 0, disabled_at = 0, lease = NULL, made_by = NULL, url = '', secret = ''
        WHERE {condition} AND {IS_PRESENT}
            AND (SELECT 1 FROM deliveries d WHERE d.webhook = webhooks.id LIMIT 1 OFFSET {DELETED_AT_ONCE_MAX}) IS NOT NULL"
    );
    let marked = sql.execute(&mark, params).await?;

    let delete = format!("DELETE FROM webhooks WHERE {condition} AND {IS_PRESENT}");
    let webhooks = marked + sql.execute(&delete, params).await?;
    Ok(Removal {
        webhooks,
        undelivered_events,
    })
}
