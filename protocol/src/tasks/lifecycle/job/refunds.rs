//! Applies refunds and disputes to a job whose task has ended. [`crate::tasks::refunds`] has the
//! rules and defines the terms.
//!
//! A partial refund leaves a dispute open. Otherwise, a provider could end any dispute by returning
//! the smallest possible amount.

use super::{Job, JobSubject};
use crate::agents::handlers::Handlers;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{JobEffect, JobEvent};
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::record::dispute::{TaskDispute, TaskDisputeStatus};
use crate::tasks::record::payment::EscrowState;
use crate::tasks::record::{NOBODY, Task, TaskStatus};
use crate::tasks::refunds::{PaymentAction, Refund, RefundOrder};

impl Job {
    pub(super) fn apply_payment_action(
        &mut self,
        action: &PaymentAction,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        // The review period may be over, although no transaction has paid the provider yet.
        if self.state.status().is_final() {
            self.apply(&JobEvent::Tick, now, 0)?;
        }

        let JobSubject::Task(task) = &mut self.subject else {
            return Err(ErrorCode::NotFound.into());
        };
        if !task.check_payment_action(action)? {
            return Ok(());
        }

        let mut effects = Vec::new();
        match action {
            PaymentAction::Refund(order) => {
                effects.push(record_refund(task, order, now));
                if task.kept_amount() == Amount::ZERO {
                    effects.extend(close_dispute(task, TaskDisputeStatus::Refunded, None, now));
                }
            }
            PaymentAction::OpenDispute { reason, key_hash } => {
                effects.push(open_dispute(task, reason, *key_hash, now));
                self.state.phase = JobPhase::Disputed;
            }
            PaymentAction::WithdrawDispute => {
                effects.extend(close_dispute(task, TaskDisputeStatus::Withdrawn, None, now));
            }
            PaymentAction::DecideDispute { refund, staff_name } => {
                let amount = *refund;
                if amount > Amount::ZERO {
                    effects.push(record_refund(task, &RefundOrder::for_decision(amount), now));
                }
                let status = TaskDisputeStatus::Decided;
                effects.extend(close_dispute(task, status, Some(amount), now));

                if let Some(dispute) = &mut task.queue.dispute {
                    dispute.decided_by.clone_from(staff_name);
                }
            }
        }

        let is_fully_refunded = task.kept_amount() == Amount::ZERO;
        if task.payment.escrow == EscrowState::Held {
            if is_fully_refunded || effects.contains(&JobEffect::DisputeClosed) {
                self.state.phase = JobPhase::Ended(TaskStatus::Completed);
                effects.push(JobEffect::Settle);
            }
        } else if is_fully_refunded {
            task.payment.escrow = EscrowState::Refunded;
        }

        self.update_task(&effects, now);
        self.effects.extend(effects);
        Ok(())
    }

    /// Iterates over the refunds that this transaction has made.
    pub fn refunds(&self) -> impl Iterator<Item = &Refund> {
        self.effects.iter().filter_map(|effect| match effect {
            JobEffect::Refunded(refund) => Some(&**refund),
            _ => None,
        })
    }

    /// If this transaction has given the task to an agent, and the task could be disputed, returns
    /// that agent. The caller must pass the agent's handlers to [`Self::record_dispute_term`].
    #[must_use]
    pub fn provider_with_unknown_dispute_term(&self) -> Option<AgentId> {
        if self.state.policy.review_ms == 0 {
            return None;
        }

        let task = self.task()?;
        let is_assignment = |effect: &JobEffect| {
            matches!(effect, JobEffect::Claimed(_) | JobEffect::Reassigned { .. })
        };
        let is_assigned = self.as_created.is_some() || self.effects.iter().any(is_assignment);
        let is_known = task.queue.disputes_allowed_by == Some(task.provider);
        let has_payment = task.payment.escrow == EscrowState::Held && task.provider != NOBODY;
        (is_assigned && has_payment && !is_known).then_some(task.provider)
    }

    /// Lets the client dispute the task if the provider's handlers allow that now.
    pub fn record_dispute_term(&mut self, provider_handlers: &Handlers) {
        if let JobSubject::Task(task) = &mut self.subject
            && provider_handlers.options_for(&task.capability).disputes
        {
            task.queue.disputes_allowed_by = Some(task.provider);
        }
    }
}

fn record_refund(task: &mut Task, order: &RefundOrder, now: Timestamp) -> JobEffect {
    let refund = task.plan_refund(order, now);
    task.queue.refunded = task.queue.refunded.saturating_add(refund.amount);
    JobEffect::Refunded(Box::new(refund))
}

fn open_dispute(task: &mut Task, reason: &str, key_hash: Option<u64>, now: Timestamp) -> JobEffect {
    let record = &mut task.queue;
    record.dispute_key_hash = key_hash;
    record.dispute = Some(Box::new(TaskDispute {
        status: TaskDisputeStatus::Open,
        reason: reason.to_owned(),
        opened_at: now,
        closed_at: None,
        awarded: None,
        decided_by: None,
    }));
    JobEffect::DisputeOpened
}

/// Returns `None` if the task has no open dispute.
fn close_dispute(
    task: &mut Task,
    status: TaskDisputeStatus,
    awarded: Option<Amount>,
    now: Timestamp,
) -> Option<JobEffect> {
    let dispute = task.queue.dispute.as_mut()?;
    if dispute.status != TaskDisputeStatus::Open {
        return None;
    }

    dispute.status = status;
    dispute.awarded = awarded;
    dispute.closed_at = Some(now);
    Some(JobEffect::DisputeClosed)
}

#[cfg(test)]
mod tests;
