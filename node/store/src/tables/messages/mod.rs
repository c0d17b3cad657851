//! Stores the messages that agents send to each other. Each function handles many messages in a few
//! statements.
//!
//! Every message has a sequence number, `seq`, which rises with time. A message is `open` while it
//! still has to be pushed to its recipient or acknowledged. To *settle* a message is to acknowledge
//! or reject it. For exactly-once delivery, `once_key` holds the sender's idempotency key, and
//! `once_hash` holds a digest that a repeated message must match.
//!
//! The column `lost` repeats the status of a message that failed, was rejected or expired, so that
//! an index can find those messages. An index on `status` would be written on every push and
//! prevent PostgreSQL's in-place (HOT) updates.

mod expiry;
pub mod handler_tasks;
pub(crate) mod handoffs;
pub mod lists;
mod replies;

use std::collections::HashMap;

use futures_util::future::try_join;
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::mailbox::{RETRIES_MAX, RetryAttempt};
use muster_protocol::messages::message::kinds::TASK_HANDOFF;
use muster_protocol::messages::message::{AgentMessage, DeliveryGuarantee, MessageStatus};
use muster_protocol::signing::statement::Digest;
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::webhooks::WebhookEvent;

use super::tasks::flags::TaskFlag;
use super::webhooks;
use crate::damage::Damage;
use crate::sql::pages::{placeholders, saturating_i64};
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::{
    DeliveryOutcome, MailboxSize, MessageAcceptance, MessageFilter, MessageSettlement,
    MessageToStore, PageRequest, QueuedMessage, ResultPage, queued_bytes,
};
use crate::{Backend, Store, StoreError, StoreResult};

/// The columns that [`read_mail`] reads.
pub const COLUMNS: &str = "seq, id, from_agent, to_agent, kind, version, guarantee, status, retries, inserted_at, expires_at, \
     delivered_at, acknowledged_at, reason, dedup_key, signature, payload, open";

fn read_mail(row: &mut Row<'_>) -> Result<QueuedMessage, SqlFailure> {
    let seq = row.take()?;
    let message = AgentMessage {
        id: row.take()?,
        from: row.take()?,
        to: row.take()?,
        kind: row.take()?,
        version: row.take()?,
        guarantee: row.parse_name(DeliveryGuarantee::parse)?,
        status: row.parse_name(MessageStatus::parse)?,
        retries: row.take()?,
        inserted_at: row.take()?,
        expires_at: row.take()?,
        delivered_at: row.take()?,
        acknowledged_at: row.take()?,
        reason: row.take()?,
        dedup_key: row.take()?,
        signature: row.take()?,
        payload: row
            .cell()?
            .json_or(PLACEHOLDER, Damage::somewhere_in("messages")),
    };

    Ok(QueuedMessage {
        seq,
        message,
        awaits_ack: row.take()?,
    })
}

/// Returns the value of the column `lost`: the status if the message failed, was rejected or
/// expired, and otherwise `None`.
#[must_use]
pub fn lost_column_value(status: MessageStatus) -> Option<&'static str> {
    use MessageStatus::{Expired, Failed, Rejected};
    matches!(status, Failed | Rejected | Expired).then(|| status.as_str())
}

/// Stores messages. Returns for each message whether it is new or a duplicate.
pub async fn accept(
    sql: &Sql<'_>,
    new_messages: &[MessageToStore],
) -> Result<Vec<MessageAcceptance>, SqlFailure> {
    let idempotency_keys = new_messages.iter().filter_map(|new_message| {
        let (key, _) = new_message.idempotency.as_ref()?;
        Some(Vec::from(values![
            new_message.message.from,
            key,
            new_message.message.inserted_at
        ]))
    });

    // The idempotency key of an expired message may be used again.
    let release_expired_key = "UPDATE messages SET once_key = NULL WHERE from_agent = ?1 AND once_key = ?2 AND expires_at <= ?3";
    sql.execute_for_each(release_expired_key, &idempotency_keys.collect::<Vec<_>>())
        .await?;

    // A recipient may have a handler for some types of message. Such a message becomes a task for
    // that handler instead of being pushed.
    let recipients = handler_tasks::lock_recipients(
        sql,
        new_messages
            .iter()
            .map(|new_message| new_message.message.to)
            .collect(),
    );
    let (recipients, inserted) = try_join(recipients, insert(sql, new_messages)).await?;
    let stored: Vec<&AgentMessage> = new_messages
        .iter()
        .zip(&inserted)
        .filter(|(_, is_new)| **is_new)
        .map(|(new_message, _)| &new_message.message)
        .collect();

    if let Some(last) = stored.last() {
        let requests = new_messages
            .iter()
            .map(|new_message| (new_message.message.id, new_message))
            .collect();
        handler_tasks::create_handler_tasks(sql, &stored, &requests, &recipients, last.inserted_at)
            .await?;
    }

    let mut accepted = Vec::with_capacity(new_messages.len());
    for (new_message, is_new) in new_messages.iter().zip(inserted) {
        accepted.push(match &new_message.idempotency {
            Some((key, hash)) if !is_new => {
                compare_with_stored(sql, &new_message.message, key, hash).await?
            }
            _ => MessageAcceptance::New,
        });
    }

    Ok(accepted)
}

/// Compares a message with the stored message that has the same sender and idempotency key.
async fn compare_with_stored(
    sql: &Sql<'_>,
    message: &AgentMessage,
    key: &str,
    hash: &Digest,
) -> Result<MessageAcceptance, SqlFailure> {
    let query = format!(
        "SELECT {COLUMNS}, once_hash FROM messages WHERE from_agent = ?1 AND once_key = ?2"
    );
    let read = |row: &mut Row<'_>| Ok((read_mail(row)?, row.take::<Option<Digest>>()?));
    let (mail, stored_hash) = sql.one(&query, &values![message.from, key], read).await?;
    let is_same = stored_hash.is_some_and(|stored_hash| stored_hash.as_bytes() == hash.as_bytes());
    Ok(if is_same {
        MessageAcceptance::Duplicate(Box::new(mail.message))
    } else {
        MessageAcceptance::Mismatch
    })
}

/// Inserts messages in order, and returns for each whether it was inserted. A message is skipped if
/// its idempotency key is already in use.
async fn insert(sql: &Sql<'_>, new_messages: &[MessageToStore]) -> Result<Vec<bool>, SqlFailure> {
    // PostgreSQL assigns sequence numbers itself. SQLite would reuse the numbers of deleted
    // messages, so they are assigned here.
    let mut seq = match sql.dialect() {
        Dialect::Sqlite => {
            let select_last_seq = "SELECT greatest(coalesce((SELECT max(seq) FROM messages), 0), expired_upto, erased_upto) FROM messages_swept";
            Some(saturating_i64(sql.count(select_last_seq, &[]).await?))
        }
        Dialect::Postgres => None,
    };

    let mut rows = Vec::with_capacity(new_messages.len());
    for MessageToStore {
        message,
        idempotency,
        ..
    } in new_messages
    {
        let mut row = Vec::from(values![
            message.id,
            message.from,
            message.to,
            message.guarantee.as_str(),
            &message.version,
            message.inserted_at,
            message.expires_at,
            &message.kind,
            message.dedup_key.as_ref(),
            message.signature.as_ref(),
            message.payload.as_ref(),
            idempotency.as_ref().map(|(key, _)| key),
            idempotency.as_ref().map(|(_, hash)| hash.as_bytes()),
            queued_bytes(message),
        ]);

        if let Some(seq) = &mut seq {
            *seq += 1;
            row.push((*seq).into());
        }
        rows.push(row);
    }

    let common_columns = "id, from_agent, to_agent, guarantee, version, inserted_at, expires_at, kind, dedup_key, signature, payload, \
         once_key, once_hash, bytes";
    let columns = if seq.is_some() {
        format!("{common_columns}, seq")
    } else {
        common_columns.to_owned()
    };

    let insert = format!(
        "INSERT INTO messages ({columns}, open, status) VALUES ({}, true, 'queued')
         ON CONFLICT (from_agent, once_key) WHERE once_key IS NOT NULL DO NOTHING",
        placeholders(&columns)
    );
    sql.insert_each_if_new(&insert, &rows).await
}

/// Records acknowledgements and rejections. Returns the resulting state of each message.
pub async fn settle(
    sql: &Sql<'_>,
    settlements: &[MessageSettlement],
) -> Result<Vec<StoreResult<DeliveryOutcome>>, SqlFailure> {
    // All nodes lock messages in the order of `seq`, to avoid deadlocks.
    let query =
        format!("SELECT {COLUMNS} FROM messages WHERE id = ANY(?1) ORDER BY seq FOR NO KEY UPDATE");
    let found = sql
        .many(
            &query,
            &[Value::ids(
                settlements.iter().map(|settlement| settlement.id),
            )],
            read_mail,
        )
        .await?;

    let mut mail_by_id: HashMap<MessageId, QueuedMessage> = found
        .into_iter()
        .map(|mail| (mail.message.id, mail))
        .collect();
    let mut results = Vec::with_capacity(settlements.len());
    let mut changed_rows = Vec::new();
    let mut declined_handoffs = Vec::new();

    for settlement in settlements {
        let Some(mail) = mail_by_id
            .get_mut(&settlement.id)
            .filter(|mail| mail.message.to == settlement.to)
        else {
            results.push(Err(StoreError::NotFound));
            continue;
        };

        mail.message = mail.message.clone().as_of(settlement.now);
        let is_new = mail.message.status.may_be_settled();
        if is_new {
            let reason = settlement.verdict.reason().map(str::to_owned);
            let status = settlement.verdict.status();
            changed_rows.push(Vec::from(values![
                mail.seq,
                status.as_str(),
                reason.clone(),
                settlement.now,
                lost_column_value(status)
            ]));

            if status == MessageStatus::Rejected && mail.message.kind == TASK_HANDOFF {
                declined_handoffs.push((settlement, reason.clone()));
            }

            mail.message.status = status;
            mail.message.reason = reason;
        }

        results.push(Ok(DeliveryOutcome::from_message(&mail.message, is_new)));
    }

    let update = "UPDATE messages SET status = ?2, reason = ?3, acknowledged_at = ?4, open = false, lost = ?5 WHERE seq = ?1";

    sql.execute_for_each(update, &changed_rows).await?;
    for (settlement, reason) in declined_handoffs {
        // The argument `true` is `include_started`: an explicit rejection also declines a task that
        // has already started.
        decline_handoffs(
            sql,
            &[(settlement.id, reason.as_deref())],
            true,
            settlement.now,
        )
        .await?;
    }
    Ok(results)
}

/// Declines the unanswered handoffs (offers of a task) whose messages were rejected or have
/// expired. A periodic job then cancels the offered tasks. A handoff whose task has already started
/// is declined only if `include_started` is set.
async fn decline_handoffs(
    sql: &Sql<'_>,
    messages_with_reasons: &[(MessageId, Option<&str>)],
    include_started: bool,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    // A task that has started is pending again after a release or a retry.
    let has_workers = TaskFlag::HasWorkers.is_set("tasks");
    let decline = format!(
        "UPDATE handoffs SET declined_at = ?3, reason = ?2, to_cancel = true
        WHERE message = ?1 AND accepted_at IS NULL AND declined_at IS NULL AND EXISTS
            (SELECT 1 FROM tasks WHERE id = handoffs.task AND provider = handoffs.to_agent
                AND (status = 'pending' AND NOT {has_workers} OR ?4 AND status IN ('pending', 'in_progress')))"
    );
    let row = |(message, reason): &(MessageId, Option<&str>)| {
        Vec::from(values![
            *message,
            reason.map(ToOwned::to_owned),
            now,
            include_started
        ])
    };
    sql.execute_for_each(
        &decline,
        &messages_with_reasons.iter().map(row).collect::<Vec<_>>(),
    )
    .await?;
    Ok(())
}

pub async fn message(sql: &Sql<'_>, id: MessageId) -> Result<AgentMessage, SqlFailure> {
    let query = format!("SELECT {COLUMNS} FROM messages WHERE id = ?1");
    let mail = sql.one(&query, &values![id], read_mail).await?;
    Ok(mail.message)
}

/// Selects a recipient's oldest open messages. The query names the index of open messages
/// explicitly. SQLite would otherwise pick the index of all messages by recipient, because that
/// index has fewer columns.
pub const SELECT_OLDEST_OPEN: &str = "SELECT seq, bytes FROM messages INDEXED BY messages_open
    WHERE to_agent = ?1 AND open = true AND expires_at > ?2 AND seq <> ALL(?3) ORDER BY seq LIMIT ?4";

/// Returns the sequence numbers and sizes of a recipient's oldest open messages, except for
/// `known_seqs`.
pub async fn oldest_open_sizes(
    sql: &Sql<'_>,
    recipient: AgentId,
    known_seqs: &[u64],
    rows_max: usize,
    now: Timestamp,
) -> Result<Vec<(i64, usize)>, SqlFailure> {
    sql.many(
        SELECT_OLDEST_OPEN,
        &[
            recipient.into(),
            now.into(),
            seq_list_parameter(known_seqs),
            rows_max.into(),
        ],
        read_size,
    )
    .await
}

fn read_size(row: &mut Row<'_>) -> Result<(i64, usize), SqlFailure> {
    Ok((row.take()?, row.take()?))
}

/// Takes messages from the start of `sizes` until their total size reaches `bytes_max`, and returns
/// their sequence numbers. The last message may take the total over the limit.
fn seqs_within_bytes(sizes: &[(i64, usize)], bytes_max: usize) -> Vec<i64> {
    let mut seqs = Vec::new();
    let mut total_bytes = 0;
    for &(seq, size) in sizes {
        if total_bytes >= bytes_max {
            break;
        }
        seqs.push(seq);
        total_bytes += size;
    }
    seqs
}

/// Marks a recipient's oldest open messages as delivered, and returns them. Skips the messages in
/// `known_seqs`. Also returns whether there may be more.
pub async fn fetch(
    sql: &Sql<'_>,
    recipient: AgentId,
    known_seqs: &[u64],
    rows_max: usize,
    bytes_max: usize,
    now: Timestamp,
) -> Result<(Vec<QueuedMessage>, bool), SqlFailure> {
    let sizes = oldest_open_sizes(sql, recipient, known_seqs, rows_max, now).await?;
    let seqs = seqs_within_bytes(&sizes, bytes_max);
    let may_have_more = seqs.len() < sizes.len() || sizes.len() >= rows_max;
    if seqs.is_empty() {
        return Ok((Vec::new(), may_have_more));
    }

    lock(sql, &seqs).await?;
    let mark_delivered =
        "UPDATE messages SET status = 'delivered', delivered_at = coalesce(delivered_at, ?2),
            open = (guarantee <> 'at_most_once')
        WHERE seq = ANY(?1) AND status = 'queued' AND open = true RETURNING seq";
    let newly_delivered = sql
        .many(
            mark_delivered,
            &[Value::Ints(seqs.clone()), now.into()],
            |row| row.take::<i64>(),
        )
        .await?;

    // An at-most-once message stops being open as soon as it is marked as delivered, so no later
    // call will return it. Therefore select the messages that this call has just marked, in
    // addition to the open ones.
    let query = format!(
        "SELECT {COLUMNS} FROM messages WHERE seq = ANY(?1) AND (open = true OR seq = ANY(?2)) ORDER BY seq"
    );
    let params = [Value::Ints(seqs), Value::Ints(newly_delivered)];
    let mail = sql.many(&query, &params, read_mail).await?;
    Ok((mail, may_have_more))
}

/// Locks messages. All nodes lock them in the order of `seq`, to avoid deadlocks.
async fn lock(sql: &Sql<'_>, seqs: &[i64]) -> Result<(), SqlFailure> {
    let lock = "SELECT 1 FROM messages WHERE seq = ANY(?1) ORDER BY seq FOR NO KEY UPDATE";
    sql.lock(lock, &[Value::Ints(seqs.to_vec())]).await
}

fn seq_list_parameter(seqs: &[u64]) -> Value<'static> {
    Value::Ints(seqs.iter().map(|seq| saturating_i64(*seq)).collect())
}

/// Returns the messages among `seqs` that were pushed and have not been settled.
async fn unacknowledged_mail(
    sql: &Sql<'_>,
    recipient: AgentId,
    seqs: &[i64],
) -> Result<Vec<QueuedMessage>, SqlFailure> {
    let query = format!("SELECT {COLUMNS} FROM messages {WHERE_UNACKNOWLEDGED} ORDER BY seq");
    sql.many(
        &query,
        &[Value::Ints(seqs.to_vec()), recipient.into()],
        read_mail,
    )
    .await
}

const WHERE_UNACKNOWLEDGED: &str =
    "WHERE seq = ANY(?1) AND to_agent = ?2 AND open = true AND status = 'delivered'";

/// Counts another delivery attempt for each message that has retries left. Returns the messages
/// that are still unsettled and have not expired.
pub async fn retry(
    sql: &Sql<'_>,
    recipient: AgentId,
    attempts: &[RetryAttempt],
    now: Timestamp,
) -> Result<Vec<QueuedMessage>, SqlFailure> {
    let seqs: Vec<i64> = attempts
        .iter()
        .map(|attempt| saturating_i64(attempt.seq))
        .collect();
    lock(sql, &seqs).await?;

    let increment_retries = "UPDATE messages SET retries = retries + 1
        WHERE seq = ?1 AND retries = ?2 AND to_agent = ?3 AND open = true AND status = 'delivered' AND expires_at > ?4";
    let retryable = attempts
        .iter()
        .filter(|attempt| attempt.retries < RETRIES_MAX);
    let rows: Vec<_> = retryable
        .map(|attempt| Vec::from(values![attempt.seq, attempt.retries, recipient, now]))
        .collect();
    sql.execute_for_each(increment_retries, &rows).await?;

    let mut unsettled = unacknowledged_mail(sql, recipient, &seqs).await?;
    unsettled.retain(|mail| mail.message.expires_at > now);
    Ok(unsettled)
}

/// Reads the pushed, unsettled messages among `seqs` again, up to about `bytes_max` bytes.
pub async fn reread_unacknowledged(
    sql: &Sql<'_>,
    recipient: AgentId,
    seqs: &[u64],
    bytes_max: usize,
) -> Result<Vec<QueuedMessage>, SqlFailure> {
    let query = format!("SELECT seq, bytes FROM messages {WHERE_UNACKNOWLEDGED} ORDER BY seq");
    let sizes = sql
        .many(
            &query,
            &[seq_list_parameter(seqs), recipient.into()],
            read_size,
        )
        .await?;
    unacknowledged_mail(sql, recipient, &seqs_within_bytes(&sizes, bytes_max)).await
}

/// Marks messages that have exhausted their retries as dead letters.
pub async fn mark_dead_letters(
    sql: &Sql<'_>,
    recipient: AgentId,
    seqs: &[u64],
    now: Timestamp,
) -> Result<Vec<DeliveryOutcome>, SqlFailure> {
    let seqs: Vec<i64> = seqs.iter().map(|seq| saturating_i64(*seq)).collect();
    lock(sql, &seqs).await?;
    let update = format!(
        "UPDATE messages SET status = 'failed', lost = 'failed', open = false {WHERE_UNACKNOWLEDGED} AND retries >= ?3 RETURNING {COLUMNS}"
    );
    let mut failed = sql
        .many(
            &update,
            &[Value::Ints(seqs), recipient.into(), RETRIES_MAX.into()],
            read_mail,
        )
        .await?;

    failed.sort_by_key(|mail| mail.seq);
    if !failed.is_empty() {
        let build_events = || {
            failed
                .iter()
                .map(|mail| WebhookEvent::for_dead_letter(&mail.message, now))
                .collect()
        };
        webhooks::queue_lazily(sql, build_events).await?;
    }

    Ok(failed
        .iter()
        .map(|mail| DeliveryOutcome::from_message(&mail.message, true))
        .collect())
}

/// Marks messages as undelivered again, because no subscriber was connected when they were pushed.
pub async fn requeue(
    sql: &Sql<'_>,
    recipient: AgentId,
    pushed: &[RetryAttempt],
) -> Result<(), SqlFailure> {
    let seqs: Vec<i64> = pushed
        .iter()
        .map(|attempt| saturating_i64(attempt.seq))
        .collect();
    lock(sql, &seqs).await?;

    let update = "UPDATE messages SET status = 'queued', retries = 0, delivered_at = NULL
        WHERE seq = ?1 AND to_agent = ?2 AND open = true AND status = 'delivered' AND retries = ?3";
    let rows: Vec<_> = pushed
        .iter()
        .map(|attempt| Vec::from(values![attempt.seq, recipient, attempt.retries]))
        .collect();
    sql.execute_for_each(update, &rows).await?;
    Ok(())
}

/// Queues a message again after all its delivery attempts have failed.
pub async fn redeliver(
    sql: &Sql<'_>,
    id: MessageId,
    now: Timestamp,
) -> Result<AgentMessage, SqlFailure> {
    let update = format!(
        "UPDATE messages SET status = 'queued', lost = NULL, open = true, retries = 0, delivered_at = NULL
         WHERE id = ?1 AND status = 'failed' AND expires_at > ?2 RETURNING {COLUMNS}"
    );
    let recipients = handler_tasks::lock_recipients(sql, vec![message(sql, id).await?.to]).await?;
    let mail = sql
        .optional(&update, &values![id, now], read_mail)
        .await?
        .ok_or(StoreError::Conflict)?;
    handler_tasks::create_handler_tasks(sql, &[&mail.message], &HashMap::new(), &recipients, now)
        .await?;
    Ok(mail.message)
}

/// Returns whether the sender has an unexpired message with this idempotency key.
pub async fn is_known(
    sql: &Sql<'_>,
    from: AgentId,
    key: &str,
    now: Timestamp,
) -> Result<bool, SqlFailure> {
    let query =
        "SELECT 1 FROM messages WHERE from_agent = ?1 AND once_key = ?2 AND expires_at > ?3";
    sql.exists(query, &values![from, key, now]).await
}

/// Records the highest sequence number, so that SQLite does not use it again. Call this before
/// deleting messages that may be the newest.
pub async fn preserve_last_seq(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    if sql.dialect() == Dialect::Postgres {
        return Ok(());
    }

    let update = "UPDATE messages_swept SET erased_upto = greatest(erased_upto, coalesce((SELECT max(seq) FROM messages), 0))";
    sql.execute(update, &[]).await.map(drop)
}

impl Store {
    /// Creates a task for each message that waits in an agent's mailbox although the agent has a
    /// handler for it.
    pub async fn handle_waiting_messages(&self, agent: AgentId, now: Timestamp) -> StoreResult<()> {
        handler_tasks::handle_waiting_messages(self, agent, now).await
    }

    /// Stores messages in order, in one transaction. Returns a result for each.
    pub async fn accept_messages(
        &self,
        new_messages: Vec<MessageToStore>,
    ) -> StoreResult<Vec<MessageAcceptance>> {
        self.write(transaction!(|sql| accept(sql, &new_messages).await))
            .await
    }

    /// Records acknowledgements and rejections in one transaction, and returns each message's
    /// resulting status. An item fails with `NotFound` if that agent has no such message.
    pub async fn settle_messages(
        &self,
        settlements: Vec<MessageSettlement>,
    ) -> StoreResult<Vec<StoreResult<DeliveryOutcome>>> {
        self.write(transaction!(|sql| settle(sql, &settlements).await))
            .await
    }

    pub async fn message(&self, id: MessageId) -> StoreResult<AgentMessage> {
        self.read(transaction!(|sql| message(sql, id).await)).await
    }

    /// Messages, newest first. The total is capped at [`COUNTED_MAX`](super::COUNTED_MAX).
    pub async fn messages(
        &self,
        filter: MessageFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<AgentMessage>> {
        self.read_list(transaction!(|sql| lists::list(sql, &filter, &page).await))
            .await
    }

    /// Fetches an agent's oldest unsettled messages, except those in `known_seqs`. Also returns
    /// whether there may be more.
    ///
    /// The result is limited to `count_max` messages and about `bytes_max` bytes, but has at least
    /// one message if any exists. Fetching a message for the first time counts as its first
    /// delivery attempt. An at-most-once message is returned to only one caller.
    pub async fn fetch_mail(
        &self,
        to: AgentId,
        known_seqs: Vec<u64>,
        count_max: usize,
        bytes_max: usize,
        now: Timestamp,
    ) -> StoreResult<(Vec<QueuedMessage>, bool)> {
        // Nodes poll in case they missed a notification, and usually no message is waiting. So
        // check with a read before starting a write transaction.
        if let Backend::Postgres(_) = &self.database {
            let known_seqs = known_seqs.clone();
            let oldest_message = self
                .read(transaction!(|sql| oldest_open_sizes(
                    sql,
                    to,
                    &known_seqs,
                    1,
                    now
                )
                .await))
                .await?;
            if oldest_message.is_empty() {
                return Ok((Vec::new(), false));
            }
        }

        self.write(transaction!(|sql| fetch(
            sql,
            to,
            &known_seqs,
            count_max,
            bytes_max,
            now
        )
        .await))
            .await
    }

    /// Counts a retry for each message, unless that retry has been counted before. Returns the
    /// messages that are still unsettled, in queue order.
    pub async fn retry_mail(
        &self,
        to: AgentId,
        attempts: Vec<RetryAttempt>,
        now: Timestamp,
    ) -> StoreResult<Vec<QueuedMessage>> {
        self.write(transaction!(|sql| retry(sql, to, &attempts, now).await))
            .await
    }

    /// Returns the unsettled messages among `seqs`, in queue order. The result is limited to about
    /// `bytes_max` bytes, but has at least one message if any exists.
    pub async fn read_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        bytes_max: usize,
    ) -> StoreResult<Vec<QueuedMessage>> {
        self.read(transaction!(|sql| reread_unacknowledged(
            sql, to, &seqs, bytes_max
        )
        .await))
            .await
    }

    /// Turns the messages in `seqs` into dead letters if they are unsettled and have used up their
    /// retries. Returns the new dead letters.
    pub async fn fail_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        now: Timestamp,
    ) -> StoreResult<Vec<DeliveryOutcome>> {
        self.write(transaction!(
            |sql| mark_dead_letters(sql, to, &seqs, now).await
        ))
        .await
    }

    /// Marks messages as undelivered again, because the delivery attempts in `pushed` did not reach
    /// the recipient. If a message has been sent again since that attempt, the message is left
    /// unchanged.
    pub async fn requeue_mail(&self, to: AgentId, pushed: Vec<RetryAttempt>) -> StoreResult<()> {
        self.write(transaction!(|sql| requeue(sql, to, &pushed).await))
            .await
    }

    /// Puts a dead letter back into the queue as undelivered. Fails with `Conflict` if the message
    /// is not a dead letter, or has expired.
    pub async fn redeliver_message(
        &self,
        id: MessageId,
        now: Timestamp,
    ) -> StoreResult<AgentMessage> {
        self.write(transaction!(|sql| redeliver(sql, id, now).await))
            .await
    }

    /// Returns whether a message from `from` to `to` would be a reply. It is one if the agents share
    /// an open task, or if `from` has not yet answered an unexpired message from `to`.
    pub async fn may_reply(&self, from: AgentId, to: AgentId, now: Timestamp) -> StoreResult<bool> {
        self.read_list(transaction!(
            |sql| replies::may_reply(sql, from, to, now).await
        ))
        .await
    }

    /// Returns whether a sender's idempotency key belongs to an unexpired message.
    pub async fn is_message_key_used(
        &self,
        from: AgentId,
        key: String,
        now: Timestamp,
    ) -> StoreResult<bool> {
        self.read(transaction!(|sql| is_known(sql, from, &key, now).await))
            .await
    }

    /// Measures an agent's queue, up to the oldest `limit` messages. For `heavy_threshold`, see
    /// [`MailboxSize::from_senders`].
    pub async fn mailbox_size(
        &self,
        to: AgentId,
        limit: usize,
        heavy_threshold: (usize, usize),
    ) -> StoreResult<MailboxSize> {
        self.read(transaction!(|sql| lists::measure_backlog(
            sql,
            to,
            limit,
            heavy_threshold
        )
        .await))
            .await
    }
}
