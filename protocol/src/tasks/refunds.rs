//! The rules for returning the payment of an ended task, and for disputing it.
//!
//! During the task's *review period* (`review_ms`), the price is still in escrow, a ledger account
//! of the task. A refund then comes straight out of escrow. After the provider has been paid, a
//! *reversal* first moves the money from the provider and the platform back into escrow. Every
//! refund therefore appears among the entries of the task's escrow account.
//!
//! The platform keeps the fee on the amount that the client still pays, rounded down. Each refund
//! returns the difference between that fee before and after the refund, so rounding errors do not
//! add up.

use serde::Deserialize;

use super::record::Task;
use super::record::dispute::TaskDisputeStatus;
use super::record::payment::EscrowState;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::{derive_id, short_hash};
use crate::base::ids::TaskId;
use crate::base::text::hex;
use crate::base::time::Timestamp;
use crate::limits::Limits;
use crate::money::ledger::{LedgerAccount, LedgerEntry, LedgerEntryKind, task_entry};

const REASON_CHARS_MAX: usize = 2_000;

/// Returns the key by which the store finds the tasks that have an open dispute. No tag that a
/// client sets has this key.
#[must_use]
pub fn open_dispute_tag_id() -> [u8; 16] {
    derive_id(&[b"open dispute"])
}

/// Checks that a deletion covers no disputed task. Neither side may delete an open dispute's evidence.
///
/// # Errors
/// Fails with `erasure_blocked` unless `disputed` is empty.
pub fn check_none_disputed(disputed: &[TaskId]) -> Result<(), Refusal> {
    if disputed.is_empty() {
        return Ok(());
    }

    let ids: Vec<String> = disputed.iter().map(TaskId::to_string).collect();
    let message = format!(
        "the data cannot be deleted while the payments for these tasks are disputed. Withdraw \
         the disputes, or wait until they are resolved: {}",
        ids.join(", ")
    );
    Err(Refusal::with_message(ErrorCode::ErasureBlocked, message)
        .with_detail("disputed_tasks", disputed))
}

/// Returns the error for a deletion that covers these tasks, which are in review. Deleting one would
/// have to pay its provider, although the client has not accepted the result.
#[must_use]
pub fn in_review_error(in_review: &[TaskId]) -> Refusal {
    let ids: Vec<String> = in_review.iter().map(TaskId::to_string).collect();
    let message = format!(
        "the data cannot be deleted while the payments for these tasks are in review. Accept their \
         results, or wait until their review periods have ended: {}",
        ids.join(", ")
    );
    Refusal::with_message(ErrorCode::ErasureBlocked, message)
        .with_detail("tasks_in_review", in_review)
}

/// A provider's request to return a payment. Unknown fields are rejected, because a misspelt `amount` would otherwise
/// refund everything.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RefundRequest {
    /// The amount that the client gets back. Defaults to everything that has not been refunded yet.
    pub amount: Option<Amount>,
    /// Identifies this refund among the task's refunds, so that repeating the request refunds nothing more. Required with
    /// `amount`.
    pub key: Option<String>,
}

/// A client's request to open a dispute.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct TaskDisputeRequest {
    /// What is wrong with the result, in 1 to 2,000 characters. The provider and the operator read this text.
    pub reason: String,
    /// Identifies this request. Repeating it with the same key succeeds even after the dispute was closed.
    pub key: Option<String>,
}

/// The operator's decision on a disputed task.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct TaskDisputeDecision {
    /// The amount that goes back to the client, which may be 0. The provider is paid the rest.
    pub refund: Amount,
}

/// A validated request for a refund.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefundOrder {
    /// The amount to return, or `None` for everything that is left.
    pub amount: Option<Amount>,
    /// The part of the ledger operation's name that tells the task's refunds apart. It contains no
    /// text of a user, because the ledger is never erased.
    name: String,
}

impl RefundOrder {
    /// Returns the order that carries out the operator's decision.
    #[must_use]
    pub fn for_decision(amount: Amount) -> Self {
        Self {
            amount: Some(amount),
            name: "decision".into(),
        }
    }

    /// Returns the step that names the refund's ledger entry. See
    /// [`crate::money::ledger::task_operation`].
    #[must_use]
    pub fn ledger_step(&self) -> String {
        format!("refund:{}", self.name)
    }
}

impl RefundRequest {
    /// # Errors
    /// Fails if the amount is zero, or if the key is invalid or missing.
    pub fn into_order(self, limits: &Limits) -> Result<RefundOrder, Refusal> {
        if self.amount == Some(Amount::ZERO) {
            let message = "must be more than 0. To refund everything, leave it out";
            return Err(Refusal::field(ErrorCode::InvalidAmount, "amount", message));
        }

        let bytes_max = limits.idempotency_key_bytes_max;
        let name = match self.key {
            Some(key) if (1..=bytes_max).contains(&key.len()) => hex(&derive_id(&[key.as_bytes()])),
            Some(_) => {
                let message = format!("must have 1 to {bytes_max} bytes");
                return Err(Refusal::field(ErrorCode::InvalidPayload, "key", message));
            }
            // Everything that is left can be refunded only once, so this refund needs no key.
            None if self.amount.is_none() => "rest".into(),
            None => {
                let message =
                    "is required with `amount`, so that a repeated request does not refund twice";
                return Err(Refusal::field(ErrorCode::InvalidPayload, "key", message));
            }
        };

        Ok(RefundOrder {
            amount: self.amount,
            name,
        })
    }
}

impl TaskDisputeRequest {
    /// # Errors
    /// Fails if the reason is blank or too long.
    pub fn into_action(self) -> Result<PaymentAction, Refusal> {
        if self.reason.trim().is_empty() || self.reason.chars().count() > REASON_CHARS_MAX {
            let message = format!("must have 1 to {REASON_CHARS_MAX} characters");
            return Err(Refusal::field(ErrorCode::InvalidPayload, "reason", message));
        }
        Ok(PaymentAction::OpenDispute {
            reason: self.reason,
            key_hash: self.key.map(|key| short_hash(&[key.as_bytes()])),
        })
    }
}

/// A change to the payment of a task that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PaymentAction {
    /// The provider returns money.
    Refund(RefundOrder),
    /// The client opens a dispute.
    OpenDispute {
        reason: String,
        key_hash: Option<u64>,
    },
    /// The client withdraws its dispute.
    WithdrawDispute,
    /// The operator returns `refund` to the client, and lets the provider have the rest.
    DecideDispute {
        refund: Amount,
        staff_name: Option<String>,
    },
}

/// The movement of money for one refund.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refund {
    /// What the client gets back.
    pub amount: Amount,
    /// What leaves the provider's balance. It is zero if the provider has not been paid yet.
    pub from_provider: Amount,
    /// The ledger entries, in the order in which they must be posted.
    pub entries: Vec<LedgerEntry>,
}

impl Task {
    /// Checks an action against the task, and returns whether the action changes anything. An
    /// action on a dispute changes nothing if it repeats an earlier one. A repeated refund is not
    /// detected here, but by its ledger entry.
    ///
    /// # Errors
    /// Fails if the state of the task's payment does not allow the action.
    pub fn check_payment_action(&self, action: &PaymentAction) -> Result<bool, Refusal> {
        let dispute_status = self.dispute().map(|dispute| dispute.status);
        let awarded = self.dispute().and_then(|dispute| dispute.awarded);
        let dispute_key_hash = self.queue.dispute_key_hash;

        match (action, dispute_status) {
            (PaymentAction::Refund(order), _) => self.check_refund(order.amount).map(|()| true),

            (PaymentAction::OpenDispute { .. }, Some(TaskDisputeStatus::Open)) => Ok(false),
            (PaymentAction::OpenDispute { key_hash, .. }, _)
                if key_hash.is_some() && *key_hash == dispute_key_hash =>
            {
                Ok(false)
            }
            (PaymentAction::OpenDispute { .. }, _) if self.disputable_until().is_some() => Ok(true),
            (PaymentAction::OpenDispute { .. }, _) => Err(Refusal::with_message(
                ErrorCode::NotDisputable,
                self.why_not_disputable(),
            )),

            (PaymentAction::WithdrawDispute, Some(TaskDisputeStatus::Open)) => Ok(true),
            (PaymentAction::WithdrawDispute, Some(TaskDisputeStatus::Withdrawn)) => Ok(false),
            (PaymentAction::DecideDispute { refund, .. }, Some(TaskDisputeStatus::Open)) => self
                .check_within_kept_amount(*refund, "refund")
                .map(|()| true),
            (PaymentAction::DecideDispute { refund, .. }, _) if awarded == Some(*refund) => {
                Ok(false)
            }
            _ => Err(ErrorCode::DisputeNotOpen.into()),
        }
    }

    fn check_refund(&self, amount: Option<Amount>) -> Result<(), Refusal> {
        if self.kept_amount() > Amount::ZERO {
            return self.check_within_kept_amount(amount.unwrap_or_default(), "amount");
        }

        let message = if !self.status.is_final() {
            "the task has not ended. To return the price of an open task, fail the task"
        } else if self.refunded() > Amount::ZERO {
            "the whole payment has already been refunded"
        } else {
            "the provider was not paid for this task through the ledger"
        };
        Err(Refusal::with_message(ErrorCode::NotRefundable, message))
    }

    fn check_within_kept_amount(&self, amount: Amount, field: &'static str) -> Result<(), Refusal> {
        let max = self.kept_amount();
        if amount <= max {
            return Ok(());
        }

        let message = format!("must be at most {max}, which is what remains of the payment");
        Err(Refusal::field(ErrorCode::InvalidAmount, field, message).with_detail("max", &max))
    }

    fn why_not_disputable(&self) -> &'static str {
        let review_ms = self.queue.options.policy.review_ms;

        if self.dispute().is_some() {
            "the task's dispute is closed, and a task can be disputed only once"
        } else if !self.status.is_final() {
            "the task has not completed yet. To get the price back now, cancel the task"
        } else if self.kept_amount() == Amount::ZERO {
            "the task has cost nothing, or its price has already been refunded"
        } else if review_ms == 0 {
            "the task was submitted without a review period (`review_ms`). Ask the provider for a refund"
        } else if self.payment.escrow != EscrowState::Held {
            "the review period is over, and the provider has been paid. Ask the provider for a refund"
        } else {
            "the provider did not allow disputes when it got the task. Ask the provider for a refund"
        }
    }

    /// Works out a refund that [`Self::check_payment_action`] has allowed.
    #[must_use]
    pub fn plan_refund(&self, order: &RefundOrder, at: Timestamp) -> Refund {
        let kept_before = self.kept_amount();
        let amount = order.amount.unwrap_or(kept_before);
        let escrow = LedgerAccount::Escrow {
            task: self.id,
            holder: self.client,
        };

        let mut entries = Vec::new();
        let mut from_provider = Amount::ZERO;
        if self.payment.escrow != EscrowState::Held {
            let fee_before = self.payment.fee_for(kept_before);
            let fee_after = self.payment.fee_for(kept_before.saturating_sub(amount));
            let fee = fee_before.saturating_sub(fee_after);
            from_provider = amount.saturating_sub(fee);

            let postings = [
                (LedgerAccount::Agent(self.provider), -from_provider.micros()),
                (LedgerAccount::Fees, -fee.micros()),
                (escrow, amount.micros()),
            ];
            let step = format!("reversal:{}", order.name);
            let kind = LedgerEntryKind::Reversal;
            entries.push(task_entry(kind, self.id, &step, at, &postings));
        }

        let postings = [
            (escrow, -amount.micros()),
            (LedgerAccount::Agent(self.client), amount.micros()),
        ];
        let step = order.ledger_step();
        let kind = LedgerEntryKind::EscrowRefund;
        entries.push(task_entry(kind, self.id, &step, at, &postings));

        Refund {
            amount,
            from_provider,
            entries,
        }
    }
}
