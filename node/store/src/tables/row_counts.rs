//! Tracks how many rows of each kind an owner has, so that a limit can be checked without counting
//! the rows. Database triggers maintain most of the counts.

use std::collections::BTreeMap;

use crate::sql::{Sql, SqlFailure, values};

/// The kinds of counted rows. The triggers use the same names.
pub const AGENTS: &str = "agents";
/// An app's unanswered questions to people.
pub const OPEN_INTERVENTIONS: &str = "open_interventions";
pub const APP_CHANNELS: &str = "app_channels";
/// An app's consumer groups, whose members share the messages of a realtime channel.
pub const WORK_GROUPS: &str = "work_groups";
pub const LIVE_PAYMENT_CHANNELS: &str = "live_payment_channels";
/// Temporary credentials for reading a task's stream.
pub const STREAM_TICKETS: &str = "stream_tickets";
pub const HOSTED_TIMERS: &str = "hosted_timers";
pub const SCHEDULES: &str = "schedules";
/// This count is maintained by [`add`] instead of by triggers. One transaction can create
/// conversations for many owners, and triggers would lock the owners' counts in an arbitrary order.
pub const CONVERSATIONS: &str = "conversations";

/// Adds these changes to the owners' counts. Rows are locked in the order of the owners' ids, to
/// avoid deadlocks.
pub async fn add(
    sql: &Sql<'_>,
    kind: &'static str,
    changes: &BTreeMap<[u8; 16], i64>,
) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO row_counts (kind, owner, total) VALUES (?1, ?2, ?3)
        ON CONFLICT (kind, owner) DO UPDATE SET total = row_counts.total + excluded.total";
    let rows: Vec<_> = changes
        .iter()
        .map(|(owner, change)| Vec::from(values![kind, owner.to_vec(), *change]))
        .collect();
    sql.defer_each(upsert, &rows).await?;

    let lowered = changes.iter().filter(|(_, change)| **change < 0);
    let lowered: Vec<_> = lowered
        .map(|(owner, _)| Vec::from(values![kind, owner.to_vec()]))
        .collect();
    sql.defer_each(
        "DELETE FROM row_counts WHERE kind = ?1 AND owner = ?2 AND total <= 0",
        &lowered,
    )
    .await
}

/// Returns how many rows of this kind an owner has.
pub async fn read_count(
    sql: &Sql<'_>,
    kind: &'static str,
    owner: &[u8],
) -> Result<usize, SqlFailure> {
    let query = "SELECT total FROM row_counts WHERE kind = ?1 AND owner = ?2";
    let total = sql
        .optional(query, &values![kind, owner.to_vec()], |row| row.take())
        .await?;
    Ok(total.unwrap_or(0))
}

/// Like [`read_count`], but also locks the count. Use this if the transaction has not locked the
/// owner.
pub async fn lock_and_read_count(
    sql: &Sql<'_>,
    kind: &'static str,
    owner: &[u8],
) -> Result<usize, SqlFailure> {
    let lock = "INSERT INTO row_counts VALUES (?1, ?2, 0) ON CONFLICT (kind, owner) DO UPDATE SET total = row_counts.total";
    sql.lock(lock, &values![kind, owner.to_vec()]).await?;
    read_count(sql, kind, owner).await
}
