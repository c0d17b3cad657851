//! Measures the clock skew between nodes, and detects nodes of older releases.
//!
//! Each node records its offset from the database's clock in the table `clocks`, together with the
//! newest store *format* that it supports. A format is the number of PostgreSQL migrations that a
//! release has.

use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::ClockOffsets;
use muster_protocol::cluster::feature::Feature;

use crate::migrations;
use crate::migrations::rollback::or_can_roll_back_before;
use crate::sql::Dialect;
use crate::sql::pages::saturating_i64;
use crate::sql::postgres::pool::{PooledConnection, SqlFailure};
use crate::sql::postgres::tickets::first_writer_id_of_format;

pub(super) const IS_ACTIVE: &str = "at > clock_timestamp() - interval '1 minute'";

/// Returns an SQL condition that is true if an active node does not support this format. It is also
/// true while the cluster can still be rolled back to a release without the format.
///
/// A format is the number of PostgreSQL migrations in a release. It is lower than the number in the
/// last migration's file name, because some files apply only to SQLite.
pub fn any_node_before(format: usize) -> String {
    or_can_roll_back_before(any_clock_before(format), format)
}

fn any_clock_before(format: usize) -> String {
    format!("EXISTS (SELECT FROM clocks WHERE format < {format} AND {IS_ACTIVE})")
}

/// Like [`any_node_before`], but also detects older nodes that do not add a row to the table
/// `clocks`. It looks for them in the table `writes`, where every node adds a row at least twice a
/// minute. The row's `writer` id encodes the node's format (schema version). This works only if
/// `format` is at least 38.
pub fn any_writer_before(format: usize) -> String {
    or_can_roll_back_before(any_active_writer_before(format), format)
}

/// Like [`any_writer_before`], but ignores the possibility of a rollback.
pub(super) fn any_active_writer_before(format: usize) -> String {
    let has_written = format!(
        "SELECT FROM writes WHERE writer < {} AND {IS_ACTIVE}",
        first_writer_id_of_format(format)
    );
    format!("({} OR EXISTS ({has_written}))", any_clock_before(format))
}

/// Like [`any_writer_before`], but stays true for a day after an older node was last active.
/// (`clocks` and `writes` keep their rows for a day.) Use this if an older node would compute wrong
/// results when it comes back from a pause or an outage.
pub fn any_recent_writer_before(format: usize) -> String {
    let is_recorded = format!(
        "(EXISTS (SELECT FROM clocks WHERE format < {format}) OR EXISTS (SELECT FROM writes WHERE writer < {}))",
        first_writer_id_of_format(format)
    );
    or_can_roll_back_before(is_recorded, format)
}

/// Returns an SQL condition that is true if an active node does not support the feature.
pub fn any_node_without(feature: Feature) -> String {
    let format = first_format_with(feature);
    if feature == Feature::Waits {
        any_node_before(format)
    } else {
        any_writer_before(format)
    }
}

/// Returns the first format (PostgreSQL schema version) that supports the feature.
pub const fn first_format_with(feature: Feature) -> usize {
    match feature {
        Feature::Waits => 35,
        Feature::StepRecords | Feature::CreatedStreams => 43,
        Feature::Files => 47,
        Feature::RetryChains => 48,
        Feature::DealKeys => 51,
        Feature::PaidWork => 52,
        Feature::Handlers => 53,
        Feature::Cleanups => 54,
        Feature::Undos => 56,
        Feature::AgreementLifetimes => 57,
        Feature::CleanupPurchases => 57,
        Feature::HardDeadlines | Feature::PeerMessages => 57,
        Feature::ProviderQuestions | Feature::Refunds | Feature::ReturnedMessages => 57,
        Feature::StaffTokens => 62,
        Feature::PausedWebhooks => 63,
        Feature::FileHolds => 66,
    }
}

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
            INSERT INTO clocks (node, ahead_ms, at, format) VALUES ($1, $2, clock_timestamp(), $3)
            ON CONFLICT (node) DO UPDATE SET ahead_ms = excluded.ahead_ms, at = excluded.at, format = excluded.format
            RETURNING ahead_ms)
        SELECT ahead_ms FROM recorded UNION ALL SELECT ahead_ms FROM clocks WHERE node <> $1 AND {IS_ACTIVE}"
    );
    let format = saturating_i64(migrations::newest_version(Dialect::Postgres));
    let rows = connection.query(&sql, &[&node, &ahead_ms, &format]).await?;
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
