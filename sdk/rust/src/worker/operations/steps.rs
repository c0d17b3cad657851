//! Runs a function as a durable step, with optional retries. A replay returns the step's recorded
//! result or error.
//!
//! One run of the step's function is called a *try*. Several tries can happen within one attempt of
//! the task.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use super::children::background::continue_children_in;
use super::going_on::{before_failing, before_next_try, before_return};
use super::handover::pause_if_draining;
use super::operation::Operation;
use super::order_notices::log_if_order_matters;
use super::race_order::{RaceAction, await_race_order};
use super::timers::{extend_deadline, extend_inherited_deadline, wait_until};
use super::undo::register_undo;
use super::usage::check_budget;
use crate::client::transport::api::random_key;
use crate::error::{Error, Result};
use crate::json::replace_text;
use crate::time::milliseconds;
use crate::worker::attempt::endless_retries::warn_if_retrying_for_days;
use crate::worker::attempt::handle::{Attempt, StepWrapper, ended, is_outliving};
use crate::worker::attempt::interruptions::{until_interrupted, watch_step};
use crate::worker::attempt::step_restarts::watch_for_other_work;
use crate::worker::attempt::unstopped_steps::warn_after_timeout;
use crate::worker::attempt::warnings::Warning;
use crate::worker::replay::digests::digest;
use crate::worker::replay::race_clocks::StepBackoff;
use crate::worker::replay::records::{ROOT, RecordKind, RecordStatus};
use crate::worker::replay::scope::{MatchBy, OperationIdentity, UsageReports, Wait};

const BACKOFF_MS_MAX: u64 = 600_000;
/// The placeholder that is stored instead of a hash of a step's arguments. It is used for closures,
/// whose arguments the library cannot see.
pub(crate) const UNKNOWN_ARGUMENTS: &str = "?";

/// When and how a failed step is tried again.
struct NextTry {
    at_ms: u64,
    needs_new_attempt: bool,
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
    /// A hash of the step's arguments. It is set only for steps that the library itself creates,
    /// because the library cannot see the arguments of a user's closure.
    digest: Option<String>,
    /// In a retry, what `digest` would be with the id of each earlier task in place of this task's.
    earlier_digests: Vec<String>,
    match_by: MatchBy,
    /// The target of the child that the step starts, if the child is identified by its input.
    child_target: Option<String>,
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
            digest: None,
            earlier_digests: Vec::new(),
            match_by: MatchBy::Step,
            child_target: None,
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
    /// `TimedOut`.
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
    /// order. That includes the undo of a step that failed or was interrupted. A handler is
    /// [strict](crate::Worker::strict) from the first step that has an undo.
    ///
    /// If the task is stopped while the step runs, the step may finish, and the undo gets its
    /// result. A [timeout](Self::timeout), a lost race or `select!` still drops the step at once.
    /// If the task ends within the next minute, the undo runs with the warning
    /// `cleanup_started_early`. It also does if the step's error or one of its causes mentions a
    /// timeout.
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
    /// `next_try` returns `None` the second time. The task then starts a new attempt for the next
    /// try.
    pub(crate) async fn run<T, F>(
        &self,
        attempt: &Arc<Attempt>,
        mut next_try: impl FnMut() -> Option<F>,
    ) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T>>,
    {
        if self.undo.is_some() {
            attempt.state.lock().is_strict = true;
        }

        let operation = Operation::begin(attempt, self.identity()).await?;
        if self.runs_user_code && self.id.is_none() {
            log_if_order_matters(&operation, &self.name);
        }

        let outcome = async {
            if operation.is_finished() {
                warn_if_effect_changed(&operation, &self.earlier_digests)?;
                return replay_outcome(&operation).await;
            }

            let mut until = None;
            // An earlier attempt ended during the backoff between two tries. Continue that backoff.
            if operation.earlier == Some(RecordStatus::Waiting) {
                until = operation.read(|record| record.state.until);
                extend_inherited_deadline(&operation).await?;
            }

            let mut needs_new_attempt = false;
            let mut unregistered_undo = self.undo.as_deref();
            loop {
                back_off(&operation, until, needs_new_attempt).await?;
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
                    needs_new_attempt = true;
                    continue;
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
                        needs_new_attempt = next_try.needs_new_attempt;
                    }
                }
            }
        };
        let outcome = outcome.await;
        from_json(&self.name, operation.end(outcome).await?)
    }

    /// Keeps what the undo must know about a try of its step.
    fn keep_for_undo(&self, operation: &Operation, outcome: &Result<Value>) {
        if self.undo.is_none() {
            return;
        }

        let state = &mut *operation.attempt.state.lock();
        match outcome {
            // If the task ends before the step's record is stored, the worker can still pass the
            // result to the undo.
            Ok(value) => {
                let results = &mut state.unstored_results;
                results.insert(operation.key.clone(), value.clone());
            }
            // The request may still take effect, so the undo must not start at once.
            Err(error) if error.is_client_timeout() => {
                state.interruptions.last_cut = Some(Instant::now());
            }
            Err(_) => {}
        }
    }

    async fn try_once<T: Serialize>(
        &self,
        operation: &Operation,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Value> {
        let Operation { attempt, key, .. } = operation;
        let limit = self.timeout.unwrap_or(Duration::MAX);
        let has_timed_out = AtomicBool::new(false);
        let timed_out = |_| {
            has_timed_out.store(true, Ordering::Relaxed);
            Error::timed_out(format!("step '{}' took longer than {limit:?}", self.name))
        };
        let as_json = |outcome: Result<Result<T>, Elapsed>| {
            to_json(operation, &self.name, outcome.map_err(timed_out)??)
        };
        let work = attempt.run_in(key, work);
        let work = if self.runs_user_code {
            let work = watch_for_other_work(attempt, key, self.timeout.is_some(), Box::pin(work));
            Box::pin(watch_step(attempt, key, self.undo.is_some(), work)).left_future()
        } else {
            work.right_future()
        };
        let work = pin!(timeout(limit, work).map(as_json));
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
        let outcome = outcome.unwrap_or_else(|panic| {
            attempt
                .state
                .lock()
                .replay
                .record_failure(key, &Error::from_panic(&*panic), false);
            resume_unwind(panic)
        });

        // An undo waits for the step's threads, so only another try could overlap with them.
        let may_overlap = self.undo.is_none() || self.retries != Some(0);
        if may_overlap && has_timed_out.load(Ordering::Relaxed) {
            Box::pin(warn_after_timeout(attempt, key)).await?;
        }
        outcome
    }

    /// Records a failed try, and returns when to try again. Returns the error if the step has no
    /// tries left.
    async fn retry_or_fail(&self, operation: &Operation, error: Error) -> Result<NextTry> {
        let Operation { attempt, key, .. } = operation;
        attempt.check_running()?;
        before_failing(attempt, key, &error)?;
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
        if error.is_retry_later() {
            warn_if_retrying_for_days(attempt)?;
        }

        let until = attempt.now_ms().saturating_add(delay_ms);
        // Output that the failed try has already streamed must be discarded before the next try.
        // The only way to discard output is to start a new attempt of the task.
        let needs_new_attempt = attempt.change(|state| {
            let needs_new_attempt = state.replay.restart(key);
            state.replay.scope_mut(key).failures += u32::from(!error.is_retry_later());
            let at = state
                .replay
                .races
                .get(key)
                .map(|race_operation| race_operation.position(until).time);

            let record = state.replay.record(key, RecordStatus::Waiting);
            record.state.at = at;
            record.error = error.to_report(None);
            record.state.until = until;
            needs_new_attempt
        });

        operation.save().await?;
        extend_deadline(attempt, delay_ms).await?;
        Ok(NextTry {
            at_ms: until,
            needs_new_attempt,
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

/// Waits for the backoff that ends at `until`, if there is one, and resets the scope for the next
/// try.
async fn back_off(operation: &Operation, until: Option<u64>, needs_new_attempt: bool) -> Result {
    if let Some(until) = until {
        let at = operation
            .read(|record| record.state.at)
            .flatten()
            .unwrap_or(until);
        operation.attempt.change(|state| {
            let since = state.replay.scope(&operation.key).started_ms;
            if let Some(race_operation) = state.replay.races.get_mut(&operation.key) {
                race_operation.backoff = Some(StepBackoff { at, until, since });
            }
        });

        wait_until(
            operation,
            Wait::Backoff {
                until,
                needs_new_attempt,
            },
        )
        .await?;

        await_race_order(&operation.attempt, &operation.key, RaceAction::Timer(at)).await?;
        let state = &mut *operation.attempt.state.lock();
        let scope = state.replay.scope_mut(&operation.key);
        scope.tries += 1;
        scope.is_recorded = false;
        scope.reports = UsageReports::default();
    }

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

/// Warns if a charge or a message got the finished record of other arguments, because of its
/// position. The arguments of a retry rightly differ in the task's id, so the record may also have
/// one of the `earlier_digests`.
pub(crate) fn warn_if_effect_changed(operation: &Operation, earlier_digests: &[String]) -> Result {
    let warning = {
        let replay = &operation.attempt.state.lock().replay;
        let identity = &replay.scope(&operation.key).identity;
        let Some(record) = replay.records.get(&operation.key) else {
            return Ok(());
        };
        let Some(recorded_digest) = &record.digest else {
            return Ok(());
        };

        let is_same = record.digest == identity.digest || earlier_digests.contains(recorded_digest);
        if identity.match_by != MatchBy::Effect || is_same {
            return Ok(());
        }
        Warning::step_input_changed(&record.name)
    };
    operation.attempt.warn(&warning)
}

pub(crate) async fn complete(operation: &Operation, value: Value) -> Result<Value> {
    // Warn about recorded operations inside this one that the replay skipped.
    operation.attempt.report_left_behind(&operation.key)?;
    operation
        .commit_end(None, |record| record.complete(value))
        .await?;
    operation.value()
}

fn not_json(name: &str, error: &serde_json::Error) -> Error {
    Error::fatal(format!("the result of step '{name}' must be JSON: {error}"))
}

pub(crate) fn to_json(
    Operation { attempt, key, .. }: &Operation,
    name: &str,
    value: impl Serialize,
) -> Result<Value> {
    let checked = attempt.state.lock().replay.check_output(key);
    checked.map_err(|error| attempt.fail_with(error))?;
    serde_json::to_value(value).map_err(|error| not_json(name, &error))
}

pub(crate) fn from_json<T: DeserializeOwned>(name: &str, value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| not_json(name, &error))
}

/// Returns the current step's idempotency key. The key is generated at random and saved in the
/// step's record before first use, so every try and every replay of the step gets the same key.
pub(crate) async fn idempotency_key(attempt: &Attempt) -> Result<String> {
    let scope = attempt.scope()?;
    if scope == ROOT {
        return Err(Error::fatal(
            "task.idempotency_key() can only be called inside a step",
        ));
    }
    idempotency_key_of(attempt, &scope).await
}

async fn idempotency_key_of(attempt: &Attempt, scope: &str) -> Result<String> {
    let key = attempt.change(|state| {
        let key = state
            .replay
            .scope_mut(scope)
            .idempotency_key
            .get_or_insert_with(random_key)
            .clone();
        state.replay.record(scope, RecordStatus::Running);
        key
    });
    attempt.unless_ended(attempt.flush()).await?;
    Ok(key)
}
