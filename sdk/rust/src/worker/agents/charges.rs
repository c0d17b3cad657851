//! Charges a task's client, up to the task's `up_to` amount. Each charge is recorded as a step, so
//! that it is not repeated when the handler runs again (a replay). The charge and its record are
//! sent in one request, so either both are stored or neither is.

use serde_json::json;

use crate::amount::{Amount, invalid_amount};
use crate::error::Result;
use crate::worker::operations::operation::Operation;
use crate::worker::operations::race_order::{RaceAction, await_race_order};
use crate::worker::operations::steps::{check_effect_input, replay_outcome};
use crate::worker::replay::records::RecordKind;
use crate::worker::replay::scope::{MatchBy, OperationIdentity};
use crate::worker::task::handle::Task;

impl Task {
    /// Charges the task's client an amount such as `"0.10"`. The money goes to this agent. A replay
    /// does not charge again.
    ///
    /// If the total would exceed [`Self::up_to`], the call fails with the code `invalid_amount`,
    /// and is not retried. No money moves if this agent is also the client.
    pub async fn charge(&self, amount: &str) -> Result {
        let amount = Amount::parse("a charge", amount)?;
        // The amount is not part of the key that identifies this charge's record. Otherwise, a
        // replay that computes a different amount would not find the record, and would charge
        // again.
        let identity = OperationIdentity {
            match_by: MatchBy::Effect,
            ..OperationIdentity::new(
                RecordKind::Step,
                "charge".into(),
                &format!("charge {amount}"),
                Some(amount.into()),
            )
        };

        let operation = Operation::begin(&self.0, identity).await?;
        if operation.is_finished() {
            check_effect_input(&operation, &[])?;
            let paid = replay_outcome(&operation).await.map(drop);
            return operation.end(paid).await;
        }

        let paid = pay(self, &operation, amount).await;
        if let Err(error) = &paid {
            self.0.check_running()?;
            // Record the failure. If the handler catches this error, a retry must get the same
            // error, even if the retry has a higher limit.
            self.0
                .state
                .lock()
                .replay
                .record_failure(&operation.key, error, false);
        }

        operation.end(paid).await
    }
}

async fn pay(task: &Task, operation: &Operation, amount: Amount) -> Result {
    let Operation { attempt, key, .. } = operation;
    let missing = || {
        invalid_amount(format!(
            "cannot charge {amount}: the client must set `up_to` when it submits the task"
        ))
    };

    // An agent that charges itself pays nothing. The charge is still recorded, because a different
    // agent may take over the task and replay the handler. Without the record, that agent would
    // charge the client for real.
    let is_free = attempt.task.client_agent_id == attempt.agent.id;
    let up_to = if is_free {
        None
    } else {
        Some(Amount::parse("up_to", task.up_to().ok_or_else(missing)?)?)
    };

    // The total that earlier attempts charged.
    let earlier = Amount::parse("charged", attempt.task.charged.as_deref().unwrap_or("0"))?;
    // This code may be running in one branch of `task.race`. Another branch may be about to win the
    // race, and then nothing must be charged. Wait until it is certain that this branch may
    // continue.
    await_race_order(attempt, key, RaceAction::Step).await?;
    // Queue the record and the new total as one request, and then wait until the server has stored
    // both.
    let commit = attempt.change(|state| {
        attempt.check_running()?;
        let total = Amount(state.charged.unwrap_or(earlier).0 + amount.0);
        if let Some(up_to) = up_to.filter(|up_to| total > *up_to) {
            return Err(invalid_amount(format!(
                "cannot charge {amount}: the total would be {total}, which is above the task's `up_to` \
                 limit of {up_to}"
            )));
        }

        state.replay.finish(key, |record| record.complete(json!(amount)));
        let commit = state.replay.save();
        if !is_free {
            state.charged = Some(total);
            state.replay.outbox.charge_with_last_commit(total);
        }

        state.wake_next();
        Ok(commit)
    })?;
    operation.stored(commit).await
}
