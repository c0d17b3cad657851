//! Removes webhooks without a long transaction. Deleting a full backlog takes seconds, during which
//! the embedded store could write nothing else.
//!
//! A webhook with a long backlog is therefore only marked as removed, which hides and disables it.
//! The periodic purge then deletes its deliveries in batches, and finally the webhook. The mark is an
//! `ends_at` of 0, so a node of an older release treats the webhook as expired.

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
    let mark = format!(
        "UPDATE webhooks SET ends_at = 0, disabled_at = 0, lease = NULL, made_by = NULL, url = '', secret = ''
        WHERE {condition} AND {IS_PRESENT}
            AND (SELECT 1 FROM deliveries d WHERE d.webhook = webhooks.id LIMIT 1 OFFSET {DELETED_AT_ONCE_MAX}) IS NOT NULL"
    );
    let marked = sql.execute(&mark, params).await?;

    let delete = format!("DELETE FROM webhooks WHERE {condition} AND {IS_PRESENT}");
    Ok(marked + sql.execute(&delete, params).await?)
}
