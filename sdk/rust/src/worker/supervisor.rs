//! Accompanies a handler: sends its output, renews its claim, and completes, fails, parks or
//! releases its task.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::attempt::Attempt;
use super::children::{ask_budget_again, create_children, watch_children};
use super::consumer::Consumer;
use super::records::{Kind, ROOT};
use super::rivals::UNPOLLED_MS_MAX;
use super::scope::Wait;
use super::state::State;
use super::stopping::StopReason;
use super::waits::make_time;
use super::{handover, turn_states};
use crate::error::{Error, Result};

/// How long a waiting task keeps its slot, since a quick answer spares it a replay.
const HOLD_MS: u64 = 2_000;
/// It does so once more for so many records, whose replay costs more, up to a minute.
const RECORDS_PER_HOLD: usize = 200;
const HOLDS_MAX: usize = 30;
/// Enough for branches that start together to reach their operations.
const SHORT_HOLD_MS: u64 = 20;
/// When a task wakes that waits only for room among children that it does not await.
const ROOM_POLL_MS: u64 = 5_000;
/// Well within the shortest `quiet_ms` that a task may have.
const RENEW_AFTER: Duration = Duration::from_secs(3);
/// A task that is parked for a blocked child polls less often with each attempt, or it would take
/// the slot back at once.
const YIELD_MS_PER_ATTEMPT: u64 = 1_000;
const YIELD_MS_MAX: u64 = 30_000;
const DELAY_MS_MAX: u64 = 30 * 86_400_000;

enum Outcome {
    Returned(Result<Value>),
    /// With the fields of the release.
    Waiting(Value),
    Stopped,
}

pub struct Supervisor<'a> {
    pub attempt: &'a Attempt,
    pub consumer: &'a Consumer,
}

impl Supervisor<'_> {
    pub async fn run(&self, handler: oneshot::Receiver<Result<Value>>) -> Result {
        let attempt = self.attempt;
        let ended = tokio::select! {
            outcome = self.outcome(handler) => outcome,
            Err(refusal) = self.send_chunks() => Err(refusal),
            never = create_children(attempt) => never,
            never = ask_budget_again(attempt) => never,
            never = watch_children(attempt, self.consumer) => never,
            never = self.refresh_outcomes() => never,
        };

        // The handler is still running only if the server has refused a chunk.
        attempt.stop(StopReason::Lost);
        match async { self.report(ended?).await }.await {
            Err(error) => self.fail(&error.into_fatal(), None).await,
            reported => reported,
        }
    }

    /// Returns once the handler is over, and its output and records are stored. A failure comes
    /// with its step's key.
    async fn outcome(
        &self,
        handler: oneshot::Receiver<Result<Value>>,
    ) -> Result<(Outcome, Option<String>)> {
        let attempt = self.attempt;
        let outcome = tokio::select! {
            biased;
            () = attempt.ended.cancelled() => Ok(Outcome::Stopped),
            returned = handler => Ok(match returned {
                // The handler's thread may have stopped the attempt since the branch above was
                // polled.
                _ if attempt.ended.is_cancelled() => Outcome::Stopped,
                Ok(returned) => Outcome::Returned(returned),
                Err(_) => Outcome::Returned(Err(Error::new("the handler did not finish, because its Tokio runtime has shut down"))),
            }),
            () = self.hand_over() => Ok(Outcome::Stopped),
            outcome = self.lasting_waits() => outcome,
            error = self.time_out() => Ok(Outcome::Returned(Err(error))),
        };

        attempt.ended.cancel();
        let outcome = attempt.state.lock().fault.take().map_or(outcome, Err);
        let mut failed = Vec::new();
        match &outcome {
            Ok(Outcome::Returned(Ok(_))) => attempt.report_left_behind(ROOT),
            Ok(Outcome::Returned(Err(error))) => {
                failed = attempt.state.lock().replay.prepare_retry(error, ROOT);
                if !error.is_fatal() {
                    self.warn_of_rollback(failed.first().map(String::as_str));
                }
            }
            _ => {}
        }

        attempt.flush().await;
        Ok((outcome?, failed.into_iter().next()))
    }

    /// The library cannot tell a refund from a notification, after which handlers rely on another
    /// try.
    fn warn_of_rollback(&self, failed: Option<&str>) {
        let name = {
            let records = &self.attempt.state.lock().replay.records;
            if failed
                .and_then(|key| records.get(key))
                .is_some_and(|record| record.state.exhausted)
            {
                return;
            }

            let Some(step) = records.all().iter().rfind(|record| record.cleanup) else {
                return;
            };
            step.name.clone()
        };

        (self.attempt.log)(&format!(
            "task {}: the step '{name}' ran after a failure. If it undid earlier steps, return Error::fatal \
             after it, because another try does not repeat those steps.",
            self.attempt.id()
        ));
    }

    async fn time_out(&self) -> Error {
        let Some(limit) = self.consumer.options.timeout else {
            return std::future::pending().await;
        };

        self.attempt.begun.cancelled().await;
        sleep(limit).await;
        let error = Error::timed_out(format!("the handler took longer than {limit:?}"));
        let replay = &mut self.attempt.state.lock().replay;
        self.attempt.stop(StopReason::TimedOut);

        for key in replay.running_steps() {
            replay.record_failure(&key, &error, false);
        }
        error
    }

    /// Stops the handler of a draining worker once it is between two steps.
    async fn hand_over(&self) {
        let attempt = self.attempt;
        attempt.process.drain.cancelled().await;
        loop {
            attempt
                .until(|state| handover::is_due(&state.replay).then_some(()))
                .await;
            // A branch whose step has just ended may be about to defer a cleanup.
            sleep(Duration::from_millis(SHORT_HOLD_MS)).await;
            let state = attempt.state.lock();
            if handover::is_due(&state.replay) {
                return attempt.stop(StopReason::Shutdown);
            }
        }
    }

    /// Returns when the handler has done nothing but wait for so long that its task is to be
    /// parked.
    async fn lasting_waits(&self) -> Result<Outcome> {
        let attempt = self.attempt;
        let idle = |state: &mut State| is_idle(state).then_some(state.progress);
        loop {
            let progress = attempt.until(idle).await;
            tokio::select! {
                () = attempt.until(|state| (idle(state) != Some(progress)).then_some(())) => continue,
                () = self.hold() => {}
            }

            // Under the lock, so that the handler's thread begins no step after this look.
            let mut state = attempt.state.lock();
            if idle(&mut state) == Some(progress) {
                if handover::is_requested(&state.replay) {
                    attempt.stop(StopReason::Shutdown);
                    return Ok(Outcome::Stopped);
                }
                state
                    .replay
                    .check_waits()
                    .inspect_err(|_| attempt.stop(StopReason::Lost))?;
                attempt.stop(StopReason::Parked);
                return Ok(Outcome::Waiting(release_of(&state, attempt.number)));
            }
        }
    }

    /// Keeps the slot of a waiting task for a while.
    async fn hold(&self) {
        let polls = |state: &State| timers_ms(state).into_iter().any(|ms| ms <= HOLD_MS);
        // The sleeps of a poll may be shorter than any hold.
        let must_yield = |state: &State| state.blocks_child() && polls(state);
        if must_yield(&self.attempt.state.lock()) {
            return;
        }

        sleep(Duration::from_millis(SHORT_HOLD_MS)).await;
        let (waits, records, blocks_child, polls) = self.attempt.change(|state| {
            (
                state.replay.waits(),
                state.replay.records.all().len(),
                state.blocks_child(),
                polls(state),
            )
        });
        if blocks_child
            || waits.iter().any(|wait| {
                matches!(
                    wait,
                    Wait::Backoff {
                        needs_new_attempt: true,
                        ..
                    }
                )
            })
        {
            return;
        }

        if polls {
            std::future::pending::<()>().await;
        }

        let is_in_vain = self
            .attempt
            .state
            .lock()
            .children
            .budget_wait_ms()
            .is_some()
            || waits
                .iter()
                .all(|wait| matches!(wait, Wait::Sleep(_) | Wait::Backoff { .. }));

        for hold in (0..HOLDS_MAX.min(records / RECORDS_PER_HOLD + 1))
            .take_while(|_| !is_in_vain && !self.consumer.needs_slot())
        {
            if hold > 0 {
                // Only the agent that has created a child is told of its end.
                self.attempt.change(|state| state.outcomes.refresh_soon());
            }
            sleep(Duration::from_millis(HOLD_MS)).await;
        }
    }

    async fn refresh_outcomes(&self) -> ! {
        loop {
            self.attempt
                .until(|state| std::mem::take(&mut state.outcomes.needs_refresh).then_some(()))
                .await;
            // After a failure the task is parked in the end, and its next claim brings the
            // outcomes.
            let _failure = self.attempt.refresh().await;
        }
    }

    /// Returns only if the server refuses a chunk.
    async fn send_chunks(&self) -> Result {
        let attempt = self.attempt;
        loop {
            let next = timeout(
                RENEW_AFTER,
                attempt.until(|state| state.replay.outbox.take()),
            )
            .await;
            let next = next.ok().or_else(|| {
                let replay = &mut attempt.state.lock().replay;
                replay.save_progress();
                replay.outbox.take()
            });

            let (action, fields) = next.unwrap_or_else(|| ("renew", json!({})));
            let step = fields["records"]
                .as_array()
                .and_then(|records| records.last())
                .map(|record| record["name"].clone());
            attempt
                .send(action, fields)
                .await
                .map_err(|error| refusal_of(error, step))?;
            attempt.change(State::acknowledge);
        }
    }

    async fn report(&self, (outcome, failed): (Outcome, Option<String>)) -> Result {
        let attempt = self.attempt;
        match outcome {
            Outcome::Returned(Ok(output)) => self.complete(output).await,
            Outcome::Returned(Err(error)) if error.is_retry_later() => {
                let ms = error.retry_after_ms().unwrap_or(0).min(DELAY_MS_MAX);
                make_time(attempt, ms).await?;
                attempt
                    .send("release", json!({ "wake_at_first": true, "sleep_ms": ms }))
                    .await
            }
            Outcome::Returned(Err(error)) => self.fail(&error, failed).await,
            Outcome::Waiting(release) => attempt.send("release", release).await,
            Outcome::Stopped => {
                let release = match attempt.state.lock().sleep_ms {
                    Some(ms) => json!({ "wake_at_first": true, "sleep_ms": ms }),
                    None if *attempt.process.is_blocked.borrow() => {
                        json!({ "delay_ms": 0, "reason": "the worker is blocked" })
                    }
                    None => json!({ "delay_ms": 0, "reason": "the worker is shutting down" }),
                };
                attempt.send("release", release).await
            }
        }
    }

    async fn complete(&self, output: Value) -> Result {
        let attempt = self.attempt;
        attempt.state.lock().replay.check_output(ROOT)?;
        if attempt.has_earlier_output && attempt.state.lock().replay.outbox.sent_chunks == 0 {
            // Only a chunk discards an earlier attempt's unfinished output.
            attempt
                .send(
                    "stream_chunk",
                    json!({ "part": { "type": "step" }, "idempotency_key": "end" }),
                )
                .await?;
        }

        turn_states::send(attempt).await?;
        attempt.send("complete", json!({ "output": output })).await
    }

    async fn fail(&self, error: &Error, failed: Option<String>) -> Result {
        let attempt = self.attempt;
        (attempt.log)(&format!(
            "task {} failed in attempt {}: {error}",
            attempt.id(),
            attempt.number
        ));

        let step = failed.and_then(|key| {
            attempt
                .state
                .lock()
                .replay
                .records
                .get(&key)
                .map(|record| (record.name.clone(), record.state.exhausted))
        });
        let (name, is_exhausted) = step.unzip();
        let name = name.as_deref().or(error.details()["refused_step"].as_str());
        let mut failure = json!({ "error": error.described(name), "retry": !error.is_fatal() });
        failure["retry_in_ms"] = error.retry_after_ms().map(|ms| ms.min(DELAY_MS_MAX)).into();
        failure["exhausted"] = (is_exhausted == Some(true) && !error.is_fatal()).into();
        attempt.send("fail", failure).await
    }
}

/// Whether the handler does nothing but wait. Listening for messages counts only if that blocks a
/// child.
fn is_idle(state: &State) -> bool {
    let listeners = || state.outcomes.message_listeners.values();
    let replay = &state.replay;

    // A step's function may be working beside its listener, and parking would repeat that work.
    let listens = |key: &String| {
        replay.scope(key).identity.kind != Kind::Step
            && listeners().any(|listener| listener.scope == *key)
    };
    let awaits_backoff = |key: &String| replay.contenders.awaits_backoff(key);
    let waits = replay.is_waiting()
        || (!replay.working.is_empty() && replay.working.iter().all(awaits_backoff))
        || (state.blocks_child() && replay.working.iter().all(listens));

    // Parking the task while a listener reads the messages could leave one unread.
    let reads = listeners().any(|listener| {
        listener.seen_news.is_none() && state.replay.now() < listener.reads_since + UNPOLLED_MS_MAX
    });
    waits && !reads && !state.children.is_busy()
}

fn release_of(state: &State, attempt: u64) -> Value {
    let waits = state.replay.waits();
    let mut unanswered = Vec::new();
    let mut awaited = BTreeMap::new();
    let mut has_calls = false;
    for wait in &waits {
        match wait {
            Wait::Question(id) => unanswered.push(id),
            Wait::Children(_) => has_calls = true,
            Wait::Event { name, .. } => _ = awaited.insert(name, state.events.known_number(name)),
            Wait::Sleep(_) | Wait::Backoff { .. } | Wait::Handover => {}
        }
    }

    let tasks = state.awaited_children();
    let budget_ms = state.children.budget_wait_ms();
    let awaits_room =
        tasks.is_empty() && has_calls && (budget_ms.is_none() || state.children.awaits_room());
    let room_poll_ms = awaits_room.then_some(ROOM_POLL_MS);
    let yield_ms = if state.blocks_child() {
        (attempt * YIELD_MS_PER_ATTEMPT).min(YIELD_MS_MAX)
    } else {
        0
    };

    let timers = timers_ms(state)
        .into_iter()
        .map(|ms| if ms > HOLD_MS { ms } else { ms.max(yield_ms) });
    json!({
        "wake_at_first": true,
        "wake_at_message": (!state.outcomes.message_listeners.is_empty()).then_some(true),
        "tasks": tasks,
        "unanswered": unanswered,
        "events": Some(awaited).filter(|awaited| !awaited.is_empty()),
        "sleep_ms": timers.chain(room_poll_ms).chain(budget_ms).min(),
    })
}

fn timers_ms(State { replay, .. }: &State) -> Vec<u64> {
    let left_ms = |until: u64| until.saturating_sub(replay.now()).min(DELAY_MS_MAX);
    replay
        .waits()
        .iter()
        .filter_map(Wait::until)
        .map(left_ms)
        .collect()
}

/// Names the step whose record the server has refused.
fn refusal_of(error: Error, step: Option<Value>) -> Error {
    let (Some(code), Some(Value::String(step))) = (error.code(), step) else {
        return error;
    };

    let hint = if code == "payload_too_large" {
        " The setting `limits.step_result_bytes_max` sets the maximum size of a step result. Store \
         large data as a file."
    } else {
        ""
    };

    Error::coded(
        code,
        format!("step '{step}' cannot be stored: {error}{hint}"),
    )
    .with_details(json!({ "refused_step": step }))
}
