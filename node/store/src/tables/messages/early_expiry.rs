//! Expires the messages that wait for an agent that will never read them.

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::WebhookEvent;

use super::{COLUMNS, lock, read_mail};
use crate::sql::{Sql, SqlFailure, Value, values};
use crate::tables::webhooks;
use crate::types::DeliveryOutcome;

/// How many messages one transaction expires.
const ROWS_MAX: usize = 500;

/// Expires some of a recipient's open messages, and queues their webhook events.
pub async fn expire_mailbox(
    sql: &Sql<'_>,
    recipient: AgentId,
    now: Timestamp,
) -> Result<Vec<DeliveryOutcome>, SqlFailure> {
    let select = "SELECT seq FROM messages INDEXED BY messages_open
        WHERE to_agent = ?1 AND open = true ORDER BY seq LIMIT ?2";
    let seqs: Vec<i64> = sql
        .many(select, &values![recipient, ROWS_MAX], |row| row.take())
        .await?;
    if seqs.is_empty() {
        return Ok(Vec::new());
    }

    lock(sql, &seqs).await?;
    let update = format!(
        "UPDATE messages SET status = 'expired', lost = 'expired', open = false, payload = NULL
        WHERE seq = ANY(?1) AND open = true RETURNING {COLUMNS}"
    );
    let expired = sql.many(&update, &[Value::Ints(seqs)], read_mail).await?;

    let build_events = || {
        expired
            .iter()
            .map(|mail| WebhookEvent::for_expired_message(&mail.message, now))
            .collect()
    };
    webhooks::queue_lazily(sql, build_events).await?;

    Ok(expired
        .iter()
        .map(|mail| DeliveryOutcome::from_message(&mail.message, true))
        .collect())
}
