//! Decides whether budgets have room for prices.
//!
//! A price counts against the budget of its own task, and against those of all ancestors with the
//! same owner. A task and its retries form a *family*, which has one sum. Each of them compares
//! that sum with its own limit.

use std::collections::{BTreeMap, HashMap};

use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::tasks::position::owner_of;
use crate::tasks::record::Task;
use crate::tasks::record::amounts::PAID;

/// A task that has a limit on prices.
#[derive(Clone, Copy, Debug)]
pub struct Payer {
    /// The id of the family's first task.
    pub family: TaskId,
    pub owner: [u8; 16],
}

#[derive(Debug, Default)]
pub struct PaidBudgets {
    pub payers: HashMap<TaskId, Payer>,
    /// By family: the prices that are held or were paid, in millionths.
    pub sums: BTreeMap<TaskId, i64>,
}

fn price_of(task: &Task) -> i64 {
    task.payment.price.unwrap_or_default().micros()
}

/// The tasks whose budgets may count this task's price.
pub fn possible_payers(task: &Task) -> impl Iterator<Item = TaskId> {
    let record = task.queue.as_ref().filter(|_| task.payment.is_priced());
    record.into_iter().flat_map(|record| {
        record
            .links
            .ancestors
            .iter()
            .copied()
            .chain(task.paid_limit().map(|_| task.id))
    })
}

/// The task whose family a new task joins.
#[must_use]
pub fn continued_payer(task: &Task) -> Option<TaskId> {
    task.queue
        .as_ref()?
        .retry_of
        .filter(|_| task.paid_limit().is_some())
}

impl PaidBudgets {
    /// The tasks whose budgets count this task's price, each with its family.
    #[must_use]
    pub fn covering(&self, task: &Task) -> Vec<(TaskId, TaskId)> {
        let known = possible_payers(task).filter_map(|id| Some((id, self.payers.get(&id)?)));
        known
            .filter(|(_, payer)| payer.owner == owner_of(task))
            .map(|(id, payer)| (id, payer.family))
            .collect()
    }

    /// Adds a new task's budget, and counts its price.
    pub fn add(&mut self, task: &Task) {
        if task.paid_limit().is_some() {
            let continued = continued_payer(task).and_then(|old| self.payers.get(&old));
            let family = continued.map_or(task.id, |old| old.family);
            self.payers.insert(
                task.id,
                Payer {
                    family,
                    owner: owner_of(task),
                },
            );
            self.sums.entry(family).or_default();
        }

        self.change(task, price_of(task) - task.refund().micros());
    }

    pub fn refund(&mut self, task: &Task) {
        self.change(task, -task.refund().micros());
    }

    fn change(&mut self, task: &Task, micros: i64) {
        for (_, family) in self.covering(task) {
            self.sums
                .entry(family)
                .and_modify(|sum| *sum = sum.saturating_add(micros));
        }
    }

    /// One of these tasks whose limit is exceeded. A budget that fails comes first, since no grant
    /// elsewhere could help.
    #[must_use]
    pub fn first_exceeded(&self, payers: Vec<Task>) -> Option<Task> {
        let sum = |task: &Task| self.sums.get(&self.payers.get(&task.id)?.family).copied();
        payers
            .into_iter()
            .filter(|task| sum(task) > task.paid_limit())
            .min_by_key(Task::waits_if_spent)
    }
}

/// The error for a task whose price does not fit the budget of `payer`.
#[must_use]
pub fn over_budget(task: &Task, payer: &Task) -> Refusal {
    let limit = payer
        .paid_limit()
        .and_then(Amount::from_micros)
        .unwrap_or_default();
    let price = task.payment.price.unwrap_or_default();
    Refusal::saying(
        ErrorCode::BudgetSpent,
        format!(
            "a price of {price} would exceed the budget, which limits total payments (`{PAID}`) to {limit}"
        ),
    )
}
