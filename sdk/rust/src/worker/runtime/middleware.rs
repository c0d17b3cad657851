//! Runs the worker's middleware around each handler and each try of a step.

use std::fmt;
use std::future::pending;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::worker::attempt::handle::StepWrapper;
use crate::worker::task::handle::Task;

/// A future that runs the remaining middleware and then the handler or step. It resolves to the
/// result as JSON.
pub type Next = BoxFuture<'static, Result<Value>>;

pub type Middleware = Arc<dyn Fn(Invocation, Next) -> Next + Send + Sync>;

/// The run of a handler or step that a [middleware](crate::worker::Worker::middleware) wraps.
#[derive(Clone)]
#[non_exhaustive]
pub struct Invocation {
    /// Whether a handler or a step is about to run.
    pub kind: InvocationKind,
    /// The capability name for a handler, or the step name for a step.
    pub name: String,
    /// The current task.
    pub task: Task,
}

/// The kind of code that an [`Invocation`] runs. It is displayed as `handler` or `step`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InvocationKind {
    /// One attempt of a handler.
    Handler,
    /// One try of a step.
    Step,
}

impl fmt::Display for InvocationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Handler => "handler",
            Self::Step => "step",
        })
    }
}

/// Returns the function with which an attempt wraps its steps, or `None` if there is no middleware.
pub fn step_wrapper(middleware: &Arc<[Middleware]>) -> Option<StepWrapper> {
    if middleware.is_empty() {
        return None;
    }

    let middleware = middleware.clone();
    Some(Arc::new(move |attempt, name, work| {
        let call = Invocation {
            kind: InvocationKind::Step,
            name: name.to_owned(),
            task: Task(attempt),
        };
        wrap(&middleware, &call, work)
    }))
}

/// Wraps `work` in all middleware. The caller must drop the result when the attempt ends.
pub fn wrap(middleware: &[Middleware], call: &Invocation, work: Next) -> Next {
    let attempt = call.task.0.clone();
    let mut next: Next = Box::pin(async move {
        // The middleware may have awaited something, so the first steps of `work` would seem to
        // begin at an unpredictable moment. `anchor` marks their order as fixed, so that a replay
        // can still match them to their records by position.
        attempt.state.lock().anchor();
        let outcome = work.await;

        // If the task is cancelled or leaves the worker to wait, `work` returns an error that is
        // not a real failure. Hide that error from the middleware by waiting forever. The caller
        // drops this future.
        let is_interrupted =
            attempt.stop_reason().is_some() && !outcome.as_ref().is_err_and(Error::is_fatal);
        if is_interrupted {
            pending().await
        } else {
            outcome
        }
    });

    for layer in middleware.iter().rev() {
        let layer = layer.clone();
        let call = call.clone();
        let inner = next;
        next = Box::pin(async move { layer(call, inner).await });
    }
    next
}
