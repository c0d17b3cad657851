//! Stores how much has been paid to other agents under each budget that limits payments. See
//! [`PaymentBudgets`].
//!
//! A *payer* is a task with such a budget. The budget covers the prices of the payer and its
//! descendants. A payer and its retries form a *family*, which shares one total. The table
//! `paid_budgets` has a row for each payer, and every row of a family repeats the family's total.

use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::amounts::{MeterAmounts, PAID_METER};
use muster_protocol::usage::paid::{
    Payer, PaymentBudgets, over_budget_error, possible_payers, retried_payer,
};
use muster_protocol::usage::report::TreeBudget;

use super::price_errors;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};

/// Reads the totals of every budget that may cover one of these tasks. If one of the tasks is a
/// retry, this also reads the total of the original task, because the two tasks share a budget.
async fn read_budgets(
    sql: &Sql<'_>,
    tasks: &[&Task],
    lock_clause: &str,
) -> Result<PaymentBudgets, SqlFailure> {
    let mut budgets = PaymentBudgets::default();
    let ids: Vec<TaskId> = tasks
        .iter()
        .flat_map(|task| possible_payers(task).chain(retried_payer(task)))
        .collect();
    if ids.is_empty() {
        return Ok(budgets);
    }

    let query = format!(
        "SELECT task, family, owner, amount FROM paid_budgets
         WHERE family = ANY(ARRAY(SELECT family FROM paid_budgets WHERE task = ANY(?1))) ORDER BY family, task {lock_clause}"
    );
    let decode = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            Payer {
                family: row.take()?,
                owner: row.take()?,
            },
            row.take()?,
        ))
    };

    for (task, payer, amount) in sql.many(&query, &[Value::ids(ids)], decode).await? {
        budgets.payers.insert(task, payer);
        budgets.family_totals.insert(payer.family, amount);
    }
    Ok(budgets)
}

/// Adds a new task's price to the totals of the budgets that cover it. If a budget is then
/// exceeded, returns the task that has that budget.
async fn add_and_check(
    sql: &Sql<'_>,
    budgets: &mut PaymentBudgets,
    task: &Task,
) -> Result<Option<Task>, SqlFailure> {
    budgets.add(task);
    let mut payers = Vec::new();
    let mut ancestors = Vec::new();
    for (id, family) in budgets.budgets_covering(task) {
        if id != task.id {
            ancestors.push(id);
        } else if family != task.id {
            // This task is a retry, so also check its price against its own budget. For an original
            // task, that check was already made at submission. Checking early is better, because a
            // rejection here fails a transaction that other tasks share.
            payers.push(task.without_input());
        }
    }

    if !ancestors.is_empty() {
        let query = format!("SELECT {} FROM tasks WHERE id = ANY(?1)", *WITHOUT_INPUT);
        payers.extend(
            sql.many(&query, &[Value::ids(ancestors)], read_task)
                .await?,
        );
    }

    Ok(budgets.first_exceeded(payers))
}

/// If this task's price would exceed a payment budget, returns that budget. Its usage includes the
/// price. Takes no locks.
pub async fn exceeded_by(sql: &Sql<'_>, task: &Task) -> Result<Option<TreeBudget>, SqlFailure> {
    let mut budgets = read_budgets(sql, &[task], "").await?;
    let Some(payer) = add_and_check(sql, &mut budgets, task).await? else {
        return Ok(None);
    };

    // Read the totals again and repeat the check, because a refund may have lowered them since the
    // first read. Without this, the task could end up waiting for a refund that has already
    // happened.
    let mut budgets = read_budgets(sql, &[task], "").await?;
    budgets.add(task);
    let Some(root) = budgets.first_exceeded(vec![payer]) else {
        return Ok(None);
    };

    let mut used = MeterAmounts::default();
    used.add(PAID_METER.to_owned(), budgets.total_of(&root).unwrap_or(0));
    Ok(Some(TreeBudget { root, used }))
}

/// Adds the prices of created tasks and subtracts refunds. Fails if a price exceeds a budget.
pub async fn update(
    sql: &Sql<'_>,
    created: &[&Task],
    refunds: &[(&Task, Amount)],
) -> Result<(), SqlFailure> {
    let mut tasks = created.to_vec();
    for (task, _) in refunds {
        tasks.push(*task);
    }

    let mut budgets = read_budgets(sql, &tasks, "FOR UPDATE").await?;
    for (task, amount) in refunds {
        budgets.refund(task, *amount);
    }

    let mut new_payer_rows = Vec::new();
    for task in created {
        if let Some(payer) = add_and_check(sql, &mut budgets, task).await? {
            return Err(price_errors::for_rejected_price(
                sql,
                task,
                over_budget_error(task, &payer),
            )
            .await?
            .into());
        }

        if let Some(payer) = budgets.payers.get(&task.id) {
            new_payer_rows.push(Vec::from(values![task.id, payer.family, payer.owner]));
        }
    }

    sql.defer_each(
        "INSERT INTO paid_budgets (task, family, owner, amount) VALUES (?1, ?2, ?3, 0)",
        &new_payer_rows,
    )
    .await?;

    // A task and its retries form a family, and all their rows hold the same total. Update the rows
    // by family rather than by task. That also covers a retry whose row was added while this
    // transaction waited for its locks.
    let sums: Vec<_> = budgets
        .family_totals
        .into_iter()
        .map(|(family, sum)| Vec::from(values![family, sum]))
        .collect();
    sql.defer_each(
        "UPDATE paid_budgets SET amount = ?2 WHERE family IN (?1) AND amount <> ?2",
        &sums,
    )
    .await
}
