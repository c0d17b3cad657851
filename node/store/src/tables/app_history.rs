//! Message history of app channels. A publisher locks the channel's row, which assigns sequence
//! numbers.

use std::collections::{BTreeMap, HashMap, HashSet};

use async_trait::async_trait;
use muster_actors::ports::store::{
    AppHistoryStore, ChannelSpan, SavedPosition, StoreResult, SubscriptionKey,
};
use muster_protocol::base::idempotency::KEPT_MS;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::frame::with_kept;
use muster_protocol::realtime::log::{
    Batch, CHANNEL_BYTES_MAX, ChannelId, GroupMessage, MessageStamp, Position, Publication, Stored,
};
use muster_protocol::realtime::namespace::Retention;

use super::{app_positions, row_counts};
use crate::SqlStore;
use crate::sql::{Failure, Row, Sql, Value, transaction, values};

fn read_kept(row: &mut Row<'_>) -> Result<MessageStamp, Failure> {
    Ok(MessageStamp {
        id: row.take()?,
        seq: row.take()?,
        ts: row.take()?,
    })
}

/// Creates missing channel rows, within each app's limit. Returns the rejected channels.
async fn create(
    sql: &Sql<'_>,
    publications: &[Publication],
    channels_max: usize,
) -> Result<HashSet<ChannelId>, Failure> {
    let wanted: BTreeMap<ChannelId, AppId> = publications
        .iter()
        .map(|publication| (publication.channel, publication.app))
        .collect();
    let known = "SELECT id FROM app_channels WHERE id = ANY(?1)";
    let known = sql
        .many(known, &[Value::ids(wanted.keys().copied())], |row| {
            row.take()
        })
        .await?;

    let known: HashSet<ChannelId> = known.into_iter().collect();
    let mut missing: BTreeMap<AppId, Vec<ChannelId>> = BTreeMap::new();
    for (channel, app) in wanted
        .into_iter()
        .filter(|(channel, _)| !known.contains(channel))
    {
        missing.entry(app).or_default().push(channel);
    }

    let (mut new, mut refused) = (Vec::new(), HashSet::new());
    // The counts are locked in the order of the apps and before any channel, to avoid deadlocks.
    for (app, mut channels) in missing {
        let room = channels_max.saturating_sub(
            row_counts::locked(sql, row_counts::APP_CHANNELS, app.as_bytes()).await?,
        );
        refused.extend(channels.split_off(room.min(channels.len())));
        new.extend(
            channels
                .into_iter()
                .map(|channel| Vec::from(values![channel, app])),
        );
    }

    let insert = "INSERT INTO app_channels (id, app, last_seq, bytes, ends_at)
        VALUES (?1, ?2, coalesce((SELECT last_seq FROM app_purged_channels WHERE id = ?1), 0), 0, 0)
        ON CONFLICT (id) DO NOTHING";
    sql.each(insert, &new).await?;
    Ok(refused)
}

/// Stores messages in order, by the rules of [`Batch`]. `None` where the app has reached its limit
/// of channels with history.
pub async fn publish(
    sql: &Sql<'_>,
    publications: &[Publication],
    channels_max: usize,
) -> Result<Vec<Option<Stored>>, Failure> {
    let channels: HashSet<ChannelId> = publications
        .iter()
        .map(|publication| publication.channel)
        .collect();
    let lock =
        "SELECT id, last_seq, bytes FROM app_channels WHERE id = ANY(?1) ORDER BY id FOR UPDATE";
    let read = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            Position {
                seq: row.take()?,
                bytes: row.take()?,
            },
        ))
    };

    let (refused, positions) = loop {
        let refused = create(sql, publications, channels_max).await?;
        let held = sql
            .many(lock, &[Value::ids(channels.iter().copied())], read)
            .await?;
        let positions: HashMap<ChannelId, Position> = held.into_iter().collect();

        // Retry if an idle channel was purged in between.
        if channels
            .iter()
            .all(|channel| refused.contains(channel) || positions.contains_key(channel))
        {
            break (refused, positions);
        }
    };

    let keyed = |publication: &Publication| {
        publication
            .key
            .as_ref()
            .map(|key| Vec::from(values![publication.channel, key.to_vec()]))
    };
    let keyed: Vec<_> = publications.iter().filter_map(keyed).collect();

    // Read after locking, to see rows that another transaction just added.
    let find = "SELECT channel, key, id, seq, published_at FROM app_message_keys WHERE channel = ?1 AND key = ?2";
    let read = |row: &mut Row<'_>| Ok(((row.take()?, row.take()?), read_kept(row)?));
    let known = sql
        .each_returning(find, &keyed, read)
        .await?
        .into_iter()
        .collect();

    let mut batch = Batch { positions, known };
    let mut stored = Vec::new();
    let mut rows = Vec::new();
    let mut keys = Vec::new();
    let mut grown: BTreeMap<ChannelId, &Publication> = BTreeMap::new();
    for publication in publications {
        if refused.contains(&publication.channel) {
            stored.push(None);
            continue;
        }

        let taken = batch.take(publication);
        stored.push(Some(taken));
        let Stored::New(MessageStamp { id, seq, ts }) = taken else {
            continue;
        };

        let Publication {
            channel, key, said, ..
        } = publication;
        let bytes = batch
            .positions
            .get(channel)
            .map_or(0, |position| position.bytes);
        rows.push(Vec::from(values![*channel, seq, id, ts, bytes, said]));
        keys.extend(
            key.as_ref()
                .map(|key| Vec::from(values![*channel, key.to_vec(), id, seq, ts])),
        );
        grown.insert(*channel, publication);
    }

    let insert = "INSERT INTO app_messages (channel, seq, id, published_at, bytes_end, said)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    sql.each(insert, &rows).await?;
    let insert = "INSERT INTO app_message_keys (channel, key, id, seq, published_at) VALUES (?1, ?2, ?3, ?4, ?5)";
    sql.each(insert, &keys).await?;
    let mut places = Vec::new();
    let mut bounds = Vec::new();

    for (channel, Publication { retention, now, .. }) in grown {
        let Position { seq, bytes } = batch.positions.get(&channel).copied().unwrap_or_default();
        let ends_at = now.plus_ms(i64::try_from(retention.ms).unwrap_or(i64::MAX));
        places.push(Vec::from(values![channel, seq, bytes, ends_at]));
        let behind = seq.saturating_sub(retention.messages.into());
        let bytes_behind = bytes.saturating_sub(CHANNEL_BYTES_MAX);
        bounds.push(Vec::from(values![
            channel,
            behind,
            bytes_behind,
            retention.gone_before(*now)
        ]));
    }

    let stand = "UPDATE app_channels SET last_seq = ?2, bytes = ?3, ends_at = greatest(ends_at, ?4) WHERE id = ?1";
    sql.each(stand, &places).await?;

    // Delete everything before the first message that is within retention.
    let trim = "DELETE FROM app_messages WHERE channel = ?1 AND seq < (
        SELECT seq FROM app_messages WHERE channel = ?1 AND seq > ?2 AND bytes_end > ?3 AND published_at > ?4
        ORDER BY seq LIMIT 1)";
    sql.each(trim, &bounds).await?;
    Ok(stored)
}

/// The range of a channel's history that is available under `retention`.
pub async fn span(
    sql: &Sql<'_>,
    channel: ChannelId,
    retention: Retention,
    now: Timestamp,
) -> Result<ChannelSpan, Failure> {
    let last = "SELECT coalesce((SELECT last_seq FROM app_channels WHERE id = ?1),
        (SELECT last_seq FROM app_purged_channels WHERE id = ?1), 0)";
    let last: u64 = sql
        .optional(last, &values![channel], |row| row.take())
        .await?
        .unwrap_or_default();

    let first =
        "SELECT seq FROM app_messages WHERE channel = ?1 AND seq > ?2 AND published_at > ?3 AND seq <= ?4
        ORDER BY seq LIMIT 1";
    let behind = last.saturating_sub(retention.messages.into());
    let values = values![channel, behind, retention.gone_before(now), last];
    let first: Option<u64> = sql.optional(first, &values, |row| row.take()).await?;
    Ok(ChannelSpan {
        last,
        kept: first.map_or(0, |first| last + 1 - first),
    })
}

/// A channel's messages in a seq range that starts after `behind`, in order.
pub async fn messages(
    sql: &Sql<'_>,
    channel: ChannelId,
    behind: u64,
    up_to: u64,
    rows_max: usize,
    bytes_max: usize,
) -> Result<Vec<(MessageStamp, Json)>, Failure> {
    let query = "SELECT id, seq, published_at, said FROM app_messages
        WHERE channel = ?1 AND seq > ?2 AND seq <= ?3 AND bytes_end <= ?5 + (
            SELECT bytes_end FROM app_messages WHERE channel = ?1 AND seq > ?2 ORDER BY seq LIMIT 1)
        ORDER BY seq LIMIT ?4";
    let values = values![channel, behind, up_to, rows_max, bytes_max];
    sql.many(query, &values, |row| Ok((read_kept(row)?, row.take()?)))
        .await
}

/// Deletes expired history.
pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, Failure> {
    let quiet = "DELETE FROM app_messages WHERE ctid = ANY(ARRAY(
        SELECT app_messages.ctid FROM app_channels JOIN app_messages ON app_messages.channel = app_channels.id
        WHERE app_channels.ends_at <= ?1 LIMIT ?2))";
    let messages = sql.execute(quiet, &values![now, rows_max]).await?;
    let before = now.plus_ms(-KEPT_MS);
    let keys = "DELETE FROM app_message_keys WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM app_message_keys WHERE published_at <= ?1 LIMIT ?2))";
    let keys = sql.execute(keys, &values![before, rows_max]).await?;
    let channels = purge_channels(sql, before, rows_max).await?;
    Ok(messages + keys + channels + app_positions::purge(sql, now, rows_max).await?)
}

/// Deletes empty channels. Each leaves its last seq behind as long as its app exists, so that no
/// seq is used twice.
async fn purge_channels(
    sql: &Sql<'_>,
    before: Timestamp,
    rows_max: usize,
) -> Result<usize, Failure> {
    let delete = "DELETE FROM app_channels WHERE ends_at <= ?1 AND id = ANY(ARRAY(
        SELECT id FROM app_channels WHERE ends_at <= ?1
            AND NOT EXISTS (SELECT 1 FROM app_messages WHERE channel = app_channels.id) LIMIT ?2))
        RETURNING id, app, last_seq, EXISTS (SELECT 1 FROM apps WHERE apps.id = app_channels.app)";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?, row.take()?));
    let purged: Vec<(ChannelId, AppId, u64, bool)> =
        sql.many(delete, &values![before, rows_max], read).await?;
    let keep = "INSERT INTO app_purged_channels (id, app, last_seq) VALUES (?1, ?2, ?3)
        ON CONFLICT (id) DO UPDATE SET last_seq = excluded.last_seq";
    let kept: Vec<_> = purged
        .iter()
        .filter(|(.., has_app)| *has_app)
        .map(|&(id, app, seq, _)| Vec::from(values![id, app, seq]))
        .collect();

    sql.each(keep, &kept).await?;
    let of_removed = "DELETE FROM app_purged_channels WHERE id = ANY(ARRAY(
        SELECT id FROM app_purged_channels WHERE app IN (SELECT id FROM removed_apps) LIMIT ?1))";
    let forgotten = sql.execute(of_removed, &values![rows_max]).await?;
    let done = "DELETE FROM removed_apps WHERE NOT EXISTS (SELECT 1 FROM app_purged_channels WHERE app = removed_apps.id)";
    sql.execute(done, &[]).await?;
    Ok(purged.len() + forgotten)
}

/// Expires an app's history, which is then purged in batches.
pub async fn forget_app(sql: &Sql<'_>, app: AppId) -> Result<(), Failure> {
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

/// The messages to queue for consumer groups: only new ones, with their seqs.
fn copies_of(publications: &[Publication], stored: &[Option<Stored>]) -> Vec<GroupMessage> {
    let mut copies = Vec::new();
    for (publication, stored) in publications.iter().zip(stored) {
        if let Some(Stored::New(kept)) = stored {
            copies.extend(publication.copies.iter().map(|copy| GroupMessage {
                said: with_kept(&copy.said, kept, None),
                ..copy.clone()
            }));
        }
    }
    copies
}

#[async_trait]
impl AppHistoryStore for SqlStore {
    async fn publish(
        &self,
        publications: Vec<Publication>,
        channels_max: usize,
    ) -> StoreResult<Vec<Option<Stored>>> {
        self.write(transaction!(|sql| {
            let stored = publish(sql, &publications, channels_max).await?;
            crate::tables::tasks::jobs::entries::add_messages(
                sql,
                &copies_of(&publications, &stored),
            )
            .await?;
            Ok(stored)
        }))
        .await
    }

    async fn channel_span(
        &self,
        channel: ChannelId,
        retention: Retention,
        now: Timestamp,
    ) -> StoreResult<ChannelSpan> {
        self.read(transaction!(|sql| span(sql, channel, retention, now).await))
            .await
    }

    async fn channel_messages(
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

    async fn save_positions(&self, positions: Vec<SavedPosition>) -> StoreResult<()> {
        self.write(transaction!(
            |sql| app_positions::save(sql, &positions).await
        ))
        .await
    }

    async fn take_position(
        &self,
        key: SubscriptionKey,
        now: Timestamp,
    ) -> StoreResult<Option<u64>> {
        // Most subscriptions have none, and need not wait for the writer.
        if self
            .read(transaction!(|sql| app_positions::of(sql, key, now).await))
            .await?
            .is_empty()
        {
            return Ok(None);
        }
        self.write(transaction!(|sql| app_positions::take(sql, key, now).await))
            .await
    }

    async fn purge_channels(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| purge(sql, now, rows_max).await))
            .await
    }
}
