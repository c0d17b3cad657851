//! The task's methods for running blocking code, and for finding out why the handler is being
//! stopped.

use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::handle::Task;
use crate::client::files::transfers::HANDLER_TASK_ID;
use crate::error::Result;
use crate::old_records::TASK_FORMAT;
use crate::shortened_lists::SHORTENING_LISTENER;
use crate::worker::attempt::handle::{ABANDONED, CURRENT_SCOPE};
use crate::worker::attempt::interruptions::AwaitedThread;
use crate::worker::attempt::stop_reason::StopReason;
use crate::worker::attempt::unstopped_steps::RunningCode;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks until the token is cancelled or the timeout passes. This uses no Tokio timer, because the
/// runtime may be blocked or shutting down.
fn block_until_cancelled(token: &CancellationToken, timeout: Duration) {
    let began = Instant::now();
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut cancelled = pin!(token.cancelled());
    while cancelled
        .as_mut()
        .poll(&mut Context::from_waker(&waker))
        .is_pending()
        && let Some(left) = timeout.checked_sub(began.elapsed())
    {
        thread::park_timeout(left);
    }
}

impl Task {
    /// Returns the reason why the handler is being stopped. The reason is set before the handler's
    /// future is dropped, so a `Drop` guard can read it.
    ///
    /// The reason is `None` while the handler runs, and stays `None` if the handler returns or
    /// fails.
    #[must_use]
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.0.stop_reason()
    }

    /// Blocks this thread until [`Self::is_cancelled`] is true or the timeout has passed, and
    /// returns the stop reason.
    ///
    /// Call it in [`Self::run_blocking`] or on a thread of your own, never in async code.
    pub fn wait_for_stop(&self, timeout: Duration) -> Option<StopReason> {
        // Choose the token to wait for. A `run_blocking` thread has its own token (`ABANDONED`),
        // which is cancelled when the handler stops waiting for the thread. Any other thread waits
        // for the end of the attempt.
        let ended = self
            .0
            .own_local(&ABANDONED)
            .unwrap_or_else(|| self.0.ended.clone());
        block_until_cancelled(&ended, timeout);
        self.stop_reason()
    }

    /// Runs blocking code on another thread, as part of the current step.
    ///
    /// The function should return when [`Self::is_cancelled`] becomes true, which it does when the
    /// task is stopped, or when the step times out or loses a race. When the task is stopped, the
    /// worker waits up to five seconds for the function to return. During that time, the task still
    /// occupies one of the worker's slots.
    ///
    /// A step's next try waits for the function to return. If that takes over a minute, the task fails,
    /// unless the step has taken its [idempotency key](Self::idempotency_key).
    ///
    /// ```no_run
    /// # async fn handler(task: muster_agents::worker::Task) -> muster_agents::Result {
    /// let runtime = tokio::runtime::Handle::current();
    /// let reading = task.run_blocking(move |task| {
    ///     let report = std::fs::read_to_string("report.txt")?;
    ///     runtime.block_on(task.write(report))
    /// });
    /// task.step("report", || reading).await
    /// # }
    /// ```
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        function: impl FnOnce(Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let task = self.clone();
        // The new thread does not inherit task-local values, so pass them on. `CURRENT_SCOPE` is
        // the current step. `ABANDONED` is a token that is cancelled when this future is dropped.
        let scope = (self.0.clone(), self.0.scope()?);
        let _awaited = AwaitedThread::new(&self.0, &scope.1);
        let abandoned = self.0.ended.child_token();
        let _on_drop = abandoned.clone().drop_guard();
        let running = self.0.step_code.token();
        let thread = RunningCode::new(&self.0, &scope.1);
        let call = move || {
            let _running = (running, thread);
            task.0.check_running().and_then(|()| function(task))
        };
        let format = self.0.oldest_format();
        let call = move || TASK_FORMAT.sync_scope(format, call);
        let task_id = self.0.id().to_owned();
        let call = move || HANDLER_TASK_ID.sync_scope(task_id, call);
        let listener = self.0.clone();
        let call = move || SHORTENING_LISTENER.sync_scope(listener, call);
        let in_step =
            move || CURRENT_SCOPE.sync_scope(scope, || ABANDONED.sync_scope(abandoned, call));
        match self.0.running.spawn_blocking(in_step).await {
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            returned => returned?,
        }
    }
}
