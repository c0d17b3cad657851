//! The state that all handlers of one worker share, such as the worker's name and health.
//!
//! This module also tracks handlers that were stopped but have not exited yet. They are called
//! *unwinding*.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::middleware::Middleware;
use crate::Log;
use crate::worker::attempt::handle::Attempt;

/// A stopped handler gets this long to exit. After that, it no longer counts against the limit on
/// running handlers, and no longer delays the worker's exit.
pub const UNWIND_WITHIN: Duration = Duration::from_secs(5);
/// The runtime counts as blocked if it does not run a new task within this time.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);
const CHECK_EVERY: Duration = Duration::from_secs(1);

pub struct WorkerProcess {
    pub name: String,
    /// Several processes can have the same name, so the console tells them apart by this id.
    pub id: String,
    pub middleware: Arc<[Middleware]>,
    pub is_strict: bool,
    pub log: Log,
    /// The runtime of the program, on which handlers run.
    pub runtime: Handle,
    pub is_blocked: watch::Sender<bool>,
    /// Cancelled when the worker begins to shut down.
    pub drain: CancellationToken,
    /// Tracks each handler until it has exited, or until [`UNWIND_WITHIN`] has passed since it was
    /// stopped.
    pub handlers: TaskTracker,
    /// Tracks the attempts that have yet to tell the server that their steps have stopped.
    pub stop_reports: TaskTracker,
    pub unwinding: Mutex<Vec<Arc<Attempt>>>,
}

impl WorkerProcess {
    pub fn takes_tasks(&self) -> bool {
        !self.drain.is_cancelled() && !*self.is_blocked.borrow()
    }

    /// Keeps `is_blocked` up to date.
    pub async fn watch_runtime(&self) -> ! {
        loop {
            sleep(CHECK_EVERY).await;
            let mut check = self.runtime.spawn(async {});
            if timeout(BLOCKED_AFTER, &mut check).await.is_ok() {
                continue;
            }

            self.is_blocked.send_replace(true);
            (self.log)(
                "The Tokio runtime is blocked, so this worker takes no new tasks. Move blocking calls into task.run_blocking().",
            );
            // The check fails only if the runtime shuts down.
            let _ = check.await;
            self.is_blocked.send_replace(false);
            (self.log)("The Tokio runtime is no longer blocked.");
        }
    }

    /// Waits until a stopped handler's future has been dropped and its threads have returned.
    pub async fn unwind(&self, attempt: &Arc<Attempt>) {
        attempt.running.close();
        if attempt.running.is_empty() {
            return;
        }

        self.unwinding.lock().push(attempt.clone());
        if timeout(UNWIND_WITHIN, attempt.running.wait())
            .await
            .is_err()
        {
            let id = attempt.id();
            (self.log)(&format!(
                "task {id}: the handler is still running {UNWIND_WITHIN:?} after it was stopped. Check \
                 task.is_cancelled() regularly in long-running code."
            ));
        }

        self.unwinding
            .lock()
            .retain(|other| !Arc::ptr_eq(other, attempt));
    }

    /// Waits for the stopped handlers that may still use the same resources as the attempt `next`.
    /// Without this wait, their cleanup code could undo the work of `next`.
    pub async fn await_predecessors(&self, next: &Attempt) {
        // An earlier attempt may share resources with `next` if both run the same task. The same is
        // true if `next` is the cleanup task of the earlier task, or if both tasks belong to the
        // same user's conversation.
        let precedes = |earlier: &&Arc<Attempt>| {
            earlier.id() == next.id()
                || next.task.outcome.task_id.as_deref() == Some(earlier.id())
                || (next.conversation.is_some()
                    && earlier.conversation == next.conversation
                    && earlier.task.external_client == next.task.external_client)
        };
        let predecessors: Vec<_> = self
            .unwinding
            .lock()
            .iter()
            .filter(precedes)
            .cloned()
            .collect();

        for earlier in predecessors {
            earlier.running.wait().await;
        }
    }
}
