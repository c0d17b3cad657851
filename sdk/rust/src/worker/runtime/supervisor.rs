//! Runs beside a handler during one attempt. It sends the handler's output, and renews the worker's
//! *claim*, which is its right to run the task. At the end, it completes, fails, parks or releases
//! the task.
//!
//! A worker has a fixed number of *slots*, and each running task takes one. A *parked* task gives
//! up its slot while it waits, and is replayed when the wait ends.
//!
//! Much of this file decides when to park a task. Parking too early causes needless replays, and
//! parking too late keeps other tasks from using the slot.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::process::WorkerProcess;
use crate::error::{Error, Result};
use crate::json::{items, or_default, view};
use crate::worker::attempt::abandoned_calls::warn_of_abandoned_calls;
use crate::worker::attempt::endless_retries::warn_if_retrying_for_days;
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::stalls::StallWatch;
use crate::worker::attempt::state::AttemptState;
use crate::worker::attempt::step_restarts::restart_warnings;
use crate::worker::attempt::stop_reason::StopReason;
use crate::worker::attempt::unstopped_steps::warn_before_next_attempt;
use crate::worker::operations::children::creation::{
    create_children, retry_over_budget_children, watch_children,
};
use crate::worker::operations::going_on::{before_failing, before_next_try};
use crate::worker::operations::messages::warn_of_unread_messages;
use crate::worker::operations::race_order::UNPOLLED_MS_MAX;
use crate::worker::operations::timers::extend_deadline;
use crate::worker::operations::{handover, turn_states};
use crate::worker::replay::records::{ROOT, RecordKind};
use crate::worker::replay::scope::Wait;

/// How long a waiting task stays on its worker before it is parked. If the wait ends within this
/// time, the handler continues without a replay.
const KEEP_SLOT_MS: u64 = 2_000;
/// A task with many records is expensive to replay, so it waits longer before it is parked. For
/// every 200 records, it waits one more period of `KEEP_SLOT_MS`, up to one minute in total.
const RECORDS_PER_PERIOD: usize = 200;
const KEEP_SLOT_PERIODS_MAX: usize = 30;
/// A short delay that gives parallel branches time to begin their next step or wait, before the
/// worker decides what to do with the task.
const SETTLE_MS: u64 = 20;
/// A task with too many unfinished children cannot create another, so it sleeps this long and tries
/// again. Any child that ends makes room, but the server wakes the task only for the children that
/// it awaits. That is why the task has to poll.
const CAPACITY_POLL_MS: u64 = 5_000;
/// The worker renews its claim on a task after this long without a request. The server takes a task
/// away if its worker is silent for the task's `quiet_ms`. This interval is well below the lowest
/// allowed `quiet_ms`.
const RENEW_AFTER: Duration = Duration::from_secs(3);
/// When a task gives up its worker slot so that its child can run, the task sleeps for a while.
/// Otherwise it would take the slot back before the child could start. The sleep is this long,
/// multiplied by the number of attempts.
const YIELD_MS_PER_ATTEMPT: u64 = 1_000;
const YIELD_MS_MAX: u64 = 30_000;
const DELAY_MS_MAX: u64 = 30 * 86_400_000;

enum HandlerOutcome {
    Returned(Result<Value>),
    /// The task must be parked. The value is the body of the `release` request.
    Waiting(Value),
    Stopped,
}

/// How the handler ended, and the key of the step that caused its failure, if any.
pub struct HandlerEnd {
    outcome: HandlerOutcome,
    failed_step: Option<String>,
}

pub struct Supervisor<'a> {
    pub attempt: &'a Attempt,
    pub process: &'a WorkerProcess,
    pub handler_timeout: Option<Duration>,
    /// Returns whether the worker cannot take another task now.
    pub needs_slot: &'a (dyn Fn() -> bool + Sync),
}

impl Supervisor<'_> {
    /// Returns once the attempt has ended. Pass the result to [`Self::finish`].
    pub async fn run(&self, handler: oneshot::Receiver<Result<Value>>) -> Result<HandlerEnd> {
        let attempt = self.attempt;
        let ended = tokio::select! {
            outcome = self.outcome(handler) => outcome,
            Err(refusal) = self.send_chunks() => Err(refusal),
            never = create_children(attempt) => never,
            never = retry_over_budget_children(attempt) => never,
            never = watch_children(attempt, self.needs_slot) => never,
            never = self.refresh_outcomes() => never,
        };

        // If the server rejected a chunk of the handler's output, the handler may still be running,
        // so stop it. In all other cases, it has already ended.
        attempt.stop(StopReason::Lost);
        ended
    }

    /// Completes, fails, parks or releases the task.
    pub async fn finish(&self, ended: Result<HandlerEnd>) -> Result {
        match async { self.report(ended?).await }.await {
            Err(error) => self.fail(&error.into_fatal(), None).await,
            reported => reported,
        }
    }

    /// Returns once the handler has ended, and its output and records are stored.
    async fn outcome(&self, handler: oneshot::Receiver<Result<Value>>) -> Result<HandlerEnd> {
        let attempt = self.attempt;
        let outcome = tokio::select! {
            biased;
            () = attempt.ended.cancelled() => Ok(HandlerOutcome::Stopped),
            returned = handler => Ok(match returned {
                // The handler runs on another thread, and may have stopped the attempt just after
                // `select!` checked the arm above.
                _ if attempt.ended.is_cancelled() => HandlerOutcome::Stopped,
                Ok(returned) => HandlerOutcome::Returned(returned),
                // A handler that never began must not use up a try.
                Err(_) if !attempt.begun.is_cancelled() => HandlerOutcome::Stopped,
                Err(_) => HandlerOutcome::Returned(Err(Error::new("the handler did not finish, because its Tokio runtime has shut down"))),
            }),
            () = self.hand_over() => Ok(HandlerOutcome::Stopped),
            outcome = self.wait_until_parkable() => outcome,
            error = self.time_out() => Ok(HandlerOutcome::Returned(Err(error))),
        };

        attempt.ended.cancel();
        let outcome = attempt.state.lock().fault.take().map_or(outcome, Err);
        let end = outcome.and_then(|outcome| self.conclude(outcome));
        match end.as_ref().map(|end| &end.outcome) {
            Ok(HandlerOutcome::Returned(Ok(_))) => warn_of_unread_messages(attempt).await?,
            Ok(_) => warn_before_next_attempt(attempt).await?,
            Err(_) => {}
        }
        attempt.flush().await;
        end
    }

    /// Checks how the handler has ended, and updates the records for the next attempt.
    fn conclude(&self, mut outcome: HandlerOutcome) -> Result<HandlerEnd> {
        let attempt = self.attempt;
        let mut failed_step = None;
        match &outcome {
            HandlerOutcome::Returned(Ok(_)) => {
                let going_on = attempt.state.lock().replay.go_on_with_return(ROOT)?;
                attempt.report_permanent_failures(&going_on)?;
                if going_on.needs_new_attempt {
                    // The next attempt discards a failed operation's partial output, and returns
                    // the result again.
                    let release = json!({ "wake_at_first": true, "sleep_ms": 0 });
                    outcome = HandlerOutcome::Waiting(release);
                } else {
                    // A replay that has lost output fails with that error, and not with a warning.
                    attempt.state.lock().replay.check_output(ROOT)?;
                    attempt.report_left_behind(ROOT)?;
                    warn_of_abandoned_calls(attempt)?;
                }
            }
            HandlerOutcome::Returned(Err(error)) => failed_step = self.prepare_retry(error)?,
            HandlerOutcome::Waiting(_) | HandlerOutcome::Stopped => {}
        }

        Ok(HandlerEnd {
            outcome,
            failed_step,
        })
    }

    /// Marks the steps that caused the handler's error as failed, so that the next try runs them
    /// again. Returns the key of the first of those steps.
    fn prepare_retry(&self, error: &Error) -> Result<Option<String>> {
        let attempt = self.attempt;
        before_failing(attempt, ROOT, error)?;
        let (blame, is_exhausted) = attempt.change(|AttemptState { replay, .. }| {
            let blame = replay.prepare_retry(error, ROOT);
            let first = blame.failed.first().and_then(|key| replay.records.get(key));
            let is_exhausted = first.is_some_and(|record| record.state.exhausted);
            (blame, is_exhausted)
        });

        if error.is_retry_later() || !(error.is_fatal() || is_exhausted) {
            before_next_try(attempt, &blame, error)?;
        }
        if error.is_retry_later() {
            warn_if_retrying_for_days(attempt)?;
        }
        Ok(blame.failed.into_iter().next())
    }

    async fn time_out(&self) -> Error {
        let Some(limit) = self.handler_timeout else {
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

    /// Waits until the worker is shutting down and the handler is between two steps. Then stops the
    /// handler, so that another worker can continue the task.
    async fn hand_over(&self) {
        let attempt = self.attempt;
        attempt.drain.cancelled().await;
        loop {
            attempt
                .until(|state| handover::is_due(&state.replay).then_some(()))
                .await;
            // One branch may just have finished a step that created a resource, and be about to
            // register its cleanup with `Task::defer`. Wait briefly, so that the handler is not
            // stopped between the two.
            sleep(Duration::from_millis(SETTLE_MS)).await;
            let state = attempt.state.lock();
            if handover::is_due(&state.replay) {
                return attempt.stop(StopReason::Shutdown);
            }
        }
    }

    /// Waits until the handler has been idle in a wait for so long that the task should be parked.
    async fn wait_until_parkable(&self) -> Result<HandlerOutcome> {
        let attempt = self.attempt;
        // `progress` changes whenever an operation begins, waits, resumes or ends.
        let idle = |state: &mut AttemptState| is_idle(state).then_some(state.progress);
        loop {
            let progress = attempt.until(idle).await;
            tokio::select! {
                () = attempt.until(|state| (idle(state) != Some(progress)).then_some(())) => continue,
                () = self.keep_slot() => {}
            }

            // The lock is held from here on, so that the handler's thread cannot begin a step after
            // this check.
            let mut state = attempt.state.lock();
            if idle(&mut state) == Some(progress) {
                if handover::is_requested(&state.replay) {
                    attempt.stop(StopReason::Shutdown);
                    return Ok(HandlerOutcome::Stopped);
                }
                state
                    .replay
                    .check_waits()
                    .inspect_err(|_| attempt.stop(StopReason::Lost))?;
                attempt.stop(StopReason::Parked);
                let request = parking_request(&state, attempt.number);
                let warnings = restart_warnings(&state);
                drop(state);

                for warning in &warnings {
                    attempt.warn(warning)?;
                }
                return Ok(HandlerOutcome::Waiting(request));
            }
        }
    }

    /// Returns when a waiting task should give up its slot.
    async fn keep_slot(&self) {
        let has_short_timer =
            |state: &AttemptState| timers_ms(state).into_iter().any(|ms| ms <= KEEP_SLOT_MS);

        // A handler that polls in a loop may never sleep long enough to be parked. If a child needs
        // this task's slot, park the task at once.
        let must_yield = |state: &AttemptState| state.blocks_child() && has_short_timer(state);
        if must_yield(&self.attempt.state.lock()) {
            return;
        }

        sleep(Duration::from_millis(SETTLE_MS)).await;
        let (waits, record_count, blocks_child, wakes_soon) = self.attempt.change(|state| {
            (
                state.replay.waits(),
                state.replay.records.all().len(),
                state.blocks_child(),
                has_short_timer(state),
            )
        });

        let needs_new_attempt = |wait: &Wait| {
            matches!(
                wait,
                Wait::Backoff {
                    needs_new_attempt: true,
                    ..
                }
            )
        };
        if blocks_child || waits.iter().any(needs_new_attempt) {
            return;
        }
        if wakes_soon {
            std::future::pending::<()>().await;
        }

        // A wait for budget or for a long timer will not end soon, so keeping the slot would not
        // save a replay.
        let awaits_budget = self
            .attempt
            .state
            .lock()
            .children
            .budget_wait_ms()
            .is_some();
        let has_only_timers = waits
            .iter()
            .all(|wait| matches!(wait, Wait::Sleep(_) | Wait::Backoff { .. }));
        if awaits_budget || has_only_timers {
            return;
        }

        // Parking restarts the output that was copied from a child, so a task whose child is silent
        // stays for as long as possible, unless its slot is needed.
        let periods = if self.attempt.state.lock().children.has_silent_stream {
            KEEP_SLOT_PERIODS_MAX
        } else {
            KEEP_SLOT_PERIODS_MAX.min(record_count / RECORDS_PER_PERIOD + 1)
        };
        for period in 0..periods {
            if (self.needs_slot)() {
                return;
            }
            if period > 0 {
                // Fetch the children's results instead of relying on notifications. The server
                // notifies only the agent that created a child. If a different agent ran the
                // earlier attempt that created the child, this worker gets no notification.
                self.attempt.change(|state| state.outcomes.refresh_soon());
            }
            sleep(Duration::from_millis(KEEP_SLOT_MS)).await;
        }
    }

    async fn refresh_outcomes(&self) -> ! {
        loop {
            self.attempt
                .until(|state| std::mem::take(&mut state.outcomes.needs_refresh).then_some(()))
                .await;
            // If this fails, the task is eventually parked, and its next assignment includes the
            // outcomes.
            let _ = self.attempt.refresh().await;
        }
    }

    /// Sends the outbox, and renews the claim when there is nothing to send. Returns only if the
    /// server rejects a request.
    async fn send_chunks(&self) -> Result {
        let attempt = self.attempt;
        let mut stall = StallWatch::new(Instant::now());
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

            if self.handler_timeout.is_none() {
                stall.check_progress(attempt, next.is_some(), Instant::now())?;
            }

            let (action, fields) = next.unwrap_or_else(|| ("renew", json!({})));
            let last_record = fields
                .get("records")
                .and_then(|records| items(records).last());
            let step = last_record.and_then(|record| view::<RecordName>(record).name);
            let write = attempt.state.lock().seen.note_request(&fields);
            attempt
                .send(action, fields)
                .await
                .map_err(|error| with_step_name(error, step))?;
            attempt.state.lock().seen.note_acknowledgement(write);
            attempt.change(AttemptState::acknowledge);
        }
    }

    async fn report(
        &self,
        HandlerEnd {
            outcome,
            failed_step: failed,
        }: HandlerEnd,
    ) -> Result {
        let attempt = self.attempt;
        match outcome {
            HandlerOutcome::Returned(Ok(output)) => self.complete(output).await,
            HandlerOutcome::Returned(Err(error)) if error.is_retry_later() => {
                let ms = error.retry_after_ms().unwrap_or(0).min(DELAY_MS_MAX);
                extend_deadline(attempt, ms).await?;
                attempt
                    .send("release", json!({ "wake_at_first": true, "sleep_ms": ms }))
                    .await
            }
            HandlerOutcome::Returned(Err(error)) => self.fail(&error, failed).await,
            HandlerOutcome::Waiting(release) => attempt.send("release", release).await,
            HandlerOutcome::Stopped => {
                let release = match attempt.state.lock().sleep_ms {
                    Some(ms) => json!({ "wake_at_first": true, "sleep_ms": ms }),
                    None if *self.process.is_blocked.borrow() => {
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
        if attempt.has_earlier_output && attempt.state.lock().replay.outbox.sent_chunks == 0 {
            // An earlier attempt may have left unfinished output in the stream. Readers discard
            // that output only when this attempt sends its first chunk. The handler has written
            // nothing, so send an empty chunk.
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
            "task {} failed in attempt {}: {error:#}",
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
        // A rejected sleep has no name.
        let name = name.as_deref().filter(|name| !name.is_empty());
        let name = name.or(error.known_details().refused_step);
        let failure = json!({
            "error": error.to_failure_report(name),
            "retry": !error.is_fatal(),
            "retry_in_ms": error.retry_after_ms().map(|ms| ms.min(DELAY_MS_MAX)),
            "exhausted": is_exhausted == Some(true) && !error.is_fatal(),
        });
        attempt.send("fail", failure).await
    }
}

/// Returns whether the handler is doing nothing but waiting, so that the task could be parked. A
/// handler that is listening for a user's messages counts as waiting only if a child needs this
/// task's slot.
fn is_idle(state: &AttemptState) -> bool {
    let listeners = || state.outcomes.message_listeners.values();
    let replay = &state.replay;

    // A step that listens for messages does not count as waiting. Its function may also be doing
    // other work, which parking would repeat.
    let listens = |key: &String| {
        replay.scope(key).identity.kind != RecordKind::Step
            && listeners().any(|listener| listener.scope == *key)
    };
    let awaits_backoff = |key: &String| replay.races.awaits_backoff(key);
    // `working` has the operations that are not waiting, and the task can be parked if there are
    // none. Two other cases also allow parking. In the first, all of these operations are held up
    // in a race until another branch retries a step. In the second, they all just listen for
    // messages, and a child needs this task's slot.
    let waits = replay.is_waiting()
        || (!replay.working.is_empty() && replay.working.iter().all(awaits_backoff))
        || (state.blocks_child() && replay.working.iter().all(listens));

    // Do not park the task while it is fetching messages that a user sent to it, because a message
    // could then stay unread.
    let reads = listeners().any(|listener| {
        listener.seen_notifications.is_none()
            && state.replay.now() < listener.reads_since + UNPOLLED_MS_MAX
    });
    waits && !reads && !state.children.is_busy()
}

/// Returns the body of the `release` request that parks the task, with everything that should wake
/// it.
fn parking_request(state: &AttemptState, attempt: u64) -> Value {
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
    let awaits_capacity =
        tasks.is_empty() && has_calls && (budget_ms.is_none() || state.children.awaits_capacity());
    let capacity_poll_ms = awaits_capacity.then_some(CAPACITY_POLL_MS);
    let yield_ms = if state.blocks_child() {
        (attempt * YIELD_MS_PER_ATTEMPT).min(YIELD_MS_MAX)
    } else {
        0
    };

    let timers = timers_ms(state).into_iter().map(|ms| {
        if ms > KEEP_SLOT_MS {
            ms
        } else {
            ms.max(yield_ms)
        }
    });
    json!({
        "wake_at_first": true,
        "wake_at_message": (!state.outcomes.message_listeners.is_empty()).then_some(true),
        "tasks": tasks,
        "unanswered": unanswered,
        "events": Some(awaited).filter(|awaited| !awaited.is_empty()),
        "sleep_ms": timers.chain(capacity_poll_ms).chain(budget_ms).min(),
    })
}

fn timers_ms(AttemptState { replay, .. }: &AttemptState) -> Vec<u64> {
    let left_ms = |until: u64| until.saturating_sub(replay.now()).min(DELAY_MS_MAX);
    replay
        .waits()
        .iter()
        .filter_map(Wait::until)
        .map(left_ms)
        .collect()
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordName {
    #[serde(deserialize_with = "or_default")]
    name: Option<String>,
}

/// If the server rejected a step's record, adds the step's name to the error.
fn with_step_name(error: Error, step: Option<String>) -> Error {
    let (Some(code), Some(step)) = (error.code(), step) else {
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
