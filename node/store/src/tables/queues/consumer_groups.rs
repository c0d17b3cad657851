//! Stores the consumer groups of the `/v1` realtime API. Each group has its own lane, so that only
//! one subscriber in the group processes each message.

use muster_protocol::base::ids::AppId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::job::MESSAGE_RETENTION_MS;

use crate::StoreError;
use crate::sql::{Row, Sql, SqlFailure, values};
use crate::tables::row_counts;
use crate::types::ConsumerGroup;

/// Updates the time at which a group was last used, or creates the group. Fails with `LimitReached`
/// if the app has too many groups.
pub async fn record_use(
    sql: &Sql<'_>,
    app: AppId,
    group: ConsumerGroup,
    groups_max: usize,
) -> Result<(), SqlFailure> {
    let ConsumerGroup {
        lane,
        channel,
        used_at,
    } = group;

    let update = "UPDATE work_groups SET used_at = ?2 WHERE lane = ?1";
    if sql.execute(update, &values![lane, used_at]).await? > 0 {
        return Ok(());
    }

    // The app is locked, so that concurrent inserts cannot exceed the limit.
    sql.lock(
        "SELECT 1 FROM apps WHERE id = ?1 FOR NO KEY UPDATE",
        &values![app],
    )
    .await?;
    sql.execute(
        "DELETE FROM work_groups WHERE used_at < ?1",
        &values![used_at.plus_ms(-MESSAGE_RETENTION_MS)],
    )
    .await?;

    if row_counts::read_count(sql, row_counts::WORK_GROUPS, app.as_bytes()).await? >= groups_max {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO work_groups (lane, app, channel, used_at) VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO NOTHING";
    sql.execute(insert, &values![lane, app, channel, used_at])
        .await
        .map(drop)
}

pub async fn used_since(sql: &Sql<'_>, since: Timestamp) -> Result<Vec<ConsumerGroup>, SqlFailure> {
    let read = |row: &mut Row<'_>| {
        Ok(ConsumerGroup {
            lane: row.take()?,
            channel: row.take()?,
            used_at: row.take()?,
        })
    };
    sql.many(
        "SELECT lane, channel, used_at FROM work_groups WHERE used_at >= ?1",
        &values![since],
        read,
    )
    .await
}
