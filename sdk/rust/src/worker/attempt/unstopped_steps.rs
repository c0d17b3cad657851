//! Reports a step whose blocking thread may overlap with the step's next try. Dropping a step's
//! future does not stop such a thread.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::handle::Attempt;
use super::state::AttemptState;
use super::stop_reason::StopReason;
use super::warnings::Warning;
use crate::error::Result;
use crate::worker::replay::records::{RecordKind, RecordStatus};

/// A thread that checks `Task::is_cancelled` gets this long to return.
const GRACE: Duration = Duration::from_secs(1);

/// Notes that a step's thread is running, until this value is dropped.
pub struct RunningThread {
    attempt: Arc<Attempt>,
    key: String,
}

impl RunningThread {
    /// Returns `None` if the scope `key` is not a step.
    pub fn new(attempt: &Arc<Attempt>, key: &str) -> Option<Self> {
        let state = &mut *attempt.state.lock();
        let identity = &state.replay.scope(key).identity;
        if identity.kind != RecordKind::Step {
            return None;
        }

        let thread = (key.to_owned(), identity.label.clone());
        state.interruptions.running_threads.push(thread);
        Some(Self {
            attempt: attempt.clone(),
            key: key.to_owned(),
        })
    }
}

impl Drop for RunningThread {
    fn drop(&mut self) {
        self.attempt.change(|state| {
            let threads = &mut state.interruptions.running_threads;
            if let Some(index) = threads.iter().position(|(key, _)| *key == self.key) {
                threads.swap_remove(index);
            }
        });
    }
}

/// Call this when the step `key` has timed out, and its future has been dropped.
pub async fn warn_after_timeout(attempt: &Attempt, key: &str) -> Result {
    let inner_prefix = format!("{key}/");
    let is_inside = |other: &str| other == key || other.starts_with(&inner_prefix);
    for name in unstopped_steps(attempt, is_inside).await {
        attempt.warn(&Warning::step_still_running(&name))?;
    }
    Ok(())
}

/// Call this after the attempt has ended, and before the server learns of that.
pub async fn warn_before_next_attempt(attempt: &Attempt) -> Result {
    if !matches!(
        attempt.stop_reason(),
        Some(StopReason::TimedOut | StopReason::Shutdown)
    ) {
        return Ok(());
    }

    let keys = repeated_steps(&attempt.state.lock());
    for name in unstopped_steps(attempt, |key| keys.iter().any(|other| other == key)).await {
        attempt.warn(&Warning::step_outlives_attempt(&name))?;
    }
    Ok(())
}

/// Returns the keys of the steps with a running thread that the next attempt may run again. A step
/// that has completed or has lost a race does not run again.
fn repeated_steps(state: &AttemptState) -> Vec<String> {
    let mut keys = Vec::new();
    for (key, _) in &state.interruptions.running_threads {
        let status = state.replay.records.get(key).map(|record| record.status);
        if !matches!(
            status,
            Some(RecordStatus::Completed | RecordStatus::Withdrawn)
        ) {
            keys.push(key.clone());
        }
    }
    keys
}

/// Returns the names of the selected steps whose threads still run after [`GRACE`].
async fn unstopped_steps(attempt: &Attempt, is_selected: impl Fn(&str) -> bool) -> Vec<String> {
    let running_names = |state: &AttemptState| -> Vec<String> {
        let threads = state.interruptions.running_threads.iter();
        let selected = threads.filter(|(key, _)| is_selected(key));
        selected.map(|(_, name)| name.clone()).collect()
    };

    let stopped = attempt.until(|state| running_names(state).is_empty().then_some(()));
    match timeout(GRACE, stopped).await {
        Ok(()) => Vec::new(),
        Err(_) => running_names(&attempt.state.lock()),
    }
}
