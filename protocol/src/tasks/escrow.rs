//! The ledger entries that put a task's price in escrow while the task runs. The price is later
//! either paid to the provider or refunded to the client.
//!
//! A price between owners goes into escrow. Within one owner, it does so only if the operator or the
//! owner has ever *funded* the client agent.
//!
//! If `ledger.required` is off, a client that was never funded may pay other owners outside Muster.
//! Income from other agents does not count as funding. Otherwise, anyone could turn on escrow for
//! an agent by paying it a cent, and that agent's priced tasks would then be rejected for lack of
//! funds. Instead, a client pays another owner from its earnings whenever they cover the price.
//!
//! The platform fee is fixed when the task is created, so a configuration change does not affect
//! existing tasks.
//!
//! A task can fail at creation, for example if the hired agent is offline. Its price is then put in
//! escrow and refunded in one transaction. The ledger shows both entries. If the client cannot pay,
//! the request is rejected for lack of funds instead.
//!
//! A *posting* adds an amount, in millionths (micros), to one account.

use super::record::charges::Charges;
use super::record::payment::EscrowState;
use super::record::{NOBODY, Task, TaskStatus};
use crate::agents::agent::Agent;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;
use crate::money::ledger::{self, LedgerAccount, LedgerEntry, LedgerEntryKind, task_entry};

impl Task {
    /// Returns whether the task has enough money in escrow for this agent to run it.
    ///
    /// The task must cover the price of the agent's handler. If the handler has no price and the
    /// ledger is required, another owner's task must cover the agent's default price, and any price
    /// that it names must be in escrow. None of this applies to a task with a negotiated agreement.
    #[must_use]
    pub fn pays_enough(&self, agent: &Agent, is_ledger_required: bool) -> bool {
        let is_held = self.payment.escrow == EscrowState::Held;
        let in_escrow = if is_held {
            self.fixed_price().unwrap_or_default()
        } else {
            Amount::ZERO
        };
        if self.agreement().is_some() || agent.id == self.client {
            return true;
        }

        let options = agent.handlers.options_for(&self.capability);
        if let Some(price) = options.price {
            return in_escrow >= price;
        }
        if !is_ledger_required || agent.shares_owner_with(self.client, self.client_owner) {
            return true;
        }
        if options.metered {
            return is_held;
        }
        in_escrow >= agent.default_price() && (is_held || !self.payment.is_priced())
    }

    /// Checks that the task has enough money in escrow for this agent to run it.
    ///
    /// # Errors
    /// Fails with `invalid_amount` unless [`Self::pays_enough`] is true.
    pub fn require_price(&self, agent: &Agent, is_ledger_required: bool) -> Result<(), Refusal> {
        if self.pays_enough(agent, is_ledger_required) {
            return Ok(());
        }

        let options = agent.handlers.options_for(&self.capability);
        if let Some(price) = options.price {
            let message = format!(
                "must be at least {price}, which is the agent's price for this capability. Muster takes \
                 the price from your balance and holds it in escrow"
            );
            return Err(Refusal::field(ErrorCode::InvalidAmount, "price", message)
                .with_detail("expected", &price));
        }

        if self.payment.is_priced() && self.payment.escrow == EscrowState::None {
            let message = "is not in escrow, so the task cannot go to another owner's agent. Cancel the \
                task, and submit a new one to that agent";
            return Err(Refusal::field(ErrorCode::InvalidAmount, "price", message));
        }
        if options.metered {
            let message = "is required, because the agent charges for what this capability uses. Muster \
                takes that maximum from your balance and holds it in escrow";
            return Err(Refusal::field(ErrorCode::InvalidAmount, "up_to", message));
        }

        let price = agent.default_price();
        let message = format!(
            "must be at least {price}, which is the agent's default price. Muster takes the price from your \
             balance and holds it in escrow. To work for free, the agent sets its `default_price` to 0"
        );
        Err(Refusal::field(ErrorCode::InvalidAmount, "price", message)
            .with_detail("expected", &price)
            .with_detail("base_price", &price))
    }

    /// If this new task could not be stored only because another task has spent the client's
    /// earnings first, returns a copy without escrow. That copy is the task that the client would
    /// have got a moment later.
    #[must_use]
    pub fn without_escrow_after(&self, error: ErrorCode) -> Option<Self> {
        if error != ErrorCode::InsufficientBalance || !self.payment.is_escrow_optional {
            return None;
        }

        let mut task = self.clone();
        task.payment.escrow = EscrowState::None;
        task.payment.is_escrow_optional = false;
        Some(task)
    }

    /// Returns the ledger entries to post when the task is created, in order.
    #[must_use]
    pub fn entries_at_creation(&self) -> Vec<LedgerEntry> {
        let price = self.payment.price.unwrap_or_default();
        let hold = || ledger::escrow_hold(self.id, self.client, price, self.created_at);
        match self.payment.escrow {
            EscrowState::None | EscrowState::Released => Vec::new(),
            EscrowState::Held => vec![hold()],
            EscrowState::Refunded => {
                vec![hold(), settlement_entry(self, self.status, self.created_at)]
            }
        }
    }

    /// Returns the ledger entry to post when the task ends with this status, and the resulting
    /// escrow status. There is no entry if nothing is in escrow.
    #[must_use]
    pub fn settlement(
        &self,
        final_status: TaskStatus,
        at: Timestamp,
    ) -> (Option<LedgerEntry>, EscrowState) {
        if self.payment.escrow != EscrowState::Held {
            return (None, self.payment.escrow);
        }

        // For a task that is paid by usage, the provider has already received each charge. So the
        // only thing left to do is to refund the unused amount.
        if let Some(Charges { charged, .. }) = self.charges() {
            let unused = self
                .payment
                .price
                .unwrap_or_default()
                .saturating_sub(charged)
                .micros();
            let escrow = LedgerAccount::Escrow {
                task: self.id,
                holder: self.client,
            };
            let postings = [
                (escrow, -unused),
                (LedgerAccount::Agent(self.client), unused),
            ];

            let refund = (unused > 0).then(|| {
                task_entry(
                    LedgerEntryKind::EscrowRefund,
                    self.id,
                    "settle",
                    at,
                    &postings,
                )
            });
            let escrow_status = if charged > Amount::ZERO {
                EscrowState::Released
            } else {
                EscrowState::Refunded
            };
            return (refund, escrow_status);
        }

        // Refunds during the review period may have emptied the escrow account.
        if self.payment.price == Some(self.refunded()) {
            return (None, EscrowState::Refunded);
        }

        // An agent that ran its own task should pay no fee. Settle such a task as if it had been
        // cancelled, which gives a full refund. The client is also refunded if no provider is left
        // to pay, because an older release erased the provider during the review period.
        let final_status = if self.provider == self.client || self.provider == NOBODY {
            TaskStatus::Cancelled
        } else {
            final_status
        };
        let escrow_status = if final_status == TaskStatus::Completed {
            EscrowState::Released
        } else {
            EscrowState::Refunded
        };
        (
            Some(settlement_entry(self, final_status, at)),
            escrow_status,
        )
    }
}

/// Returns the ledger entry that empties the task's escrow. If the task completed, the entry pays
/// the provider the price minus the fee. Otherwise, the entry refunds the client. Both kinds of
/// entry have the same idempotency key, so a task settles only once.
#[must_use]
pub fn settlement_entry(task: &Task, final_status: TaskStatus, at: Timestamp) -> LedgerEntry {
    // Refunds during the review period have already left the escrow account.
    let full_price = task.payment.price.unwrap_or_default();
    let held = full_price.saturating_sub(task.refunded());
    let price = held.micros();
    let fee = task.payment.fee_for(held).micros();
    let escrow = LedgerAccount::Escrow {
        task: task.id,
        holder: task.client,
    };

    if final_status == TaskStatus::Completed {
        let postings = [
            (escrow, -price),
            (LedgerAccount::Agent(task.provider), price - fee),
            (LedgerAccount::Fees, fee),
        ];
        return task_entry(
            LedgerEntryKind::EscrowRelease,
            task.id,
            "settle",
            at,
            &postings,
        );
    }

    let postings = [(escrow, -price), (LedgerAccount::Agent(task.client), price)];
    task_entry(
        LedgerEntryKind::EscrowRefund,
        task.id,
        "settle",
        at,
        &postings,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::amount::Amount;
    use crate::tasks::record::payment::Payment;

    fn amount(text: &str) -> Amount {
        Amount::parse(text).unwrap()
    }

    /// The fee is rounded down, and a price above the client's bound is refused.
    #[test]
    fn prices_fees_and_bounds() {
        let payment = |price, max, bps| Payment::new(Some(amount(price)), max, bps, true);
        assert_eq!(payment("10", None, 0).unwrap().fee, Amount::ZERO);
        assert_eq!(payment("10", None, 500).unwrap().fee, amount("0.5"));
        assert_eq!(payment("0.000019", None, 500).unwrap().fee, Amount::ZERO);
        assert_eq!(
            payment("0.00002", None, 500).unwrap().fee,
            amount("0.000001")
        );

        assert_eq!(
            payment("9223372036854.775807", None, 10_000)
                .unwrap()
                .fee
                .micros(),
            i64::MAX
        );

        assert_eq!(
            payment("10", Some(amount("10")), 0).unwrap().escrow,
            EscrowState::Held
        );
        let refused = payment("10.000001", Some(amount("10")), 0).unwrap_err();
        assert_eq!(refused.code, ErrorCode::InvalidAmount);
        assert_eq!(
            payment("0", None, 0).unwrap().escrow,
            EscrowState::None,
            "nothing to hold"
        );

        assert_eq!(Payment::new(None, None, 500, true), Ok(Payment::default()));
        let held = payment("10", None, 500).unwrap();
        let earned = |escrow| Payment { escrow, ..held }.earned();
        assert_eq!(earned(EscrowState::Released), Some(amount("9.5")));
        assert_eq!(
            [EscrowState::None, EscrowState::Held, EscrowState::Refunded].map(earned),
            [None; 3],
            "it was not paid"
        );

        assert_eq!(
            Payment::new(Some(amount("1")), None, 0, false)
                .unwrap()
                .escrow,
            EscrowState::None
        );
    }
}
