//! Runs the library's own requests as steps.

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::handle::Task;
use crate::error::{Error, Result};
use crate::worker::operations::steps::Step;

const TIMEOUT_MS_MIN: u64 = 1_000;

fn is_temporary_limit(error: &Error) -> bool {
    error.code() == Some("limit_reached") && error.known_details().retry_after_ms > 0
}

/// Returns what is left of a timeout after the caller's step has waited at a limit. This reads no
/// clock, because a request that is repeated after a crash must be the same.
pub fn remaining_ms(task: &Task, timeout_ms: u64) -> Result<u64> {
    let key = task.0.scope()?;
    let waited_ms = task.0.state.lock().replay.scope(&key).waited_ms;
    Ok(timeout_ms
        .saturating_sub(waited_ms)
        .max(timeout_ms.min(TIMEOUT_MS_MIN)))
}

/// Makes the step wait if a limit frees itself, as the limit on open votes does. Makes any other
/// rejection fatal.
fn step_error(task: &Task, error: Error) -> Error {
    if is_temporary_limit(&error) {
        let wait_ms = error.known_details().retry_after_ms;
        if let Ok(key) = task.0.scope() {
            task.0.state.lock().replay.scope_mut(&key).waited_ms += wait_ms;
        }
        return error.into_retry_later(wait_ms);
    }
    error.fatal_if_rejected()
}

/// Runs one of the library's own requests as a step, even if a budget is used up. If the server
/// rejects the request, the error is fatal, so the task is not tried again.
pub fn request_step<'a, T, F>(
    task: &'a Task,
    step: Step,
    request: impl Fn() -> F + Send + Sync + 'a,
) -> BoxFuture<'a, Result<T>>
where
    T: Serialize + DeserializeOwned + Send + 'a,
    F: Future<Output = Result<T>> + Send + 'a,
{
    let next_try: NextRequest<'a, T> =
        Box::new(move || Some(request().map_err(|error| step_error(task, error)).boxed()));
    run_request(task, step, next_try)
}

type NextRequest<'a, T> = Box<dyn Fn() -> Option<BoxFuture<'a, Result<T>>> + Send + Sync + 'a>;

fn run_request<'a, T: Serialize + DeserializeOwned + Send + 'a>(
    task: &'a Task,
    step: Step,
    next_try: NextRequest<'a, T>,
) -> BoxFuture<'a, Result<T>> {
    Box::pin(async move { step.exempt_from_budget().run(&task.0, next_try).await })
}
