//! Counts many reports in one transaction: for their tasks, their budgets and their rules. It locks
//! the tasks, then the allowances, and then the budgets.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use futures_util::future::try_join3;
use muster_actors::ports::store::{Reported, StoreError, StoreResult};
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::allowance::{AllowanceId, AllowanceRow, AllowanceState, Bound};
use muster_protocol::rules::rulebook::{Need, Rulebook};
use muster_protocol::tasks::position::owner_of;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::amounts::Amounts;
use muster_protocol::usage::report::{Metered, Tree, Verdict};

use crate::append::steps::hash_of;
use crate::sql::locks::{Lockable, Locks, SharedRows};
use crate::sql::{Failure, Sql, Value, Writes, values};
use crate::tables::rules::RuleCache;
use crate::tables::rules::allowances::{Allowances, SHARED_ROWS};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};

const TASKS: Lockable = Lockable {
    table: "tasks",
    key: "id",
    strength: "KEY SHARE",
};
const BUDGETS: SharedRows = SharedRows {
    table: "budget_usage",
    key: "task",
    condition: "true",
};

/// A task, and the hash of a report's id.
type ReportKey = (TaskId, [u8; 16]);

fn key_of(reported: &Reported) -> ReportKey {
    (reported.task, hash_of(&reported.report.id))
}

/// The tasks that a transaction has locked, so that they are not deleted before their new rows can
/// be seen.
#[derive(Default)]
struct Tasks {
    found: HashMap<TaskId, Task>,
    busy: HashSet<[u8; 16]>,
}

impl Tasks {
    async fn lock(
        &mut self,
        sql: &Sql<'_>,
        mut ids: BTreeSet<TaskId>,
        locks: Locks,
    ) -> Result<(), Failure> {
        ids.retain(|id| !self.found.contains_key(id));
        if locks == Locks::Skip {
            self.busy.extend(
                TASKS
                    .try_lock(sql, ids.iter().map(|id| *id.as_bytes()).collect())
                    .await?,
            );
            ids.retain(|id| !self.busy.contains(id.as_bytes()));
        }

        if !ids.is_empty() {
            let query = format!(
                "SELECT {} FROM tasks WHERE id = ANY(?1) ORDER BY id FOR KEY SHARE",
                *WITHOUT_INPUT
            );
            let tasks = sql.many(&query, &[Value::ids(ids)], read_task).await?;
            self.found
                .extend(tasks.into_iter().map(|task| (task.id, task)));
        }

        Ok(())
    }

    fn get(&self, id: TaskId) -> StoreResult<&Task> {
        let is_busy = self.busy.contains(id.as_bytes());
        self.found.get(&id).ok_or(if is_busy {
            StoreError::Locked
        } else {
            StoreError::NotFound
        })
    }

    fn budget_root(&self, reported: &Reported) -> Option<TaskId> {
        reported
            .report
            .budget_root(self.found.get(&reported.task)?, reported.agent)
    }
}

/// A report with all that it counts against.
struct Charge<'a> {
    reported: &'a Reported,
    task: &'a Task,
    root: Option<&'a Task>,
    needs: Vec<Need<'a>>,
}

impl<'a> Charge<'a> {
    fn of(
        reported: &'a Reported,
        tasks: &'a Tasks,
        rules: &'a Rulebook,
        now: Timestamp,
    ) -> StoreResult<Self> {
        let task = tasks.get(reported.task)?;
        let root = match tasks.budget_root(reported).map(|root| tasks.get(root)) {
            Some(Err(StoreError::NotFound)) => None,
            root => root.transpose()?,
        };
        let needs = match reported.report.foreign_owner {
            Some(seller) => rules.needs_of_seller(UserId::from_bytes(seller), task, now),
            None => rules.needs(task, now),
        };
        let mut needs = needs.unwrap_or_default();
        needs.retain(|need| matches!(need.bound, Bound::Use(_)));
        Ok(Self {
            reported,
            task,
            root,
            needs,
        })
    }

    fn meters(&self) -> impl Iterator<Item = (TaskId, &'a str)> {
        self.root.into_iter().flat_map(|root| {
            root.budget()
                .into_iter()
                .flat_map(|(budget, _)| budget.amounts.iter())
                .map(|(meter, _)| (root.id, meter))
        })
    }
}

/// What is counted so far. Each report sees those before it.
#[derive(Clone, Default)]
struct Counters {
    allowances: BTreeMap<AllowanceId, AllowanceRow>,
    budgets: BTreeMap<TaskId, Amounts>,
    known: HashSet<ReportKey>,
}

impl Counters {
    /// Also returns whether the report was counted for the first time.
    fn decide(&mut self, charge: &Charge<'_>, now: Timestamp) -> (Verdict, bool) {
        let Charge {
            reported,
            task,
            root,
            needs,
        } = charge;

        let mut metered = Vec::new();
        for need in needs {
            let state = self
                .allowances
                .get_mut(&need.allowance)
                .map(|row| std::mem::take(&mut row.state));
            let state = AllowanceState {
                bound: Some(need.bound),
                ..state.unwrap_or_default()
            };
            metered.push(Metered { need: *need, state });
        }

        let mut tree = root.map(|root| Tree {
            root: root.clone(),
            used: self.budgets.remove(&root.id).unwrap_or_default(),
        });
        let is_known = self.known.contains(&key_of(reported));
        let verdict = reported
            .report
            .decide(task, is_known, &mut metered, tree.as_mut(), now);

        for Metered { need, state } in metered {
            self.allowances
                .entry(need.allowance)
                .and_modify(|row| row.state = state);
        }

        self.budgets
            .extend(tree.map(|tree| (tree.root.id, tree.used)));
        let is_new =
            matches!(verdict, Verdict::Counted { .. }) && self.known.insert(key_of(reported));
        (verdict, is_new)
    }
}

/// A report fails with `Locked` if it was left out.
pub async fn count(
    sql: &Sql<'_>,
    cache: &RuleCache,
    reports: &[Reported],
    locks: Locks,
    now: Timestamp,
) -> Result<Vec<StoreResult<Verdict>>, Failure> {
    let mut tasks = Tasks::default();
    let locking = tasks.lock(
        sql,
        reports.iter().map(|reported| reported.task).collect(),
        locks,
    );
    let (rules, (), known) = try_join3(cache.refresh(sql), locking, known(sql, reports)).await?;
    let roots = reports
        .iter()
        .filter_map(|reported| tasks.budget_root(reported))
        .collect();
    tasks.lock(sql, roots, locks).await?;
    let mut charges: Vec<_> = reports
        .iter()
        .map(|reported| Charge::of(reported, &tasks, &rules, now))
        .collect();

    let mut allowances = Allowances::new(rules.version, now);
    if locks == Locks::Skip {
        Box::pin(skip_busy(sql, &mut charges)).await?;
    }
    let mut stored = Counters {
        known,
        ..Counters::default()
    };
    if charges
        .iter()
        .flatten()
        .any(|charge| charge.root.is_some() || !charge.needs.is_empty())
    {
        stored = Box::pin(lock_counters(sql, reports, &charges, &mut allowances)).await?;
    }

    let mut counters = stored.clone();
    let mut verdicts = Vec::new();
    let mut rows = Vec::new();
    for charge in charges {
        verdicts.push(charge.map(|charge| {
            let (verdict, is_new) = counters.decide(&charge, now);
            let Reported { report, .. } = charge.reported;
            let (task, key) = key_of(charge.reported);
            let owner = report
                .foreign_owner
                .unwrap_or_else(|| owner_of(charge.task));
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
            rows.extend(report.amounts.iter().filter(|_| is_new).map(row));
            verdict
        }));
    }
    write(sql, rows, &stored, counters, &allowances)
        .await
        .map(|()| verdicts)
}

async fn known(sql: &Sql<'_>, reports: &[Reported]) -> Result<HashSet<ReportKey>, Failure> {
    let keys: Vec<_> = reports
        .iter()
        .map(key_of)
        .map(|(task, key)| Vec::from(values![task, key]))
        .collect();
    let query = "SELECT task, report FROM task_usage WHERE task IN (?1) AND report = ?2";
    Ok(sql
        .each_returning(query, &keys, |row| Ok((row.take()?, row.take()?)))
        .await?
        .into_iter()
        .collect())
}

fn needed(charges: &[StoreResult<Charge<'_>>]) -> Vec<(AllowanceId, UserId)> {
    charges
        .iter()
        .flatten()
        .flat_map(|charge| &charge.needs)
        .map(|need| (need.allowance, need.owner))
        .collect()
}

async fn skip_busy(sql: &Sql<'_>, charges: &mut [StoreResult<Charge<'_>>]) -> Result<(), Failure> {
    let roots = charges
        .iter()
        .flatten()
        .filter_map(|charge| Some(*charge.root?.id.as_bytes()))
        .collect();
    let busy = SHARED_ROWS
        .stalled(sql, needed(charges).into_iter().map(|(id, _)| id).collect())
        .await?;
    let busy_roots = BUDGETS.stalled(sql, roots).await?;
    let is_busy = |charge: &Charge<'_>| {
        charge
            .needs
            .iter()
            .any(|need| busy.contains(&need.allowance))
            || charge
                .root
                .is_some_and(|root| busy_roots.contains(root.id.as_bytes()))
    };

    for charge in charges
        .iter_mut()
        .filter(|charge| charge.as_ref().is_ok_and(is_busy))
    {
        *charge = Err(StoreError::Locked);
    }

    Ok(())
}

/// The known reports are read once more, since another node may have counted a repeated one while
/// it held these locks.
async fn lock_counters(
    sql: &Sql<'_>,
    reports: &[Reported],
    charges: &[StoreResult<Charge<'_>>],
    allowances: &mut Allowances,
) -> Result<Counters, Failure> {
    let ids: BTreeSet<_> = needed(charges).into_iter().map(|(id, _)| id).collect();
    allowances.lock(sql, needed(charges)).await?;
    let meters: BTreeSet<_> = charges.iter().flatten().flat_map(Charge::meters).collect();
    let meters: Vec<_> = meters
        .into_iter()
        .map(|(root, meter)| Vec::from(values![root, meter]))
        .collect();

    let lock = "INSERT INTO budget_usage (task, meter, amount) VALUES (?1, ?2, 0)
        ON CONFLICT (task, meter) DO UPDATE SET amount = budget_usage.amount WHERE false";
    sql.defer_each(lock, &meters).await?;
    let of_budgets =
        "SELECT task, meter, amount FROM budget_usage WHERE task IN (?1) AND meter = ?2";
    let used = sql.each_returning(of_budgets, &meters, |row| {
        Ok((row.take()?, row.take()?, row.take()?))
    });
    let (found, used, known) = try_join3(
        allowances.read(sql, ids.into_iter().collect()),
        used,
        known(sql, reports),
    )
    .await?;

    let allowances = found
        .into_iter()
        .filter_map(|(id, stored)| Some((id, stored.row?)))
        .collect();
    let mut counters = Counters {
        allowances,
        budgets: BTreeMap::new(),
        known,
    };

    for (root, meter, amount) in used {
        counters.budgets.entry(root).or_default().add(meter, amount);
    }
    Ok(counters)
}

async fn write(
    sql: &Sql<'_>,
    rows: Vec<Vec<Value<'_>>>,
    stored: &Counters,
    counters: Counters,
    allowances: &Allowances,
) -> Result<(), Failure> {
    let mut writes = Writes::default();
    let insert = "INSERT INTO task_usage (task, report, meter, amount, step, owner, at) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
        ON CONFLICT DO NOTHING";
    writes.add(insert, rows);
    let changed = counters
        .allowances
        .into_iter()
        .filter(|(id, row)| stored.allowances.get(id) != Some(row));

    // A later batch of the queues sets the time anew. Claims are counted only in other allowances.
    let changed: Vec<_> = changed
        .map(|(id, row)| {
            (
                id,
                Some(AllowanceRow {
                    claims: Some(0),
                    ..row
                }),
            )
        })
        .collect();

    allowances.write(&changed, &mut writes);
    let changed = counters
        .budgets
        .iter()
        .filter(|(root, used)| stored.budgets.get(root) != Some(used));
    writes.add(
        "UPDATE budget_usage SET amount = ?3 WHERE task IN (?1) AND meter = ?2",
        changed.flat_map(|(root, used)| {
            used.iter()
                .map(|(meter, amount)| Vec::from(values![*root, meter, amount]))
        }),
    );
    writes.run(sql).await
}
