//! Measures the clock skew between nodes.
//!
//! Each node records its offset from the database's clock in the table `clocks`.

use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::ClockOffsets;

use crate::sql::postgres::pool::{PooledConnection, SqlFailure};

pub(super) const IS_ACTIVE: &str = "at > clock_timestamp() - interval '1 minute'";

/// Measures how far the node's clock is ahead of the database's clock. Returns that offset and its
/// uncertainty, both in milliseconds.
pub async fn measure_offset(
    connection: &PooledConnection,
    clock: fn() -> Timestamp,
) -> Result<(i64, i64), SqlFailure> {
    let sent_at = clock();
    let row = connection
        .one(
            "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint",
            &[],
        )
        .await?;

    let half_round_trip_ms = clock().ms_since(sent_at) / 2;
    Ok((
        sent_at.unix_ms() + half_round_trip_ms - row.try_get::<_, i64>(0)?,
        half_round_trip_ms,
    ))
}

/// Records this node's clock offset, and returns the offsets of all recently active nodes.
pub async fn exchange_offsets(
    connection: &PooledConnection,
    node: &str,
    ahead_ms: i64,
    uncertain_ms: i64,
) -> Result<ClockOffsets, SqlFailure> {
    let sql = format!(
        "WITH recorded AS (
            INSERT INTO clocks (node, ahead_ms, at) VALUES ($1, $2, clock_timestamp())
            ON CONFLICT (node) DO UPDATE SET ahead_ms = excluded.ahead_ms, at = excluded.at
            RETURNING ahead_ms)
        SELECT ahead_ms FROM recorded UNION ALL SELECT ahead_ms FROM clocks WHERE node <> $1 AND {IS_ACTIVE}"
    );
    let rows = connection.query(&sql, &[&node, &ahead_ms]).await?;
    let all_ahead_ms = rows
        .iter()
        .map(|row| row.try_get(0))
        .collect::<Result<_, _>>()?;

    Ok(ClockOffsets {
        ahead_ms,
        uncertainty_ms: uncertain_ms,
        all_ahead_ms,
    })
}
