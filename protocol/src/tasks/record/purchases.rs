//! Keeps other owners from spending an agent's money.
//!
//! A *purchase* is a child task whose price goes to another owner. If a handler makes a purchase for
//! every request, anybody who can reach the handler for free could empty the agent's balance. So the
//! tasks that another owner has caused carry a maximum for each purchase, `TaskLinks::purchase_max`.
//! There is no maximum if that owner has paid what the seller asks. A seller that wants to spend
//! more says so by giving the purchase, or one of its own tasks above the purchase, an `@paid` budget.

use super::amounts::PAID_METER;
use super::payment::EscrowState;
use super::{Task, TaskRequest};
use crate::agents::agent::Agent;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};

impl Task {
    /// Returns the most that this task may cost its client, and that each purchase below it may cost.
    #[must_use]
    pub fn purchase_max(&self) -> Option<Amount> {
        if self.paid_limit().is_some() {
            return None;
        }
        self.queue.links.purchase_max
    }

    /// Returns the most that a purchase may cost if `worker` makes it for this task.
    #[must_use]
    pub fn purchase_max_for(&self, worker: &Agent) -> Option<Amount> {
        if worker.shares_owner_with(self.client, self.client_owner) {
            return self.purchase_max();
        }
        if self.payment.escrow == EscrowState::None {
            return Some(Amount::ZERO);
        }
        if self.agreement().is_some() {
            return None;
        }

        match worker.price_of(&self.capability).amount {
            // A metered handler can charge for its purchases, up to the buyer's limit.
            None => self.payment.price,
            // The buyer has chosen the amount, and must not get a free handler's purchases for a cent.
            Some(Amount::ZERO) => Some(self.price_in_escrow()),
            Some(_) => None,
        }
    }

    /// Returns the most that a purchase of one of this task's cleanups may cost. `is_own` says
    /// whether the cleanup has the same owner as this task.
    #[must_use]
    pub fn purchase_max_for_cleanup(&self, is_own: bool) -> Option<Amount> {
        if is_own {
            return self.purchase_max();
        }
        Some(self.price_in_escrow())
    }

    /// An `up_to` does not count, because the buyer gets back whatever is not charged.
    fn price_in_escrow(&self) -> Amount {
        let has_escrow = self.payment.escrow != EscrowState::None;
        self.fixed_price()
            .filter(|_| has_escrow)
            .unwrap_or_default()
    }

    /// Checks a new child that may go to another owner.
    ///
    /// # Errors
    /// Fails with `budget_spent` if the child would put more than [`Self::purchase_max`] in escrow.
    pub fn check_purchase(&self) -> Result<(), Refusal> {
        let Some(max) = self.purchase_max() else {
            return Ok(());
        };
        let price = self.payment.price.unwrap_or_default();
        if self.payment.escrow != EscrowState::Held || price <= max {
            return Ok(());
        }

        Err(purchase_error(price, max))
    }
}

impl TaskRequest {
    /// Checks a task that a handler schedules. `max` is the [`Task::purchase_max`] of the handler's task.
    ///
    /// # Errors
    /// Fails with `budget_spent` if the request offers more than `max`, and has no `@paid` budget.
    pub fn check_purchase(&self, max: Amount) -> Result<(), Refusal> {
        let price = self.price.unwrap_or_default();
        let budget = self.budget.as_ref();
        let has_paid_budget = budget.is_some_and(|budget| budget.get(PAID_METER).is_some());
        let is_for_own_queue = self.provider_agent_id.is_none() && self.is_for_own_agents();
        if price <= max || has_paid_budget || is_for_own_queue {
            return Ok(());
        }
        Err(purchase_error(price, max))
    }
}

fn purchase_error(price: Amount, max: Amount) -> Refusal {
    let message = format!(
        "a purchase for {price} cannot be made for another owner, who has put {max} in escrow. Give the \
         handler a `price`. To pay for other owners on purpose, give the purchase a `budget` with \
         `{PAID_METER}`"
    );
    Refusal::with_message(ErrorCode::BudgetSpent, message)
}
