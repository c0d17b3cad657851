//! Tells a handler why it is being stopped, and runs blocking work that can react to that.

use std::fmt;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::attempt::{ABANDONED, PLACE};
use super::task::Task;
use crate::error::{Error, Result};
use crate::older_lists::OLDER_LISTS;

/// Why the worker interrupts a handler. It is displayed in snake case, such as `timed_out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopReason {
    /// The task is waiting, and the handler will run again when the wait is over.
    Parked,
    /// The task was cancelled, or its conversation was deleted.
    Cancelled,
    /// The attempt took longer than the handler's [timeout](super::HandlerOptions::timeout).
    TimedOut,
    /// The task's deadline has passed.
    Deadline,
    /// The worker is shutting down, and another worker will continue the task.
    Shutdown,
    /// The claim ended for another reason, such as a long network outage or a replay that diverged.
    Lost,
}

impl StopReason {
    /// Reads the reason that the server gives for revoking a claim.
    pub(super) fn of_revocation(reason: &str) -> Self {
        match reason {
            "cancelled" => Self::Cancelled,
            "deadline" => Self::Deadline,
            _ => Self::Lost,
        }
    }

    /// A refused request can overtake the revocation. Returns `None` if the error does not mean
    /// that the claim is over.
    pub(super) fn of_refusal(error: &Error) -> Option<Self> {
        match (error.code()?, error.details()["status"].as_str()) {
            ("task_not_active", Some("cancelled")) => Some(Self::Cancelled),
            // Only the deadline fails a task while a worker holds it.
            ("task_not_active", Some("failed")) => Some(Self::Deadline),
            ("task_not_active" | "claim_lost", _) => Some(Self::Lost),
            _ => None,
        }
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Parked => "parked",
            Self::Cancelled => "cancelled",
            Self::TimedOut => "timed_out",
            Self::Deadline => "deadline",
            Self::Shutdown => "shutdown",
            Self::Lost => "lost",
        })
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// This uses no Tokio timer, because the runtime may be blocked or shutting down.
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
        let ended = ABANDONED
            .try_with(Clone::clone)
            .unwrap_or_else(|_| self.0.ended.clone());
        block_until_cancelled(&ended, timeout);
        self.stop_reason()
    }

    /// Runs blocking code on another thread, as part of the current step.
    ///
    /// The function should return when [`Self::is_cancelled`] becomes true. This also happens if
    /// the step times out or loses a race. When the task is stopped, the worker waits up to five
    /// seconds for the function to return. The task occupies its slot during that time.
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
        let place = (self.0.clone(), self.0.scope()?);
        let abandoned = self.0.ended.child_token();
        let _on_drop = abandoned.clone().drop_guard();
        let call = move || task.0.check_running().and_then(|()| function(task));
        let is_older = self.0.has_older_records();
        let call = move || OLDER_LISTS.sync_scope(is_older, call);
        let in_step = move || PLACE.sync_scope(place, || ABANDONED.sync_scope(abandoned, call));
        match self.0.running.spawn_blocking(in_step).await {
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            returned => returned?,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_refusal_gives_the_reason_of_the_revocation_that_it_overtook() {
        let reason = |code: &str, status: &str| {
            StopReason::of_refusal(
                &Error::coded(code, "").with_details(json!({ "status": status })),
            )
        };
        assert_eq!(
            reason("task_not_active", "cancelled"),
            Some(StopReason::Cancelled)
        );

        assert_eq!(
            reason("task_not_active", "failed"),
            Some(StopReason::Deadline)
        );
        assert_eq!(
            reason("task_not_active", "completed"),
            Some(StopReason::Lost)
        );
        assert_eq!(reason("claim_lost", "failed"), Some(StopReason::Lost));
        assert_eq!(reason("invalid_payload", "cancelled"), None);
    }
}
