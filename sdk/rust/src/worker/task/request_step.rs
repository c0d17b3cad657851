//! Runs the library's own requests as steps.

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::handle::Task;
use crate::error::{Error, Result};
use crate::worker::attempt::warnings::Warning;
use crate::worker::operations::steps::Step;

fn is_temporary_limit(error: &Error) -> bool {
    error.code() == Some("limit_reached") && error.known_details().retry_after_ms > 0
}

/// Warns if this error makes a vote or a negotiation wait before its timeout starts.
pub fn warn_if_timeout_delayed<T>(task: &Task, opened: &Result<T>) -> Result {
    if opened.as_ref().is_err_and(is_temporary_limit) {
        return task.0.warn(&Warning::timeout_delayed());
    }
    Ok(())
}

/// Makes the step wait if a limit frees itself, as the limit on open votes does. Makes any other
/// rejection fatal.
fn step_error(error: Error) -> Error {
    if is_temporary_limit(&error) {
        let wait_ms = error.known_details().retry_after_ms;
        return error.into_retry_later(wait_ms);
    }
    error.fatal_if_rejected()
}

/// Runs one of the library's own requests as a step, even if a budget is used up. If the server
/// rejects the request, the error is fatal, so the task is not tried again.
pub fn request_step<'a, T: Serialize + DeserializeOwned + Send + 'a>(
    task: &'a Task,
    step: Step,
    work: impl Future<Output = Result<T>> + Send + 'a,
) -> BoxFuture<'a, Result<T>> {
    let work: BoxFuture<'a, _> = Box::pin(async { work.await.map_err(step_error) });
    let mut work = Some(work);
    Box::pin(async move { step.exempt_from_budget().run(&task.0, || work.take()).await })
}
