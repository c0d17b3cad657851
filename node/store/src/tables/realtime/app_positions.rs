//! Saves how far each subscription to a realtime channel had read when the server closed its
//! connection, so that the client can resume there. A position is a message's sequence number.
//! Several connections of one client can have a position under the same key.

use muster_actors::ports::store::{SavedPosition, SubscriptionKey};
use muster_protocol::base::time::Timestamp;

use crate::sql::{Sql, SqlFailure, values};

pub async fn save(sql: &Sql<'_>, positions: &[SavedPosition]) -> Result<(), SqlFailure> {
    let mut rows = Vec::new();
    for position in positions {
        rows.push(Vec::from(values![
            position.key.to_vec(),
            position.connection.to_be_bytes().to_vec(),
            position.seq,
            position.expires_at
        ]));
    }

    let insert = "INSERT INTO app_positions (key, connection, seq, ends_at) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (key, connection) DO NOTHING";
    sql.execute_for_each(insert, &rows).await?;
    Ok(())
}

/// Returns the sequence number and connection id of each saved position of a subscription, lowest
/// first.
pub async fn saved_positions(
    sql: &Sql<'_>,
    key: SubscriptionKey,
    now: Timestamp,
) -> Result<Vec<(u64, Vec<u8>)>, SqlFailure> {
    let query =
        "SELECT seq, connection FROM app_positions WHERE key = ?1 AND ends_at > ?2 ORDER BY seq";
    sql.many(query, &values![key.to_vec(), now], |row| {
        Ok((row.take()?, row.take()?))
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
    key: SubscriptionKey,
    now: Timestamp,
) -> Result<Option<u64>, SqlFailure> {
    let saved = saved_positions(sql, key, now).await?;
    for (_, connection) in saved.iter().rev() {
        let delete = "DELETE FROM app_positions WHERE key = ?1 AND connection = ?2";
        let deleted = sql
            .execute(delete, &values![key.to_vec(), connection.clone()])
            .await?;

        // If another node has deleted this position in the meantime, try the next one.
        if deleted > 0 {
            return Ok(saved.first().map(|(seq, _)| *seq));
        }
    }

    Ok(None)
}

pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, SqlFailure> {
    let delete = "DELETE FROM app_positions WHERE (key, connection) IN (
        SELECT key, connection FROM app_positions WHERE ends_at <= ?1 LIMIT ?2)";
    sql.execute(delete, &values![now, rows_max]).await
}
