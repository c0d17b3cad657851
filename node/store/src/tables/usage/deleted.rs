//! Keeps a seller's usage in the seller's totals when the buyer's task is deleted.
//!
//! The usage of the task's own owner is deleted with the task, because even the name of a meter is
//! that owner's content. What another owner's worker has reported is not the buyer's to delete. It
//! remains as one row of `task_usage` for each seller, hour and meter. Such a row has the seller's id
//! in place of a task's id, and is erased with that seller.

use std::collections::{BTreeMap, BTreeSet};

use muster_protocol::usage::view::UsageInterval;

use super::sums::{SUM, read_sum};
use crate::append::steps::hash_of;
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// These rows count towards no quota, so their number is limited for each owner and hour.
const METERS_PER_HOUR_MAX: usize = 200;

/// Adds the sellers' usage of these tasks to the hourly sums. Call this just before deleting the tasks.
pub async fn keep_in_totals(sql: &Sql<'_>, tasks: &[Value<'_>]) -> Result<(), SqlFailure> {
    let hour_ms = UsageInterval::Hour.ms();
    // A seller may have been erased before the task that it ran.
    let query = format!(
        "SELECT owner, at / {hour_ms} * {hour_ms}, meter, {SUM} FROM task_usage u WHERE task = ANY(?1)
            AND (SELECT u.owner <> t.client AND u.owner <> coalesce(t.client_owner, t.client) FROM tasks t WHERE t.id = u.task)
            AND coalesce((SELECT 1 FROM users WHERE id = u.owner), (SELECT 1 FROM agents WHERE id = u.owner)) = 1
        GROUP BY 1, 2, 3"
    );
    let read = |row: &mut Row<'_>| {
        let owner_and_hour: ([u8; 16], i64) = (row.take()?, row.take()?);
        Ok((owner_and_hour, row.take::<String>()?, read_sum(row)?))
    };

    // The order makes concurrent deletions lock the sums in the same sequence.
    let mut hours: BTreeMap<_, BTreeMap<String, i64>> = BTreeMap::new();
    for (owner_and_hour, meter, amount) in sql.many(&query, tasks, read).await? {
        hours
            .entry(owner_and_hour)
            .or_default()
            .insert(meter, amount);
    }

    let mut rows = Vec::new();
    for ((owner, hour), amounts) in hours {
        let report = hash_of(&hour.to_string());
        let mut meters = stored_meters(sql, owner, report).await?;
        for (meter, amount) in amounts {
            if meters.len() >= METERS_PER_HOUR_MAX && !meters.contains(&meter) {
                continue;
            }
            meters.insert(meter.clone());
            rows.push(Vec::from(values![
                owner, report, meter, amount, owner, hour
            ]));
        }
    }

    // An overflow would make the tasks impossible to delete, so the sum saturates.
    let add = format!(
        "INSERT INTO task_usage (task, report, meter, amount, owner, at) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
        ON CONFLICT (task, report, meter) DO UPDATE SET amount = CASE
            WHEN task_usage.amount > {0} - excluded.amount THEN {0} ELSE task_usage.amount + excluded.amount END",
        i64::MAX
    );
    sql.defer_each(&add, &rows).await
}

async fn stored_meters(
    sql: &Sql<'_>,
    owner: [u8; 16],
    report: [u8; 16],
) -> Result<BTreeSet<String>, SqlFailure> {
    let query = "SELECT meter FROM task_usage WHERE task = ?1 AND report = ?2";
    let meters: Vec<String> = sql
        .many(query, &values![owner, report], |row| row.take())
        .await?;
    Ok(meters.into_iter().collect())
}
