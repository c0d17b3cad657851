//! Records the price of a new task in three ways. The price is counted against the budgets that
//! cover the task, and is added to the usage of the task's owner. If the price comes from an
//! agreement that a buyer and a seller negotiated, the agreement is marked as used. A refund
//! reverses all three.
//!
//! This happens in the transaction that creates or ends the task, so every way of creating a task
//! respects the limits. A child whose price exceeds a budget is rejected and not stored. Its parent
//! then sleeps, as it does for any exhausted budget, and tries again later.
//!
//! If the provider charges as it works, the maximum (`up_to`) is stored as the price, and
//! `Task::charges` returns the amount charged so far. `Task::fixed_price` and `Task::refund`
//! account for this.

use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::owner_of;
use muster_protocol::tasks::record::amounts::PAID_METER;
use muster_protocol::tasks::record::{Task, TaskStatus};

use super::{paid_budgets, price_errors};
use crate::StoreError;
use crate::sql::{Sql, SqlFailure, values};

/// The table `task_usage` has a row for each usage report and meter (a named counter). A task's
/// price is stored there under this report id and the meter `PAID_METER`.
const PRICE_REPORT: [u8; 16] = [0; 16];

/// Records the prices of created tasks and the refunds of ended tasks. Runs no statement for tasks
/// that have no price, agreement or payment budget.
pub async fn record_prices_and_refunds(sql: &Sql<'_>, jobs: &[Job]) -> Result<(), SqlFailure> {
    // `as_created` is set only if this transaction creates the task.
    let created: Vec<&Task> = jobs
        .iter()
        .filter(|job| job.as_created.is_some())
        .filter_map(Job::task)
        .collect();
    let ended: Vec<&Task> = jobs
        .iter()
        .filter(|job| job.as_created.is_none() && job.has_just_ended())
        .filter_map(Job::task)
        .collect();
    use_agreements(sql, &created, &ended).await?;

    let refunded: Vec<&Task> = ended
        .into_iter()
        .filter(|task| task.is_refunded())
        .collect();
    let later_refunds = later_refunds(jobs);
    let mut all_refunds = later_refunds.clone();
    for task in &refunded {
        all_refunds.push((*task, task.refund()));
    }
    paid_budgets::update(sql, &created, &all_refunds).await?;

    let metered = created
        .iter()
        .filter(|task| task.payment.is_priced() && !task.is_refunded());
    let rows: Vec<_> = metered
        .map(|task| {
            Vec::from(values![
                task.id,
                PRICE_REPORT,
                PAID_METER,
                task.payment.price,
                owner_of(task),
                task.created_at
            ])
        })
        .collect();
    let insert = "INSERT INTO task_usage (task, report, meter, amount, owner, at) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    sql.defer_each(insert, &rows).await?;

    let mut unpaid = Vec::new();
    let mut partly_paid = Vec::new();
    for task in refunded {
        match task.charges().map_or(0, |charges| charges.charged.micros()) {
            0 => unpaid.push(Vec::from(values![task.id, PRICE_REPORT])),
            charged => partly_paid.push(Vec::from(values![task.id, PRICE_REPORT, charged])),
        }
    }
    for (task, _) in later_refunds {
        match task.kept_amount().micros() {
            0 => unpaid.push(Vec::from(values![task.id, PRICE_REPORT])),
            kept => partly_paid.push(Vec::from(values![task.id, PRICE_REPORT, kept])),
        }
    }
    sql.defer_each(
        "UPDATE task_usage SET amount = ?3 WHERE task IN (?1) AND report = ?2",
        &partly_paid,
    )
    .await?;
    sql.defer_each(
        "DELETE FROM task_usage WHERE task IN (?1) AND report = ?2",
        &unpaid,
    )
    .await
}

/// Returns the refunds of money that a provider had already earned, each with its task.
fn later_refunds(jobs: &[Job]) -> Vec<(&Task, Amount)> {
    let mut refunds = Vec::new();
    for job in jobs {
        for refund in job.refunds() {
            refunds.extend(job.task().map(|task| (task, refund.amount)));
        }
    }
    refunds
}

/// Marks the agreements of created tasks as used, and fails if one is used or withdrawn. An agreement
/// becomes available again if its task ends without completing.
async fn use_agreements(
    sql: &Sql<'_>,
    created: &[&Task],
    ended: &[&Task],
) -> Result<(), SqlFailure> {
    let insert = "INSERT INTO used_agreements (agreement) VALUES (?1) ON CONFLICT DO NOTHING";
    for task in created {
        if let Some(agreement) = task.agreement()
            && sql.execute(insert, &values![agreement]).await? == 0
        {
            let withdrawal =
                "SELECT 1 FROM used_agreements WHERE agreement = ?1 AND withdrawn_at IS NOT NULL";
            if sql.exists(withdrawal, &values![agreement]).await? {
                let refusal = Box::new(ErrorCode::AgreementWithdrawn.into());
                return Err(StoreError::Refused(refusal).into());
            }

            let error =
                price_errors::for_rejected_price(sql, task, ErrorCode::AgreementUsed.into())
                    .await?;
            return Err(error.into());
        }
    }

    let unpaid = ended
        .iter()
        .filter(|task| task.status != TaskStatus::Completed);
    let freed: Vec<_> = unpaid
        .filter_map(|task| Some(Vec::from(values![task.agreement()?])))
        .collect();
    sql.defer_each(
        "DELETE FROM used_agreements WHERE agreement IN (?1)",
        &freed,
    )
    .await
}
