//! Expires old messages, and those that wait for an agent that will never read them.
//!
//! A periodic sweep expires old messages. It needs no index, because it continues after the last
//! `seq` that it expired, which is stored in `messages_swept`. A message can be past its expiry
//! time before the sweep reaches it. Such a message is already reported as expired, and is not
//! pushed.
//!
//! If a message was settled, or was pushed with at-most-once delivery, expiring it removes only its
//! payload and does not change its status.

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::NOT_ANSWERED_REASON;
use muster_protocol::messages::message::MessageStatus;
use muster_protocol::messages::message::kinds::TASK_HANDOFF;
use muster_protocol::webhooks::WebhookEvent;

use super::{COLUMNS, decline_handoffs, lock, lost_column_value, read_mail};
use crate::sql::{Sql, SqlFailure, Value, transaction, values};
use crate::tables::webhooks;
use crate::types::DeliveryOutcome;
use crate::{Store, StoreResult};

/// How many messages one transaction expires.
const ROWS_MAX: usize = 500;

/// Expires some of a recipient's open messages, and queues their webhook events.
async fn expire_mailbox(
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

/// Expires overdue messages and deletes their payloads. Returns the number of overdue messages, and
/// the outcomes of those whose status changed.
async fn expire(
    sql: &Sql<'_>,
    now: Timestamp,
    rows_max: usize,
) -> Result<(usize, Vec<DeliveryOutcome>), SqlFailure> {
    // Locking the sweep's cursor lets only one node sweep at a time.
    let last_expired_seq: i64 = sql
        .one(
            "SELECT expired_upto FROM messages_swept FOR UPDATE",
            &[],
            |row| row.take(),
        )
        .await?;

    // Usually nothing is overdue, so find the range first, without locking rows or reading
    // payloads.
    let select_range_end =
        "SELECT coalesce(min(seq) FILTER (WHERE expires_at > ?3), max(seq) + 1, 0)
        FROM (SELECT seq, expires_at FROM messages WHERE seq > ?1 ORDER BY seq LIMIT ?2) oldest";
    let range_end: i64 = sql
        .one(
            select_range_end,
            &values![last_expired_seq, rows_max, now],
            |row| row.take(),
        )
        .await?;

    let query = format!(
        "SELECT {COLUMNS} FROM messages WHERE seq > ?1 AND seq < ?2 ORDER BY seq FOR NO KEY UPDATE"
    );
    let overdue = sql
        .many(&query, &values![last_expired_seq, range_end], read_mail)
        .await?;
    let Some(last_seq) = overdue.last().map(|mail| mail.seq) else {
        return Ok((0, Vec::new()));
    };

    let mut rows = Vec::new();
    let mut expired = Vec::new();
    let mut unread = Vec::new();
    for mail in &overdue {
        let status = mail.message.status.after_retention(mail.message.guarantee);
        rows.push(Vec::from(values![
            mail.seq,
            status.as_str(),
            lost_column_value(status)
        ]));
        if status != mail.message.status {
            expired.push(DeliveryOutcome {
                status,
                has_expired_unread: mail.message.is_lost_by_expiry(),
                ..DeliveryOutcome::from_message(&mail.message, true)
            });

            // A dead letter has already been reported.
            if mail.message.status != MessageStatus::Failed {
                unread.push(&mail.message);
            }
        }
    }

    let update = "UPDATE messages SET status = ?2, lost = ?3, open = false, payload = NULL, signature = NULL,
            once_key = NULL, once_hash = NULL
        WHERE seq = ?1";
    sql.execute_for_each(update, &rows).await?;

    if !unread.is_empty() {
        tracing::warn!(
            count = unread.len(),
            "messages have expired before their recipients acknowledged them"
        );
        let build_events = || {
            unread
                .iter()
                .map(|message| WebhookEvent::for_expired_message(message, now))
                .collect()
        };
        webhooks::queue_lazily(sql, build_events).await?;
    }

    let handoffs = overdue
        .iter()
        .filter(|mail| mail.message.kind == TASK_HANDOFF);
    let handoffs: Vec<_> = handoffs
        .map(|mail| (mail.message.id, Some(NOT_ANSWERED_REASON)))
        .collect();
    // Pass `false` for `include_started`. If the recipient has already started an offered task, the
    // task continues even though the message with the offer has expired.
    decline_handoffs(sql, &handoffs, false, now).await?;

    sql.execute(
        "UPDATE messages_swept SET expired_upto = ?1",
        &values![last_seq],
    )
    .await?;
    Ok((overdue.len(), expired))
}

/// Deletes messages that expired before the cutoff.
async fn purge(
    sql: &Sql<'_>,
    expired_before: Timestamp,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let purge = "DELETE FROM messages WHERE expires_at <= ?1 AND seq IN
        (SELECT seq FROM messages WHERE seq <= (SELECT expired_upto FROM messages_swept) ORDER BY seq LIMIT ?2)";
    sql.execute(purge, &values![expired_before, rows_max]).await
}

impl Store {
    /// Expires some of the messages that wait for an agent, whatever their age, and returns them.
    pub async fn expire_mailbox(
        &self,
        to: AgentId,
        now: Timestamp,
    ) -> StoreResult<Vec<DeliveryOutcome>> {
        self.write(transaction!(|sql| expire_mailbox(sql, to, now).await))
            .await
    }

    /// Drops the payloads of up to `rows_max` messages whose retention has ended, oldest first.
    /// Returns how many payloads were dropped, and the messages whose status has changed to
    /// expired.
    pub async fn expire_messages(
        &self,
        now: Timestamp,
        rows_max: usize,
    ) -> StoreResult<(usize, Vec<DeliveryOutcome>)> {
        self.write(transaction!(|sql| expire(sql, now, rows_max).await))
            .await
    }

    /// Deletes up to `rows_max` messages that expired before `expired_before`, oldest first.
    /// Returns the count.
    pub async fn purge_messages(
        &self,
        expired_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize> {
        self.write(transaction!(
            |sql| purge(sql, expired_before, rows_max).await
        ))
        .await
    }
}
