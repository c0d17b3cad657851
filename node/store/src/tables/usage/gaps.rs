//! Remembers on which days usage has been deleted, so that totals can say that they are incomplete.
//!
//! Usage is deleted with its task, because even the name of a meter is content. What remains is a
//! *gap*: one row of `task_usage` for each owner and day, without a meter or an amount. A gap has the
//! owner's id in place of a task's id, so no sum includes it. Its time is that of the day's latest
//! deleted usage.

use std::collections::BTreeMap;

use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::selection::CommonTaskFilters;
use muster_protocol::usage::view::UsageInterval;

use crate::sql::{Row, Sql, SqlFailure, Value, values};

const DAY_MS: i64 = UsageInterval::Day.ms();
/// The owner of the gaps in the totals of the whole server.
const ALL_OWNERS: [u8; 16] = [0; 16];

/// The time of the latest deleted usage, by owner and day. The order makes concurrent deletions lock
/// the rows in the same sequence.
pub struct UsageGaps(BTreeMap<([u8; 16], i64), i64>);

impl UsageGaps {
    /// Finds the gaps that deleting these tasks will leave.
    pub async fn of_tasks(sql: &Sql<'_>, tasks: &[Value<'_>]) -> Result<Self, SqlFailure> {
        // A seller may have been erased before the task that it ran.
        let query = format!(
            "SELECT u.owner, max(u.at),
                coalesce((SELECT 1 FROM users WHERE id = u.owner), (SELECT 1 FROM agents WHERE id = u.owner), 0) = 1
            FROM task_usage u WHERE u.task = ANY(?1) GROUP BY u.owner, u.at / {DAY_MS}"
        );
        let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
        let days: Vec<([u8; 16], i64, bool)> = sql.many(&query, tasks, read).await?;

        let mut gaps = BTreeMap::new();
        for (owner, latest_ms, owner_exists) in days {
            let day = latest_ms / DAY_MS;
            if owner_exists {
                gaps.insert((owner, day), latest_ms);
            }
            let latest_of_all = gaps.entry((ALL_OWNERS, day)).or_insert(latest_ms);
            *latest_of_all = latest_ms.max(*latest_of_all);
        }
        Ok(Self(gaps))
    }

    /// Call this late in the transaction, because all deletions of a day's usage lock the same row.
    pub async fn save(self, sql: &Sql<'_>) -> Result<(), SqlFailure> {
        let mut rows = Vec::new();
        for ((owner, day), latest_ms) in self.0 {
            let report = i128::from(day).to_be_bytes();
            rows.push(Vec::from(values![
                owner, report, "", 0_i64, owner, latest_ms
            ]));
        }

        let upsert = "INSERT INTO task_usage (task, report, meter, amount, owner, at) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
            ON CONFLICT (task, report, meter) DO UPDATE SET at = greatest(task_usage.at, excluded.at)";
        sql.defer_each(upsert, &rows).await
    }
}

/// Returns whether a gap may reach into the selection's period.
pub(super) async fn any_in_period(
    sql: &Sql<'_>,
    owner: Option<[u8; 16]>,
    selection: &CommonTaskFilters,
) -> Result<bool, SqlFailure> {
    let owner = owner.unwrap_or(ALL_OWNERS);
    let from_ms = selection.created_after.unwrap_or_default().unix_ms();
    let before_ms = selection
        .created_before
        .map_or(i64::MAX, Timestamp::unix_ms);

    // The deleted usage may have begun at any time of its day.
    let query = format!(
        "SELECT 1 FROM task_usage WHERE task = ?1 AND at >= ?2 AND at / {DAY_MS} * {DAY_MS} < ?3 LIMIT 1"
    );
    sql.exists(&query, &values![owner, from_ms, before_ms])
        .await
}
