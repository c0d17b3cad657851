//! Counts a report for its task, its budget and its rules. It locks the rules before the budget.

mod sums;

use async_trait::async_trait;
use muster_actors::ports::store::{StoreError, StoreResult, UsageStore};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::allowance::{AllowanceId, AllowanceState, Bound};
use muster_protocol::rules::rulebook::{Need, Rulebook};
use muster_protocol::tasks::position::owner_of;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::amounts::Amounts;
use muster_protocol::usage::report::{Metered, Tree, UsageReport, Verdict};
use muster_protocol::usage::view::{TaskUsage, UsageQuery, UsageSum};

use super::rules::batch::{LOCK, read_state};
use super::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::SqlStore;
use crate::append::steps::hash_of;
use crate::sql::{Failure, Row, Sql, Value, Writes, transaction, values};

/// The lock keeps the task from being deleted before its new rows can be seen.
async fn task_of(sql: &Sql<'_>, id: TaskId) -> Result<Option<Task>, Failure> {
    sql.optional(
        &format!("SELECT {} FROM tasks WHERE id = ?1 FOR KEY SHARE", *WITHOUT_INPUT),
        &values![id],
        read_task,
    )
    .await
}

async fn allowances<'a>(
    sql: &Sql<'_>,
    rules: &'a Rulebook,
    task: &Task,
    now: Timestamp,
) -> Result<Vec<Metered<'a>>, Failure> {
    let mut needs: Vec<Need<'a>> = rules.needs(task, now).unwrap_or_default();
    needs.retain(|need| matches!(need.bound, Bound::Use(_)));
    if needs.is_empty() {
        return Ok(Vec::new());
    }
    sql.lock(LOCK, &[]).await?;
    let ids = [Value::Ids(needs.iter().map(|need| need.allowance).collect())];
    let read = |row: &mut Row<'_>| Ok((row.take()?, read_state(row.cell()?)));
    let stored: Vec<(AllowanceId, AllowanceState)> =
        sql.many("SELECT id, state FROM allowances WHERE id = ANY(?1)", &ids, read).await?;
    let metered = |need: Need<'a>| {
        let state = stored.iter().find(|(id, _)| *id == need.allowance).map(|(_, state)| state.clone());
        Metered { state: AllowanceState { bound: Some(need.bound), ..state.unwrap_or_default() }, need }
    };
    Ok(needs.into_iter().map(metered).collect())
}

/// Writing the rows locks them, so each report sees all before it.
async fn tree_of(sql: &Sql<'_>, root: Task) -> Result<Tree, Failure> {
    let lock = "INSERT INTO budget_usage (task, meter, amount) VALUES (?1, ?2, 0)
        ON CONFLICT (task, meter) DO UPDATE SET amount = budget_usage.amount RETURNING amount";
    let mut used = Amounts::default();
    let meters: Vec<String> = root
        .budget()
        .iter()
        .flat_map(|(budget, _)| budget.amounts.iter())
        .map(|(meter, _)| meter.into())
        .collect();
    for meter in meters {
        let amount = sql.one(lock, &values![root.id, &meter], |row| row.take()).await?;
        used.add(meter, amount);
    }
    Ok(Tree { root, used })
}

async fn count(
    sql: &Sql<'_>,
    rules: &Rulebook,
    id: TaskId,
    agent: AgentId,
    report: &UsageReport,
    now: Timestamp,
) -> Result<Verdict, Failure> {
    let task = task_of(sql, id).await?.ok_or(StoreError::NotFound)?;
    let root = match task.budget_root().filter(|_| report.spends_budget(&task, agent)) {
        Some(root) if root == id => Some(task.clone()),
        Some(root) => task_of(sql, root).await?,
        None => None,
    };
    let mut allowances =
        if report.is_foreign { Vec::new() } else { allowances(sql, rules, &task, now).await? };
    let mut tree = match root {
        Some(root) => Some(tree_of(sql, root).await?),
        None => None,
    };
    let key = hash_of(&report.id);
    let is_known =
        sql.exists("SELECT 1 FROM task_usage WHERE task = ?1 AND report = ?2", &values![id, key]).await?;
    let before: Vec<AllowanceState> = allowances.iter().map(|metered| metered.state.clone()).collect();
    let verdict = report.decide(&task, is_known, &mut allowances, tree.as_mut(), now);

    let mut writes = Writes::default();
    let changed = allowances.iter().zip(before).filter(|(metered, before)| metered.state != *before);
    // A batch sets the time anew when it comes.
    writes.add(
        "INSERT INTO allowances (id, owner, due_at, state) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (id) DO UPDATE SET due_at = coalesce(allowances.due_at, excluded.due_at), state = excluded.state",
        changed.map(|(Metered { need, state }, _)| {
            Vec::from(values![need.allowance, need.owner, state.ends_at(now).unwrap_or(now), Json::of(state)])
        }),
    );
    if matches!(verdict, Verdict::Counted { .. }) && !is_known {
        let owner = if report.is_foreign { [0; 16] } else { owner_of(&task) };
        let step = report.step.as_ref();
        writes.add(
            "INSERT INTO task_usage (task, report, meter, amount, step, owner, at) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
            ON CONFLICT DO NOTHING",
            report.amounts.iter().map(|(meter, amount)| Vec::from(values![id, key, meter, amount, step, owner, now])),
        );
        let totals = tree
            .iter()
            .flat_map(|tree| tree.used.iter().map(|(meter, amount)| (tree.root.id, meter, amount)));
        writes.add(
            "INSERT INTO budget_usage (task, meter, amount) VALUES (?1, ?2, ?3)
            ON CONFLICT (task, meter) DO UPDATE SET amount = excluded.amount",
            totals.map(|(root, meter, amount)| Vec::from(values![root, meter, amount])),
        );
    }
    writes.run(sql).await?;
    Ok(verdict)
}

#[async_trait]
impl UsageStore for SqlStore {
    async fn report_usage(
        &self,
        task: TaskId,
        agent: AgentId,
        report: UsageReport,
        now: Timestamp,
    ) -> StoreResult<Verdict> {
        let cache = self.rules.clone();
        self.write(transaction!(
            |sql| count(sql, &*cache.refresh(sql).await?, task, agent, &report, now).await
        ))
        .await
    }

    async fn task_usage(&self, task: TaskId, with_tree: bool) -> StoreResult<TaskUsage> {
        self.read(transaction!(|sql| sums::of_task(sql, task, with_tree).await)).await
    }

    async fn usage_of_tagged_trees(&self, tag: [u8; 16]) -> StoreResult<Amounts> {
        let roots = "id = ANY(ARRAY(SELECT task FROM task_tags WHERE tag = ?1))";
        self.read(transaction!(|sql| sums::of_trees(sql, roots, tag.into()).await)).await
    }

    async fn usage_sums(&self, owner: Option<[u8; 16]>, query: UsageQuery) -> StoreResult<Vec<UsageSum>> {
        self.read(transaction!(|sql| sums::of_owner(sql, owner, &query).await)).await
    }
}
