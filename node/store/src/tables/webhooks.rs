//! Stores webhooks and the queue of their pending deliveries. Before a node sends a delivery, it
//! *leases* the webhook, which reserves the webhook for that node for a limited time.
//!
//! [`queue`] runs in the same transaction as the change that it reports, so a crash cannot lose an
//! event. A delivery's id is derived from the webhook, event type, subject and time, so nothing is
//! queued twice.
//!
//! A webhook's backlog is divided into partitions by the first bits of the delivery's id, and each
//! partition has its own limit. Checking the limit therefore reads only a few index entries. An
//! event that does not fit is recorded in [`losses`].
//!
//! It would be simpler to keep the size of the backlog in the webhook's row. But then all task and
//! ledger transactions of one owner would have to lock that row, so they would wait for each other
//! and could deadlock.
//!
//! A webhook is *paused* while its agent or user is suspended. Its events are queued but not sent,
//! except that an agent's webhook is told about the agent's own status.

/// The SQL condition that the webhook `w` is paused.
macro_rules! is_paused {
    () => {
        "coalesce((SELECT a.status IN ('suspended', 'banned') FROM agents a WHERE a.id = w.agent),
            (SELECT u.suspended_at IS NOT NULL FROM users u WHERE u.id = w.user_id), false)"
    };
}

mod purge;
pub mod removal;

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{DeliveryId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{
    DeliveryAttempt, LOGGED_ATTEMPTS_MAX, LostEvents, PENDING_PER_PARTITION_MAX, Webhook,
    WebhookAttemptOutcome, WebhookDelivery, WebhookEvent, WebhookEventSet, first_attempt_due_ms,
    partition_range,
};

use self::removal::{DELETED_AT_ONCE_MAX, IS_PRESENT, remove_and_count};
use super::losses;
use super::owners::{self, lock_issuer, owner_columns, read_owner};
use crate::sql::pages::{build_page, page_rows, saturating_i64};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::{
    AttemptEntry, DeliveryResult, LeasedDelivery, PageRequest, ResultPage, WebhookScope,
};
use crate::{Store, StoreError, StoreResult};

const COLUMNS: &str =
    "id, agent, user_id, url, secret, events, created_at, failing_since, disabled_at, made_by,
    lost_count, lost_first_at, lost_last_at";

/// The SQL expression for the id of the delivery to send to the webhook `w` at the time `?1`.
macro_rules! next_delivery_id {
    () => {
        concat!("CASE WHEN ", is_paused!(), " THEN (SELECT d.id FROM deliveries d INDEXED BY deliveries_by_subject
                WHERE d.subject = w.agent AND d.webhook = w.id AND d.event = 'agent.status_changed' AND d.due_at <= ?1
                ORDER BY d.created_at LIMIT 1)
            ELSE (SELECT d.id FROM deliveries d WHERE d.webhook = w.id AND d.due_at <= ?1 ORDER BY d.due_at LIMIT 1) END")
    };
}

/// The SQL condition that the webhook `w` may receive the delivery `d` once that is due.
pub const MAY_SEND: &str = concat!(
    "(NOT ",
    is_paused!(),
    " OR w.agent IS NOT NULL AND d.event = 'agent.status_changed')"
);

/// Reads a count and two times, which are null if no event was lost.
fn read_lost_events(row: &mut Row<'_>) -> Result<Option<LostEvents>, SqlFailure> {
    let count: Option<u64> = row.take()?;
    let first_at: Option<Timestamp> = row.take()?;
    let last_at: Option<Timestamp> = row.take()?;
    let (Some(count), Some(first_at), Some(last_at)) = (count, first_at, last_at) else {
        return Ok(None);
    };
    Ok(Some(LostEvents {
        count,
        first_at,
        last_at,
    }))
}

fn read_webhook(row: &mut Row<'_>) -> Result<Webhook, SqlFailure> {
    Ok(Webhook {
        id: row.take()?,
        owner: read_owner(row)?,
        url: row.take()?,
        secret: row.take()?,
        events: WebhookEventSet::from_bits(row.take()?),
        created_at: row.take()?,
        failing_since: row.take()?,
        disabled_at: row.take()?,
        creator_credential: row.take()?,
        lost_events: read_lost_events(row)?,
    })
}

/// Returns the SQL condition that selects the webhooks in a scope, and the value of its parameter
/// `?1`.
fn scope_condition(scope: WebhookScope) -> (&'static str, Value<'static>) {
    match scope {
        WebhookScope::Everybody => ("?1::uuid IS NOT NULL", [0; 16].into()),
        WebhookScope::OwnedBy(CredentialOwner::Agent(agent)) => ("agent = ?1", agent.into()),
        WebhookScope::OwnedBy(CredentialOwner::User(user)) => ("user_id = ?1", user.into()),
        WebhookScope::UserAndAgents(user) => (
            "(user_id = ?1 OR agent IN (SELECT id FROM agents WHERE owner = ?1))",
            user.into(),
        ),
    }
}

/// Adds a webhook, unless its owner already has `webhooks_max`.
pub async fn create(
    sql: &Sql<'_>,
    webhook: &Webhook,
    webhooks_max: usize,
) -> Result<Webhook, SqlFailure> {
    // Lock the owner, so that concurrent requests cannot exceed `webhooks_max`. If the owner is an
    // agent, also check that it has not been suspended or banned since the request was
    // authenticated.
    match webhook.owner {
        CredentialOwner::Agent(agent) => {
            let lock_if_allowed = "SELECT 1 FROM agents WHERE id = ?1 AND status NOT IN ('suspended', 'banned') FOR NO KEY UPDATE";
            if !sql.exists(lock_if_allowed, &values![agent]).await? {
                return Err(StoreError::NotFound.into());
            }
        }
        CredentialOwner::User(user) => owners::lock_user(sql, user).await?,
    }

    lock_issuer(sql, webhook.creator_credential).await?;
    let (agent, user) = owner_columns(webhook.owner);
    let count = format!(
        "SELECT count(*) FROM webhooks WHERE (agent = ?1 OR user_id = ?2) AND {IS_PRESENT}"
    );
    if sql.count(&count, &values![agent, user]).await? >= webhooks_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    let insert = format!(
        "INSERT INTO webhooks (id, agent, user_id, url, secret, events, created_at, made_by)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) RETURNING {COLUMNS}"
    );
    let values = values![
        webhook.id,
        agent,
        user,
        &webhook.url,
        &webhook.secret,
        webhook.events.bits(),
        webhook.created_at,
        webhook.creator_credential,
    ];
    sql.one(&insert, &values, read_webhook).await
}

/// Returns a page of the webhooks in a scope, oldest first.
pub async fn webhooks(
    sql: &Sql<'_>,
    scope: WebhookScope,
    request: &PageRequest,
) -> Result<ResultPage<Webhook>, SqlFailure> {
    let (condition, owner_id) = scope_condition(scope);
    let count = format!("SELECT count(*) FROM webhooks WHERE {condition} AND {IS_PRESENT}");
    let total = sql.count(&count, std::slice::from_ref(&owner_id)).await?;

    let list = format!(
        "SELECT {COLUMNS} FROM webhooks WHERE {condition} AND {IS_PRESENT} AND id > ?2 ORDER BY id LIMIT ?3"
    );
    let after = request.after.unwrap_or_default();
    let items = sql
        .many(
            &list,
            &[owner_id, after.into(), page_rows(request).into()],
            read_webhook,
        )
        .await?;
    Ok(build_page(items, request.limit, total, |webhook| {
        *webhook.id.as_bytes()
    }))
}

pub async fn webhook(
    sql: &Sql<'_>,
    scope: WebhookScope,
    id: WebhookId,
) -> Result<Webhook, SqlFailure> {
    let (condition, owner_id) = scope_condition(scope);
    let query =
        format!("SELECT {COLUMNS} FROM webhooks WHERE {condition} AND {IS_PRESENT} AND id = ?2");
    sql.one(&query, &[owner_id, id.into()], read_webhook).await
}

pub async fn enable(
    sql: &Sql<'_>,
    scope: WebhookScope,
    id: WebhookId,
) -> Result<Webhook, SqlFailure> {
    let (condition, owner_id) = scope_condition(scope);
    let update = format!(
        "UPDATE webhooks SET disabled_at = NULL, failing_since = NULL
        WHERE {condition} AND {IS_PRESENT} AND id = ?2 AND disabled_at IS NOT NULL"
    );
    sql.execute(&update, &[owner_id, id.into()]).await?;
    webhook(sql, scope, id).await
}

/// Removes a webhook, and returns the number of events that it had not received yet.
pub async fn delete(sql: &Sql<'_>, scope: WebhookScope, id: WebhookId) -> Result<u64, SqlFailure> {
    let (condition, owner_id) = scope_condition(scope);
    let condition = format!("{condition} AND id = ?2");
    let removed = remove_and_count(sql, &condition, &[owner_id, id.into()]).await?;
    if removed.webhooks == 0 {
        Err(StoreError::NotFound.into())
    } else {
        Ok(removed.undelivered_events)
    }
}

/// Queues events, building them only if any webhook exists.
pub async fn queue_lazily(
    sql: &Sql<'_>,
    build_events: impl FnOnce() -> Vec<WebhookEvent> + Send,
) -> Result<(), SqlFailure> {
    if !sql.exists(SELECT_ANY_WEBHOOK, &[]).await? {
        return Ok(());
    }
    queue_each(sql, &build_events()).await
}

/// Finds a row if any webhook exists.
pub const SELECT_ANY_WEBHOOK: &str = "SELECT 1 FROM webhooks LIMIT 1";

/// Selects the webhooks that receive an event. The parameters are the event's agents, its users,
/// and the bit of its type.
///
/// The query uses `UNION ALL` instead of `OR`. PostgreSQL needs a bitmap scan to use indexes for an
/// `OR`, and bitmap scans are disabled on the connections that write batches of task changes.
pub const SELECT_SUBSCRIBED_WEBHOOKS: &str = "SELECT id FROM webhooks WHERE id = ANY(ARRAY(
            SELECT id FROM webhooks WHERE agent = ANY(?1)
            UNION ALL SELECT id FROM webhooks WHERE user_id = ANY(?2)
            UNION ALL SELECT id FROM webhooks WHERE user_id = ANY(ARRAY(SELECT owner FROM agents WHERE id = ANY(?1)))))
        AND disabled_at IS NULL AND events & ?3 <> 0 ORDER BY id";

/// Queues an event for the webhooks of its agents, their owners and its users.
pub async fn queue(sql: &Sql<'_>, event: &WebhookEvent) -> Result<(), SqlFailure> {
    queue_each(sql, std::slice::from_ref(event)).await
}

/// Like [`queue`] for several events. Their webhooks are looked up in one round trip.
pub async fn queue_each(sql: &Sql<'_>, events: &[WebhookEvent]) -> Result<(), SqlFailure> {
    // Events with the same agents, users and type share one lookup.
    let mut lookup_indexes = HashMap::new();
    let mut lookups = Vec::new();
    let audience =
        |event: &WebhookEvent| (event.agents.clone(), event.users.clone(), event.event.bit());

    for event in events {
        if let Entry::Vacant(slot) = lookup_indexes.entry(audience(event)) {
            slot.insert(lookups.len());
            lookups.push(subscribed_webhooks(sql, event));
        }
    }

    let subscribers = sql.pipelined(lookups).await?;

    for event in events {
        for &webhook in &subscribers[lookup_indexes[&audience(event)]] {
            let delivery = WebhookDelivery {
                id: event.delivery_id(webhook),
                event: event.event.as_str().to_owned(),
                subject: Some(event.subject),
                data: event.data.clone(),
                created_at: event.at,
                attempts: 0,
            };
            let params = delivery_parameters(webhook, &delivery);
            sql.defer(INSERT_DELIVERY, &params).await?;
            sql.defer(
                losses::INSERT_EVENT_UNLESS_QUEUED,
                &values![delivery.id, webhook, event.at],
            )
            .await?;
        }
    }

    Ok(())
}

async fn subscribed_webhooks(
    sql: &Sql<'_>,
    event: &WebhookEvent,
) -> Result<Vec<WebhookId>, SqlFailure> {
    let values = [
        Value::ids(event.agents.iter().copied()),
        Value::ids(event.users.iter().copied()),
        event.event.bit().into(),
    ];
    sql.many(SELECT_SUBSCRIBED_WEBHOOKS, &values, |row| row.take())
        .await
}

/// Queues a delivery, unless its partition of the webhook's backlog is full. If the webhook was
/// deleted concurrently, the statement inserts nothing and does not fail the transaction.
pub const INSERT_DELIVERY: &str = "INSERT INTO deliveries (id, webhook, event, data, created_at, due_at, subject)
    SELECT ?1, w.id, ?3, ?4, ?5, ?9, ?10
    FROM (SELECT id FROM webhooks WHERE id = ?2 AND disabled_at IS NULL FOR KEY SHARE) w
    WHERE (SELECT count(*) FROM (SELECT 1 FROM deliveries d WHERE d.webhook = ?2 AND d.id BETWEEN ?7 AND ?8 LIMIT ?6) part) < ?6
    ON CONFLICT (id) DO NOTHING";

/// Returns the parameters of [`INSERT_DELIVERY`]. A delivery without a subject is stored with its
/// webhook's id as the subject.
fn delivery_parameters(webhook: WebhookId, delivery: &WebhookDelivery) -> [Value<'_>; 10] {
    let subject = delivery.subject.unwrap_or(*webhook.as_bytes());
    let (partition_start, partition_end) = partition_range(delivery.id);
    values![
        delivery.id,
        webhook,
        &delivery.event,
        &delivery.data,
        delivery.created_at,
        PENDING_PER_PARTITION_MAX,
        partition_start,
        partition_end,
        first_attempt_due_ms(delivery.created_at),
        subject,
    ]
}

/// Queues a delivery for one webhook. Fails with `LimitReached` if the webhook's backlog is full.
pub async fn queue_delivery(
    sql: &Sql<'_>,
    webhook: WebhookId,
    delivery: &WebhookDelivery,
) -> Result<(), SqlFailure> {
    let params = delivery_parameters(webhook, delivery);
    if sql.execute(INSERT_DELIVERY, &params).await? == 0 {
        return Err(StoreError::LimitReached.into());
    }
    Ok(())
}

/// Selects the webhooks that have a due delivery, including those that a node is already sending
/// to. The recursive query jumps from one webhook to the next in the index of deliveries, so it
/// reads only one delivery for each webhook.
pub const SELECT_DUE_WEBHOOKS: &str = concat!("WITH RECURSIVE waited (webhook) AS (
        SELECT (SELECT webhook FROM deliveries ORDER BY webhook LIMIT 1)
        UNION ALL
        SELECT (SELECT d.webhook FROM deliveries d WHERE d.webhook > waited.webhook ORDER BY d.webhook LIMIT 1) FROM waited
        WHERE waited.webhook IS NOT NULL
    )
    SELECT w.id, w.agent, w.user_id, w.leased_until, w.claimed_at FROM waited CROSS JOIN webhooks w
    WHERE w.id = waited.webhook AND w.disabled_at IS NULL
        AND ", next_delivery_id!(), " IS NOT NULL");

pub async fn has_due_delivery(sql: &Sql<'_>, now: Timestamp) -> Result<bool, SqlFailure> {
    sql.exists(
        &format!("{SELECT_DUE_WEBHOOKS} AND w.leased_until <= ?1 LIMIT 1"),
        &values![now],
    )
    .await
}

fn read_delivery(row: &mut Row<'_>) -> Result<WebhookDelivery, SqlFailure> {
    Ok(WebhookDelivery {
        id: row.take()?,
        event: row.take()?,
        subject: row.take()?,
        data: row.take()?,
        created_at: row.take()?,
        attempts: row.take()?,
    })
}

/// Leases up to `limit` webhooks that have a due delivery, and returns each with its next delivery.
/// At most `per_user_max` webhooks of one user are leased at a time.
pub async fn claim(
    sql: &Sql<'_>,
    now: Timestamp,
    lease: u64,
    until: Timestamp,
    limit: usize,
    per_user_max: usize,
) -> Result<Vec<LeasedDelivery>, SqlFailure> {
    // `place` ranks the webhooks of each user. Leased webhooks come first, so that they count
    // towards the user's limit. All agents without an owner count as one user.
    let ranked = format!(
        "SELECT id, leased_until, claimed_at, row_number() OVER (
            PARTITION BY coalesce(due.user_id, (SELECT a.owner FROM agents a WHERE a.id = due.agent))
            ORDER BY leased_until > ?1 DESC, claimed_at) AS place
         FROM ({SELECT_DUE_WEBHOOKS}) due"
    );

    let chosen = format!(
        "SELECT id FROM ({ranked}) placed WHERE leased_until <= ?1 AND place <= ?5 ORDER BY place, claimed_at LIMIT ?2"
    );

    // The statement skips the rows that another node is leasing right now, and checks again that no
    // other node has leased a row in the meantime.
    let claim = format!(
        "UPDATE webhooks SET lease = ?3, leased_until = ?4, claimed_at = ?1
         WHERE id IN (SELECT w.id FROM webhooks w WHERE w.id IN ({chosen}) AND w.leased_until <= ?1 AND w.disabled_at IS NULL
            FOR NO KEY UPDATE OF w SKIP LOCKED)
         RETURNING {COLUMNS}"
    );

    let params = values![now, limit, lease, until, per_user_max];
    let leased_webhooks = sql.many(&claim, &params, read_webhook).await?;

    let mut claims = Vec::new();
    for webhook in leased_webhooks {
        let select_next_delivery = concat!(
            "SELECT id, event, nullif(subject, webhook), data, created_at, attempts FROM deliveries WHERE id = (SELECT ",
            next_delivery_id!(),
            " FROM webhooks w WHERE w.id = ?2)"
        );

        // There may be no delivery left, because the node with the previous lease may just have
        // finished the last one. The new lease then simply expires.
        let delivery = sql
            .optional(
                select_next_delivery,
                &values![now, webhook.id],
                read_delivery,
            )
            .await?;
        claims.extend(delivery.map(|delivery| LeasedDelivery {
            webhook,
            delivery,
            lease,
        }));
    }

    Ok(claims)
}

/// Returns whether the delivery is still pending, `lease` is still valid, and no suspension forbids
/// sending it.
pub async fn is_claimed(
    sql: &Sql<'_>,
    webhook: WebhookId,
    delivery: DeliveryId,
    lease: u64,
    now: Timestamp,
) -> Result<bool, SqlFailure> {
    let claim = format!("SELECT 1 FROM webhooks w JOIN deliveries d ON d.webhook = w.id WHERE w.id = ?1 AND d.id = ?2
        AND w.lease = ?3 AND w.leased_until > ?4 AND {MAY_SEND}");
    sql.exists(&claim, &values![webhook, delivery, lease, now])
        .await
}

/// Deletes a webhook's deliveries that `condition` selects, and counts them as lost. The condition
/// has the parameter `?1`, whose value is `id`.
async fn give_up(
    sql: &Sql<'_>,
    webhook: WebhookId,
    condition: &str,
    id: [u8; 16],
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let summarize = format!(
        "SELECT count(*), min(created_at), max(created_at) FROM deliveries WHERE {condition}"
    );
    if let Some(lost) = sql.one(&summarize, &values![id], read_lost_events).await? {
        losses::add_to_webhook(sql, webhook, lost, now).await?;
    }

    // The rest of a long backlog is left to the periodic purge.
    let delete = format!(
        "DELETE FROM deliveries WHERE id = ANY(ARRAY(SELECT id FROM deliveries WHERE {condition} LIMIT {DELETED_AT_ONCE_MAX}))"
    );
    sql.execute(&delete, &values![id]).await?;
    Ok(())
}

/// Records the outcome of a delivery attempt, and ends the lease on the webhook.
pub async fn record_attempt(
    sql: &Sql<'_>,
    webhook: WebhookId,
    lease: u64,
    report: &DeliveryResult,
) -> Result<(), SqlFailure> {
    let release_lease =
        "UPDATE webhooks SET lease = NULL, leased_until = 0, failing_since = ?1, disabled_at = ?2
        WHERE id = ?3 AND lease = ?4";
    let params = values![report.failing_since, report.disabled_at, webhook, lease];
    if sql.execute(release_lease, &params).await? == 0 {
        return Err(StoreError::Conflict.into());
    }

    let delivery = report.delivery;
    let attempted_at = report.attempted.at;
    match report.next {
        _ if report.disabled_at.is_some() => {
            give_up(
                sql,
                webhook,
                "webhook = ?1",
                *webhook.as_bytes(),
                attempted_at,
            )
            .await?;
        }
        WebhookAttemptOutcome::Dead => {
            give_up(sql, webhook, "id = ?1", *delivery.as_bytes(), attempted_at).await?;
        }
        WebhookAttemptOutcome::Delivered => {
            // A receiver may erase the event's task before it responds.
            let delete = "DELETE FROM deliveries WHERE id = ?1";
            if sql.execute(delete, &values![delivery]).await? == 0 {
                losses::retract(sql, delivery).await?;
            }
        }
        WebhookAttemptOutcome::Retry(at) => {
            let retry = "UPDATE deliveries SET attempts = ?1, due_at = ?2 WHERE id = ?3";
            sql.execute(retry, &values![report.attempt, at, delivery])
                .await?;
        }
    }

    let select_next_number =
        "SELECT coalesce(max(number), 0) + 1 FROM delivery_attempts WHERE webhook = ?1";
    let number = saturating_i64(sql.count(select_next_number, &values![webhook]).await?);
    let insert = "INSERT INTO delivery_attempts
            (webhook, number, delivery, event, attempt, at, status, error, duration_ms, outcome)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";
    let DeliveryAttempt {
        at,
        status,
        error,
        duration_ms,
    } = &report.attempted;

    let event = &report.event;
    let outcome = report.next.as_str();
    let values = values![
        webhook,
        number,
        delivery,
        event,
        report.attempt,
        *at,
        *status,
        error.as_ref(),
        *duration_ms,
        outcome
    ];

    sql.execute(insert, &values).await?;

    let delete_old_attempts = "DELETE FROM delivery_attempts WHERE webhook = ?1 AND number <= ?2";
    sql.execute(
        delete_old_attempts,
        &values![webhook, number - saturating_i64(LOGGED_ATTEMPTS_MAX)],
    )
    .await?;
    Ok(())
}

/// Returns a webhook's latest delivery attempts, newest first.
pub async fn attempts(
    sql: &Sql<'_>,
    webhook: WebhookId,
    limit: usize,
) -> Result<Vec<AttemptEntry>, SqlFailure> {
    let list =
        "SELECT delivery, event, attempt, at, status, error, duration_ms, outcome FROM delivery_attempts
        WHERE webhook = ?1 ORDER BY number DESC LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        Ok(AttemptEntry {
            delivery: row.take()?,
            event: row.take()?,
            attempt: row.take()?,
            attempted: DeliveryAttempt {
                at: row.take()?,
                status: row.take()?,
                error: row.take()?,
                duration_ms: row.take()?,
            },
            outcome: row.take()?,
        })
    };
    sql.many(list, &values![webhook, limit], read).await
}

impl Store {
    /// Adds a webhook, unless its owner already has `webhooks_max`. Fails with `NotFound` if the
    /// creating credential is revoked, or if its agent is suspended or banned.
    pub async fn create_webhook(&self, new: Webhook, webhooks_max: usize) -> StoreResult<Webhook> {
        self.write(transaction!(|sql| create(sql, &new, webhooks_max).await))
            .await
    }

    /// Webhooks, oldest first.
    pub async fn webhooks(
        &self,
        scope: WebhookScope,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Webhook>> {
        self.read(transaction!(|sql| webhooks(sql, scope, &page).await))
            .await
    }

    pub async fn webhook(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<Webhook> {
        self.read(transaction!(|sql| webhook(sql, scope, id).await))
            .await
    }

    /// Makes a disabled webhook receive events again, and returns it. Any other webhook is unchanged.
    pub async fn enable_webhook(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<Webhook> {
        self.write(transaction!(|sql| enable(sql, scope, id).await))
            .await
    }

    /// Deletes a webhook and its pending deliveries. Returns the number of those deliveries.
    pub async fn delete_webhook(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<u64> {
        self.write(transaction!(|sql| delete(sql, scope, id).await))
            .await
    }

    /// Deletes what is left of removed and disabled webhooks. Gives up on the events of suspended
    /// accounts that have waited since `ended_before`. Returns the number of changed rows, which is
    /// 0 once nothing is left to do.
    pub async fn purge_webhooks(
        &self,
        ended_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize> {
        self.write(transaction!(|sql| purge::purge(
            sql,
            ended_before,
            rows_max
        )
        .await))
            .await
    }

    /// Queues a delivery for one webhook, regardless of its subscriptions.
    pub async fn queue_delivery(
        &self,
        webhook: WebhookId,
        delivery: WebhookDelivery,
    ) -> StoreResult<()> {
        self.write(transaction!(
            |sql| queue_delivery(sql, webhook, &delivery).await
        ))
        .await
    }

    /// Reserves deliveries for the caller to send, up to `limit` in total. A reservation is called
    /// a *lease*. For each webhook that has no lease yet, the oldest due delivery is leased. No
    /// tenant gets more than `per_tenant_max` leases at once. The leases have the id `lease`, and
    /// expire at `until`.
    pub async fn claim_deliveries(
        &self,
        now: Timestamp,
        lease: u64,
        until: Timestamp,
        limit: usize,
        per_user_max: usize,
    ) -> StoreResult<Vec<LeasedDelivery>> {
        // Usually nothing is due, so check with a read and avoid a commit.
        let has_work = self
            .read(transaction!(|sql| has_due_delivery(sql, now).await))
            .await?;
        if !has_work {
            return Ok(Vec::new());
        }

        self.write(transaction!(|sql| claim(
            sql,
            now,
            lease,
            until,
            limit,
            per_user_max
        )
        .await))
            .await
    }

    /// Returns whether a leased delivery should still be sent. That is the case if the webhook is
    /// live, the delivery is pending, and no other sender has taken over the lease.
    pub async fn is_claimed(
        &self,
        webhook: WebhookId,
        delivery: DeliveryId,
        lease: u64,
        now: Timestamp,
    ) -> StoreResult<bool> {
        self.read(transaction!(|sql| is_claimed(
            sql, webhook, delivery, lease, now
        )
        .await))
            .await
    }

    /// Records an attempt and releases the lease. Fails with `Conflict` if another sender has taken
    /// over the lease, in which case that sender records its own result.
    pub async fn settle_delivery(
        &self,
        webhook: WebhookId,
        lease: u64,
        settled: DeliveryResult,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| record_attempt(
            sql, webhook, lease, &settled
        )
        .await))
            .await
    }

    /// Recent attempts, newest first.
    pub async fn attempts_of(
        &self,
        webhook: WebhookId,
        limit: usize,
    ) -> StoreResult<Vec<AttemptEntry>> {
        self.read(transaction!(|sql| attempts(sql, webhook, limit).await))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::tests::plan;

    /// Neither looking for what is due nor telling of an event reads all that waits, or all
    /// webhooks.
    #[test]
    fn what_is_due_whom_it_concerns_and_whether_there_is_room_are_found_by_indexes() {
        let tables = ["webhooks", "w", "deliveries", "d", "agents"];
        // One statement scans this index, but reads only its first entry.
        let first = "SCAN deliveries USING COVERING INDEX deliveries_by_due";
        for (sql, parameters) in [
            (SELECT_DUE_WEBHOOKS, 1),
            (INSERT_DELIVERY, 10),
            (SELECT_SUBSCRIBED_WEBHOOKS, 3),
        ] {
            let plan = plan(sql, parameters);
            assert!(
                plan.iter().any(|step| step.starts_with("SEARCH ")),
                "{plan:#?}"
            );
            let scans = plan
                .iter()
                .filter(|step| step.starts_with("SCAN ") && *step != first);
            let mut scanned = scans.filter_map(|step| step.split(' ').nth(1));
            assert!(!scanned.any(|name| tables.contains(&name)), "{plan:#?}");
        }
    }
}
