//! Accompanies a handler: sends its output, renews its claim, and completes, fails, parks or releases its task.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::attempt::{Attempt, is_already_answered};
use super::consumer::Consumer;
use super::replay::{ROOT, Wait};
use super::waits::now_ms;
use crate::error::{Error, Result};

/// How long a waiting task keeps its slot, since a quick answer spares it a replay.
const HOLD_MS: u64 = 2_000;
/// Enough for branches that start together to reach their operations.
const SHORT_HOLD_MS: u64 = 20;
/// Well within the shortest `quiet_ms` that a task may have.
const RENEW_AFTER: Duration = Duration::from_secs(3);
const DELAY_MS_MAX: u64 = 30 * 86_400_000;

enum Outcome {
    Returned(Result<Value>),
    Waiting(Vec<Wait>),
    Stopped,
}

pub struct Supervisor<'a> {
    pub attempt: &'a Attempt,
    pub consumer: &'a Consumer,
}

impl Supervisor<'_> {
    pub async fn run(&self, handler: AbortOnDropHandle<Result<Value>>) -> Result {
        let ended = tokio::select! {
            outcome = self.outcome(handler) => Ok(outcome),
            Err(refusal) = self.send_chunks() => Err(refusal),
        };
        self.attempt.ended.cancel();
        match async { self.report(ended?).await }.await {
            Err(error) => self.fail(&error.into_fatal()).await,
            reported => reported,
        }
    }

    /// Returns once the handler is over and its output is stored.
    async fn outcome(&self, handler: AbortOnDropHandle<Result<Value>>) -> Outcome {
        let attempt = self.attempt;
        let outcome = tokio::select! {
            biased;
            () = attempt.ended.cancelled() => Outcome::Stopped,
            returned = handler => Outcome::Returned(returned.unwrap_or_else(|error| Err(error.into()))),
            waits = self.lasting_waits() => waits.map_or_else(|error| Outcome::Returned(Err(error)), Outcome::Waiting),
        };
        attempt.ended.cancel();
        attempt.until(|state| state.replay.outbox.is_flushed().then_some(())).await;
        outcome
    }

    /// Returns when the handler has done nothing but wait for so long that its task is to be parked.
    async fn lasting_waits(&self) -> Result<Vec<Wait>> {
        let attempt = self.attempt;
        loop {
            let waits =
                attempt.until(|state| Some(state.replay.waits()).filter(|waits| !waits.is_empty())).await;
            let changed = attempt.until(|state| (state.replay.waits() != waits).then_some(()));
            if shortest_sleep_ms(&waits).is_some_and(|ms| ms <= HOLD_MS) {
                changed.await;
                continue;
            }
            let is_in_vain = waits.iter().all(|wait| matches!(wait, Wait::Sleep(_)));
            let hold_ms = if is_in_vain || self.consumer.needs_slot() { SHORT_HOLD_MS } else { HOLD_MS };
            tokio::select! {
                () = changed => continue,
                () = sleep(Duration::from_millis(hold_ms)) => {}
            }
            // Under the lock, so that the handler's thread begins no step after this look.
            let state = attempt.state.lock();
            if state.replay.waits() == waits {
                attempt.ended.cancel();
                return state.replay.check_waits().map(|()| waits);
            }
        }
    }

    /// Returns only if the server refuses a chunk.
    async fn send_chunks(&self) -> Result {
        let attempt = self.attempt;
        loop {
            match timeout(RENEW_AFTER, attempt.until(|state| state.replay.outbox.take())).await {
                Ok((action, fields)) => attempt.send(action, fields).await?,
                Err(_silent) => attempt.send("renew", json!({})).await?,
            }
            attempt.change(|state| state.replay.outbox.acknowledge());
        }
    }

    async fn report(&self, outcome: Outcome) -> Result {
        match outcome {
            Outcome::Returned(Ok(output)) => self.complete(output).await,
            Outcome::Returned(Err(error)) => self.fail(&error).await,
            Outcome::Waiting(waits) => self.park(&waits).await,
            Outcome::Stopped => {
                self.attempt
                    .send("release", json!({ "delay_ms": 0, "reason": "the worker is shutting down" }))
                    .await
            }
        }
    }

    async fn park(&self, waits: &[Wait]) -> Result {
        let mut release = json!({ "checkpoint": self.attempt.state.lock().replay.checkpoint });
        let mut children = Vec::new();
        for wait in waits {
            match wait {
                // The server has all open questions. Naming one reveals an answer that came just now.
                Wait::Question(question) => release["questions"] = json!([question]),
                Wait::Child(id) => children.push(id),
                Wait::Sleep(_) => {}
            }
        }
        release["tasks"] = json!(children);
        release["sleep_ms"] = shortest_sleep_ms(waits).into();
        match self.attempt.send("release", release.clone()).await {
            Err(error) if is_already_answered(&error) => {
                self.attempt
                    .send("release", json!({ "checkpoint": release["checkpoint"], "sleep_ms": 0 }))
                    .await
            }
            released => released,
        }
    }

    async fn complete(&self, output: Value) -> Result {
        let attempt = self.attempt;
        attempt.state.lock().replay.check_output(ROOT)?;
        if attempt.has_earlier_output && attempt.state.lock().replay.outbox.sent_chunks == 0 {
            // Only a chunk discards an earlier attempt's unfinished output.
            attempt
                .send("stream_chunk", json!({ "part": { "type": "step" }, "idempotency_key": "end" }))
                .await?;
        }
        attempt.send("complete", json!({ "output": output })).await
    }

    async fn fail(&self, error: &Error) -> Result {
        let attempt = self.attempt;
        (self.consumer.log)(&format!("task {} failed in attempt {}: {error}", attempt.id(), attempt.number));
        let checkpoint = attempt.state.lock().replay.prepare_retry(error);
        if checkpoint.is_some() && !error.is_fatal() {
            attempt.send("renew", json!({ "checkpoint": checkpoint })).await?;
        }
        let delay_ms = error.retry_after_ms().map(|ms| ms.min(DELAY_MS_MAX));
        let failure =
            json!({ "error": error.described(), "retry": !error.is_fatal(), "retry_in_ms": delay_ms });
        attempt.send("fail", failure).await
    }
}

fn shortest_sleep_ms(waits: &[Wait]) -> Option<u64> {
    let ends = waits.iter().filter_map(|wait| if let Wait::Sleep(until) = wait { Some(until) } else { None });
    ends.min().map(|until| until.saturating_sub(now_ms()).min(DELAY_MS_MAX))
}
