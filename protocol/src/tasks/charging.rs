//! Payments for a task that is paid by usage, up to a maximum (`up_to`). The worker always reports
//! the total that it has charged so far, so a repeated request does not pay twice.
//!
//! The task's price stays in escrow while the task runs. Each charge moves money from there to the
//! provider. A *posting* adds an amount, in millionths (micros), to one account.

use super::record::payment::EscrowState;
use super::record::{Task, TaskRequest};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::money::ledger::{LedgerAccount, LedgerEntry, LedgerEntryKind, task_entry};

impl Task {
    pub(crate) fn check_charge(&self, total: Amount) -> Result<(), Refusal> {
        // Only a task that is paid by usage can be charged. For a task with a fixed price,
        // `charges()` is `None`, so the maximum charge is zero.
        let up_to = self.charges().and(self.payment.price).unwrap_or_default();
        if total <= up_to {
            return Ok(());
        }
        Err(Refusal::field(
            ErrorCode::InvalidAmount,
            "charged",
            "must not exceed the task's `up_to` amount, which is the most that the client agreed to pay",
        )
        .with_detail("max", &up_to))
    }

    /// Records that the worker has now charged `total` for the task. Returns a ledger entry that
    /// pays the worker the amount by which the total has grown.
    pub(crate) fn charge(&mut self, total: Amount, at: Timestamp) -> Option<LedgerEntry> {
        let charges = self.queue.charges.as_mut()?;
        if total <= charges.charged || self.provider == self.client {
            return None;
        }

        let previous_total = std::mem::replace(&mut charges.charged, total);
        let amount = total.micros() - previous_total.micros();

        // The fee of a small charge would round down to zero. So compute the fee for the new total,
        // and subtract the fee for the previous total.
        let fee =
            self.payment.fee_for(total).micros() - self.payment.fee_for(previous_total).micros();
        let escrow = LedgerAccount::Escrow {
            task: self.id,
            holder: self.client,
        };
        let postings = [
            (escrow, -amount),
            (LedgerAccount::Agent(self.provider), amount - fee),
            (LedgerAccount::Fees, fee),
        ];

        Some(task_entry(
            LedgerEntryKind::EscrowRelease,
            self.id,
            &format!("charge:{}", total.micros()),
            at,
            &postings,
        ))
    }

    /// This task is a retry of `old_task`. Lowers this task's spending limit by everything that was
    /// already charged and not refunded. If `old_task` is itself a retry, that includes the charges for the tasks
    /// before it.
    pub fn deduct_charges_of(&mut self, old_task: &Self) {
        let charges = self.queue.charges.as_mut();
        let (Some(charges), Some(old_charges), Some(up_to)) =
            (charges, old_task.charges(), self.payment.price)
        else {
            return;
        };

        charges.charged_before_retry = old_charges
            .charged_before_retry
            .saturating_add(old_charges.charged.saturating_sub(old_task.refunded()))
            .min(up_to);
        let remaining = up_to.saturating_sub(charges.charged_before_retry);
        self.payment.fee = self.payment.fee_for(remaining);
        self.payment.price = Some(remaining);
        if remaining == Amount::ZERO {
            self.payment.escrow = EscrowState::None;
        }
    }

    /// Reconstructs the payment fields of the original request, which a retry needs.
    #[must_use]
    pub fn payment_request(&self) -> TaskRequest {
        let audience = self.queue.options.audience;
        TaskRequest {
            audience: Some(Json::from_value(&audience.api_name())),
            capability: self.capability.clone(),
            price: self.fixed_price(),
            up_to: self
                .charges()
                .zip(self.payment.price)
                .map(|(charges, remaining)| remaining.saturating_add(charges.charged_before_retry)),
            max_price: self.max_price,
            agreement_id: self.agreement(),
            ..TaskRequest::default()
        }
    }
}
