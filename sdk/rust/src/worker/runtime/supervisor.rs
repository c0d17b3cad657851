//! Runs beside a handler during one attempt. It sends the handler's output, and renews the worker's
//! *claim*, which is its right to run the task. At the end, it completes, fails, parks or releases
//! the task.
//!
//! A worker has a fixed number of *slots*, and each running task takes one. A *parked* task gives
//! up its slot while it waits, and is replayed when the wait ends, unless the worker keeps it.
//!
//! Much of this file decides when to park a task. Parking too early causes needless replays, and
//! parking too late keeps other tasks from using the slot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::process::WorkerProcess;
use super::slots::Slots;
use crate::error::{Error, Result};
use crate::json::{items, or_default, view};
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::stalls::StallWatch;
use crate::worker::attempt::state::{AttemptState, Keeping};
use crate::worker::attempt::stop_reason::StopReason;
use crate::worker::attempt::unstopped_steps::await_unfinished_steps;
use crate::worker::operations::children::creation::{
    create_children, retry_over_budget_children, watch_children,
};
use crate::worker::operations::going_on::{before_failing, before_next_try};
use crate::worker::operations::messages::warn_of_unread_messages;
use crate::worker::operations::race_order::UNPOLLED_MS_MAX;
use crate::worker::operations::timers::{extend_deadline, is_stalled};
use crate::worker::operations::{handover, turn_states};
use crate::worker::replay::engine::GoingOn;
use crate::worker::replay::failures::Blame;
use crate::worker::replay::records::{ROOT, RecordKind};
use crate::worker::replay::scope::Wait;
use crate::worker::replay::stops::is_mismatch;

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
/// A worker that shuts down gives a step's code this long to return. If it does not, the task sleeps
/// until the process has exited, so that the step's next try cannot overlap with that code.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
const EXIT_MS: u64 = 10_000;
/// How often a task that has to wait in its slot asks the server about its waits.
const SLOT_POLL: Duration = Duration::from_secs(5);
const DELAY_MS_MAX: u64 = 30 * 86_400_000;

enum HandlerOutcome {
    Returned(Result<Value>),
    /// The task must be parked. The value is the body of the `release` request.
    Waiting(Value),
    Stopped,
}

/// Why the supervisor has stopped watching the handler.
enum Pause {
    Ended(HandlerOutcome),
    /// The task must be parked and kept. The value is the body of the `release` request.
    Keep(Value),
    /// The task waits inside a step, but the worker cannot keep another task.
    WaitInSlot,
}

enum ClaimEnd {
    /// Like [`Pause::Keep`].
    Keep(Value),
    Ended(HandlerEnd),
}

/// How the handler ended, and what caused its failure, if it has failed.
pub struct HandlerEnd {
    outcome: HandlerOutcome,
    blame: Blame,
}

pub struct Supervisor<'a> {
    pub attempt: &'a Arc<Attempt>,
    pub process: &'a WorkerProcess,
    pub slots: &'a Slots,
    pub handler_timeout: Option<Duration>,
    /// Returns whether the worker cannot take another task now.
    pub needs_slot: &'a (dyn Fn() -> bool + Sync),
}

impl Supervisor<'_> {
    /// Returns once the attempt has ended. Pass the result to [`Self::finish`].
    pub async fn run(&self, mut handler: oneshot::Receiver<Result<Value>>) -> Result<HandlerEnd> {
        let claims = async {
            loop {
                match self.run_claim(&mut handler).await? {
                    ClaimEnd::Keep(release) => self.keep(release).await?,
                    ClaimEnd::Ended(end) => return Ok(end),
                }
            }
        };
        let ended = claims.await;

        // If the server rejected a chunk of the handler's output, the handler may still be running,
        // so stop it. In all other cases, it has already ended.
        self.attempt.stop(StopReason::Lost);
        ended
    }

    /// Runs everything that needs the current claim.
    async fn run_claim(&self, handler: &mut oneshot::Receiver<Result<Value>>) -> Result<ClaimEnd> {
        let attempt = self.attempt;
        tokio::select! {
            end = self.claim_end(handler) => end,
            Err(refusal) = self.send_chunks() => Err(refusal),
            never = create_children(attempt) => never,
            never = retry_over_budget_children(attempt) => never,
            never = watch_children(attempt, self.needs_slot) => never,
            never = self.refresh_outcomes() => never,
        }
    }

    /// Parks the task without dropping its handler, and returns once the next claim has arrived.
    async fn keep(&self, release: Value) -> Result {
        let attempt = self.attempt;
        let claimed = attempt.until_keeping(&[Keeping::Claimed, Keeping::Admitted]);
        let parked = async {
            attempt.send("release", release).await?;
            self.slots.keep(attempt);
            attempt.drain.cancelled().await;
            attempt.lose(StopReason::Shutdown);
            std::future::pending().await
        };

        // The next claim shows that the release has worked, even if the reply to it is lost.
        tokio::select! {
            biased;
            () = claimed => Ok(()),
            refused = parked => refused,
        }
    }

    /// Lets a kept handler go on, once it has a slot and knows what has happened meanwhile.
    async fn thaw(&self) {
        let attempt = self.attempt;
        attempt.until_keeping(&[Keeping::Admitted]).await;
        if attempt.refresh().await.is_err() {
            attempt.change(|state| state.outcomes.refresh_soon());
        }
        attempt.thaw();
    }

    /// Waits for a while without parking the task.
    async fn wait_in_slot(&self) {
        let attempt = self.attempt;
        let (progress, waits) = attempt.change(|state| (state.progress, state.replay.waits()));
        if waits.iter().any(Wait::needs_new_claim) {
            attempt.change(|state| state.replay.leave_partial_output());
        } else {
            let changed = attempt.until(|state| (state.progress != progress).then_some(()));
            if timeout(SLOT_POLL, changed).await.is_ok() {
                return;
            }
        }

        attempt.change(|state| state.outcomes.refresh_soon());
        attempt.thaw();
    }

    /// Completes, fails, parks or releases the task.
    pub async fn finish(&self, ended: Result<HandlerEnd>) -> Result {
        match async { self.report(ended?).await }.await {
            Err(error) => self.fail(&error.into_fatal(), &Blame::default()).await,
            reported => reported,
        }
    }

    /// Returns once the task must be kept, or the handler has ended. Its output and records are then
    /// stored.
    async fn claim_end(&self, handler: &mut oneshot::Receiver<Result<Value>>) -> Result<ClaimEnd> {
        let attempt = self.attempt;
        if attempt.state.lock().is_frozen() {
            attempt.ended.run_until_cancelled(self.thaw()).await;
        }

        let outcome = loop {
            match self.watch(handler).await {
                Ok(Pause::Keep(release)) => return Ok(ClaimEnd::Keep(release)),
                Ok(Pause::WaitInSlot) => {
                    attempt.ended.run_until_cancelled(self.wait_in_slot()).await;
                }
                Ok(Pause::Ended(outcome)) => break Ok(outcome),
                Err(error) => break Err(error),
            }
        };

        attempt.ended.cancel();
        let outcome = attempt.state.lock().fault.take().map_or(outcome, Err);
        let end = async { self.conclude(outcome?).await }.await;
        // Code that does not match must change nothing for the code that a rollback brings back.
        if end.as_ref().is_err_and(is_mismatch) {
            attempt.state.lock().replay.records.take_pending();
        }
        attempt.flush().await;
        end.map(ClaimEnd::Ended)
    }

    /// Waits until the handler ends or must pause. Each call starts the handler's timeout again.
    async fn watch(&self, handler: &mut oneshot::Receiver<Result<Value>>) -> Result<Pause> {
        let attempt = self.attempt;
        let outcome = tokio::select! {
            biased;
            () = attempt.ended.cancelled() => HandlerOutcome::Stopped,
            returned = handler => match returned {
                // The handler runs on another thread, and may have stopped the attempt just after
                // `select!` checked the arm above.
                _ if attempt.ended.is_cancelled() => HandlerOutcome::Stopped,
                Ok(returned) => HandlerOutcome::Returned(returned),
                // A handler that never began must not use up a try.
                Err(_) if !attempt.begun.is_cancelled() => HandlerOutcome::Stopped,
                Err(_) => HandlerOutcome::Returned(Err(Error::new("the handler did not finish, because its Tokio runtime has shut down"))),
            },
            () = self.hand_over() => HandlerOutcome::Stopped,
            pause = self.wait_until_parkable() => return pause,
            error = self.time_out() => HandlerOutcome::Returned(Err(error)),
        };
        Ok(Pause::Ended(outcome))
    }

    /// Checks how the handler has ended, and updates the records for the next attempt.
    async fn conclude(&self, mut outcome: HandlerOutcome) -> Result<HandlerEnd> {
        let attempt = self.attempt;
        let mut blame = Blame::default();
        match &outcome {
            HandlerOutcome::Returned(Ok(_)) => {
                let going_on = attempt.state.lock().replay.go_on_with_return(ROOT)?;
                if going_on == GoingOn::AfterParking {
                    // The next attempt corrects the stream, and returns the result again.
                    let release = json!({ "wake_at_first": true, "sleep_ms": 0 });
                    outcome = HandlerOutcome::Waiting(release);
                } else {
                    attempt.state.lock().replay.withdraw_open_calls();
                    warn_of_unread_messages(attempt).await;
                }
            }
            HandlerOutcome::Returned(Err(error)) => blame = self.prepare_retry(error).await?,
            HandlerOutcome::Waiting(_) | HandlerOutcome::Stopped => {}
        }

        Ok(HandlerEnd { outcome, blame })
    }

    /// Marks the steps that caused the handler's error as failed, so that the next try runs them
    /// again.
    async fn prepare_retry(&self, error: &Error) -> Result<Blame> {
        let attempt = self.attempt;
        before_failing(attempt, ROOT, error)?;
        if !is_mismatch(error) {
            attempt.change(AttemptState::withdraw_missed_questions);
        }
        let (blame, is_exhausted) = attempt.change(|AttemptState { replay, .. }| {
            let blame = replay.prepare_retry(error, ROOT);
            let first = blame.failed.first().and_then(|key| replay.records.get(key));
            let is_exhausted = first.is_some_and(|record| record.state.exhausted);
            (blame, is_exhausted)
        });

        if error.is_retry_later() || !(error.is_fatal() || is_exhausted) {
            before_next_try(attempt, &blame, error)?;
            await_unfinished_steps(attempt).await?;
        }
        Ok(blame)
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
            let mut state = attempt.state.lock();
            if handover::is_due(&state.replay) {
                state.replay.stop_race_clocks();
                return attempt.stop(StopReason::Shutdown);
            }
        }
    }

    /// Waits until the handler has been idle in a wait for so long that the task should be parked.
    async fn wait_until_parkable(&self) -> Result<Pause> {
        let attempt = self.attempt;
        self.await_unread_results().await;

        // `progress` changes whenever an operation begins, waits, resumes or ends.
        let idle = |state: &mut AttemptState| is_idle(state).then_some(state.progress);
        loop {
            let progress = attempt.until(idle).await;
            tokio::select! {
                () = attempt.until(|state| (idle(state) != Some(progress)).then_some(())) => continue,
                () = self.keep_slot() => {}
            }

            if self.must_keep(&attempt.state.lock()) {
                attempt.flush().await;
            }

            // The lock is held from here on, so that the handler's thread cannot begin a step after
            // this check.
            let state = &mut *attempt.state.lock();
            if idle(state) == Some(progress)
                && let Some(pause) = self.park(state)?
            {
                return Ok(pause);
            }
        }
    }

    /// Lets the handler read the results that have arrived, because the server does not wake a task
    /// for a result that the worker already has.
    async fn await_unread_results(&self) {
        let are_read = |state: &mut AttemptState| (!has_unread_result(state)).then_some(());
        let limit = Duration::from_millis(UNPOLLED_MS_MAX);
        let _ = timeout(limit, self.attempt.until(are_read)).await;
    }

    fn must_keep(&self, state: &AttemptState) -> bool {
        state.replay.has_unrepeatable_step() && !self.attempt.drain.is_cancelled()
    }

    /// Stops or freezes an idle handler. Returns `None` if the attempt has something to send first.
    fn park(&self, state: &mut AttemptState) -> Result<Option<Pause>> {
        let attempt = self.attempt;
        if handover::is_requested(&state.replay) {
            state.replay.stop_race_clocks();
            attempt.stop(StopReason::Shutdown);
            return Ok(Some(Pause::Ended(HandlerOutcome::Stopped)));
        }

        let checked = state.replay.check_waits();
        checked.inspect_err(|_| attempt.stop(StopReason::Lost))?;
        state.withdraw_missed_questions();
        let mut release = parking_request(state, attempt.number());
        if !self.must_keep(state) {
            let waits = state.replay.waits();
            let needs_replay = waits.iter().any(|wait| matches!(wait, Wait::Replay));
            if needs_replay || state.replay.is_stream_outdated() {
                release["sleep_ms"] = 0.into();
            }
            attempt.stop(StopReason::Parked);
            return Ok(Some(Pause::Ended(HandlerOutcome::Waiting(release))));
        }

        if !self.slots.can_keep() {
            return Ok(Some(Pause::WaitInSlot));
        }
        if state.replay.records.has_pending() || !state.replay.outbox.is_flushed() {
            return Ok(None);
        }
        release["keep"] = true.into();
        state.keeping = Keeping::Releasing;
        Ok(Some(Pause::Keep(release)))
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
        self.await_unread_results().await;
        let (waits, record_count, blocks_child, wakes_soon) = self.attempt.change(|state| {
            (
                state.replay.waits(),
                state.replay.records.all().len(),
                state.blocks_child(),
                has_short_timer(state),
            )
        });

        if blocks_child || waits.iter().any(needs_parking) {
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

        for period in 0..KEEP_SLOT_PERIODS_MAX {
            // Parking restarts the output that was copied from a child, so a task stays while its
            // child runs in silence. The child may be parked at any time.
            let may_stay = period <= record_count / RECORDS_PER_PERIOD
                || self.attempt.state.lock().children.has_silent_stream;
            if !may_stay || (self.needs_slot)() {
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
                stall.check_progress(attempt, next.is_some(), Instant::now());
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

    async fn report(&self, HandlerEnd { outcome, blame }: HandlerEnd) -> Result {
        let attempt = self.attempt;
        match outcome {
            HandlerOutcome::Returned(Ok(output)) => self.complete(output).await,
            HandlerOutcome::Returned(Err(error)) if error.is_retry_later() => {
                let ms = error.retry_after_ms().unwrap_or(0).min(DELAY_MS_MAX);
                if !is_stalled(attempt) {
                    extend_deadline(attempt, ms).await?;
                }
                attempt
                    .send("release", json!({ "wake_at_first": true, "sleep_ms": ms }))
                    .await
            }
            HandlerOutcome::Returned(Err(error)) => self.fail(&error, &blame).await,
            HandlerOutcome::Waiting(release) => attempt.send("release", release).await,
            HandlerOutcome::Stopped => {
                let mut sleep_ms = attempt.state.lock().sleep_ms;
                if attempt.stop_reason() == Some(StopReason::Shutdown) {
                    attempt.step_code.close();
                    let exited = timeout(SHUTDOWN_GRACE, attempt.step_code.wait()).await;
                    sleep_ms = exited.map_or(Some(EXIT_MS), |()| sleep_ms);
                }

                let release = match sleep_ms {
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
        let (needs_chunk, resumes_output) = {
            let outbox = &attempt.state.lock().replay.outbox;
            let has_output = attempt.has_earlier_output || outbox.sent_chunks > 0;
            (
                has_output && !outbox.has_sent_under_claim(),
                outbox.resumes_output,
            )
        };
        if needs_chunk {
            // An earlier claim may have left unfinished output in the stream. Only this claim's first
            // chunk tells readers whether to discard it. The handler has written nothing, so send an
            // empty chunk.
            let chunk = json!({
                "part": { "type": "step" },
                "resume": resumes_output,
                "idempotency_key": "end",
            });
            attempt.send("stream_chunk", chunk).await?;
        }

        turn_states::send(attempt).await?;
        attempt.send("complete", json!({ "output": output })).await
    }

    async fn fail(&self, error: &Error, blame: &Blame) -> Result {
        let attempt = self.attempt;
        let has_diverged = is_mismatch(error);
        let outcome = if has_diverged {
            "does not match its records"
        } else {
            "failed"
        };
        (attempt.log)(&format!(
            "task {} {outcome} in attempt {}: {error:#}",
            attempt.id(),
            attempt.number()
        ));

        let step = blame.failed.first().and_then(|key| {
            attempt
                .state
                .lock()
                .replay
                .records
                .get(key)
                .map(|record| (record.name.clone(), record.state.exhausted))
        });
        let (name, is_exhausted) = step.unzip();
        // A rejected sleep has no name.
        let name = name.as_deref().filter(|name| !name.is_empty());
        let name = name.or(error.known_details().refused_step);
        let failure = json!({
            "error": error.to_failure_report(name),
            "retry": !error.is_fatal() && !has_diverged,
            "retry_in_ms": error.retry_after_ms().map(|ms| ms.min(DELAY_MS_MAX)),
            "exhausted": is_exhausted == Some(true) && !error.is_fatal(),
            "diverged": has_diverged || blame.has_diverged && !error.is_fatal(),
        });
        attempt.send("fail", failure).await
    }
}

fn needs_parking(wait: &Wait) -> bool {
    wait.needs_new_claim() || matches!(wait, Wait::Replay)
}

/// Returns whether the handler is doing nothing but waiting, so that the task could be parked. A
/// handler that is listening for a user's messages counts as waiting only if a child needs this
/// task's slot, or if another branch needs the task to be parked.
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
    // messages, and the task must leave its slot.
    let must_leave = || state.blocks_child() || replay.waits().iter().any(needs_parking);
    let waits = replay.is_waiting()
        || (!replay.working.is_empty() && replay.working.iter().all(awaits_backoff))
        || (replay.working.iter().all(listens) && must_leave());

    // Do not park the task while it is fetching messages that a user sent to it, because a message
    // could then stay unread.
    let reads = listeners().any(|listener| {
        listener.seen_notifications.is_none()
            && state.replay.now() < listener.reads_since + UNPOLLED_MS_MAX
    });
    waits && !reads && !state.children.is_busy()
}

/// Returns whether a call or a map still waits, although it could go on.
fn has_unread_result(state: &AttemptState) -> bool {
    let has_items = |listener: &String| {
        let inbox = state.outcomes.inboxes.get(listener);
        inbox.is_some_and(|inbox| inbox.has_items())
    };
    let waits = state.replay.waits();
    waits
        .iter()
        .any(|wait| matches!(wait, Wait::Children(listener) if has_items(listener)))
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
            Wait::Sleep(_) | Wait::Backoff { .. } | Wait::Replay | Wait::Handover => {}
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
    let waits = replay
        .scopes()
        .filter_map(|scope| scope.wait.as_ref()?.until());
    let timeouts = replay.scopes().filter_map(|scope| scope.timeout_at);
    waits.chain(timeouts).map(left_ms).collect()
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
