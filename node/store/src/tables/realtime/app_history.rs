//! Stores the message history of apps' realtime channels.
//!
//! A publisher locks the channel's row in `app_channels`. That row holds the last sequence number
//! (`seq`) and the total number of bytes ever published. In `app_messages`, `said` is the published
//! message, and `bytes_end` is that total just after the message was published. `app_message_keys`
//! holds the idempotency keys of recent messages, also for channels without history. For a direct
//! message, its `channel` is the id of the app.

use std::collections::{BTreeMap, HashMap, HashSet};

use muster_protocol::base::idempotency::{Hash, KEY_RETENTION_MS};
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::frame::with_stamp;
use muster_protocol::realtime::log::{
    CHANNEL_BYTES_MAX, ChannelHead, ChannelId, GroupMessage, KeyedMessage, MessageStamp,
    Publication, PublicationBatch, StoredPublication,
};
use muster_protocol::realtime::namespace::HistoryRetention;

use super::app_positions;
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::row_counts;
use crate::types::{ChannelSpan, PositionKeys, SavedPosition, SubscriptionKey, TakenPosition};
use crate::{Store, StoreResult};

fn read_message_stamp(row: &mut Row<'_>) -> Result<MessageStamp, SqlFailure> {
    Ok(MessageStamp {
        id: row.take()?,
        seq: row.take()?,
        ts: row.take()?,
    })
}

fn read_keyed_message(row: &mut Row<'_>) -> Result<KeyedMessage, SqlFailure> {
    Ok(KeyedMessage {
        stamp: read_message_stamp(row)?,
        data_fingerprint: row.take()?,
    })
}

/// Stores each message under its key, unless the key is known. Returns the message that each key
/// then belongs to. No channel is locked, so the key's own row decides between two transactions.
async fn remember_keys(
    sql: &Sql<'_>,
    messages: &[(ChannelId, Hash, KeyedMessage)],
) -> Result<Vec<KeyedMessage>, SqlFailure> {
    let upsert = "INSERT INTO app_message_keys (channel, key, id, seq, published_at, data_fingerprint)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6) ON CONFLICT (channel, key) DO UPDATE SET seq = app_message_keys.seq
        RETURNING channel, key, id, seq, published_at, data_fingerprint";
    // PostgreSQL rejects a statement that writes a row twice. The order prevents deadlocks.
    let mut first_by_key = BTreeMap::new();
    for (channel, key, message) in messages {
        first_by_key
            .entry((*channel, key.to_vec()))
            .or_insert(*message);
    }

    let mut rows = Vec::new();
    for ((channel, key), message) in &first_by_key {
        let MessageStamp { id, seq, ts } = message.stamp;
        let fingerprint = message.data_fingerprint;
        rows.push(Vec::from(values![
            *channel,
            key.clone(),
            id,
            seq,
            ts,
            fingerprint
        ]));
    }

    let read = |row: &mut Row<'_>| Ok(((row.take()?, row.take()?), read_keyed_message(row)?));
    first_by_key.extend(sql.query_for_each(upsert, &rows, read).await?);
    let originals = messages
        .iter()
        .map(|(channel, key, _)| first_by_key[&(*channel, key.to_vec())]);
    Ok(originals.collect())
}

/// Stores the keys of the messages on channels without history, and the other messages whole.
async fn publish(
    sql: &Sql<'_>,
    publications: &[Publication],
    channels_max: usize,
) -> Result<Vec<Option<StoredPublication>>, SqlFailure> {
    let (retained, unretained): (Vec<_>, Vec<_>) = publications
        .iter()
        .partition(|publication| publication.retention.is_some());
    let mut keyed_messages = Vec::new();
    for publication in unretained {
        let stamp = MessageStamp {
            id: publication.id,
            seq: 0,
            ts: publication.now.unix_ms(),
        };
        let message = KeyedMessage {
            stamp,
            data_fingerprint: publication.data_fingerprint,
        };
        keyed_messages.push((
            publication.channel,
            publication.key.unwrap_or_default(),
            message,
        ));
    }

    let mut appended = append(sql, &retained, channels_max).await?.into_iter();
    let mut originals = remember_keys(sql, &keyed_messages).await?.into_iter();
    let outcomes = publications
        .iter()
        .map(|publication| match publication.retention {
            Some(_) => appended.next()?,
            None => Some(
                originals
                    .next()?
                    .outcome_of(publication.id, publication.data_fingerprint),
            ),
        });
    Ok(outcomes.collect())
}

/// Creates the missing rows of these publications' channels. Returns the channels that were not
/// created, because their app already has `channels_max` channels.
async fn create_missing_channels(
    sql: &Sql<'_>,
    publications: &[&Publication],
    channels_max: usize,
) -> Result<HashSet<ChannelId>, SqlFailure> {
    let apps_by_channel: BTreeMap<ChannelId, AppId> = publications
        .iter()
        .map(|publication| (publication.channel, publication.app))
        .collect();
    let select_existing = "SELECT id FROM app_channels WHERE id = ANY(?1)";
    let existing = sql
        .many(
            select_existing,
            &[Value::ids(apps_by_channel.keys().copied())],
            |row| row.take(),
        )
        .await?;

    let existing: HashSet<ChannelId> = existing.into_iter().collect();
    let mut missing: BTreeMap<AppId, Vec<ChannelId>> = BTreeMap::new();
    for (channel, app) in apps_by_channel
        .into_iter()
        .filter(|(channel, _)| !existing.contains(channel))
    {
        missing.entry(app).or_default().push(channel);
    }

    // To avoid deadlocks, the apps' channel counts are locked in the order of the apps' ids, and
    // before any channel.
    let mut new_rows = Vec::new();
    let mut refused = HashSet::new();
    for (app, mut channels) in missing {
        let channel_count =
            row_counts::lock_and_read_count(sql, row_counts::APP_CHANNELS, app.as_bytes()).await?;
        let capacity = channels_max.saturating_sub(channel_count);
        refused.extend(channels.split_off(capacity.min(channels.len())));

        for channel in channels {
            new_rows.push(Vec::from(values![channel, app]));
        }
    }

    // A channel that was purged earlier continues from its last sequence number.
    let insert = "INSERT INTO app_channels (id, app, last_seq, bytes, ends_at)
        VALUES (?1, ?2, coalesce((SELECT last_seq FROM app_purged_channels WHERE id = ?1), 0), 0, 0)
        ON CONFLICT (id) DO NOTHING";
    sql.execute_for_each(insert, &new_rows).await?;
    Ok(refused)
}

/// Stores messages in order. [`PublicationBatch`] assigns their sequence numbers and detects
/// duplicates. A result is `None` if the message's app has reached its limit of channels with
/// history.
async fn append(
    sql: &Sql<'_>,
    publications: &[&Publication],
    channels_max: usize,
) -> Result<Vec<Option<StoredPublication>>, SqlFailure> {
    if publications.is_empty() {
        return Ok(Vec::new());
    }

    let channels: HashSet<ChannelId> = publications
        .iter()
        .map(|publication| publication.channel)
        .collect();
    let lock =
        "SELECT id, last_seq, bytes FROM app_channels WHERE id = ANY(?1) ORDER BY id FOR UPDATE";
    let read = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            ChannelHead {
                seq: row.take()?,
                bytes: row.take()?,
            },
        ))
    };

    let (refused, positions) = loop {
        let refused = create_missing_channels(sql, publications, channels_max).await?;
        let locked_rows = sql
            .many(lock, &[Value::ids(channels.iter().copied())], read)
            .await?;
        let positions: HashMap<ChannelId, ChannelHead> = locked_rows.into_iter().collect();

        // Every channel should now be either locked or refused. But a channel may have been purged
        // just after it was found to exist. In that case, repeat the loop to create it again.
        if channels
            .iter()
            .all(|channel| refused.contains(channel) || positions.contains_key(channel))
        {
            break (refused, positions);
        }
    };

    let idempotency_keys = |publication: &&Publication| {
        publication
            .key
            .as_ref()
            .map(|key| Vec::from(values![publication.channel, key.to_vec()]))
    };
    let idempotency_keys: Vec<_> = publications.iter().filter_map(idempotency_keys).collect();

    // Read the keys after locking the channels, to see keys that another transaction has just
    // added.
    let select_known_keys = "SELECT channel, key, id, seq, published_at, data_fingerprint
        FROM app_message_keys WHERE channel = ?1 AND key = ?2";
    let read = |row: &mut Row<'_>| {
        let key = (row.take()?, row.take()?);
        Ok((key, read_keyed_message(row)?))
    };
    let known_keys = sql
        .query_for_each(select_known_keys, &idempotency_keys, read)
        .await?
        .into_iter()
        .collect();

    let mut batch = PublicationBatch {
        positions,
        by_idempotency_key: known_keys,
    };
    let mut stored = Vec::new();
    let mut message_rows = Vec::new();
    let mut key_rows = Vec::new();
    let mut last_publications: BTreeMap<ChannelId, &Publication> = BTreeMap::new();
    for publication in publications {
        if refused.contains(&publication.channel) {
            stored.push(None);
            continue;
        }

        let outcome = batch.assign_seq(publication);
        stored.push(Some(outcome));
        let StoredPublication::New(MessageStamp { id, seq, ts }) = outcome else {
            continue;
        };

        let Publication {
            channel,
            key,
            envelope: message,
            ..
        } = publication;
        let bytes = batch
            .positions
            .get(channel)
            .map_or(0, |position| position.bytes);
        message_rows.push(Vec::from(values![*channel, seq, id, ts, bytes, message]));
        let fingerprint = publication.data_fingerprint;
        key_rows.extend(
            key.as_ref()
                .map(|key| Vec::from(values![*channel, key.to_vec(), id, seq, ts, fingerprint])),
        );
        last_publications.insert(*channel, publication);
    }

    let insert = "INSERT INTO app_messages (channel, seq, id, published_at, bytes_end, said)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    sql.execute_for_each(insert, &message_rows).await?;
    let insert =
        "INSERT INTO app_message_keys (channel, key, id, seq, published_at, data_fingerprint)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    sql.execute_for_each(insert, &key_rows).await?;

    let mut position_rows = Vec::new();
    let mut retention_bounds = Vec::new();

    for (channel, Publication { retention, now, .. }) in last_publications {
        let Some(retention) = retention else { continue };
        let ChannelHead { seq, bytes } = batch.positions.get(&channel).copied().unwrap_or_default();
        let ends_at = now.plus_ms(i64::try_from(retention.ms).unwrap_or(i64::MAX));
        position_rows.push(Vec::from(values![channel, seq, bytes, ends_at]));
        let trim_up_to_seq = seq.saturating_sub(retention.messages.into());
        let trim_up_to_bytes = bytes.saturating_sub(CHANNEL_BYTES_MAX);
        retention_bounds.push(Vec::from(values![
            channel,
            trim_up_to_seq,
            trim_up_to_bytes,
            retention.expiry_cutoff(*now)
        ]));
    }

    let update_position = "UPDATE app_channels SET last_seq = ?2, bytes = ?3, ends_at = greatest(ends_at, ?4) WHERE id = ?1";
    sql.execute_for_each(update_position, &position_rows)
        .await?;

    // Delete everything before the first message that is within retention.
    let trim = "DELETE FROM app_messages WHERE channel = ?1 AND seq < (
        SELECT seq FROM app_messages WHERE channel = ?1 AND seq > ?2 AND bytes_end > ?3 AND published_at > ?4
        ORDER BY seq LIMIT 1)";
    sql.execute_for_each(trim, &retention_bounds).await?;
    Ok(stored)
}

/// Returns the range of a channel's history that is still available under `retention`.
pub async fn available_range(
    sql: &Sql<'_>,
    channel: ChannelId,
    retention: HistoryRetention,
    now: Timestamp,
) -> Result<ChannelSpan, SqlFailure> {
    let select_last_seq = "SELECT coalesce((SELECT last_seq FROM app_channels WHERE id = ?1),
        (SELECT last_seq FROM app_purged_channels WHERE id = ?1), 0)";
    let last_seq: u64 = sql
        .optional(select_last_seq, &values![channel], |row| row.take())
        .await?
        .unwrap_or_default();

    let select_first_seq =
        "SELECT seq FROM app_messages WHERE channel = ?1 AND seq > ?2 AND published_at > ?3 AND seq <= ?4
        ORDER BY seq LIMIT 1";
    let trimmed_up_to_seq = last_seq.saturating_sub(retention.messages.into());
    let values = values![
        channel,
        trimmed_up_to_seq,
        retention.expiry_cutoff(now),
        last_seq
    ];
    let first_seq: Option<u64> = sql
        .optional(select_first_seq, &values, |row| row.take())
        .await?;
    Ok(ChannelSpan {
        last: last_seq,
        retained_count: first_seq.map_or(0, |first_seq| last_seq + 1 - first_seq),
    })
}

async fn first_seq_since(
    sql: &Sql<'_>,
    channel: ChannelId,
    time: Timestamp,
) -> Result<Option<u64>, SqlFailure> {
    let query = "SELECT seq FROM app_messages WHERE channel = ?1 AND published_at >= ?2
        ORDER BY seq LIMIT 1";
    sql.optional(query, &values![channel, time], |row| row.take())
        .await
}

/// Returns a channel's messages after `after_seq` and up to `up_to`, in order. The first message
/// does not count towards `bytes_max`.
pub async fn messages(
    sql: &Sql<'_>,
    channel: ChannelId,
    after_seq: u64,
    up_to: u64,
    rows_max: usize,
    bytes_max: usize,
) -> Result<Vec<(MessageStamp, Json)>, SqlFailure> {
    let query = "SELECT id, seq, published_at, said FROM app_messages
        WHERE channel = ?1 AND seq > ?2 AND seq <= ?3 AND bytes_end <= ?5 + (
            SELECT bytes_end FROM app_messages WHERE channel = ?1 AND seq > ?2 ORDER BY seq LIMIT 1)
        ORDER BY seq LIMIT ?4";
    let values = values![channel, after_seq, up_to, rows_max, bytes_max];
    sql.many(query, &values, |row| {
        Ok((read_message_stamp(row)?, row.take()?))
    })
    .await
}

/// Deletes expired messages, idempotency keys, channels and subscription positions. Returns the
/// number of deleted rows.
pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, SqlFailure> {
    let delete_from_idle_channels = "DELETE FROM app_messages WHERE ctid = ANY(ARRAY(
        SELECT app_messages.ctid FROM app_channels JOIN app_messages ON app_messages.channel = app_channels.id
        WHERE app_channels.ends_at <= ?1 LIMIT ?2))";
    let messages = sql
        .execute(delete_from_idle_channels, &values![now, rows_max])
        .await?;

    let before = now.plus_ms(-KEY_RETENTION_MS);
    let delete_keys = "DELETE FROM app_message_keys WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM app_message_keys WHERE published_at <= ?1 LIMIT ?2))";
    let keys = sql.execute(delete_keys, &values![before, rows_max]).await?;

    let channels = purge_channels(sql, before, rows_max).await?;
    Ok(messages + keys + channels + app_positions::purge(sql, now, rows_max).await?)
}

struct PurgedChannel {
    id: ChannelId,
    app: AppId,
    last_seq: u64,
    app_exists: bool,
}

/// Deletes the empty channels whose history expired before `before`. A channel must never use a
/// sequence number twice, so its last number is saved in `app_purged_channels`. The number stays
/// there for as long as the app exists.
async fn purge_channels(
    sql: &Sql<'_>,
    before: Timestamp,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let delete = "DELETE FROM app_channels WHERE ends_at <= ?1 AND id = ANY(ARRAY(
        SELECT id FROM app_channels WHERE ends_at <= ?1
            AND NOT EXISTS (SELECT 1 FROM app_messages WHERE channel = app_channels.id) LIMIT ?2))
        RETURNING id, app, last_seq, EXISTS (SELECT 1 FROM apps WHERE apps.id = app_channels.app)";
    let read = |row: &mut Row<'_>| {
        Ok(PurgedChannel {
            id: row.take()?,
            app: row.take()?,
            last_seq: row.take()?,
            app_exists: row.take()?,
        })
    };
    let purged = sql.many(delete, &values![before, rows_max], read).await?;

    let save_last_seq = "INSERT INTO app_purged_channels (id, app, last_seq) VALUES (?1, ?2, ?3)
        ON CONFLICT (id) DO UPDATE SET last_seq = excluded.last_seq";
    let last_seq_rows: Vec<_> = purged
        .iter()
        .filter(|channel| channel.app_exists)
        .map(|channel| Vec::from(values![channel.id, channel.app, channel.last_seq]))
        .collect();

    sql.execute_for_each(save_last_seq, &last_seq_rows).await?;

    let delete_for_removed_apps = "DELETE FROM app_purged_channels WHERE id = ANY(ARRAY(
        SELECT id FROM app_purged_channels WHERE app IN (SELECT id FROM removed_apps) LIMIT ?1))";
    let deleted_seq_count = sql
        .execute(delete_for_removed_apps, &values![rows_max])
        .await?;
    let delete_finished_apps = "DELETE FROM removed_apps WHERE NOT EXISTS (SELECT 1 FROM app_purged_channels WHERE app = removed_apps.id)";
    sql.execute(delete_finished_apps, &[]).await?;
    Ok(purged.len() + deleted_seq_count)
}

/// Expires an app's history, which is then purged in batches.
pub async fn expire_app_history(sql: &Sql<'_>, app: AppId) -> Result<(), SqlFailure> {
    sql.execute(
        "UPDATE app_channels SET ends_at = 0 WHERE app = ?1",
        &values![app],
    )
    .await?;
    sql.execute(
        "INSERT INTO removed_apps (id) VALUES (?1) ON CONFLICT (id) DO NOTHING",
        &values![app],
    )
    .await?;
    Ok(())
}

/// Returns a copy of each new message for each consumer group that must receive it. The copies go
/// into queues, so that only one subscriber in each group processes the message. Every copy
/// includes the message's sequence number, if it has one. Duplicate publications get no copies.
fn consumer_group_copies(
    publications: &[Publication],
    stored: &[Option<StoredPublication>],
) -> Vec<GroupMessage> {
    let mut copies = Vec::new();
    for (publication, stored) in publications.iter().zip(stored) {
        if let Some(StoredPublication::New(stamp)) = stored {
            copies.extend(publication.group_copies.iter().map(|copy| GroupMessage {
                envelope: with_stamp(&copy.envelope, stamp, None),
                ..copy.clone()
            }));
        }
    }
    copies
}

impl Store {
    /// Stores messages in order, in one transaction.
    /// [`muster_protocol::realtime::log::PublicationBatch`] assigns their sequence numbers. An app
    /// may have history for at most `channels_max` channels. If a message would exceed that limit,
    /// its result is `None`.
    pub async fn publish(
        &self,
        publications: Vec<Publication>,
        channels_max: usize,
    ) -> StoreResult<Vec<Option<StoredPublication>>> {
        self.write(transaction!(|sql| {
            let stored = publish(sql, &publications, channels_max).await?;
            crate::tables::tasks::jobs::queue_entries::add_messages(
                sql,
                &consumer_group_copies(&publications, &stored),
            )
            .await?;
            Ok(stored)
        }))
        .await
    }

    /// Stores a direct message's idempotency key, unless it is known. Returns the first message that
    /// had the key.
    pub async fn remember_direct_message(
        &self,
        app: AppId,
        key: Hash,
        message: KeyedMessage,
    ) -> StoreResult<KeyedMessage> {
        let messages = [(*app.as_bytes(), key, message)];
        let remember = transaction!(|sql| remember_keys(sql, &messages).await);
        Ok(self.write(remember).await?.pop().unwrap_or(message))
    }

    pub async fn forget_direct_message(&self, app: AppId, key: Hash) -> StoreResult<()> {
        let delete = "DELETE FROM app_message_keys WHERE channel = ?1 AND key = ?2";
        let forget = transaction!(|sql| sql.execute(delete, &values![app, key.to_vec()]).await);
        self.write(forget).await.map(drop)
    }

    /// Returns the range of messages that is available under `retention`.
    pub async fn channel_span(
        &self,
        channel: ChannelId,
        retention: HistoryRetention,
        now: Timestamp,
    ) -> StoreResult<ChannelSpan> {
        self.read(transaction!(|sql| available_range(
            sql, channel, retention, now
        )
        .await))
            .await
    }

    /// Returns the number of the first stored message that was published at `time` or later.
    pub async fn first_channel_seq_since(
        &self,
        channel: ChannelId,
        time: Timestamp,
    ) -> StoreResult<Option<u64>> {
        self.read(transaction!(|sql| first_seq_since(sql, channel, time).await))
            .await
    }

    /// Returns the messages with `after < number <= up_to` in order, limited to `count_max`
    /// messages and about `bytes_max` bytes. Returns at least one message if any exists.
    pub async fn channel_messages(
        &self,
        channel: ChannelId,
        after: u64,
        up_to: u64,
        count_max: usize,
        bytes_max: usize,
    ) -> StoreResult<Vec<(MessageStamp, Json)>> {
        self.read(transaction!(|sql| messages(
            sql, channel, after, up_to, count_max, bytes_max
        )
        .await))
            .await
    }

    pub async fn save_positions(&self, positions: Vec<SavedPosition>) -> StoreResult<()> {
        self.write(transaction!(
            |sql| app_positions::save(sql, &positions).await
        ))
        .await
    }

    /// Returns the unexpired positions that are saved under a key, lowest first.
    pub async fn positions_under(
        &self,
        key: SubscriptionKey,
        now: Timestamp,
    ) -> StoreResult<Vec<SavedPosition>> {
        self.read(transaction!(
            |sql| app_positions::under_key(sql, key, now).await
        ))
        .await
    }

    /// Takes a saved position from which a subscription can resume.
    ///
    /// A client may have had several connections, and each may have saved its own position. This
    /// method returns the lowest position, so that the client misses no message. When the client's
    /// other connections resume later, they can get that same position.
    pub async fn take_position(
        &self,
        keys: PositionKeys,
        now: Timestamp,
    ) -> StoreResult<Option<TakenPosition>> {
        // Most subscriptions have no saved position, so check with a read and avoid waiting for a
        // write.
        let positions = self
            .read(transaction!(|sql| app_positions::saved_positions(
                sql, keys, now
            )
            .await))
            .await?;
        if positions.is_empty() {
            return Ok(None);
        }

        self.write(transaction!(|sql| app_positions::take(sql, keys, now).await))
            .await
    }

    /// Deletes expired history, bounded by `rows_max`. Returns the number of rows deleted.
    pub async fn purge_channels(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| purge(sql, now, rows_max).await))
            .await
    }
}
