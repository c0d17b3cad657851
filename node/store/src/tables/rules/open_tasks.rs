//! Enforces the rules that limit how many open tasks an owner has.
//!
//! `rule_open_tasks` has one row for each open task that a limit counter counts. The row is written
//! with the task, and deleted by the transaction that ends the task. A transaction that submits a
//! task first locks the task's counters, before it locks any task, and then counts their rows.
//! Ending a task needs no lock on the counters.
//!
//! A batch enforces these limits itself, and can reject one task without failing the others. Any
//! other transaction that creates a top-level task must use `write_submission` to enforce them.

use std::collections::HashMap;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::limit_counter::LimitCounterId;
use muster_protocol::rules::open_tasks::{
    OPEN_TASKS_METER, OpenLimit, OpenTaskCounts, open_limits_for,
};
use muster_protocol::rules::rule::Rule;
use muster_protocol::rules::rulebook::{LimitCounterIds, Rulebook};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::tags::{CAPABILITY, Tags};

use super::limit_counters::LimitCounterAccess;
use crate::StoreError;
use crate::sql::pages::id_list_table;
use crate::sql::{Dialect, ErasedOutput, ErasedTransaction, Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::tables::tasks::rules_version::{VERSION, check_version};
use crate::tables::tasks::selection::has_tag;

/// A limit can be added only if it applies to at most this many existing open tasks. Adding the
/// limit has to count those tasks, and all queue transactions wait until that is done.
const RECOUNTED_MAX: usize = 10_000;
const INSERT: &str = "INSERT INTO rule_open_tasks (allowance, task) VALUES (?1, ?2)";

/// Returns the counters whose limits could reject a task, each with its owner.
pub fn enforced_counters(rules: &Rulebook, task: &Task) -> Vec<(LimitCounterId, UserId)> {
    open_limits_for(rules, task)
        .filter(|limit| limit.max.is_some())
        .map(|limit| (limit.counter_id, limit.owner))
        .collect()
}

/// Locks these counters, and returns their ids.
pub async fn lock_counters(
    sql: &Sql<'_>,
    rules: &Rulebook,
    mut counters: Vec<(LimitCounterId, UserId)>,
    now: Timestamp,
) -> Result<Vec<LimitCounterId>, SqlFailure> {
    counters.sort_unstable();
    counters.dedup();
    let ids = counters.iter().map(|(id, _)| *id).collect();
    LimitCounterAccess::new(rules.version, now)
        .lock(sql, counters)
        .await?;
    Ok(ids)
}

/// Counts the open tasks of locked counters. Fails with `Conflict` if the rules have changed.
pub async fn read_counts(
    sql: &Sql<'_>,
    rules: &Rulebook,
    locked: Vec<LimitCounterId>,
) -> Result<OpenTaskCounts, SqlFailure> {
    if locked.is_empty() {
        return Ok(OpenTaskCounts::default());
    }

    let ids = [Value::Ids(locked)];
    let query = format!(
        "SELECT wanted.value, (SELECT count(*) FROM rule_open_tasks WHERE allowance = wanted.value), {VERSION} FROM {}",
        id_list_table(sql.dialect())
    );
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let mut counts = HashMap::new();

    for (id, count, version) in sql.many(&query, &ids, read).await? {
        check_version(version, rules.version)?;
        counts.insert(id, count);
    }
    Ok(OpenTaskCounts::new(counts))
}

/// Returns the rows of `rule_open_tasks` for a new task.
fn open_task_rows(rules: &Rulebook, task: &Task) -> Vec<Vec<Value<'static>>> {
    if task.status.is_final() {
        return Vec::new();
    }

    open_limits_for(rules, task)
        .map(|limit| Vec::from(values![limit.counter_id, task.id]))
        .collect()
}

/// Adds the rows for the new tasks of a batch.
pub async fn add_new(sql: &Sql<'_>, rules: &Rulebook, jobs: &[Job]) -> Result<(), SqlFailure> {
    let rows: Vec<_> = jobs
        .iter()
        // `as_created` is set only if this transaction creates the task.
        .filter(|job| job.as_created.is_some())
        .filter_map(Job::task)
        .flat_map(|task| open_task_rows(rules, task))
        .collect();
    sql.defer_each(INSERT, &rows).await
}

/// Runs the statements that create `task` outside a batch. Fails if the task exceeds a limit, and
/// fails with `Conflict` if the rules have changed.
pub async fn create_within_limits(
    sql: &Sql<'_>,
    rules: &Rulebook,
    task: &Task,
    create: &ErasedTransaction,
) -> Result<ErasedOutput, SqlFailure> {
    if sql.dialect() == Dialect::Postgres {
        sql.defer(
            &format!("SELECT muster_require({VERSION} = ?1)"),
            &values![rules.version],
        )
        .await?;
    } else {
        let stored_version = sql
            .one(&format!("SELECT {VERSION}"), &[], |row| row.take())
            .await?;
        check_version(stored_version, rules.version)?;
    }

    let locked = lock_counters(sql, rules, enforced_counters(rules, task), task.created_at).await?;

    // The request may be a repeat of an earlier one. A repeat creates nothing, and must succeed
    // even if a limit has been reached. So run `create` first, and check the limits only if it
    // created the task.
    let output = create.run(sql).await?;
    let rows = open_task_rows(rules, task);
    if !rows.is_empty()
        && sql
            .exists("SELECT 1 FROM tasks WHERE id = ?1", &values![task.id])
            .await?
    {
        let counts = read_counts(sql, rules, locked).await?;
        counts
            .check(rules, task, &[])
            .map_err(|refusal| StoreError::Refused(Box::new(refusal)))?;
        sql.defer_each(INSERT, &rows).await?;
    }

    Ok(output)
}

/// Builds the query for the owner's open top-level tasks that may match a rule.
fn candidates_query(owner: UserId, rule: &Rule) -> (String, Vec<Value<'static>>) {
    let mut values = Vec::from(values![owner, RECOUNTED_MAX + 1]);
    let mut bind = |value| {
        values.push(value);
        format!("?{}", values.len())
    };
    let mut conditions = vec![
        "client_owner = ?1 AND status IN ('pending', 'in_progress') AND parent IS NULL".to_owned(),
    ];

    // SQLite ignores case only for ASCII letters, so a condition on a non-ASCII capability could
    // miss tasks. Such a condition is left out.
    let tags = rule
        .wanted
        .iter()
        .flat_map(Tags::iter)
        .filter(|(name, value)| *name != CAPABILITY || value.is_ascii());
    conditions.extend(tags.map(|(name, value)| has_tag("tasks", name, value, &mut bind)));

    let query = format!(
        "SELECT {} FROM tasks WHERE {} LIMIT ?2",
        *WITHOUT_INPUT,
        conditions.join(" AND ")
    );
    (query, values)
}

/// Rebuilds a rule's rows if the changed rule counts a different set of tasks. The caller must have
/// locked the table of rules.
pub async fn recount(
    sql: &Sql<'_>,
    owner: UserId,
    name: &str,
    before: Option<&Rule>,
    after: Option<&Rule>,
) -> Result<(), SqlFailure> {
    let [before, after] = [before, after].map(|rule| rule.filter(|rule| rule.limits_open()));
    if let (Some(old), Some(new)) = (before, after)
        && old.wanted == new.wanted
        && old.per == new.per
    {
        return Ok(());
    }

    for rule in before.into_iter().chain(after) {
        let range = LimitCounterIds::new(owner, name, rule, OPEN_TASKS_METER)
            .range()
            .map(Value::from);
        sql.defer(
            "DELETE FROM rule_open_tasks WHERE allowance BETWEEN ?1 AND ?2",
            &range,
        )
        .await?;
    }

    let Some(rule) = after else { return Ok(()) };
    let (query, values) = candidates_query(owner, rule);
    let tasks = sql.many(&query, &values, read_task).await?;
    if tasks.len() > RECOUNTED_MAX {
        let message = format!(
            "this limit cannot be added while more than {RECOUNTED_MAX} open tasks match the rule. Narrow \
             the rule's `match` filter, or cancel some of the tasks"
        );
        return Err(StoreError::Refused(Box::new(Refusal::field(
            ErrorCode::LimitReached,
            "open",
            message,
        )))
        .into());
    }

    let row = |task: &Task| {
        Some(Vec::from(values![
            OpenLimit::for_task(name, rule, task)?.counter_id,
            task.id
        ]))
    };
    let rows: Vec<_> = tasks.iter().filter_map(row).collect();
    sql.defer_each(INSERT, &rows).await
}

/// Counts the open tasks in an inclusive range of counter ids.
pub async fn count(sql: &Sql<'_>, range: [LimitCounterId; 2]) -> Result<u64, SqlFailure> {
    sql.count(
        "SELECT count(*) FROM rule_open_tasks WHERE allowance BETWEEN ?1 AND ?2",
        &range.map(Value::from),
    )
    .await
}
