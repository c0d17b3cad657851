//! Records lost deliveries, so that their owners can be told. A *delivery* is one event for a
//! webhook, or one message for a durable group of a realtime app.
//!
//! A transaction that drops a delivery only adds a row to `lost_deliveries`. If it updated the
//! totals of the webhook or app, all task transactions of one owner would wait for that one row,
//! and could deadlock. [`move_to_totals`] updates the totals a few seconds later.

use std::collections::BTreeMap;

use muster_protocol::base::ids::{AppId, DeliveryId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{LostEvents, first_attempt_due_ms};

use super::owners::read_owner;
use crate::metrics::{DELIVERIES_LOST, GROUP_MESSAGES, WEBHOOK_EVENTS};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::TroubledAccounts;
use crate::{Store, StoreResult};

/// The number of lost deliveries that one transaction adds to the totals.
const BATCH_ROWS_MAX: usize = 5_000;
/// The number of such transactions after which the caller can do its other work.
const BATCHES_MAX: usize = 100;

/// Records the delivery `?1` of the webhook `?2` as lost, unless the delivery is queued. `?3` is
/// the time of its event.
pub const INSERT_EVENT_UNLESS_QUEUED: &str = "INSERT INTO lost_deliveries (id, target, at)
    SELECT ?1::uuid, ?2::uuid, ?3::bigint WHERE NOT EXISTS (SELECT 1 FROM deliveries WHERE id = ?1)
    ON CONFLICT (id) DO NOTHING";

/// Records the group message `?1` as lost at the time `?2`. This must run before the message's
/// queue entry is deleted, because only that entry names the app.
pub const INSERT_GROUP_MESSAGE: &str = "INSERT INTO lost_deliveries (id, target, at)
    VALUES (?1, coalesce((SELECT owner FROM work WHERE work.id = ?1), ?1), ?2) ON CONFLICT (id) DO NOTHING";

/// Deletes the webhook deliveries that the SQL `condition` selects, and records them as lost.
/// Returns their number.
pub async fn discard_deliveries(
    sql: &Sql<'_>,
    condition: &str,
    params: &[Value<'_>],
) -> Result<usize, SqlFailure> {
    let record = format!(
        "INSERT INTO lost_deliveries (id, target, at)
        SELECT id, webhook, created_at FROM deliveries WHERE {condition} ON CONFLICT (id) DO NOTHING"
    );
    sql.execute(&record, params).await?;

    let delete = format!("DELETE FROM deliveries WHERE {condition}");
    sql.execute(&delete, params).await
}

/// Takes back the loss of a delivery that was discarded while its request was under way, and that has
/// arrived. This has no effect once [`move_to_totals`] has taken the row.
pub async fn retract(sql: &Sql<'_>, delivery: DeliveryId) -> Result<(), SqlFailure> {
    // The caller has locked the webhook, so waiting for `move_to_totals` could deadlock.
    let delete = "DELETE FROM lost_deliveries WHERE id = ANY(ARRAY(
        SELECT id FROM lost_deliveries WHERE id = ?1 FOR UPDATE SKIP LOCKED))";
    sql.defer(delete, &values![delivery]).await
}

/// Adds lost events to a webhook's totals. Returns whether the webhook exists.
pub async fn add_to_webhook(
    sql: &Sql<'_>,
    webhook: WebhookId,
    lost: LostEvents,
    now: Timestamp,
) -> Result<bool, SqlFailure> {
    let update = "UPDATE webhooks SET lost_count = coalesce(lost_count, 0) + ?2,
        lost_first_at = least(coalesce(lost_first_at, ?3), ?3), lost_last_at = greatest(coalesce(lost_last_at, ?4), ?4),
        lost_at = ?5 WHERE id = ?1";
    let params = values![webhook, lost.count, lost.first_at, lost.last_at, now];
    let exists = sql.execute(update, &params).await? > 0;
    if exists {
        tracing::warn!(%webhook, count = lost.count, "a webhook has lost events");
        DELIVERIES_LOST
            .get_or_create(&WEBHOOK_EVENTS)
            .inc_by(lost.count);
    }
    Ok(exists)
}

async fn add_to_app(
    sql: &Sql<'_>,
    app: AppId,
    count: u64,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let update = "UPDATE apps SET lost_at = ?2 WHERE id = ?1";
    if sql.execute(update, &values![app, now]).await? > 0 {
        tracing::warn!(%app, count, "an app's durable groups have lost messages");
        DELIVERIES_LOST.get_or_create(&GROUP_MESSAGES).inc_by(count);
    }
    Ok(())
}

fn read_lost_delivery(row: &mut Row<'_>) -> Result<([u8; 16], Timestamp), SqlFailure> {
    Ok((row.take()?, row.take()?))
}

/// Moves a batch of rows from `lost_deliveries` to the totals of their webhooks and apps.
async fn move_to_totals(sql: &Sql<'_>, now: Timestamp) -> Result<usize, SqlFailure> {
    let take = "DELETE FROM lost_deliveries WHERE id = ANY(ARRAY(
        SELECT id FROM lost_deliveries LIMIT ?1 FOR UPDATE SKIP LOCKED)) RETURNING target, at";
    let deliveries = sql
        .many(take, &values![BATCH_ROWS_MAX], read_lost_delivery)
        .await?;

    // The map is sorted, so that all nodes lock the rows in the same order.
    let mut losses: BTreeMap<[u8; 16], LostEvents> = BTreeMap::new();
    for (target, at) in &deliveries {
        losses
            .entry(*target)
            .and_modify(|lost| lost.include(*at))
            .or_insert(LostEvents::one(*at));
    }

    for (target, lost) in losses {
        if !add_to_webhook(sql, WebhookId::from_bytes(target), lost, now).await? {
            add_to_app(sql, AppId::from_bytes(target), lost.count, now).await?;
        }
    }
    Ok(deliveries.len())
}

async fn troubled_accounts(
    sql: &Sql<'_>,
    late_before: Timestamp,
    lost_since: Timestamp,
    now: Timestamp,
    limit: usize,
) -> Result<TroubledAccounts, SqlFailure> {
    // A webhook is late if it has been failing for long and has any delivery, or if a delivery has
    // waited for long for its first attempt.
    let late = "SELECT agent, user_id FROM webhooks w WHERE disabled_at IS NULL
        AND (SELECT min(d.due_at) FROM deliveries d WHERE d.webhook = w.id)
            <= CASE WHEN failing_since < ?1 THEN 9223372036854775807 ELSE ?2::bigint END
        ORDER BY id LIMIT ?3";
    let late_params = values![late_before, first_attempt_due_ms(late_before), limit];

    // A `disabled_at` of 0 belongs to a webhook that is being removed.
    let lost_events = "SELECT agent, user_id FROM webhooks
        WHERE lost_at IS NOT NULL AND (disabled_at IS NULL AND lost_at > ?1 OR disabled_at > 0) ORDER BY lost_at DESC LIMIT ?2";
    let lost_messages = "SELECT owner FROM apps WHERE lost_at > ?1 ORDER BY lost_at DESC LIMIT ?2";
    let lost_params = values![lost_since, limit];

    let expired_makers = "SELECT agent, user_id FROM webhooks w WHERE disabled_at IS NULL
        AND (SELECT c.expires_at FROM credentials c WHERE c.id = w.made_by) <= ?1 ORDER BY id LIMIT ?2";
    let expired_params = values![now, limit];

    Ok(TroubledAccounts {
        with_late_webhooks: sql.many(late, &late_params, read_owner).await?,
        with_lost_events: sql.many(lost_events, &lost_params, read_owner).await?,
        with_expired_webhook_makers: sql
            .many(expired_makers, &expired_params, read_owner)
            .await?,
        with_lost_group_messages: sql
            .many(lost_messages, &lost_params, |row| row.take())
            .await?,
    })
}

impl Store {
    /// Adds the deliveries that were dropped since the last call to the totals of their webhooks
    /// and apps.
    pub async fn total_lost_deliveries(&self, now: Timestamp) -> StoreResult<()> {
        // Usually nothing was lost, so check with a read and avoid a commit.
        let has_work = self
            .read(transaction!(|sql| sql
                .exists("SELECT 1 FROM lost_deliveries LIMIT 1", &[])
                .await))
            .await?;
        if !has_work {
            return Ok(());
        }

        for _ in 0..BATCHES_MAX {
            let moved = self
                .write(transaction!(|sql| move_to_totals(sql, now).await))
                .await?;
            if moved < BATCH_ROWS_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Records that `count` messages were not queued for an app's durable groups.
    pub async fn record_lost_group_messages(
        &self,
        app: AppId,
        count: u64,
        now: Timestamp,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| add_to_app(sql, app, count, now).await))
            .await
    }

    /// Returns up to `limit` accounts of each kind. A webhook is late if its events have been
    /// waiting since `late_before`. Losses before `lost_since` are ignored, unless the webhook is
    /// disabled.
    pub async fn troubled_accounts(
        &self,
        late_before: Timestamp,
        lost_since: Timestamp,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<TroubledAccounts> {
        self.read(transaction!(|sql| troubled_accounts(
            sql,
            late_before,
            lost_since,
            now,
            limit
        )
        .await))
            .await
    }
}
