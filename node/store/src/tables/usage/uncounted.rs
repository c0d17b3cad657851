//! Warns a completed task if a budget that covers it has missed its usage.
//!
//! The check waits for the task's end, because a handler may report tokens and their cost
//! separately. A task that failed or was cancelled is left out, because it may have stopped between
//! the two reports.

use std::collections::BTreeSet;

use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::rulebook::Rulebook;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::owner_of;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_protocol::usage::uncounted::{
    meter_reported_instead, meters_of_rule_budgets, uncounted_usage_warning,
};

use crate::sql::{Row, Sql, SqlFailure, values};

/// The check looks at this many of a task's usage rows to learn which meters the task uses.
const SAMPLED_ROWS_MAX: usize = 256;

/// Checks the tasks that have just completed. Runs no statement for a task without a budget.
pub async fn warn_of_uncounted_usage(
    sql: &Sql<'_>,
    jobs: &mut [Job],
    rules: &Rulebook,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let mut checks = Vec::new();
    for job in jobs {
        let has_just_completed =
            job.state.status() == TaskStatus::Completed && job.has_just_ended();
        let Some(task) = job.task().filter(|_| has_just_completed) else {
            continue;
        };

        let rule_meters = meters_of_rule_budgets(rules.limits_for(task, now));
        if !rule_meters.is_empty() || task.budget_task_id().is_some() {
            checks.push(check_task(sql, job, rule_meters, now));
        }
    }

    if !checks.is_empty() {
        sql.pipelined(checks).await?;
    }
    Ok(())
}

async fn check_task(
    sql: &Sql<'_>,
    job: &mut Job,
    rule_meters: Vec<String>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let Some(task) = job.task() else {
        return Ok(());
    };
    let client_side = task.client_side();
    let (reported_meters, mut limited_meters) = read_meters(sql, task).await?;
    limited_meters.extend(rule_meters);

    for limited in limited_meters {
        let Some(reported) = meter_reported_instead(&limited, &reported_meters) else {
            continue;
        };

        // The sample may have missed the meter, and omits amounts of zero.
        let query = "SELECT EXISTS (SELECT 1 FROM task_usage WHERE task = ?1 AND meter = ?2)";
        let is_reported: bool = sql
            .one(query, &values![job.id, &limited], |row| row.take())
            .await?;
        if !is_reported {
            let warning = uncounted_usage_warning(&limited, reported, now);
            job.warn(warning.private_to(client_side), now);
        }
    }
    Ok(())
}

/// Returns the meters that the task has used, and those that its own or inherited budget limits.
/// The reports of another owner's worker are left out, because the client cannot correct them.
async fn read_meters(
    sql: &Sql<'_>,
    task: &Task,
) -> Result<(Vec<String>, BTreeSet<String>), SqlFailure> {
    // The first report against a budget adds a row to `budget_usage` for each of its meters.
    let query = format!(
        "SELECT DISTINCT meter, false
        FROM (SELECT meter, amount, owner FROM task_usage WHERE task = ?1 LIMIT {SAMPLED_ROWS_MAX}) AS sample
        WHERE owner = ?2 AND amount > 0
        UNION ALL SELECT meter, true FROM budget_usage WHERE task = ?3"
    );
    let budget_task = task.budget_task_id().unwrap_or(task.id);
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let meters: Vec<(String, bool)> = sql
        .many(&query, &values![task.id, owner_of(task), budget_task], read)
        .await?;

    let mut reported_meters = Vec::new();
    let mut limited_meters = BTreeSet::new();
    for (meter, is_limited) in meters {
        if is_limited {
            limited_meters.insert(meter);
        } else {
            reported_meters.push(meter);
        }
    }
    Ok((reported_meters, limited_meters))
}
