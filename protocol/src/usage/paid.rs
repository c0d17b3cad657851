//! Checks that the prices of tasks stay within the budgets that limit payments.
//!
//! A task's price counts against the task's own budget, and against the budgets of all ancestors
//! that have the same owner. A task and its retries form a *family*, which shares one total of
//! payments. Each task of the family compares that total with its own limit. The purchases of a
//! cleanup count as if the task that registered the cleanup had made them.
//!
//! A task's *owner* is the user whose agent submitted it. `Task::paid_limit` is the limit on
//! payments in the task's own budget, if there is one.

use std::collections::{BTreeMap, HashMap};

use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::tasks::position::owner_of;
use crate::tasks::record::Task;
use crate::tasks::record::amounts::PAID_METER;

/// A task whose budget limits payments.
#[derive(Clone, Copy, Debug)]
pub struct Payer {
    /// A task and its retries form a *family*, and share one total of payments. This is the id of
    /// the family's first task.
    pub family: TaskId,
    pub owner: [u8; 16],
}

#[derive(Debug, Default)]
pub struct PaymentBudgets {
    pub payers: HashMap<TaskId, Payer>,
    /// How much each family (a task and its retries) has spent, in millionths. The total includes
    /// prices that are still in escrow.
    pub family_totals: BTreeMap<TaskId, i64>,
}

fn price_of(task: &Task) -> i64 {
    task.payment.price.unwrap_or_default().micros()
}

/// Returns the tasks whose budgets may count this task's price.
pub fn possible_payers(task: &Task) -> impl Iterator<Item = TaskId> {
    let links = task.payment.is_priced().then_some(&task.queue.links);
    links.into_iter().flat_map(|links| {
        let own_id = task.paid_limit().map(|_| task.id);
        let above = links.outer_payers.iter().chain(&links.ancestors);
        above.copied().chain(own_id)
    })
}

/// If this task is a retry and its budget limits payments, returns the id of the task that it
/// retries. The two tasks share one total of payments.
#[must_use]
pub fn retried_payer(task: &Task) -> Option<TaskId> {
    task.paid_limit()?;
    task.queue.retry_of
}

impl PaymentBudgets {
    /// Returns the budgets that this task's price counts against. Each item is a pair of ids: the
    /// task that has the budget, and that task's family (the task and its retries).
    #[must_use]
    pub fn budgets_covering(&self, task: &Task) -> Vec<(TaskId, TaskId)> {
        let payers = possible_payers(task).filter_map(|id| Some((id, self.payers.get(&id)?)));
        payers
            .filter(|(_, payer)| payer.owner == owner_of(task))
            .map(|(id, payer)| (id, payer.family))
            .collect()
    }

    /// Adds a new task's budget, and counts its price.
    pub fn add(&mut self, task: &Task) {
        if task.paid_limit().is_some() {
            let retried_payer = retried_payer(task).and_then(|old| self.payers.get(&old));
            let family = retried_payer.map_or(task.id, |old| old.family);
            self.payers.insert(
                task.id,
                Payer {
                    family,
                    owner: owner_of(task),
                },
            );
            self.family_totals.entry(family).or_default();
        }

        self.add_to_totals(task, price_of(task) - task.refund().micros());
    }

    /// Subtracts an amount that has gone back to the task's client.
    pub fn refund(&mut self, task: &Task, amount: Amount) {
        self.add_to_totals(task, -amount.micros());
    }

    fn add_to_totals(&mut self, task: &Task, micros: i64) {
        for (_, family) in self.budgets_covering(task) {
            self.family_totals
                .entry(family)
                .and_modify(|sum| *sum = sum.saturating_add(micros));
        }
    }

    /// Returns how much has been spent from the budget of `payer`, in millionths.
    #[must_use]
    pub fn total_of(&self, payer: &Task) -> Option<i64> {
        let family = self.payers.get(&payer.id)?.family;
        self.family_totals.get(&family).copied()
    }

    /// Returns one of the `payers` whose limit on payments is exceeded, if any. A payer is a task
    /// whose budget limits payments.
    ///
    /// An exceeded budget makes the new task either fail or wait. If budgets of both kinds are
    /// exceeded, this function picks one that makes the task fail. The task would fail anyway, so
    /// making it wait first would be pointless.
    #[must_use]
    pub fn first_exceeded(&self, payers: Vec<Task>) -> Option<Task> {
        payers
            .into_iter()
            .filter(|task| self.total_of(task) > task.paid_limit())
            .min_by_key(Task::waits_if_spent)
    }
}

/// Returns the error for a task whose price would exceed the budget of `payer`.
#[must_use]
pub fn over_budget_error(task: &Task, payer: &Task) -> Refusal {
    let limit = payer
        .paid_limit()
        .and_then(Amount::from_micros)
        .unwrap_or_default();
    let price = task.payment.price.unwrap_or_default();
    Refusal::with_message(
        ErrorCode::BudgetSpent,
        format!(
            "a price of {price} would exceed the budget, which limits total payments (`{PAID_METER}`) to {limit}"
        ),
    )
}
