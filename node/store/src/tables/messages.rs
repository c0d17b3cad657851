//! Messages between agents, in a few statements per batch.
//!
//! Dead letters are found through a separate column, `lost`. An index on `status` would be written
//! on every push and prevent PostgreSQL's in-place (HOT) updates.
//!
//! The expiry sweep continues from the last expired seq and needs no index, because seqs rise with
//! time. An overdue message is shown as expired and is not pushed even before the sweep reaches it.
//! One that was acknowledged, rejected or pushed at most once keeps its status and loses only its
//! payload.

pub mod handled;
pub mod lists;

use std::collections::HashMap;

use async_trait::async_trait;
use futures_util::future::try_join;
use muster_actors::ports::store::{
    Accepted, Mail, MessageFilter, MessageStore, NewMessage, Outcome, Page, PageRequest, Settle,
    StoreError, StoreResult, Waiting, queued_bytes,
};
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::NOT_ANSWERED;
use muster_protocol::messages::mailbox::{Attempt, RETRIES_MAX};
use muster_protocol::messages::message::kinds::TASK_HANDOFF;
use muster_protocol::messages::message::{Guarantee, Message, MessageStatus};
use muster_protocol::signing::statement::Digest;
use muster_protocol::tasks::damage::SUBSTITUTE;
use muster_protocol::webhooks::WebhookEvent;

use super::{handoffs, webhooks};
use crate::damage::Damage;
use crate::sql::pages::{marks, whole};
use crate::sql::{Dialect, Failure, Row, Sql, Value, transaction, values};
use crate::{Database, SqlStore};

/// A message's seq, its fields, and whether it is still open.
pub const COLUMNS: &str = "seq, id, from_agent, to_agent, kind, version, guarantee, status, retries, inserted_at, expires_at, \
     delivered_at, acknowledged_at, reason, dedup_key, signature, payload, open";

fn read_mail(row: &mut Row<'_>) -> Result<Mail, Failure> {
    let seq = row.take()?;
    let message = Message {
        id: row.take()?,
        from: row.take()?,
        to: row.take()?,
        kind: row.take()?,
        version: row.take()?,
        guarantee: row.named(Guarantee::parse)?,
        status: row.named(MessageStatus::parse)?,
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
            .json_or(SUBSTITUTE, Damage::somewhere_in("messages")),
    };

    Ok(Mail {
        seq,
        message,
        is_open: row.take()?,
    })
}

/// The `lost` column: the final status of a message that was not accepted, indexed to find these
/// rare rows.
#[must_use]
pub fn lost(status: MessageStatus) -> Option<&'static str> {
    use MessageStatus::{Expired, Failed, Rejected};
    matches!(status, Failed | Rejected | Expired).then(|| status.as_str())
}

/// Stores messages; returns the outcome of each.
pub async fn accept(sql: &Sql<'_>, new: &[NewMessage]) -> Result<Vec<Accepted>, Failure> {
    let keyed = new.iter().filter_map(|one| {
        let (key, _) = one.once.as_ref()?;
        Some(Vec::from(values![
            one.message.from,
            key,
            one.message.inserted_at
        ]))
    });

    // Expired messages release their deduplication keys.
    let free = "UPDATE messages SET once_key = NULL WHERE from_agent = ?1 AND once_key = ?2 AND expires_at <= ?3";
    sql.each(free, &keyed.collect::<Vec<_>>()).await?;
    let recipients = handled::lock_recipients(sql, new.iter().map(|one| one.message.to).collect());
    let (recipients, inserted) = try_join(recipients, insert(sql, new)).await?;
    let stored: Vec<&Message> = new
        .iter()
        .zip(&inserted)
        .filter(|(_, is_new)| **is_new)
        .map(|(one, _)| &one.message)
        .collect();

    if let Some(last) = stored.last() {
        handled::start(sql, &stored, &recipients, last.inserted_at).await?;
    }

    let mut accepted = Vec::with_capacity(new.len());
    for (one, is_new) in new.iter().zip(inserted) {
        accepted.push(match &one.once {
            Some((key, hash)) if !is_new => known(sql, &one.message, key, hash).await?,
            _ => Accepted::New,
        });
    }

    Ok(accepted)
}

/// Resolves a duplicate against the message already stored under the sender's key.
async fn known(
    sql: &Sql<'_>,
    new: &Message,
    key: &str,
    hash: &Digest,
) -> Result<Accepted, Failure> {
    let query = format!(
        "SELECT {COLUMNS}, once_hash FROM messages WHERE from_agent = ?1 AND once_key = ?2"
    );
    let read = |row: &mut Row<'_>| Ok((read_mail(row)?, row.take::<Option<Digest>>()?));
    let (mail, before) = sql.one(&query, &values![new.from, key], read).await?;
    let is_same = before.is_some_and(|before| before.as_bytes() == hash.as_bytes());
    Ok(if is_same {
        Accepted::Known(Box::new(mail.message))
    } else {
        Accepted::Mismatch
    })
}

/// Inserts messages in order; returns whether each was inserted.
async fn insert(sql: &Sql<'_>, new: &[NewMessage]) -> Result<Vec<bool>, Failure> {
    // PostgreSQL assigns seqs itself. SQLite would reuse those of purged messages.
    let mut seq = match sql.dialect() {
        Dialect::Sqlite => {
            let last = "SELECT greatest(coalesce((SELECT max(seq) FROM messages), 0), expired_upto, erased_upto) FROM messages_swept";
            Some(whole(sql.count(last, &[]).await?))
        }
        Dialect::Postgres => None,
    };

    let mut rows = Vec::with_capacity(new.len());
    for NewMessage { message, once } in new {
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
            once.as_ref().map(|(key, _)| key),
            once.as_ref().map(|(_, hash)| hash.as_bytes()),
            queued_bytes(message),
        ]);

        if let Some(seq) = &mut seq {
            *seq += 1;
            row.push((*seq).into());
        }
        rows.push(row);
    }

    let of_ours = "id, from_agent, to_agent, guarantee, version, inserted_at, expires_at, kind, dedup_key, signature, payload, \
         once_key, once_hash, bytes";
    let columns = if seq.is_some() {
        format!("{of_ours}, seq")
    } else {
        of_ours.to_owned()
    };

    let insert = format!(
        "INSERT INTO messages ({columns}, open, status) VALUES ({}, true, 'queued')
         ON CONFLICT (from_agent, once_key) WHERE once_key IS NOT NULL DO NOTHING",
        marks(&columns)
    );
    sql.each_new(&insert, &rows).await
}

/// Records acknowledgements and rejections; returns each message's resulting state.
pub async fn settle(sql: &Sql<'_>, all: &[Settle]) -> Result<Vec<StoreResult<Outcome>>, Failure> {
    // All nodes lock in this order.
    let query =
        format!("SELECT {COLUMNS} FROM messages WHERE id = ANY(?1) ORDER BY seq FOR NO KEY UPDATE");
    let found = sql
        .many(
            &query,
            &[Value::ids(all.iter().map(|settle| settle.id))],
            read_mail,
        )
        .await?;

    let mut known: HashMap<MessageId, Mail> = found
        .into_iter()
        .map(|mail| (mail.message.id, mail))
        .collect();
    let mut settled = Vec::with_capacity(all.len());
    let mut changed = Vec::new();
    let mut declined = Vec::new();

    for settle in all {
        let Some(mail) = known
            .get_mut(&settle.id)
            .filter(|mail| mail.message.to == settle.to)
        else {
            settled.push(Err(StoreError::NotFound));
            continue;
        };

        mail.message = mail.message.clone().as_of(settle.now);
        let is_new = mail.message.status.may_be_settled();
        if is_new {
            let reason = settle.verdict.reason().map(str::to_owned);
            let status = settle.verdict.status();
            changed.push(Vec::from(values![
                mail.seq,
                status.as_str(),
                reason.clone(),
                settle.now,
                lost(status)
            ]));

            if status == MessageStatus::Rejected && mail.message.kind == TASK_HANDOFF {
                declined.push((settle, reason.clone()));
            }

            mail.message.status = status;
            mail.message.reason = reason;
        }

        settled.push(Ok(Outcome::of(&mail.message, is_new)));
    }

    let update = "UPDATE messages SET status = ?2, reason = ?3, acknowledged_at = ?4, open = false, lost = ?5 WHERE seq = ?1";
    sql.each(update, &changed).await?;
    for (settle, reason) in declined {
        handoffs::decline(sql, &[(settle.id, reason.as_deref())], true, settle.now).await?;
    }
    Ok(settled)
}

pub async fn message(sql: &Sql<'_>, id: MessageId) -> Result<Message, Failure> {
    Ok(sql
        .one(
            &format!("SELECT {COLUMNS} FROM messages WHERE id = ?1"),
            &values![id],
            read_mail,
        )
        .await?
        .message)
}

/// Forces the index of open messages: SQLite would pick the narrower index of all the recipient's
/// messages.
pub const OLDEST: &str = "SELECT seq, bytes FROM messages INDEXED BY messages_open
    WHERE to_agent = ?1 AND open = true AND expires_at > ?2 AND seq <> ALL(?3) ORDER BY seq LIMIT ?4";

/// The seqs and sizes of the oldest open messages.
pub async fn oldest(
    sql: &Sql<'_>,
    to: AgentId,
    known: &[u64],
    rows_max: usize,
    now: Timestamp,
) -> Result<Vec<(i64, usize)>, Failure> {
    sql.many(
        OLDEST,
        &[to.into(), now.into(), places(known), rows_max.into()],
        read_size,
    )
    .await
}

fn read_size(row: &mut Row<'_>) -> Result<(i64, usize), Failure> {
    Ok((row.take()?, row.take()?))
}

/// The leading seqs up to about `bytes_max`, but at least one.
fn within(sizes: &[(i64, usize)], bytes_max: usize) -> Vec<i64> {
    let mut bytes = 0;
    let fits = |(_, size): &&(i64, usize)| {
        let fits = bytes < bytes_max;
        bytes += size;
        fits
    };
    sizes.iter().take_while(fits).map(|(seq, _)| *seq).collect()
}

/// Returns a recipient's oldest pending messages, and whether there may be more.
pub async fn fetch(
    sql: &Sql<'_>,
    to: AgentId,
    known: &[u64],
    rows_max: usize,
    bytes_max: usize,
    now: Timestamp,
) -> Result<(Vec<Mail>, bool), Failure> {
    let sizes = oldest(sql, to, known, rows_max, now).await?;
    let seqs = within(&sizes, bytes_max);
    let is_full = seqs.len() < sizes.len() || sizes.len() >= rows_max;
    if seqs.is_empty() {
        return Ok((Vec::new(), is_full));
    }

    lock(sql, &seqs).await?;
    let claim =
        "UPDATE messages SET status = 'delivered', delivered_at = coalesce(delivered_at, ?2),
            open = (guarantee <> 'at_most_once')
        WHERE seq = ANY(?1) AND status = 'queued' AND open = true RETURNING seq";
    let claimed = sql
        .many(claim, &[Value::Ints(seqs.clone()), now.into()], |row| {
            row.take::<i64>()
        })
        .await?;

    let query = format!(
        "SELECT {COLUMNS} FROM messages WHERE seq = ANY(?1) AND (open = true OR seq = ANY(?2)) ORDER BY seq"
    );
    Ok((
        sql.many(
            &query,
            &[Value::Ints(seqs), Value::Ints(claimed)],
            read_mail,
        )
        .await?,
        is_full,
    ))
}

/// All nodes lock in this order.
async fn lock(sql: &Sql<'_>, seqs: &[i64]) -> Result<(), Failure> {
    let lock = "SELECT 1 FROM messages WHERE seq = ANY(?1) ORDER BY seq FOR NO KEY UPDATE";
    sql.lock(lock, &[Value::Ints(seqs.to_vec())]).await
}

fn places(seqs: &[u64]) -> Value<'static> {
    Value::Ints(seqs.iter().map(|seq| whole(*seq)).collect())
}

/// The messages among `seqs` that were pushed and await acknowledgement.
async fn open_mail(sql: &Sql<'_>, to: AgentId, seqs: &[i64]) -> Result<Vec<Mail>, Failure> {
    let query = format!("SELECT {COLUMNS} FROM messages {PUSHED} ORDER BY seq");
    sql.many(&query, &[Value::Ints(seqs.to_vec()), to.into()], read_mail)
        .await
}

const PUSHED: &str =
    "WHERE seq = ANY(?1) AND to_agent = ?2 AND open = true AND status = 'delivered'";

/// Counts another delivery attempt for each message.
pub async fn retry(
    sql: &Sql<'_>,
    to: AgentId,
    attempts: &[Attempt],
    now: Timestamp,
) -> Result<Vec<Mail>, Failure> {
    let seqs: Vec<i64> = attempts.iter().map(|attempt| whole(attempt.seq)).collect();
    lock(sql, &seqs).await?;
    let count = "UPDATE messages SET retries = retries + 1
        WHERE seq = ?1 AND retries = ?2 AND to_agent = ?3 AND open = true AND status = 'delivered' AND expires_at > ?4";
    let due = attempts
        .iter()
        .filter(|attempt| attempt.retries < RETRIES_MAX);
    let rows: Vec<_> = due
        .map(|attempt| Vec::from(values![attempt.seq, attempt.retries, to, now]))
        .collect();
    sql.each(count, &rows).await?;

    let mut found = open_mail(sql, to, &seqs).await?;
    found.retain(|mail| mail.message.expires_at > now);
    Ok(found)
}

/// Rereads the unsettled messages among `seqs`, within a byte budget.
pub async fn read_again(
    sql: &Sql<'_>,
    to: AgentId,
    seqs: &[u64],
    bytes_max: usize,
) -> Result<Vec<Mail>, Failure> {
    let query = format!("SELECT seq, bytes FROM messages {PUSHED} ORDER BY seq");
    let sizes = sql
        .many(&query, &[places(seqs), to.into()], read_size)
        .await?;
    open_mail(sql, to, &within(&sizes, bytes_max)).await
}

/// Marks messages that have exhausted their retries as dead letters.
pub async fn fail(
    sql: &Sql<'_>,
    to: AgentId,
    seqs: &[u64],
    now: Timestamp,
) -> Result<Vec<Outcome>, Failure> {
    let seqs: Vec<i64> = seqs.iter().map(|seq| whole(*seq)).collect();
    lock(sql, &seqs).await?;
    let update = format!(
        "UPDATE messages SET status = 'failed', lost = 'failed', open = false {PUSHED} AND retries >= ?3 RETURNING {COLUMNS}"
    );
    let mut failed = sql
        .many(
            &update,
            &[Value::Ints(seqs), to.into(), RETRIES_MAX.into()],
            read_mail,
        )
        .await?;

    failed.sort_by_key(|mail| mail.seq);
    if !failed.is_empty() {
        let told = || {
            failed
                .iter()
                .map(|mail| WebhookEvent::of_dead_letter(&mail.message, now))
                .collect()
        };
        webhooks::queue_all(sql, told).await?;
    }

    Ok(failed
        .iter()
        .map(|mail| Outcome::of(&mail.message, true))
        .collect())
}

/// Requeues messages that were pushed when no subscriber was connected.
pub async fn requeue(sql: &Sql<'_>, to: AgentId, pushed: &[Attempt]) -> Result<(), Failure> {
    lock(
        sql,
        &pushed
            .iter()
            .map(|attempt| whole(attempt.seq))
            .collect::<Vec<_>>(),
    )
    .await?;

    let update = "UPDATE messages SET status = 'queued', retries = 0, delivered_at = NULL
        WHERE seq = ?1 AND to_agent = ?2 AND open = true AND status = 'delivered' AND retries = ?3";
    let rows: Vec<_> = pushed
        .iter()
        .map(|attempt| Vec::from(values![attempt.seq, to, attempt.retries]))
        .collect();
    sql.each(update, &rows).await?;
    Ok(())
}

/// Queues a dead letter again.
pub async fn redeliver(sql: &Sql<'_>, id: MessageId, now: Timestamp) -> Result<Message, Failure> {
    let update = format!(
        "UPDATE messages SET status = 'queued', lost = NULL, open = true, retries = 0, delivered_at = NULL
         WHERE id = ?1 AND status = 'failed' AND expires_at > ?2 RETURNING {COLUMNS}"
    );
    let recipients = handled::lock_recipients(sql, vec![message(sql, id).await?.to]).await?;
    let mail = sql
        .optional(&update, &values![id, now], read_mail)
        .await?
        .ok_or(StoreError::Conflict)?;
    handled::start(sql, &[&mail.message], &recipients, now).await?;
    Ok(mail.message)
}

/// Whether the sender has an unexpired message with this deduplication key.
pub async fn is_known(
    sql: &Sql<'_>,
    from: AgentId,
    key: &str,
    now: Timestamp,
) -> Result<bool, Failure> {
    let query =
        "SELECT 1 FROM messages WHERE from_agent = ?1 AND once_key = ?2 AND expires_at > ?3";
    sql.exists(query, &values![from, key, now]).await
}

/// Expires overdue messages and drops their payloads.
pub async fn expire(
    sql: &Sql<'_>,
    now: Timestamp,
    rows_max: usize,
) -> Result<(usize, Vec<Outcome>), Failure> {
    // Locking the sweep's cursor lets only one node sweep at a time.
    let upto: i64 = sql
        .one(
            "SELECT expired_upto FROM messages_swept FOR UPDATE",
            &[],
            |row| row.take(),
        )
        .await?;

    // Find the range first, without row locks or payloads: usually nothing is due.
    let ends = "SELECT coalesce(min(seq) FILTER (WHERE expires_at > ?3), max(seq) + 1, 0)
        FROM (SELECT seq, expires_at FROM messages WHERE seq > ?1 ORDER BY seq LIMIT ?2) oldest";
    let ends: i64 = sql
        .one(ends, &values![upto, rows_max, now], |row| row.take())
        .await?;
    let query = format!(
        "SELECT {COLUMNS} FROM messages WHERE seq > ?1 AND seq < ?2 ORDER BY seq FOR NO KEY UPDATE"
    );
    let due = sql.many(&query, &values![upto, ends], read_mail).await?;
    let Some(last) = due.last().map(|mail| mail.seq) else {
        return Ok((0, Vec::new()));
    };

    let mut rows = Vec::new();
    let mut expired = Vec::new();
    for mail in &due {
        let status = mail.message.status.after_retention(mail.message.guarantee);
        rows.push(Vec::from(values![mail.seq, status.as_str(), lost(status)]));
        if status != mail.message.status {
            expired.push(Outcome {
                status,
                ..Outcome::of(&mail.message, true)
            });
        }
    }

    let update = "UPDATE messages SET status = ?2, lost = ?3, open = false, payload = NULL, signature = NULL,
            once_key = NULL, once_hash = NULL
        WHERE seq = ?1";
    sql.each(update, &rows).await?;
    let handed = due.iter().filter(|mail| mail.message.kind == TASK_HANDOFF);
    let handed: Vec<_> = handed
        .map(|mail| (mail.message.id, Some(NOT_ANSWERED)))
        .collect();
    handoffs::decline(sql, &handed, false, now).await?;
    sql.execute(
        "UPDATE messages_swept SET expired_upto = ?1",
        &values![last],
    )
    .await?;
    Ok((due.len(), expired))
}

/// Comes before deleting messages that may be the newest.
pub async fn keep_last_seq(sql: &Sql<'_>) -> Result<(), Failure> {
    if sql.dialect() == Dialect::Postgres {
        return Ok(());
    }
    let keep = "UPDATE messages_swept SET erased_upto = greatest(erased_upto, coalesce((SELECT max(seq) FROM messages), 0))";
    sql.execute(keep, &[]).await.map(drop)
}

/// Deletes messages that expired before the cutoff.
pub async fn purge(
    sql: &Sql<'_>,
    expired_before: Timestamp,
    rows_max: usize,
) -> Result<usize, Failure> {
    let purge = "DELETE FROM messages WHERE expires_at <= ?1 AND seq IN
        (SELECT seq FROM messages WHERE seq <= (SELECT expired_upto FROM messages_swept) ORDER BY seq LIMIT ?2)";
    sql.execute(purge, &values![expired_before, rows_max]).await
}

#[async_trait]
impl MessageStore for SqlStore {
    async fn accept_messages(&self, new: Vec<NewMessage>) -> StoreResult<Vec<Accepted>> {
        self.write(transaction!(|sql| accept(sql, &new).await))
            .await
    }

    async fn settle_messages(&self, all: Vec<Settle>) -> StoreResult<Vec<StoreResult<Outcome>>> {
        self.write(transaction!(|sql| settle(sql, &all).await))
            .await
    }

    async fn message(&self, id: MessageId) -> StoreResult<Message> {
        self.read(transaction!(|sql| message(sql, id).await)).await
    }

    async fn messages(
        &self,
        filter: MessageFilter,
        page: PageRequest,
    ) -> StoreResult<Page<Message>> {
        self.read_list(transaction!(|sql| lists::list(sql, &filter, &page).await))
            .await
    }

    async fn fetch_mail(
        &self,
        to: AgentId,
        known: Vec<u64>,
        count_max: usize,
        bytes_max: usize,
        now: Timestamp,
    ) -> StoreResult<(Vec<Mail>, bool)> {
        // Nodes poll in case they missed a notification. Usually there is nothing, so check with a
        // read first.
        if let Database::Postgres(_) = &self.database {
            let known = known.clone();
            if self
                .read(transaction!(|sql| oldest(sql, to, &known, 1, now).await))
                .await?
                .is_empty()
            {
                return Ok((Vec::new(), false));
            }
        }

        self.write(transaction!(|sql| fetch(
            sql, to, &known, count_max, bytes_max, now
        )
        .await))
            .await
    }

    async fn retry_mail(
        &self,
        to: AgentId,
        attempts: Vec<Attempt>,
        now: Timestamp,
    ) -> StoreResult<Vec<Mail>> {
        self.write(transaction!(|sql| retry(sql, to, &attempts, now).await))
            .await
    }

    async fn read_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        bytes_max: usize,
    ) -> StoreResult<Vec<Mail>> {
        self.read(transaction!(
            |sql| read_again(sql, to, &seqs, bytes_max).await
        ))
        .await
    }

    async fn fail_mail(
        &self,
        to: AgentId,
        seqs: Vec<u64>,
        now: Timestamp,
    ) -> StoreResult<Vec<Outcome>> {
        self.write(transaction!(|sql| fail(sql, to, &seqs, now).await))
            .await
    }

    async fn requeue_mail(&self, to: AgentId, pushed: Vec<Attempt>) -> StoreResult<()> {
        self.write(transaction!(|sql| requeue(sql, to, &pushed).await))
            .await
    }

    async fn redeliver_message(&self, id: MessageId, now: Timestamp) -> StoreResult<Message> {
        self.write(transaction!(|sql| redeliver(sql, id, now).await))
            .await
    }

    async fn is_known(&self, from: AgentId, key: String, now: Timestamp) -> StoreResult<bool> {
        self.read(transaction!(|sql| is_known(sql, from, &key, now).await))
            .await
    }

    async fn waiting_mail(
        &self,
        to: AgentId,
        most: usize,
        heavy: (usize, usize),
    ) -> StoreResult<Waiting> {
        self.read(transaction!(
            |sql| lists::waiting(sql, to, most, heavy).await
        ))
        .await
    }

    async fn expire_messages(
        &self,
        now: Timestamp,
        rows_max: usize,
    ) -> StoreResult<(usize, Vec<Outcome>)> {
        self.write(transaction!(|sql| expire(sql, now, rows_max).await))
            .await
    }

    async fn purge_messages(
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
