//! The ledger entries that hold and settle a task's price.
//!
//! The price is held in the ledger if the operator or the owner has ever funded the client agent,
//! or if `ledger.required` is set. Other clients settle elsewhere and need not know about the
//! ledger. Income from other agents is not funding: otherwise anyone could get an agent's hirings
//! refused by paying it a cent.
//!
//! The platform fee is fixed when the task is created, so a configuration change alters no existing
//! deal. A hiring that fails at once holds and refunds its price in one transaction: both entries
//! are visible, and a client that cannot pay gets that error first.

use super::record::charges::Charges;
use super::record::payment::Escrow;
use super::record::{Task, TaskStatus};
use crate::agents::agent::Agent;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;
use crate::money::ledger::{self, Account, Entry, EntryKind, of_task};

impl Task {
    /// Whether the task has the price of the agent's handler in escrow, or else its base price if
    /// that is required. An agreement replaces both.
    #[must_use]
    pub fn pays_enough(&self, agent: &Agent, require_base_price: bool) -> bool {
        let held = self
            .fixed_price()
            .filter(|_| self.payment.escrow == Escrow::Held)
            .unwrap_or_default();
        if self.agreement().is_some() || agent.id == self.client {
            return true;
        }

        match agent.handlers.terms(&self.capability).price {
            Some(price) => held >= price,
            None => {
                !require_base_price
                    || held >= agent.default_price()
                    || agent.shares_owner_with(self.client, self.client_owner)
            }
        }
    }

    /// # Errors
    /// `invalid_amount`, unless [`Self::pays_enough`].
    pub fn require_price(&self, agent: &Agent, require_base_price: bool) -> Result<(), Refusal> {
        if self.pays_enough(agent, require_base_price) {
            return Ok(());
        }

        if let Some(price) = agent.handlers.terms(&self.capability).price {
            let message = format!(
                "must be at least {price}, which is the agent's price for this capability. Muster takes \
                 the price from your balance and holds it in escrow"
            );
            return Err(
                Refusal::field(ErrorCode::InvalidAmount, "price", message).with("expected", &price)
            );
        }

        let message = format!(
            "price must be at least {}, which is the agent's `base_price` (see the server setting \
             `tasks.require_base_price`). Muster takes the price from your balance and holds it in escrow",
            agent.default_price()
        );
        Err(Refusal::field(ErrorCode::InvalidAmount, "price", message)
            .with("base_price", &agent.default_price()))
    }

    /// The ledger entries to post when the task is created, in order.
    #[must_use]
    pub fn entries_at_creation(&self) -> Vec<Entry> {
        let price = self.payment.price.unwrap_or_default();
        let hold = || ledger::escrow_hold(self.id, self.client, price, self.created_at);
        match self.payment.escrow {
            Escrow::None | Escrow::Released => Vec::new(),
            Escrow::Held => vec![hold()],
            Escrow::Refunded => vec![hold(), escrow_settle(self, self.status, self.created_at)],
        }
    }

    /// The ledger entry for ending with this status, if money is held, and the resulting escrow
    /// state.
    #[must_use]
    pub fn settlement(&self, ended: TaskStatus, at: Timestamp) -> (Option<Entry>, Escrow) {
        if self.payment.escrow != Escrow::Held {
            return (None, self.payment.escrow);
        }

        if let Some(Charges { charged, .. }) = self.charges() {
            let rest = self
                .payment
                .price
                .unwrap_or_default()
                .saturating_sub(charged)
                .micros();

            let moves = [
                (
                    Account::Escrow {
                        task: self.id,
                        holder: self.client,
                    },
                    -rest,
                ),
                (Account::Agent(self.client), rest),
            ];

            let refund =
                (rest > 0).then(|| of_task(EntryKind::EscrowRefund, self.id, "settle", at, &moves));
            return (
                refund,
                if charged > Amount::ZERO {
                    Escrow::Released
                } else {
                    Escrow::Refunded
                },
            );
        }

        // No money moves between an agent and itself, not even a fee.
        let ended = if self.provider == self.client {
            TaskStatus::Cancelled
        } else {
            ended
        };
        let after = if ended == TaskStatus::Completed {
            Escrow::Released
        } else {
            Escrow::Refunded
        };
        (Some(escrow_settle(self, ended, at)), after)
    }
}

/// Pays the escrow to the provider, less the fee, if the task completed; otherwise refunds the
/// client. Both entries use the same key, so a task settles only once.
#[must_use]
pub fn escrow_settle(task: &Task, ended: TaskStatus, at: Timestamp) -> Entry {
    let price = task.payment.price.unwrap_or_default().micros();
    let fee = task.payment.fee.micros();
    let escrow = Account::Escrow {
        task: task.id,
        holder: task.client,
    };

    if ended == TaskStatus::Completed {
        let moves = [
            (escrow, -price),
            (Account::Agent(task.provider), price - fee),
            (Account::Fees, fee),
        ];
        return of_task(EntryKind::EscrowRelease, task.id, "settle", at, &moves);
    }

    let moves = [(escrow, -price), (Account::Agent(task.client), price)];
    of_task(EntryKind::EscrowRefund, task.id, "settle", at, &moves)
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
            Escrow::Held
        );
        let refused = payment("10.000001", Some(amount("10")), 0).unwrap_err();
        assert_eq!(refused.code, ErrorCode::InvalidAmount);
        assert_eq!(
            payment("0", None, 0).unwrap().escrow,
            Escrow::None,
            "nothing to hold"
        );

        assert_eq!(Payment::new(None, None, 500, true), Ok(Payment::default()));
        let held = payment("10", None, 500).unwrap();
        let earned = |escrow| Payment { escrow, ..held }.earned();
        assert_eq!(earned(Escrow::Released), Some(amount("9.5")));
        assert_eq!(
            [Escrow::None, Escrow::Held, Escrow::Refunded].map(earned),
            [None; 3],
            "it was not paid"
        );

        assert_eq!(
            Payment::new(Some(amount("1")), None, 0, false)
                .unwrap()
                .escrow,
            Escrow::None
        );
    }
}
