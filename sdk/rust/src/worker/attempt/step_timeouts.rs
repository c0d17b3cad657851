//! Measures a step's timeout on the server's clock, so that it also ends a wait for which the task
//! is parked.

use std::time::Duration;

use tokio::time::timeout;

use super::handle::Attempt;

/// Returns once the scope's `timeout_at` has passed, and the handler may go on.
pub async fn until_timed_out(attempt: &Attempt, key: &str) {
    loop {
        let changed = attempt.timeouts_changed.notified();
        let timeout_at = {
            let state = attempt.state.lock();
            let timeout_at = state.replay.scope(key).timeout_at;
            timeout_at.filter(|_| !state.is_frozen())
        };

        match timeout_at.map(|at| at.saturating_sub(attempt.now_ms())) {
            Some(0) => return,
            Some(left_ms) => _ = timeout(Duration::from_millis(left_ms), changed).await,
            None => changed.await,
        }
    }
}

/// Stops the timeouts of a step and of the steps around it, until this value is dropped.
pub struct PausedTimeouts<'a> {
    attempt: &'a Attempt,
    /// The key of each step, and the milliseconds that it has left.
    paused: Vec<(String, u64)>,
}

impl<'a> PausedTimeouts<'a> {
    pub fn new(attempt: &'a Attempt, key: &str) -> Self {
        let replay = &mut attempt.state.lock().replay;
        let mut paused = Vec::new();
        for outer in replay.scope(key).path.clone() {
            if let Some(timeout_at) = replay.scope_mut(&outer).timeout_at.take() {
                paused.push((outer, timeout_at.saturating_sub(attempt.now_ms())));
            }
        }
        Self { attempt, paused }
    }
}

impl Drop for PausedTimeouts<'_> {
    fn drop(&mut self) {
        let replay = &mut self.attempt.state.lock().replay;
        for (key, left_ms) in &self.paused {
            if replay.scope(key).is_unrepeatable {
                replay.scope_mut(key).timeout_at = Some(replay.now().saturating_add(*left_ms));
            }
        }
        self.attempt.timeouts_changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;
    use crate::worker::attempt::interruptions::tests::{begin, new_attempt};
    use crate::worker::attempt::state::Keeping;
    use crate::worker::replay::records::ROOT;

    #[tokio::test]
    async fn a_step_times_out_neither_while_its_task_is_kept_nor_while_its_timeout_is_paused() {
        let attempt = new_attempt();
        let key = begin(&attempt, ROOT, "tool");
        attempt.change(|state| {
            state.replay.scope_mut(&key).is_unrepeatable = true;
            state.replay.scope_mut(&key).timeout_at = Some(0);
            state.keeping = Keeping::Kept;
        });
        let mut timer = pin!(until_timed_out(&attempt, &key));
        assert!(timer.as_mut().now_or_never().is_none());

        let paused = PausedTimeouts::new(&attempt, &key);
        attempt.thaw();
        assert!(timer.as_mut().now_or_never().is_none());
        drop(paused);
        assert!(timer.now_or_never().is_some());
    }
}
