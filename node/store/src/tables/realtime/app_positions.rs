//! Saves how far each subscription to a realtime channel had read when its connection
//! ended, so that the client can resume there. A position is a message's sequence number.
//! Several connections of one client can have a position under the same key.

use std::collections::BTreeMap;

use muster_protocol::base::time::Timestamp;

use crate::sql::{Sql, SqlFailure, values};
use crate::types::{PositionKeys, SavedPosition, SubscriptionKey, TakenPosition};

pub async fn save(sql: &Sql<'_>, positions: &[SavedPosition]) -> Result<(), SqlFailure> {
    // PostgreSQL rejects a statement that changes a row twice, so only the last position of each row
    // is written. The map also makes all nodes lock the rows in the same order.
    let mut last_positions = BTreeMap::new();
    for position in positions {
        last_positions.insert((position.key, position.connection), position);
    }

    let mut rows = Vec::new();
    for position in last_positions.into_values() {
        rows.push(Vec::from(values![
            position.key.to_vec(),
            position.connection.to_be_bytes().to_vec(),
            position.seq,
            position.expires_at
        ]));
    }

    let insert = "INSERT INTO app_positions (key, connection, seq, ends_at) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (key, connection) DO UPDATE SET seq = excluded.seq, ends_at = excluded.ends_at";
    sql.execute_for_each(insert, &rows).await?;
    Ok(())
}

/// Returns the unexpired positions that are saved under a key, lowest first.
pub async fn under_key(
    sql: &Sql<'_>,
    key: SubscriptionKey,
    now: Timestamp,
) -> Result<Vec<SavedPosition>, SqlFailure> {
    let query = "SELECT key, connection, seq, ends_at FROM app_positions
        WHERE key = ?1 AND ends_at > ?2 ORDER BY seq";
    sql.many(query, &values![key.to_vec(), now], |row| {
        let key: Vec<u8> = row.take()?;
        let connection: Vec<u8> = row.take()?;
        Ok(SavedPosition {
            key: key.try_into().unwrap_or_default(),
            connection: u64::from_be_bytes(connection.try_into().unwrap_or_default()),
            seq: row.take()?,
            expires_at: row.take()?,
        })
    })
    .await
}

pub struct PositionRow {
    seq: u64,
    connection: Vec<u8>,
    key: Vec<u8>,
}

/// Returns the saved positions of a subscription, lowest first.
pub async fn saved_positions(
    sql: &Sql<'_>,
    keys: PositionKeys,
    now: Timestamp,
) -> Result<Vec<PositionRow>, SqlFailure> {
    let query = "SELECT seq, connection, key FROM app_positions
        WHERE key IN (?1, ?2) AND ends_at > ?3 ORDER BY seq";
    let values = values![keys.closed.to_vec(), keys.lost.to_vec(), now];
    sql.many(query, &values, |row| {
        Ok(PositionRow {
            seq: row.take()?,
            connection: row.take()?,
            key: row.take()?,
        })
    })
    .await
}

/// Returns the position from which a reconnecting subscription resumes, and uses up one saved
/// position.
///
/// A client with several connections has saved one position for each, and the server cannot tell
/// which connection has come back. To be safe, every connection resumes from the lowest position.
/// The highest position is the one that gets deleted, so that the lowest is still there for the
/// other connections.
pub async fn take(
    sql: &Sql<'_>,
    keys: PositionKeys,
    now: Timestamp,
) -> Result<Option<TakenPosition>, SqlFailure> {
    let saved = saved_positions(sql, keys, now).await?;
    for position in saved.iter().rev() {
        let delete = "DELETE FROM app_positions WHERE key IN (?1, ?2) AND connection = ?3";
        let values = values![
            keys.closed.to_vec(),
            keys.lost.to_vec(),
            position.connection.clone()
        ];
        let deleted = sql.execute(delete, &values).await?;

        // If another node has deleted this position in the meantime, try the next one.
        if deleted > 0 {
            return Ok(saved.first().map(|lowest| TakenPosition {
                seq: lowest.seq,
                follows_planned_close: saved.iter().any(|row| row.key == keys.closed),
            }));
        }
    }

    Ok(None)
}

pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, SqlFailure> {
    let delete = "DELETE FROM app_positions WHERE (key, connection) IN (
        SELECT key, connection FROM app_positions WHERE ends_at <= ?1 LIMIT ?2)";
    sql.execute(delete, &values![now, rows_max]).await
}
