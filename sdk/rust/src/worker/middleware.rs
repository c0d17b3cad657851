//! Runs the worker's middleware around each handler and each try of a step.

use std::fmt;
use std::future::pending;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;
use tokio::sync::oneshot;

use super::operation::Operation;
use super::task::Task;
use crate::error::{Error, Result};

/// A future that runs the remaining middleware and then the handler or step. It resolves to the
/// result as JSON.
pub type Next = BoxFuture<'static, Result<Value>>;

pub type Middleware = Arc<dyn Fn(Invocation, Next) -> Next + Send + Sync>;

/// The run of a handler or step that a [middleware](super::Worker::middleware) wraps.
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

/// Puts all middleware around `work`. The caller must drop the result when the attempt ends.
pub fn wrap(call: &Invocation, work: Next) -> Next {
    let attempt = call.task.0.clone();
    let innermost: Next = Box::pin(async move {
        // Whatever the middleware has awaited, the first operations of `work` begin in a fixed
        // order.
        attempt.state.lock().anchor();
        let outcome = work.await;

        // Operations return an error once the task is parked or cancelled, which must not be
        // reported as a failure.
        let is_interrupted =
            attempt.stop_reason().is_some() && !outcome.as_ref().is_err_and(Error::is_fatal);
        if is_interrupted {
            pending().await
        } else {
            outcome
        }
    });

    call.task
        .0
        .process
        .middleware
        .iter()
        .rev()
        .fold(innermost, |next, middleware| {
            let middleware = middleware.clone();
            let call = call.clone();
            Box::pin(async move { middleware(call, next).await })
        })
}

/// A step's future may borrow from its handler and need not be `Send`. It is therefore polled
/// beside the middleware, whose `Next` only starts it and receives its result.
pub async fn wrap_step(
    Operation { attempt, key, .. }: &Operation,
    name: &str,
    work: impl Future<Output = Result<Value>>,
) -> Result<Value> {
    let (start, started) = oneshot::channel();
    let (mut finish, finished) = oneshot::channel::<Result<Value>>();
    let next: Next = Box::pin(async move {
        let _unless_dropped = start.send(());
        finished.await?
    });

    let call = Invocation {
        kind: InvocationKind::Step,
        name: name.to_owned(),
        task: Task(attempt.clone()),
    };
    let run_when_started = async move {
        if started.await.is_ok() {
            tokio::select! {
                biased;
                () = finish.closed() => {}
                outcome = work => drop(finish.send(outcome)),
            }
        }
        pending().await
    };

    tokio::select! {
        biased;
        outcome = attempt.unless_ended(attempt.run_in(key, wrap(&call, next))) => outcome?,
        never = run_when_started => never,
    }
}
