//! Refunds ended tasks, and opens and closes their disputes. `muster_protocol::tasks::refunds` has
//! the rules. The caller must already have checked who is asking.
//!
//! Each action gets its own transaction, because the ledger may reject a refund. In a shared batch,
//! that would fail other tasks too.

use std::sync::Arc;

use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{LedgerEntryId, TaskId};
use muster_protocol::money::ledger::{HOLD_STEP, LedgerAccount, LedgerEntry, task_operation};
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::refunds::{PaymentAction, RefundOrder, RefundRequest};

use crate::context::Context;
use crate::queues::SeparateBatches;

/// A refund that has been made.
pub struct RefundReceipt {
    /// The ledger entry that paid the client.
    pub entry: LedgerEntryId,
    pub amount: Amount,
    /// Whether an earlier request with the same key made the refund.
    pub is_duplicate: bool,
}

pub struct TaskRefunds {
    pub(crate) context: Arc<Context>,
    pub(crate) batches: Arc<SeparateBatches>,
}

impl TaskRefunds {
    /// Returns all or part of a task's payment to its client, once for each key.
    pub async fn refund(
        &self,
        task: &Task,
        request: RefundRequest,
    ) -> Result<RefundReceipt, Refusal> {
        let order = request.into_order(&self.context.limits)?;
        if let Some(receipt) = self.find_receipt(task, &order).await? {
            return Ok(receipt);
        }

        self.check_parties(task).await?;
        let action = PaymentAction::Refund(order.clone());
        let outcome = self.apply(task.id, action).await;

        // The refund may exist even though this request failed, because a concurrent request with
        // the same key may have made it.
        match (self.find_receipt(task, &order).await?, outcome) {
            (Some(receipt), outcome) => Ok(RefundReceipt {
                is_duplicate: outcome.is_err(),
                ..receipt
            }),
            (None, Err(refusal)) if refusal.code == ErrorCode::InsufficientBalance => {
                Err(self.explain_missing_funds(task.id, &order).await?)
            }
            (None, Err(refusal)) => Err(refusal),
            // A database failover has lost the commit.
            (None, Ok(())) => Err(ErrorCode::StoreUnavailable.into()),
        }
    }

    /// Applies an action to the payment of a task. Use [`Self::refund`] for a refund.
    pub async fn apply(&self, task: TaskId, action: PaymentAction) -> Result<(), Refusal> {
        let batch = Batch {
            events: vec![(task, JobEvent::Payment(Box::new(action)))],
            ..Batch::default()
        };
        let mut result = Box::pin(self.batches.apply(batch)).await?;
        let outcome = result.event_results.pop().ok_or(ErrorCode::Internal)?;
        outcome.map(drop)
    }

    async fn find_entry(&self, task: TaskId, step: &str) -> Result<Option<LedgerEntry>, Refusal> {
        let operation = task_operation(task, step);
        Ok(self.context.store.find_entry(operation).await?)
    }

    /// Returns the refund that has the order's key. Fails if that refund had another amount.
    async fn find_receipt(
        &self,
        task: &Task,
        order: &RefundOrder,
    ) -> Result<Option<RefundReceipt>, Refusal> {
        let Some(entry) = self.find_entry(task.id, &order.ledger_step()).await? else {
            return Ok(None);
        };

        let received = entry.delta_of(&LedgerAccount::Agent(task.client));
        let amount = Amount::from_micros(received.0).unwrap_or_default();
        if order.amount.is_some_and(|requested| requested != amount) {
            let message = format!(
                "was already used to refund {amount} of this task. Use a new key for another refund"
            );
            return Err(Refusal::field(
                ErrorCode::IdempotencyMismatch,
                "key",
                message,
            ));
        }

        Ok(Some(RefundReceipt {
            entry: entry.id,
            amount,
            is_duplicate: true,
        }))
    }

    /// Checks that the provider may spend money, and that the refund would reach the agent that paid.
    async fn check_parties(&self, task: &Task) -> Result<(), Refusal> {
        let provider = self.context.store.agent(task.provider).await?;
        if !provider.status.may_connect() {
            return Err(ErrorCode::AgentUnavailable.into());
        }

        // An erasure gives the child tasks of the erased agent to the client of their root.
        let client = LedgerAccount::Agent(task.client);
        let hold = self.find_entry(task.id, HOLD_STEP).await?;
        if hold.is_some_and(|hold| hold.delta_of(&client).0 == 0) {
            return Err(Refusal::with_message(
                ErrorCode::NotRefundable,
                "the agent that paid for this task has been erased",
            ));
        }
        Ok(())
    }

    /// Builds the error for a refund that would overdraw an account. The store's own error does not
    /// say which account that is, and may reveal the platform's balance.
    async fn explain_missing_funds(
        &self,
        task: TaskId,
        order: &RefundOrder,
    ) -> Result<Refusal, Refusal> {
        let store = &self.context.store;
        let task = store.task_without_input(task).await?;
        let needed = task
            .plan_refund(order, self.context.environment.now())
            .from_provider;
        let account = LedgerAccount::Agent(task.provider);
        let available = store.balance(account).await?.available;

        let message = if available < needed {
            format!("the refund takes {needed} from the provider's balance, which is {available}")
        } else {
            "the platform cannot return its fee, because the operator has withdrawn the collected fees. \
             Repeat the refund when more fees have been collected"
                .to_owned()
        };
        let refusal = Refusal::with_message(ErrorCode::InsufficientBalance, message);
        Ok(refusal.with_detail("available", &available))
    }
}
