//! Finds the days on which usage was deleted without being added to the hourly totals, so that a sum
//! can say that it is incomplete. Only a store that an earlier release has written has such days.
//!
//! Each is a *gap*: a row of `task_usage` without a meter or an amount, which has the owner's id in
//! place of a task's id. Its time is that of the day's latest deleted usage.

use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::selection::CommonTaskFilters;
use muster_protocol::usage::view::UsageInterval;

use crate::sql::{Sql, SqlFailure, values};

const DAY_MS: i64 = UsageInterval::Day.ms();
/// The owner of the gaps in the totals of the whole server.
const ALL_OWNERS: [u8; 16] = [0; 16];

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
