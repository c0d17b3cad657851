//! Tasks that have a price which Muster will not pay, because nothing is in escrow.
//!
//! A client that was never funded may pay outside Muster, so such a task is allowed. The provider
//! must not mistake it for a paid task, so both sides see a warning. A *strict* worker, which never
//! risks an unpaid effect, does not take such a task from another owner.

use super::payment::EscrowState;
use super::warnings::{PRICE_UNPAID, TaskWarning, WarningView};
use super::{NOBODY, Task, TaskOutcome};
use crate::agents::agent::Agent;
use crate::base::error_code::ErrorCode;
use crate::base::time::Timestamp;

impl Task {
    /// Returns whether the task has a price that is not in escrow. An agent owes itself nothing.
    #[must_use]
    pub fn is_unpaid(&self) -> bool {
        self.payment.is_priced()
            && self.payment.escrow == EscrowState::None
            && self.provider != self.client
    }

    /// Returns whether a price that the two parties agree on afterwards would go unpaid without a
    /// warning. A task that has a price is either in escrow or already has the warning.
    #[must_use]
    pub fn may_have_unpaid_agreement(&self) -> bool {
        let has_other_provider = self.provider != NOBODY && self.provider != self.client;
        has_other_provider && !self.is_for_own_workers() && !self.payment.is_priced()
    }

    /// Returns whether a strict worker of this agent must leave the task alone. The agent may
    /// finish a task that it began before its workers became strict.
    #[must_use]
    pub fn is_unpaid_work_for(&self, agent: &Agent) -> bool {
        let has_begun = || {
            self.queue
                .as_ref()
                .is_some_and(|record| record.recent_workers.contains(&agent.id))
        };
        self.is_unpaid() && !agent.shares_owner_with(self.client, self.client_owner) && !has_begun()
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

    /// Returns the warning about an unpaid price. The warning is derived instead of stored, because
    /// a task that bypasses the queues has no record in which to store warnings.
    pub(super) fn unpaid_warning(&self) -> TaskWarning {
        let price = self.payment.price.unwrap_or_default();
        TaskWarning::from_server(
            PRICE_UNPAID,
            format!(
                "The price of {price} is not in escrow, so Muster pays nothing for this task. The \
                 client had never been funded."
            ),
            "Fund the client's balance and submit the task again, or settle the price outside Muster.",
            self.created_at,
        )
    }

    /// Returns the outcome of an unpaid task that is addressed to an agent with a strict worker.
    #[must_use]
    pub fn unpaid_outcome(&self) -> TaskOutcome {
        TaskOutcome::failed(self.unpaid_warning().strict_stop_error())
    }
}

/// Returns the warning for a task whose parties have agreed on a price after it was created.
#[must_use]
pub fn unpaid_agreement_warning(agreed_at: Timestamp) -> WarningView {
    let warning = TaskWarning::from_server(
        PRICE_UNPAID,
        "A price was agreed after the task was created. It is not in escrow, so Muster does not transfer it.",
        "Pay separately, for example through a payment channel. Or negotiate first, and submit the task \
         with `agreement_id`.",
        agreed_at,
    );
    warning.view(|_| true)
}
