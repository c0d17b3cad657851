//! The task's methods that refund, accept or dispute another task. Each request runs as a step, so
//! a replay of the handler does not repeat it.

use serde_json::json;

use crate::client::agents::refunds::{self, Dispute, Refund};
use crate::error::Result;
use crate::worker::operations::steps::Step;
use crate::worker::replay::matching::changed_effect;
use crate::worker::task::handle::Task;
use crate::worker::task::request_step::request_step;

fn payment_step(task: &Task, verb: &str, task_id: &str, key: Option<&str>) -> Step {
    Step::new(&format!("{verb} {task_id}")).with_effect(&task.0, json!([task_id, key]))
}

impl Task {
    /// Returns money to the buyer of an ended task that this agent has run, exactly once. Without
    /// an `amount`, everything that is left is refunded.
    ///
    /// Pass a `key` if several tasks might make the same refund. Each key refunds a task once.
    pub async fn refund(
        &self,
        task_id: &str,
        amount: Option<&str>,
        key: Option<&str>,
    ) -> Result<Refund> {
        let amount = refunds::checked_amount(amount)?;
        let refunding = || async {
            let key = match key {
                Some(key) => Some(key.to_owned()),
                None if amount.is_some() => Some(self.idempotency_key().await?),
                None => None,
            };
            refunds::refund(&self.0.api, task_id, amount.as_deref(), key.as_deref()).await
        };

        // The amount does not identify the step. Otherwise, a replay that computes a different
        // amount would not find the record, and would refund again.
        let step = payment_step(self, "refund", task_id, key);
        let refund = request_step(self, step, refunding).await?;
        if amount.is_some_and(|amount| amount != refund.amount) {
            let error = changed_effect(&format!("refund {task_id}"));
            return Err(self.0.fail_with(error));
        }
        Ok(refund)
    }

    /// Accepts the result of a task that this agent has bought, which pays the seller before the
    /// review period is over.
    pub async fn accept(&self, task_id: &str) -> Result {
        let accepting = || refunds::accept(&self.0.api, task_id);
        request_step(self, payment_step(self, "accept", task_id, None), accepting).await
    }

    /// Disputes the result of a task that this agent has bought. See
    /// [`Client::dispute`](crate::Client::dispute).
    pub async fn dispute(&self, task_id: &str, reason: &str) -> Result<Dispute> {
        let disputing = || async {
            let key = self.idempotency_key().await?;
            refunds::open_dispute(&self.0.api, task_id, reason, &key).await
        };
        request_step(
            self,
            payment_step(self, "dispute", task_id, None),
            disputing,
        )
        .await
    }

    /// Withdraws the dispute of a task, which pays the seller immediately.
    pub async fn withdraw_dispute(&self, task_id: &str) -> Result<Dispute> {
        let step = payment_step(self, "withdraw dispute", task_id, None);
        request_step(self, step, || {
            refunds::withdraw_dispute(&self.0.api, task_id)
        })
        .await
    }
}
