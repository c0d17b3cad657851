//! Runs a function once, with its own tries if it has any, and replays its result or its error.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::attempt::Attempt;
use super::contenders::Backoff;
use super::handover::hold_if_draining;
use super::meters::{Reports, check_budget};
use super::middleware::wrap_step;
use super::operation::Operation;
use super::records::{Kind, ROOT, Status};
use super::rivals::{Next, order};
use super::scope::{Identity, Recognition, Wait};
use super::started::continue_children_in;
use super::waits::{make_time, make_time_again, milliseconds, wait_until};
use crate::client::random_key;
use crate::error::{Error, Result};

const BACKOFF_MS_MAX: u64 = 600_000;
/// The digest of arguments that cannot be compared, as a closure's are.
pub(super) const UNKNOWN_ARGUMENTS: &str = "?";

/// The name and options of a step, which you pass to [`Task::step_with`](super::Task::step_with).
#[derive(Clone, Debug)]
#[must_use]
pub struct Step {
    name: String,
    id: Option<String>,
    formerly: Option<String>,
    retries: Option<u32>,
    backoff: Duration,
    timeout: Option<Duration>,
    /// Of what the library's own steps have as arguments.
    digest: Option<String>,
    recognition: Recognition,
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
            digest: None,
            recognition: Recognition::Step,
            is_exempt_from_budget: false,
            runs_user_code: false,
        }
    }

    /// Distinguishes steps that have the same name. Set an id if those steps can start in a
    /// different order in each run.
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

    pub(super) fn recognised_by(self, digest: String) -> Self {
        Self {
            digest: Some(digest),
            ..self
        }
    }

    /// For a step of the library whose digest covers all its arguments, so that it may begin in any
    /// order.
    pub(super) fn with_arguments(self, digest: String) -> Self {
        Self {
            recognition: Recognition::Arguments,
            ..self.recognised_by(digest)
        }
    }

    /// Like [`Self::with_arguments`], for a step that sends something.
    pub(super) fn with_effect(self, digest: String) -> Self {
        Self {
            recognition: Recognition::Effect,
            ..self.recognised_by(digest)
        }
    }

    /// For a step of the library that only delivers finished work, and therefore begins even if a
    /// budget is spent.
    pub(super) fn exempt_from_budget(self) -> Self {
        Self {
            is_exempt_from_budget: true,
            ..self
        }
    }

    /// Unlike the library's own steps, such a step passes through middleware, and a draining worker
    /// does not start it.
    pub(super) fn with_user_code(self) -> Self {
        Self {
            runs_user_code: true,
            ..self
        }
    }

    fn identity(&self) -> Identity {
        let digest = self.digest.as_deref().unwrap_or(UNKNOWN_ARGUMENTS);
        let suffix = self
            .id
            .as_ref()
            .map(|id| format!("@{id}"))
            .unwrap_or_default();

        let name_of = |name: &String| format!("step:{name}{suffix}");
        Identity {
            former_name: self.formerly.as_ref().map(name_of),
            recognition: if self.id.is_some() {
                Recognition::Place
            } else {
                self.recognition
            },
            ..Identity::new(
                Kind::Step,
                name_of(&self.name),
                &self.name,
                Some(digest.into()),
            )
        }
    }

    /// Nothing if the step is not tried again.
    fn delay_ms(&self, error: &Error, failures: u32) -> Option<u64> {
        let first = milliseconds(self.backoff);
        let backoff = first
            .saturating_mul(1 << failures.min(30))
            .min(first.max(BACKOFF_MS_MAX));
        let has_tries = !error.is_fatal() && failures < self.retries.unwrap_or(0);
        (has_tries || error.is_retry_later()).then(|| error.retry_after_ms().unwrap_or(backoff))
    }

    /// `next_try` gives nothing if the function cannot be called again. Then the next try needs a
    /// new attempt.
    pub(super) async fn run<T, F>(
        &self,
        attempt: &Arc<Attempt>,
        mut next_try: impl FnMut() -> Option<F>,
    ) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T>>,
    {
        let operation = Operation::begin(attempt, self.identity()).await?;
        let outcome = async {
            if operation.is_finished() {
                return replayed(&operation).await;
            }

            let mut until = operation
                .read(|record| record.state.until)
                .filter(|_| operation.earlier == Some(Status::Waiting));
            if until.is_some() {
                make_time_again(&operation).await?;
            }

            let mut needs_new_attempt = false;
            loop {
                back_off(&operation, until, needs_new_attempt).await?;
                if !self.is_exempt_from_budget {
                    check_budget(attempt, &operation.key).await?;
                }

                order(attempt, &operation.key, Next::Step).await?;
                if self.runs_user_code {
                    hold_if_draining(&operation).await?;
                }

                let Some(work) = next_try() else {
                    needs_new_attempt = true;
                    continue;
                };

                match self.try_once(&operation, work).await {
                    Ok(value) => {
                        // A function that returns early because it was stopped has only a partial
                        // result.
                        attempt.check_running()?;
                        return complete(&operation, value).await;
                    }
                    Err(error) => {
                        (until, needs_new_attempt) = self.retry_or_fail(&operation, error).await?
                    }
                }
            }
        };
        let outcome = outcome.await;
        from_json(&self.name, operation.end(outcome).await?)
    }

    async fn try_once<T: Serialize>(
        &self,
        operation: &Operation,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Value> {
        let Operation { attempt, key, .. } = operation;
        let limit = self.timeout.unwrap_or(Duration::MAX);
        let timed_out =
            |_| Error::timed_out(format!("step '{}' took longer than {limit:?}", self.name));
        let as_json = |outcome: Result<Result<T>, Elapsed>| {
            to_json(operation, &self.name, outcome.map_err(timed_out)??)
        };
        let work = pin!(timeout(limit, attempt.run_in(key, work)).map(as_json));
        let work = if self.runs_user_code && !attempt.process.middleware.is_empty() {
            Box::pin(wrap_step(operation, &self.name, work)).left_future()
        } else {
            work.right_future()
        };

        AssertUnwindSafe(work)
            .catch_unwind()
            .await
            .unwrap_or_else(|panic| {
                attempt
                    .state
                    .lock()
                    .replay
                    .record_failure(key, &Error::from_panic(&*panic), false);
                resume_unwind(panic)
            })
    }

    /// Returns when the next try begins, and whether it needs a new attempt.
    async fn retry_or_fail(
        &self,
        operation: &Operation,
        error: Error,
    ) -> Result<(Option<u64>, bool)> {
        let Operation { attempt, key, .. } = operation;
        attempt.check_running()?;
        let failures = attempt.state.lock().replay.scope(key).failures;
        let Some(delay_ms) = self.delay_ms(&error, failures) else {
            attempt.state.lock().replay.record_failure(
                key,
                &error,
                self.retries.is_some() && !error.is_fatal(),
            );
            return Err(error);
        };

        let until = attempt.now_ms().saturating_add(delay_ms);
        let needs_new_attempt = attempt.change(|state| {
            let needs_new_attempt = state.replay.restart(key, &error);
            state.replay.scope_mut(key).failures += u32::from(!error.is_retry_later());
            let at = state
                .replay
                .contenders
                .get(key)
                .map(|contender| contender.position(until).time);

            let record = state.replay.record(key, Status::Waiting);
            record.state.at = at;
            record.error = error.described(None);
            record.state.until = until;
            needs_new_attempt
        });

        operation.save().await?;
        make_time(attempt, delay_ms).await?;
        Ok((Some(until), needs_new_attempt))
    }
}

async fn back_off(operation: &Operation, until: Option<u64>, needs_new_attempt: bool) -> Result {
    if let Some(until) = until {
        let at = operation
            .read(|record| record.state.at)
            .flatten()
            .unwrap_or(until);
        operation.attempt.change(|state| {
            let since = state.replay.scope(&operation.key).started_ms;
            if let Some(contender) = state.replay.contenders.get_mut(&operation.key) {
                contender.backoff = Some(Backoff { at, until, since });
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

        order(&operation.attempt, &operation.key, Next::Timer(at)).await?;
        let state = &mut *operation.attempt.state.lock();
        let scope = state.replay.scope_mut(&operation.key);
        scope.tries = scope.tries + 1;
        scope.is_recorded = false;
        scope.reports = Reports::default();
    }

    Ok(())
}

pub(super) async fn replayed(operation: &Operation) -> Result<Value> {
    continue_children_in(&operation.attempt, &operation.key).await?;
    operation.replay_output().await?;
    if operation.earlier == Some(Status::Completed) {
        return operation.value();
    }

    let error = serde_json::from_str(
        &operation
            .read(|record| record.state.thrown.clone())
            .unwrap_or_default(),
    )?;
    operation
        .attempt
        .state
        .lock()
        .replay
        .note_failure(&operation.key, &error);
    Err(error)
}

pub(super) async fn complete(operation: &Operation, value: Value) -> Result<Value> {
    operation.attempt.report_left_behind(&operation.key);
    operation
        .commit_end(None, |record| record.complete(value))
        .await?;
    operation.value()
}

fn not_json(name: &str, error: &serde_json::Error) -> Error {
    Error::fatal(format!("the result of step '{name}' must be JSON: {error}"))
}

pub(super) fn to_json(
    Operation { attempt, key, .. }: &Operation,
    name: &str,
    value: impl Serialize,
) -> Result<Value> {
    let checked = attempt.state.lock().replay.check_output(key);
    checked.map_err(|error| attempt.fail_with(error))?;
    serde_json::to_value(value).map_err(|error| not_json(name, &error))
}

pub(super) fn from_json<T: DeserializeOwned>(name: &str, value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| not_json(name, &error))
}

/// The key is stored before it is used. So it does not depend on how a replay recognises the step.
pub(super) async fn idempotency_key(attempt: &Attempt) -> Result<String> {
    let scope = attempt.scope()?;
    if scope == ROOT {
        return Err(Error::fatal(
            "task.idempotency_key() can only be called inside a step",
        ));
    }

    let key = attempt.change(|state| {
        let key = state
            .replay
            .scope_mut(&scope)
            .idempotency_key
            .get_or_insert_with(random_key)
            .clone();
        state.replay.record(&scope, Status::Running);
        key
    });
    attempt.unless_ended(attempt.flush()).await?;
    Ok(key)
}
