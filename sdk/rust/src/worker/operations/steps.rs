//! Runs a function as a durable step, with optional retries. A replay returns the step's recorded
//! result or error.
//!
//! One run of the step's function is called a *try*. Several tries can happen within one attempt of
//! the task.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;

use super::children::background::continue_children_in;
use super::going_on::{before_failing, before_next_try, before_return};
use super::handover::pause_if_draining;
use super::operation::Operation;
use super::race_order::{RaceAction, await_race_order};
use super::timers::{extend_deadline, extend_inherited_deadline, is_stalled, wait_until};
use super::undo::register_undo;
use super::usage::check_budget;
use crate::error::{Error, Result};
use crate::json::replace_text;
use crate::time::milliseconds;
use crate::worker::attempt::handle::{Attempt, StepWrapper, ended, is_outliving};
use crate::worker::attempt::interruptions::{until_interrupted, watch_step};
use crate::worker::attempt::state::AttemptState;
use crate::worker::attempt::step_timeouts::until_timed_out;
use crate::worker::attempt::unstopped_steps::{RunningCode, await_earlier_try};
use crate::worker::attempt::warnings::WarningCode;
use crate::worker::replay::digests::digest;
use crate::worker::replay::matching::changed_effect;
use crate::worker::replay::race_clocks::StepBackoff;
use crate::worker::replay::records::{ROOT, RecordKind, RecordStatus};
use crate::worker::replay::scope::{MatchBy, OperationIdentity, UsageReports, Wait};
use crate::worker::replay::stops;

const BACKOFF_MS_MAX: u64 = 600_000;
/// The placeholder that is stored instead of a hash of a step's arguments. It is used for closures,
/// whose arguments the library cannot see.
pub(crate) const UNKNOWN_ARGUMENTS: &str = "?";

/// When and how a failed step is tried again.
struct NextTry {
    at_ms: u64,
    needs_new_claim: bool,
}

/// The name and options of a step, which you pass to
/// [`Task::step_with`](crate::worker::Task::step_with).
#[derive(Clone, Debug)]
#[must_use]
pub struct Step {
    name: String,
    id: Option<String>,
    formerly: Option<String>,
    retries: Option<u32>,
    backoff: Duration,
    timeout: Option<Duration>,
    /// The capability that undoes the step.
    undo: Option<String>,
    is_repeatable: bool,
    reverses_nothing: bool,
    /// A hash of the step's arguments. It is set only for steps that the library itself creates,
    /// because the library cannot see the arguments of a user's closure.
    digest: Option<String>,
    /// In a retry, what `digest` would be with the id of each earlier task in place of this task's.
    earlier_digests: Vec<String>,
    match_by: MatchBy,
    /// The target of the step's child or cleanup, if that is identified by its input.
    child_target: Option<String>,
    /// Whether a replay sends the step's request again, although it uses the recorded result.
    repeats_request: bool,
    is_exempt_from_budget: bool,
    runs_user_code: bool,
}

impl Step {
    /// Creates a step with the default options.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            id: None,
            formerly: None,
            retries: None,
            backoff: Duration::from_secs(1),
            timeout: None,
            undo: None,
            is_repeatable: false,
            reverses_nothing: false,
            digest: None,
            earlier_digests: Vec::new(),
            match_by: MatchBy::Step,
            child_target: None,
            repeats_request: false,
            is_exempt_from_budget: false,
            runs_user_code: false,
        }
    }

    /// Distinguishes steps that have the same name. Set an id if those steps can start in a
    /// different order in each run, as they do in a loop over a `HashSet` or a `HashMap`.
    pub fn id(self, id: impl Display) -> Self {
        Self {
            id: Some(id.to_string()),
            ..self
        }
    }

    /// The previous name of a renamed step. A replay reuses a result that was recorded under that
    /// name.
    pub fn formerly(self, name: &str) -> Self {
        Self {
            formerly: Some(name.to_owned()),
            ..self
        }
    }

    /// Sets the number of times to retry the step before its error is passed to the handler. If the
    /// handler returns that error, the task fails and is listed as a dead letter.
    pub fn retries(self, retries: u32) -> Self {
        Self {
            retries: Some(retries),
            ..self
        }
    }

    /// The delay before the first retry. The delay doubles with each retry, up to ten minutes. The
    /// default is one second.
    pub fn backoff(self, backoff: Duration) -> Self {
        Self { backoff, ..self }
    }

    /// Sets the time limit for each try. A try that takes longer is dropped and fails with the code
    /// `TimedOut`. The limit includes the step's waits, except for a long wait in
    /// [`Task::acquire`](crate::worker::Task::acquire).
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    /// Names the capability that undoes this step. The handler of that capability reads
    /// [`Task::undoing`](crate::worker::Task::undoing).
    ///
    /// If the task fails, is cancelled or passes its deadline, Muster runs the undos in reverse
    /// order. That includes the undo of a step that failed or was interrupted.
    ///
    /// If the task is stopped while the step runs, the step may finish, and the undo gets its
    /// result. A [timeout](Self::timeout), a lost race or `select!` still drops the step at once.
    /// If the task ends within the next minute, the undo runs with the warning
    /// `cleanup_started_early`.
    ///
    /// ```no_run
    /// # use muster_agents::worker::{Step, Task};
    /// # async fn charge(key: &str) -> muster_agents::Result { Ok(()) }
    /// # async fn order(task: Task) -> muster_agents::Result {
    /// let step = Step::new("charge").undo("refund");
    /// task.step_with(step, || async { charge(&task.idempotency_key().await?).await }).await
    /// # }
    /// ```
    pub fn undo(self, capability: &str) -> Self {
        Self {
            undo: Some(capability.to_owned()),
            ..self
        }
    }

    /// Declares that the step's function may run again from its first line.
    ///
    /// While a step waits, for example in [`Task::call`](crate::worker::Task::call), its task normally
    /// stays in the worker's memory. With this option, the worker drops the task instead, and the
    /// replay runs the step again. A step with a [timeout](Self::timeout) always stays.
    pub fn repeatable(self) -> Self {
        Self {
            is_repeatable: true,
            ..self
        }
    }

    /// Declares that the step reverses no earlier step. A notification is an example.
    ///
    /// If any other step runs after a failure, and the handler then returns that error, the task gets
    /// no further try.
    pub fn reverses_nothing(self) -> Self {
        Self {
            reverses_nothing: true,
            ..self
        }
    }

    pub(crate) fn repeating_request(self, repeats_request: bool) -> Self {
        Self {
            repeats_request,
            ..self
        }
    }

    pub(crate) fn with_digest(self, digest: String) -> Self {
        Self {
            digest: Some(digest),
            ..self
        }
    }

    /// Sets a hash of all of the step's arguments. A replay finds the step's record by this hash,
    /// so steps with the same name may begin in any order.
    pub(crate) fn with_arguments(self, digest: String) -> Self {
        Self {
            match_by: MatchBy::Arguments,
            ..self.with_digest(digest)
        }
    }

    /// Like [`Self::with_arguments`], for a step that sends something.
    pub(crate) fn with_effect(self, attempt: &Attempt, arguments: Value) -> Self {
        let mut earlier_digests = Vec::new();
        for earlier_id in &attempt.task.earlier_task_ids {
            earlier_digests.push(digest(replace_text(&arguments, attempt.id(), earlier_id)));
        }

        Self {
            earlier_digests,
            match_by: MatchBy::Effect,
            ..self.with_digest(digest(arguments))
        }
    }

    pub(crate) fn with_child_target(self, child_target: Option<String>) -> Self {
        Self {
            child_target,
            ..self
        }
    }

    /// Returns whether the caller's scope has a record of such a step.
    pub(crate) fn has_record(&self, attempt: &Attempt) -> bool {
        attempt.scope().is_ok_and(|scope| {
            let stem = format!("{scope}/{}", self.identity().name);
            let state = attempt.state.lock();
            state.replay.records.with_stem(&stem).next().is_some()
        })
    }

    /// Lets the step begin even if the task's budget is used up. The library uses this for steps
    /// that only deliver work that is already finished.
    pub(crate) fn exempt_from_budget(self) -> Self {
        Self {
            is_exempt_from_budget: true,
            ..self
        }
    }

    /// Marks the step as running user code. Such a step passes through middleware. If the worker is
    /// shutting down, the step is left for the next worker to start.
    pub(crate) fn with_user_code(self) -> Self {
        Self {
            runs_user_code: true,
            ..self
        }
    }

    fn identity(&self) -> OperationIdentity {
        let digest = self.digest.as_deref().unwrap_or(UNKNOWN_ARGUMENTS);
        let suffix = self
            .id
            .as_ref()
            .map(|id| format!("@{id}"))
            .unwrap_or_default();

        let name_of = |name: &String| format!("step:{name}{suffix}");
        OperationIdentity {
            former_name: self.formerly.as_ref().map(name_of),
            match_by: if self.id.is_some() {
                MatchBy::Position
            } else {
                self.match_by
            },
            child_target: self.child_target.clone(),
            reverses_nothing: self.reverses_nothing,
            ..OperationIdentity::new(
                RecordKind::Step,
                name_of(&self.name),
                &self.name,
                Some(digest.into()),
            )
        }
    }

    /// Returns the delay before the next try, or `None` if the step is not tried again.
    fn delay_ms(&self, error: &Error, failures: u32) -> Option<u64> {
        let first = milliseconds(self.backoff);
        let backoff = first
            .saturating_mul(1 << failures.min(30))
            .min(first.max(BACKOFF_MS_MAX));
        let has_tries = !error.is_fatal() && failures < self.retries.unwrap_or(0);
        (has_tries || error.is_retry_later()).then(|| error.retry_after_ms().unwrap_or(backoff))
    }

    /// Runs the step, or returns its saved outcome in a replay.
    ///
    /// `next_try` creates the future for one try. If the step's function can only be called once,
    /// `next_try` returns `None` the second time. The next try then needs a replay.
    pub(crate) async fn run<T, F>(
        &self,
        attempt: &Arc<Attempt>,
        mut next_try: impl FnMut() -> Option<F>,
    ) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T>>,
    {
        let operation = Operation::begin(attempt, self.identity()).await?;
        let is_replayed = operation.is_finished();
        let outcome = async {
            if is_replayed {
                check_effect_input(&operation, &self.earlier_digests)?;
                let value = replay_outcome(&operation).await?;
                let request = self.repeats_request.then(&mut next_try).flatten();
                if let Some(request) = request.map(Box::pin) {
                    attempt.run_in(&operation.key, request).await?;
                }
                return Ok(value);
            }

            let mut until = None;
            // An earlier attempt ended during the backoff between two tries. Continue that backoff.
            if operation.earlier == Some(RecordStatus::Waiting) {
                until = operation.read(|record| record.state.until);
                extend_inherited_deadline(&operation).await?;
            }

            let mut needs_new_claim = false;
            let mut unregistered_undo = self.undo.as_deref();
            loop {
                back_off(&operation, until, needs_new_claim).await?;
                if !self.is_exempt_from_budget {
                    check_budget(attempt, &operation.key).await?;
                }

                // This step may be in one branch of `task.race`. If another branch's wait ended
                // earlier, let that branch continue first.
                await_race_order(attempt, &operation.key, RaceAction::Step).await?;
                if self.runs_user_code {
                    pause_if_draining(&operation).await?;
                }

                if let Some(capability) = unregistered_undo.take() {
                    let key = idempotency_key_of(attempt, &operation.key).await?;
                    Box::pin(register_undo(&operation, capability, &key)).await?;
                }

                // The step counts as running before the check. An attempt that ends without running
                // steps can therefore never begin one later.
                let running = self.runs_user_code.then(|| attempt.step_code.token());
                attempt.check_running()?;
                let Some(work) = next_try() else {
                    drop(running);
                    return Err(self.await_replay(&operation, until).await);
                };

                let outcome = self.try_once(&operation, work).await;
                self.keep_for_undo(&operation, &outcome);
                drop(running);
                attempt.halt_if_outliving().await;

                match outcome {
                    Ok(value) => {
                        // Do not record the result if the attempt was stopped. The function may
                        // have returned early with only a partial result.
                        attempt.check_running()?;
                        before_return(attempt, &operation.key).await?;
                        let value = complete(&operation, value).await?;
                        if self.undo.is_some() && attempt.check_running().is_ok() {
                            attempt.state.lock().unstored_results.remove(&operation.key);
                        }
                        return Ok(value);
                    }
                    Err(error) => {
                        let next_try = self.retry_or_fail(&operation, error).await?;
                        until = Some(next_try.at_ms);
                        needs_new_claim = next_try.needs_new_claim;
                    }
                }
            }
        };
        let outcome = outcome.await;
        from_json(
            attempt,
            &self.name,
            operation.end(outcome).await?,
            is_replayed,
        )
    }

    /// Ends the attempt, because the step's function cannot be called again.
    async fn await_replay(&self, operation: &Operation, until: Option<u64>) -> Error {
        let Operation { attempt, key, .. } = operation;
        let stop = {
            let state = attempt.state.lock();
            let enclosing = state.replay.unrepeatable_step_around(key);
            enclosing.map(|enclosing| stops::step_not_retryable(&self.name, enclosing))
        };
        if let Some(stop) = stop {
            return attempt.fail_with(stop);
        }

        note_backoff(operation, until.unwrap_or(0));
        let waited = attempt.wait_for_replay(key).await;
        waited.err().unwrap_or_else(ended)
    }

    /// If the task ends before the step's record is stored, the worker can still pass the result to
    /// the undo.
    fn keep_for_undo(&self, operation: &Operation, outcome: &Result<Value>) {
        if let Ok(value) = outcome
            && self.undo.is_some()
        {
            let results = &mut operation.attempt.state.lock().unstored_results;
            results.insert(operation.key.clone(), value.clone());
        }
    }

    /// Runs the user's function, and drops it when the step times out.
    async fn run_function<T>(
        &self,
        Operation { attempt, key, .. }: &Operation,
        function: Pin<Box<impl Future<Output = Result<T>>>>,
    ) -> Result<T> {
        let _running = RunningCode::new(attempt, key);
        {
            let replay = &mut attempt.state.lock().replay;
            let scope = replay.scope_mut(key);
            // A replay would start the timeout again.
            scope.is_unrepeatable = !self.is_repeatable || self.timeout.is_some();
            let end = |limit| attempt.now_ms().saturating_add(milliseconds(limit));
            scope.timeout_at = self.timeout.map(end);
        }

        let function = watch_step(attempt, key, self.undo.is_some(), function);
        let Some(limit) = self.timeout else {
            return function.await;
        };
        tokio::select! {
            biased;
            outcome = function => outcome,
            () = until_timed_out(attempt, key) => {
                Err(Error::timed_out(format!("step '{}' took longer than {limit:?}", self.name)))
            }
        }
    }

    async fn try_once<T: Serialize>(
        &self,
        operation: &Operation,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Value> {
        let Operation { attempt, key, .. } = operation;
        let work = attempt.run_in(key, work);
        let work = if self.runs_user_code {
            Box::pin(self.run_function(operation, Box::pin(work))).left_future()
        } else {
            work.right_future()
        };
        let work = pin!(work.map(|outcome| to_json(&self.name, outcome?)));
        let work = if self.runs_user_code
            && let Some(wrapper) = &attempt.step_wrapper
        {
            Box::pin(run_with_middleware(operation, wrapper, &self.name, work)).left_future()
        } else {
            work.right_future()
        };

        let outcome = tokio::select! {
            biased;
            () = until_interrupted(attempt, key) => return Err(ended()),
            outcome = AssertUnwindSafe(work).catch_unwind() => outcome,
        };
        attempt.state.lock().replay.scope_mut(key).timeout_at = None;
        outcome.unwrap_or_else(|panic| {
            attempt
                .state
                .lock()
                .replay
                .record_failure(key, &Error::from_panic(&*panic), false);
            resume_unwind(panic)
        })
    }

    /// Records a failed try, and returns when to try again. Returns the error if the step has no
    /// tries left.
    async fn retry_or_fail(&self, operation: &Operation, error: Error) -> Result<NextTry> {
        let Operation { attempt, key, .. } = operation;
        attempt.check_running()?;
        before_failing(attempt, key, &error)?;
        attempt.state.lock().replay.scope_mut(key).is_unrepeatable = false;
        let failures = attempt.state.lock().replay.scope(key).failures;
        let Some(delay_ms) = self.delay_ms(&error, failures) else {
            attempt.state.lock().replay.record_failure(
                key,
                &error,
                self.retries.is_some() && !error.is_fatal(),
            );
            return Err(error);
        };

        let blame = attempt.state.lock().replay.prepare_retry(&error, key);
        before_next_try(attempt, &blame, &error)?;
        let stopped = Box::pin(attempt.unless_ended(await_earlier_try(attempt, key))).await?;
        stopped.map_err(|stop| attempt.fail_with(stop))?;

        let until = attempt.now_ms().saturating_add(delay_ms);
        // Output that the failed try has already streamed must be discarded before the next try.
        // Readers do so only when the task gets a new claim.
        let needs_new_claim = attempt.change(|state| {
            let mut needs_new_claim = state.replay.restart(key);
            if !error.is_retry_later() {
                state.replay.scope_mut(key).failures += 1;
                needs_new_claim |= state.replay.restart_before_next_try(key);
            }
            let at = state
                .replay
                .races
                .get(key)
                .map(|race_operation| race_operation.position(until).time);

            let record = state.replay.record(key, RecordStatus::Waiting);
            record.state.at = at;
            record.error = error.to_report(None);
            record.state.until = until;
            needs_new_claim
        });

        operation.save().await?;
        if !(error.is_retry_later() && is_stalled(attempt)) {
            extend_deadline(attempt, delay_ms).await?;
        }
        Ok(NextTry {
            at_ms: until,
            needs_new_claim,
        })
    }
}

/// Runs one try of a step inside the worker's middleware.
///
/// Middleware needs a `'static` and `Send` future, but a step's future may be neither. The
/// middleware therefore gets a proxy future, `next`, which only starts the step and receives its
/// result through channels. This function polls the step itself.
async fn run_with_middleware(
    operation: &Operation,
    wrapper: &StepWrapper,
    name: &str,
    work: impl Future<Output = Result<Value>>,
) -> Result<Value> {
    let Operation { attempt, key, .. } = operation;
    let (start, started) = oneshot::channel();
    let (mut finish, finished) = oneshot::channel::<Result<Value>>();
    let next = Box::pin(async move {
        // If the step was dropped, awaiting `finished` fails.
        let _ = start.send(());
        finished.await?
    });

    let run_when_started = async move {
        if started.await.is_ok() {
            tokio::select! {
                biased;
                () = finish.closed() => {}
                outcome = work => {
                    // The middleware does not go on after the attempt has ended.
                    if is_outliving() {
                        return outcome;
                    }
                    drop(finish.send(outcome));
                }
            }
        }
        std::future::pending().await
    };

    // Dropping the middleware would drop the step, which may have to outlive the attempt.
    let wrapped = pin!(attempt.run_in(key, wrapper(attempt.clone(), name, next)));
    tokio::select! {
        biased;
        outcome = attempt.unless_ended(wrapped) => outcome?,
        late_outcome = run_when_started => late_outcome,
    }
}

/// Tells the other branches of a race that the step pauses until this time. Returns the end of the
/// pause on the step's clock.
fn note_backoff(operation: &Operation, until: u64) -> u64 {
    let at = operation.read(|record| record.state.at).flatten();
    let at = at.unwrap_or(until);
    operation.attempt.change(|state| {
        let since = state.replay.scope(&operation.key).started_ms;
        if let Some(race_operation) = state.replay.races.get_mut(&operation.key) {
            race_operation.backoff = Some(StepBackoff { at, until, since });
        }
    });
    at
}

/// Waits for the backoff that ends at `until`, if there is one, and resets the scope for the next
/// try.
async fn back_off(operation: &Operation, until: Option<u64>, needs_new_claim: bool) -> Result {
    let Operation { attempt, key, .. } = operation;
    let Some(until) = until else {
        return Ok(());
    };

    let at = note_backoff(operation, until);
    if needs_new_claim {
        attempt.wait_for_new_claim(key, until).await?;
    }
    let wait = Wait::Backoff {
        until,
        needs_new_claim: false,
    };
    wait_until(operation, wait).await?;
    await_race_order(attempt, key, RaceAction::Timer(at)).await?;

    let state = &mut *attempt.state.lock();
    let scope = state.replay.scope_mut(key);
    scope.tries += 1;
    scope.is_recorded = false;
    scope.reports = UsageReports::default();
    Ok(())
}

/// Returns the recorded result or error of a finished operation.
pub(crate) async fn replay_outcome(operation: &Operation) -> Result<Value> {
    // This task may be a retry of a failed task, in which the step started background children.
    // Those children do not exist for this task yet. The step's code does not run again, so start
    // them here.
    continue_children_in(&operation.attempt, &operation.key).await?;
    operation.replay_output().await?;
    if operation.earlier == Some(RecordStatus::Completed) {
        return operation.value();
    }

    Err(operation.replay_error())
}

/// Ends the attempt if a charge or a message got the finished record of other arguments, because it
/// would be lost. The arguments of a retry rightly differ in the task's id, so the record may also
/// have one of the `earlier_digests`. Records of an old format allowed any change.
pub(crate) fn check_effect_input(operation: &Operation, earlier_digests: &[String]) -> Result {
    let Operation { attempt, key, .. } = operation;
    let (name, has_old_format) = {
        let replay = &attempt.state.lock().replay;
        let identity = &replay.scope(key).identity;
        let Some(record) = replay.records.get(key) else {
            return Ok(());
        };
        let Some(recorded_digest) = &record.digest else {
            return Ok(());
        };

        let is_same = record.digest == identity.digest || earlier_digests.contains(recorded_digest);
        if identity.match_by != MatchBy::Effect || is_same {
            return Ok(());
        }
        (
            record.name.clone(),
            replay.records.old_format(key).is_some(),
        )
    };

    if !has_old_format {
        return Err(attempt.fail_with(changed_effect(&name)));
    }
    attempt.warn(WarningCode::StepInputChanged, Some(&name));
    Ok(())
}

pub(crate) async fn complete(operation: &Operation, value: Value) -> Result<Value> {
    operation
        .commit_end(None, |record| record.complete(value))
        .await?;
    operation.value()
}

fn not_json(name: &str, error: &serde_json::Error) -> Error {
    Error::fatal(format!("the result of step '{name}' must be JSON: {error}"))
}

pub(crate) fn to_json(name: &str, value: impl Serialize) -> Result<Value> {
    serde_json::to_value(value).map_err(|error| not_json(name, &error))
}

/// Reads a step's result. If an earlier attempt recorded a result that no longer fits its type, the
/// code has changed.
pub(crate) fn from_json<T: DeserializeOwned>(
    attempt: &Attempt,
    name: &str,
    value: Value,
    is_replayed: bool,
) -> Result<T> {
    serde_json::from_value(value).map_err(|error| {
        if !is_replayed {
            return not_json(name, &error);
        }
        let message = format!("the recorded result of '{name}' cannot be read: {error}");
        attempt.fail_with(Error::diverged(Some(name), message))
    })
}

/// Returns the current step's idempotency key. The key is saved in the step's record before first
/// use, so every try and every replay of the step gets the same key.
pub(crate) async fn idempotency_key(attempt: &Attempt) -> Result<String> {
    let scope = attempt.scope()?;
    if scope == ROOT {
        return Err(Error::fatal(
            "task.idempotency_key() can only be called inside a step",
        ));
    }

    let keyed = |state: &mut AttemptState| state.interruptions.keyed_steps.insert(scope.clone());
    attempt.change(keyed);
    idempotency_key_of(attempt, &scope).await
}

async fn idempotency_key_of(attempt: &Attempt, step: &str) -> Result<String> {
    let key = attempt.change(|state| {
        // If the records are lost, an unordered step may get the record key of another.
        let is_unordered = state.replay.is_unordered(step);
        let scope = state.replay.scope_mut(step);
        let arguments = scope.identity.digest.as_deref().filter(|_| is_unordered);
        let derive = || derive_key(&attempt.key_seed, step, arguments);
        let key = scope.idempotency_key.get_or_insert_with(derive).clone();
        state.replay.record(step, RecordStatus::Running);
        key
    });
    attempt.unless_ended(attempt.flush()).await?;
    Ok(key)
}

/// Returns 32 hexadecimal digits that stay the same even if the server loses the task's records.
fn derive_key(seed: &str, record_key: &str, arguments: Option<&str>) -> String {
    let hash = Sha256::digest(json!([seed, record_key, arguments]).to_string());
    hash[..16]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[cfg(test)]
mod tests;
