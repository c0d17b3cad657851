//! How many rows an owner has of a limited kind, at constant cost. Triggers keep most of the
//! counts.

use std::collections::BTreeMap;

use crate::sql::{Failure, Sql, values};

/// The kinds, as the triggers name them.
pub const AGENTS: &str = "agents";
pub const OPEN_INTERVENTIONS: &str = "open_interventions";
pub const APP_CHANNELS: &str = "app_channels";
pub const WORK_GROUPS: &str = "work_groups";
pub const LIVE_PAYMENT_CHANNELS: &str = "live_payment_channels";
pub const STREAM_TICKETS: &str = "stream_tickets";
pub const HOSTED_TIMERS: &str = "hosted_timers";
pub const SCHEDULES: &str = "schedules";
/// Kept by [`add`], since triggers would lock the counts of a batch in no order.
pub const CONVERSATIONS: &str = "conversations";

/// Changes counts, in the order of their owners.
pub async fn add(
    sql: &Sql<'_>,
    kind: &'static str,
    changes: &BTreeMap<[u8; 16], i64>,
) -> Result<(), Failure> {
    let add = "INSERT INTO row_counts (kind, owner, total) VALUES (?1, ?2, ?3)
        ON CONFLICT (kind, owner) DO UPDATE SET total = row_counts.total + excluded.total";
    let rows: Vec<_> = changes
        .iter()
        .map(|(owner, change)| Vec::from(values![kind, owner.to_vec(), *change]))
        .collect();
    sql.defer_each(add, &rows).await?;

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

pub async fn of(sql: &Sql<'_>, kind: &'static str, owner: &[u8]) -> Result<usize, Failure> {
    let read = "SELECT total FROM row_counts WHERE kind = ?1 AND owner = ?2";
    Ok(sql
        .optional(read, &values![kind, owner.to_vec()], |row| row.take())
        .await?
        .unwrap_or(0))
}

/// Like [`of`], and locks the count, for a caller that holds no lock on the owner.
pub async fn locked(sql: &Sql<'_>, kind: &'static str, owner: &[u8]) -> Result<usize, Failure> {
    let lock = "INSERT INTO row_counts VALUES (?1, ?2, 0) ON CONFLICT (kind, owner) DO UPDATE SET total = row_counts.total";
    sql.lock(lock, &values![kind, owner.to_vec()]).await?;
    of(sql, kind, owner).await
}
