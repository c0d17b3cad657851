//! Records many usage reports in one transaction. A report gives the amounts that a task has used
//! of one or more meters. The amounts are added to the task's own usage, to the budget that covers
//! the task, and to the counters of the rules that apply to the task. The budget is set on the task
//! itself or on one of its ancestors, and that task is called the *budget root*.
//!
//! The transaction locks the tasks, then the limit counters, and then the budgets.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use futures_util::future::try_join3;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::limit_counter::{
    LimitBound, LimitCounterId, LimitCounterRow, LimitCounterState,
};
use muster_protocol::rules::rulebook::{AppliedLimit, Rulebook};
use muster_protocol::tasks::position::owner_of;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::usage::report::{MeterCounter, TreeBudget, UsageVerdict};

use crate::append::steps::hash_of;
use crate::sql::locks::{LockPolicy, LockableRows, SharedRows};
use crate::sql::{CombinedWrites, Sql, SqlFailure, Value, values};
use crate::tables::rules::RuleCache;
use crate::tables::rules::limit_counters::{LimitCounterAccess, SHARED_ROWS};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::types::TaskUsageReport;
use crate::{StoreError, StoreResult};

const TASKS: LockableRows = LockableRows {
    table: "tasks",
    key: "id",
    strength: "KEY SHARE",
};
const BUDGETS: SharedRows = SharedRows {
    table: "budget_usage",
    key: "task",
    condition: "true",
};

/// Identifies a report by its task and the hash of its id, so that a resent report counts only
/// once.
type ReportKey = (TaskId, [u8; 16]);

fn report_key(reported: &TaskUsageReport) -> ReportKey {
    (reported.task, hash_of(&reported.report.id))
}

/// The tasks that the transaction has locked. The locks prevent a task from being deleted before
/// its new usage rows are committed.
#[derive(Default)]
struct ReportedTasks {
    locked: HashMap<TaskId, Task>,
    /// The ids of the tasks that were skipped because another transaction has locked them.
    skipped_ids: HashSet<[u8; 16]>,
}

impl ReportedTasks {
    async fn lock(
        &mut self,
        sql: &Sql<'_>,
        mut ids: BTreeSet<TaskId>,
        locks: LockPolicy,
    ) -> Result<(), SqlFailure> {
        ids.retain(|id| !self.locked.contains_key(id));
        if locks == LockPolicy::Skip {
            self.skipped_ids.extend(
                TASKS
                    .try_lock(sql, ids.iter().map(|id| *id.as_bytes()).collect())
                    .await?,
            );
            ids.retain(|id| !self.skipped_ids.contains(id.as_bytes()));
        }

        if !ids.is_empty() {
            let query = format!(
                "SELECT {} FROM tasks WHERE id = ANY(?1) ORDER BY id FOR KEY SHARE",
                *WITHOUT_INPUT
            );
            let tasks = sql.many(&query, &[Value::ids(ids)], read_task).await?;
            self.locked
                .extend(tasks.into_iter().map(|task| (task.id, task)));
        }

        Ok(())
    }

    fn get(&self, id: TaskId) -> StoreResult<&Task> {
        let is_busy = self.skipped_ids.contains(id.as_bytes());
        self.locked.get(&id).ok_or(if is_busy {
            StoreError::Locked
        } else {
            StoreError::NotFound
        })
    }

    fn budget_root(&self, reported: &TaskUsageReport) -> Option<TaskId> {
        reported
            .report
            .budget_root(self.locked.get(&reported.task)?, reported.agent)
    }
}

/// A report together with the budget and the limits that it counts against.
struct ResolvedReport<'a> {
    reported: &'a TaskUsageReport,
    task: &'a Task,
    /// The task whose budget covers the reported usage.
    budget_task: Option<&'a Task>,
    limits: Vec<AppliedLimit<'a>>,
}

impl<'a> ResolvedReport<'a> {
    fn new(
        reported: &'a TaskUsageReport,
        tasks: &'a ReportedTasks,
        rules: &'a Rulebook,
        now: Timestamp,
    ) -> StoreResult<Self> {
        let task = tasks.get(reported.task)?;
        let root = match tasks.budget_root(reported).map(|root| tasks.get(root)) {
            Some(Err(StoreError::NotFound)) => None,
            root => root.transpose()?,
        };

        // `foreign_owner` is set if the worker belongs to a different owner (a seller) than the
        // task. The usage then counts against the seller's rules.
        let limits = match reported.report.foreign_owner {
            Some(seller) => rules.seller_limits_for(UserId::from_bytes(seller), task, now),
            None => rules.limits_for(task, now),
        };
        let mut limits = limits.unwrap_or_default();
        limits.retain(|limit| matches!(limit.bound, LimitBound::Use(_)));
        Ok(Self {
            reported,
            task,
            budget_task: root,
            limits,
        })
    }

    /// Returns the meters that the budget limits, each with the id of the task that has the budget.
    fn meters(&self) -> impl Iterator<Item = (TaskId, &'a str)> {
        self.budget_task.into_iter().flat_map(|root| {
            root.budget()
                .into_iter()
                .flat_map(|(budget, _)| budget.amounts.iter())
                .map(|(meter, _)| (root.id, meter))
        })
    }
}

/// The running totals. They are updated after each report, so a report sees the effect of earlier
/// ones.
#[derive(Clone, Default)]
struct RunningTotals {
    limit_counters: BTreeMap<LimitCounterId, LimitCounterRow>,
    budgets: BTreeMap<TaskId, MeterAmounts>,
    recorded_amounts: HashMap<ReportKey, MeterAmounts>,
}

impl RunningTotals {
    /// Fails if an earlier report has the same id, but other amounts.
    fn check_id(&self, reported: &TaskUsageReport) -> StoreResult<()> {
        let recorded = self.recorded_amounts.get(&report_key(reported));
        if recorded.is_none_or(|amounts| amounts.iter().eq(reported.report.amounts.iter())) {
            return Ok(());
        }

        let message = "belongs to a report with other amounts. Use a new id for each new report";
        let refusal = Refusal::field(ErrorCode::IdempotencyMismatch, "id", message);
        Err(StoreError::Refused(Box::new(refusal)))
    }

    /// Applies a report to the totals. Returns the verdict for the worker, and whether the report
    /// was counted for the first time.
    fn apply(&mut self, report: &ResolvedReport<'_>, now: Timestamp) -> (UsageVerdict, bool) {
        let ResolvedReport {
            reported,
            task,
            budget_task: root,
            limits: needs,
        } = report;

        let mut metered = Vec::new();
        for need in needs {
            let state = self
                .limit_counters
                .get_mut(&need.counter_id)
                .map(|row| std::mem::take(&mut row.state));
            let state = LimitCounterState {
                bound: Some(need.bound),
                ..state.unwrap_or_default()
            };
            metered.push(MeterCounter {
                limit: *need,
                state,
            });
        }

        let mut tree = root.map(|root| TreeBudget {
            root: root.clone(),
            used: self.budgets.remove(&root.id).unwrap_or_default(),
        });
        let is_duplicate = self.recorded_amounts.contains_key(&report_key(reported));
        let verdict = reported
            .report
            .decide(task, is_duplicate, &mut metered, tree.as_mut(), now);

        for MeterCounter { limit: need, state } in metered {
            self.limit_counters
                .entry(need.counter_id)
                .and_modify(|row| row.state = state);
        }

        self.budgets
            .extend(tree.map(|tree| (tree.root.id, tree.used)));
        let is_new = matches!(verdict, UsageVerdict::Counted { .. }) && !is_duplicate;
        if is_new {
            self.recorded_amounts
                .insert(report_key(reported), reported.report.amounts.clone());
        }
        (verdict, is_new)
    }
}

/// Records the reports, and returns a result for each. A report that was skipped because of another
/// transaction's lock gets the error `Locked`.
pub async fn record_reports(
    sql: &Sql<'_>,
    cache: &RuleCache,
    reports: &[TaskUsageReport],
    locks: LockPolicy,
    now: Timestamp,
) -> Result<Vec<StoreResult<UsageVerdict>>, SqlFailure> {
    let mut tasks = ReportedTasks::default();
    let locking = tasks.lock(
        sql,
        reports.iter().map(|reported| reported.task).collect(),
        locks,
    );
    let (rules, (), recorded_amounts) =
        try_join3(cache.refresh(sql), locking, stored_amounts(sql, reports)).await?;

    let budget_task_ids = reports
        .iter()
        .filter_map(|reported| tasks.budget_root(reported))
        .collect();
    tasks.lock(sql, budget_task_ids, locks).await?;

    let mut resolved_reports: Vec<_> = reports
        .iter()
        .map(|reported| ResolvedReport::new(reported, &tasks, &rules, now))
        .collect();

    let mut limit_counters = LimitCounterAccess::new(rules.version, now);
    if locks == LockPolicy::Skip {
        Box::pin(skip_blocked_reports(sql, &mut resolved_reports)).await?;
    }

    let mut stored_totals = RunningTotals {
        recorded_amounts,
        ..RunningTotals::default()
    };
    let affects_counters = resolved_reports
        .iter()
        .flatten()
        .any(|resolved| resolved.budget_task.is_some() || !resolved.limits.is_empty());
    if affects_counters {
        stored_totals = Box::pin(lock_counters(
            sql,
            reports,
            &resolved_reports,
            &mut limit_counters,
        ))
        .await?;
    }

    let mut totals = stored_totals.clone();
    let mut verdicts = Vec::new();
    let mut rows = Vec::new();
    for resolved in resolved_reports {
        verdicts.push(resolved.and_then(|resolved| {
            totals.check_id(resolved.reported)?;
            let (verdict, is_new) = totals.apply(&resolved, now);
            let TaskUsageReport { report, .. } = resolved.reported;
            let (task, key) = report_key(resolved.reported);
            let owner = report
                .foreign_owner
                .unwrap_or_else(|| owner_of(resolved.task));
            let row = |(meter, amount)| {
                Vec::from(values![
                    task,
                    key,
                    meter,
                    amount,
                    report.step.as_ref(),
                    owner,
                    now
                ])
            };
            if is_new {
                rows.extend(report.amounts.iter().map(row));
            }
            Ok(verdict)
        }));
    }

    write(sql, rows, &stored_totals, totals, &limit_counters).await?;
    Ok(verdicts)
}

/// Returns the amounts of the reports that are already stored.
async fn stored_amounts(
    sql: &Sql<'_>,
    reports: &[TaskUsageReport],
) -> Result<HashMap<ReportKey, MeterAmounts>, SqlFailure> {
    let distinct_keys: HashSet<ReportKey> = reports.iter().map(report_key).collect();
    let keys: Vec<_> = distinct_keys
        .into_iter()
        .map(|(task, key)| Vec::from(values![task, key]))
        .collect();
    let query =
        "SELECT task, report, meter, amount FROM task_usage WHERE task IN (?1) AND report = ?2";
    let rows: Vec<(ReportKey, String, i64)> = sql
        .query_for_each(query, &keys, |row| {
            Ok(((row.take()?, row.take()?), row.take()?, row.take()?))
        })
        .await?;

    let mut amounts: HashMap<ReportKey, MeterAmounts> = HashMap::new();
    for (key, meter, amount) in rows {
        amounts.entry(key).or_default().add(meter, amount);
    }
    Ok(amounts)
}

fn required_counters(reports: &[StoreResult<ResolvedReport<'_>>]) -> Vec<(LimitCounterId, UserId)> {
    reports
        .iter()
        .flatten()
        .flat_map(|report| &report.limits)
        .map(|limit| (limit.counter_id, limit.owner))
        .collect()
}

/// Fails the reports that need a limit counter or budget which a long-running transaction has
/// locked.
async fn skip_blocked_reports(
    sql: &Sql<'_>,
    reports: &mut [StoreResult<ResolvedReport<'_>>],
) -> Result<(), SqlFailure> {
    let roots = reports
        .iter()
        .flatten()
        .filter_map(|report| Some(*report.budget_task?.id.as_bytes()))
        .collect();
    let busy_counters = SHARED_ROWS
        .locked_by_long_transactions(
            sql,
            required_counters(reports)
                .into_iter()
                .map(|(id, _)| id)
                .collect(),
        )
        .await?;
    let busy_budgets = BUDGETS.locked_by_long_transactions(sql, roots).await?;
    let is_busy = |report: &ResolvedReport<'_>| {
        report
            .limits
            .iter()
            .any(|limit| busy_counters.contains(&limit.counter_id))
            || report
                .budget_task
                .is_some_and(|root| busy_budgets.contains(root.id.as_bytes()))
    };

    for report in reports
        .iter_mut()
        .filter(|report| report.as_ref().is_ok_and(is_busy))
    {
        *report = Err(StoreError::Locked);
    }

    Ok(())
}

/// Locks and reads the limit counters and budgets. The stored report keys are read again, because
/// another node may have recorded a resent report while this transaction waited for the locks.
async fn lock_counters(
    sql: &Sql<'_>,
    reports: &[TaskUsageReport],
    resolved_reports: &[StoreResult<ResolvedReport<'_>>],
    limit_counters: &mut LimitCounterAccess,
) -> Result<RunningTotals, SqlFailure> {
    let ids: BTreeSet<_> = required_counters(resolved_reports)
        .into_iter()
        .map(|(id, _)| id)
        .collect();
    limit_counters
        .lock(sql, required_counters(resolved_reports))
        .await?;

    let meters: BTreeSet<_> = resolved_reports
        .iter()
        .flatten()
        .flat_map(ResolvedReport::meters)
        .collect();
    let meters: Vec<_> = meters
        .into_iter()
        .map(|(root, meter)| Vec::from(values![root, meter]))
        .collect();

    let lock = "INSERT INTO budget_usage (task, meter, amount) VALUES (?1, ?2, 0)
        ON CONFLICT (task, meter) DO UPDATE SET amount = budget_usage.amount WHERE false";
    sql.defer_each(lock, &meters).await?;

    let budget_query =
        "SELECT task, meter, amount FROM budget_usage WHERE task IN (?1) AND meter = ?2";
    let used = sql.query_for_each(budget_query, &meters, |row| {
        Ok((row.take()?, row.take()?, row.take()?))
    });
    let (found, used, recorded_amounts) = try_join3(
        limit_counters.read(sql, ids.into_iter().collect()),
        used,
        stored_amounts(sql, reports),
    )
    .await?;

    let counter_rows = found
        .into_iter()
        .filter_map(|(id, stored)| Some((id, stored.row?)))
        .collect();
    let mut totals = RunningTotals {
        limit_counters: counter_rows,
        budgets: BTreeMap::new(),
        recorded_amounts,
    };

    for (root, meter, amount) in used {
        totals.budgets.entry(root).or_default().add(meter, amount);
    }
    Ok(totals)
}

async fn write(
    sql: &Sql<'_>,
    rows: Vec<Vec<Value<'_>>>,
    stored_totals: &RunningTotals,
    totals: RunningTotals,
    limit_counters: &LimitCounterAccess,
) -> Result<(), SqlFailure> {
    let mut writes = CombinedWrites::default();
    let insert = "INSERT INTO task_usage (task, report, meter, amount, step, owner, at) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
        ON CONFLICT DO NOTHING";
    writes.add(insert, rows);

    // Save the limit counters that have changed. Keep their due times, which a later queue
    // transaction recomputes. `claims` is the number of running tasks. It is zero here, because
    // these counters track usage instead.
    let changed_counters: Vec<_> = totals
        .limit_counters
        .into_iter()
        .filter(|(id, row)| stored_totals.limit_counters.get(id) != Some(row))
        .map(|(id, row)| {
            (
                id,
                Some(LimitCounterRow {
                    claims: Some(0),
                    ..row
                }),
            )
        })
        .collect();
    limit_counters.write(&changed_counters, &mut writes);

    let changed_budgets = totals
        .budgets
        .iter()
        .filter(|(root, used)| stored_totals.budgets.get(root) != Some(used));
    writes.add(
        "UPDATE budget_usage SET amount = ?3 WHERE task IN (?1) AND meter = ?2",
        changed_budgets.flat_map(|(root, used)| {
            used.iter()
                .map(|(meter, amount)| Vec::from(values![*root, meter, amount]))
        }),
    );
    writes.run(sql).await
}
