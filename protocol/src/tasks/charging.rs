//! Pays parts of a task's `up_to`. A worker names the total that it has charged so far, so a
//! repeated request pays nothing.

use super::record::payment::Escrow;
use super::record::{Task, TaskRequest};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;
use crate::money::ledger::{Account, Entry, EntryKind, of_task};

impl Task {
    pub(crate) fn check_charge(&self, total: Amount) -> Result<(), Refusal> {
        let up_to = self.charges().and(self.payment.price).unwrap_or_default();
        if total <= up_to {
            return Ok(());
        }
        Err(Refusal::field(
            ErrorCode::InvalidAmount,
            "charged",
            "must not exceed the task's `up_to` amount, which is the most that the client agreed to pay",
        )
        .with("max", &up_to))
    }

    /// Raises what the task has paid to `total`, and returns the entry for the difference.
    pub(crate) fn charge(&mut self, total: Amount, at: Timestamp) -> Option<Entry> {
        let charges = self.queue.as_mut()?.charges.as_mut()?;
        if total <= charges.charged || self.provider == self.client {
            return None;
        }

        let before = std::mem::replace(&mut charges.charged, total);
        let amount = total.micros() - before.micros();

        // The fee is rounded once for the total, or small charges would avoid it.
        let fee = self.payment.fee_of(total).micros() - self.payment.fee_of(before).micros();
        let escrow = Account::Escrow {
            task: self.id,
            holder: self.client,
        };
        let moves = [
            (escrow, -amount),
            (Account::Agent(self.provider), amount - fee),
            (Account::Fees, fee),
        ];

        Some(of_task(
            EntryKind::EscrowRelease,
            self.id,
            &format!("charge:{}", total.micros()),
            at,
            &moves,
        ))
    }

    /// Lowers a new task's maximum by what the tasks that it continues have paid.
    pub fn deduct_charges_of(&mut self, old: &Self) {
        let own = self
            .queue
            .as_mut()
            .and_then(|record| record.charges.as_mut());
        let Some(((own, old), up_to)) = own.zip(old.charges()).zip(self.payment.price) else {
            return;
        };

        own.earlier = old.earlier.saturating_add(old.charged).min(up_to);
        let rest = up_to.saturating_sub(own.earlier);
        self.payment.fee = self.payment.fee_of(rest);
        self.payment.price = Some(rest);
        if rest == Amount::ZERO {
            self.payment.escrow = Escrow::None;
        }
    }

    /// The fields of its request that decide how a retry pays.
    #[must_use]
    pub fn payment_request(&self) -> TaskRequest {
        TaskRequest {
            capability: self.capability.clone(),
            price: self.fixed_price(),
            up_to: self
                .charges()
                .zip(self.payment.price)
                .map(|(charges, rest)| rest.saturating_add(charges.earlier)),
            max_price: self.max_price,
            agreement_id: self.agreement(),
            ..TaskRequest::default()
        }
    }
}
