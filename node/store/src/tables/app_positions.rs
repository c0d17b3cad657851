//! Where subscriptions to app channels stopped when the server closed their connection.

use muster_actors::ports::store::{SavedPosition, SubscriptionKey};
use muster_protocol::base::time::Timestamp;

use crate::sql::{Failure, Sql, values};

pub async fn save(sql: &Sql<'_>, positions: &[SavedPosition]) -> Result<(), Failure> {
    let row = |&SavedPosition {
                   key,
                   connection,
                   seq,
                   ends_at,
               }| {
        Vec::from(values![
            key.to_vec(),
            connection.to_be_bytes().to_vec(),
            seq,
            ends_at
        ])
    };

    let insert = "INSERT INTO app_positions (key, connection, seq, ends_at) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (key, connection) DO NOTHING";
    sql.each(insert, &positions.iter().map(row).collect::<Vec<_>>())
        .await?;
    Ok(())
}

/// The seq and connection of each saved position of a subscription, lowest first.
pub async fn of(
    sql: &Sql<'_>,
    key: SubscriptionKey,
    now: Timestamp,
) -> Result<Vec<(u64, Vec<u8>)>, Failure> {
    let query =
        "SELECT seq, connection FROM app_positions WHERE key = ?1 AND ends_at > ?2 ORDER BY seq";
    sql.many(query, &values![key.to_vec(), now], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// Deletes the highest position and returns the lowest.
pub async fn take(
    sql: &Sql<'_>,
    key: SubscriptionKey,
    now: Timestamp,
) -> Result<Option<u64>, Failure> {
    let saved = of(sql, key, now).await?;
    for (_, connection) in saved.iter().rev() {
        let delete = "DELETE FROM app_positions WHERE key = ?1 AND connection = ?2";
        // Another node may have taken this position meanwhile.
        if sql
            .execute(delete, &values![key.to_vec(), connection.clone()])
            .await?
            > 0
        {
            return Ok(saved.first().map(|(seq, _)| *seq));
        }
    }

    Ok(None)
}

pub async fn purge(sql: &Sql<'_>, now: Timestamp, rows_max: usize) -> Result<usize, Failure> {
    let delete = "DELETE FROM app_positions WHERE (key, connection) IN (
        SELECT key, connection FROM app_positions WHERE ends_at <= ?1 LIMIT ?2)";
    sql.execute(delete, &values![now, rows_max]).await
}
