//! Decides when a step's function may be dropped, and notes when one was *cut short*, that is,
//! dropped in the middle of its own work. Dropping a future does not recall a request that the
//! future has sent, so that request could take effect after the task's cleanups.
//!
//! A step is *protected* if it has an undo, or runs inside a step that has one. The end of an
//! attempt lets such a step finish. A step's future may borrow from the handler, so the whole
//! handler then *outlives* the attempt. Meanwhile, the handler's other steps are dropped, and its
//! waits never return.
//!
//! For the same reason, a step cannot go on after its timeout, or after the handler has dropped the
//! step. The worker tells the server about such a cut instead.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::handle::{Attempt, IS_OUTLIVING, is_outliving};
use super::state::AttemptState;
use crate::worker::replay::records::ROOT;

/// How long a handler may outlive its attempt. The server waits only a minute for the steps.
const OUTLIVE_MAX: Duration = Duration::from_secs(90);

/// Returns whether a protected step at or below `scope` is doing its own work. A step that waits
/// for an operation, such as a call, has no request of its own to finish.
fn has_protected_work(state: &AttemptState, scope: &str) -> bool {
    let replay = &state.replay;
    state.interruptions.protected.iter().any(|key| {
        replay.working.contains(key) && replay.scope(key).path.iter().any(|outer| outer == scope)
    })
}

/// Returns whether the handler's future must be kept after the attempt has ended.
pub fn must_outlive(attempt: &Attempt) -> bool {
    has_protected_work(&attempt.state.lock(), ROOT)
}

/// Polls the handler of an attempt that has not ended.
pub fn poll_handler<F: Future>(handler: Pin<&mut F>, context: &mut Context<'_>) -> Poll<F::Output> {
    IS_OUTLIVING.sync_scope(false, || handler.poll(context))
}

/// Polls the handler of an ended attempt until its protected steps have finished.
pub async fn outlive<F: Future>(attempt: &Attempt, handler: Pin<&mut F>) {
    if !must_outlive(attempt) {
        return;
    }

    let finished = attempt.until(|state| (!has_protected_work(state, ROOT)).then_some(()));
    tokio::select! {
        biased;
        _ = timeout(OUTLIVE_MAX, finished) => {}
        _ = IS_OUTLIVING.scope(true, handler) => {}
    }
}

/// Returns once the step `key` must be dropped, although the handler's future is kept.
pub async fn until_interrupted(attempt: &Attempt, key: &str) {
    // This needs no waker, because the caller checks before each poll of the step's function.
    poll_fn(|_| {
        if is_outliving() && !has_protected_work(&attempt.state.lock(), key) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// Runs the user's function for one try of the step `key`.
pub async fn watch_step<F: Future>(
    attempt: &Attempt,
    key: &str,
    has_undo: bool,
    function: F,
) -> F::Output {
    let function = pin!(function);
    // The guard is declared last, so that it is dropped while the function's waits are still open.
    let mut guard = StepGuard::new(attempt, key, has_undo);
    let output = function.await;
    guard.note_return();
    output
}

struct StepGuard<'a> {
    attempt: &'a Attempt,
    key: &'a str,
    is_protected: bool,
    has_returned: bool,
}

impl<'a> StepGuard<'a> {
    fn new(attempt: &'a Attempt, key: &'a str, has_undo: bool) -> Self {
        let AttemptState {
            replay,
            interruptions,
            ..
        } = &mut *attempt.state.lock();
        let path = &replay.scope(key).path;
        let protected = &mut interruptions.protected;
        // A step in a spawned Tokio task goes on without the handler.
        let is_in_handler = attempt.own_local(&IS_OUTLIVING).is_some();
        let is_protected =
            is_in_handler && (has_undo || path.iter().any(|outer| protected.contains(outer)));
        if is_protected {
            protected.insert(key.to_owned());
        }

        Self {
            attempt,
            key,
            is_protected,
            has_returned: false,
        }
    }

    fn note_return(&mut self) {
        self.has_returned = true;
    }
}

impl Drop for StepGuard<'_> {
    fn drop(&mut self) {
        let key = self.key;
        if !self.has_returned && !std::thread::panicking() {
            let state = &mut *self.attempt.state.lock();
            // A thread is not interrupted, and the worker reports when the thread has returned.
            let threads = &state.interruptions.awaited_threads;
            let awaits_thread = threads.iter().any(|scope| scope == key);
            if state.replay.working.contains(key) && !awaits_thread {
                state.interruptions.last_cut = Some(Instant::now());
            }
        }

        if self.is_protected {
            self.attempt
                .change(|state| state.interruptions.protected.remove(key));
        }
    }
}

/// Notes that a scope waits for a blocking thread, until this value is dropped.
pub struct AwaitedThread<'a> {
    attempt: &'a Attempt,
    scope: String,
}

impl<'a> AwaitedThread<'a> {
    pub fn new(attempt: &'a Attempt, scope: &str) -> Self {
        let threads = &mut attempt.state.lock().interruptions.awaited_threads;
        threads.push(scope.to_owned());
        Self {
            attempt,
            scope: scope.to_owned(),
        }
    }
}

impl Drop for AwaitedThread<'_> {
    fn drop(&mut self) {
        let threads = &mut self.attempt.state.lock().interruptions.awaited_threads;
        if let Some(index) = threads.iter().position(|scope| *scope == self.scope) {
            threads.swap_remove(index);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
