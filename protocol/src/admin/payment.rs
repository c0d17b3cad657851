//! Summarises how much of a task's price has been paid, is in escrow or has been refunded.

use serde::Serialize;
use utoipa::ToSchema;

use crate::base::amount::Amount;
use crate::base::ids::AgreementId;
use crate::tasks::record::payment::EscrowState;
use crate::tasks::record::queue_record::QueueRecord;

/// The payment from a task's client to its provider. If the task does not use escrow, no money
/// moves. In that case, `paid`, `held` and `refunded` are 0.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct TaskPayment {
    /// The fixed price. Null if the task uses `up_to` instead.
    pub price: Option<Amount>,
    /// The maximum total that the worker can charge.
    pub up_to: Option<Amount>,
    /// The amount paid, including the platform's fee and after refunds.
    pub paid: Amount,
    /// The amount still in escrow.
    pub held: Amount,
    pub refunded: Amount,
    pub escrow: EscrowState,
    /// The agreement that has set the price.
    pub agreement_id: Option<AgreementId>,
}

impl TaskPayment {
    /// Builds the payment summary of a task. `amount` is the task's price or its spending cap
    /// (`up_to`). Returns `None` if the task costs nothing.
    #[must_use]
    pub fn new(
        amount: Option<Amount>,
        escrow: EscrowState,
        record: Option<&QueueRecord>,
    ) -> Option<Self> {
        let amount = amount.filter(|amount| *amount > Amount::ZERO)?;
        // `charges` is set only for a task that is paid by usage.
        let charged = record
            .and_then(|record| record.charges)
            .map(|charges| charges.charged);
        let returned = record.map_or(Amount::ZERO, |record| record.refunded);
        let paid = match charged {
            Some(charged) => charged.saturating_sub(returned),
            None if escrow == EscrowState::Released => amount.saturating_sub(returned),
            None => Amount::ZERO,
        };

        let (held, refunded) = match escrow {
            EscrowState::None => (Amount::ZERO, Amount::ZERO),
            EscrowState::Held => (
                amount.saturating_sub(paid).saturating_sub(returned),
                returned,
            ),
            EscrowState::Released | EscrowState::Refunded => {
                (Amount::ZERO, amount.saturating_sub(paid))
            }
        };

        Some(Self {
            price: charged.is_none().then_some(amount),
            up_to: charged.is_some().then_some(amount),
            paid,
            held,
            refunded,
            escrow,
            agreement_id: record.and_then(|record| record.agreement),
        })
    }
}
