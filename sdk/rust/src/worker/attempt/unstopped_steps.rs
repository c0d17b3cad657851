//! Keeps a step's next try from overlapping with code that could not be stopped. Dropping a step's
//! future does not stop its threads, and the function of a step with an undo is allowed to finish.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::handle::Attempt;
use super::state::{AttemptState, StepCode};
use crate::error::Result;
use crate::worker::replay::records::Records;
use crate::worker::replay::stops;

const RETURN_WITHIN: Duration = Duration::from_secs(60);

/// Notes that a function or a thread of a step is running, until this value is dropped.
pub struct RunningCode {
    attempt: Arc<Attempt>,
    key: String,
}

impl RunningCode {
    /// Returns `None` if the scope `key` is the handler's own.
    pub fn new(attempt: &Arc<Attempt>, key: &str) -> Option<Self> {
        let state = &mut *attempt.state.lock();
        let scope = state.replay.scope(key);
        if scope.is_root() {
            return None;
        }

        let running = state.interruptions.running_code.entry(key.to_owned());
        let code = running.or_insert_with(|| StepCode {
            name: scope.identity.label.clone(),
            path: scope.path.clone(),
            count: 0,
        });
        code.count += 1;
        Some(Self {
            attempt: attempt.clone(),
            key: key.to_owned(),
        })
    }
}

impl Drop for RunningCode {
    fn drop(&mut self) {
        self.attempt.change(|state| {
            let running = &mut state.interruptions.running_code;
            if let Some(code) = running.get_mut(&self.key) {
                code.count -= 1;
                if code.count == 0 {
                    running.remove(&self.key);
                }
            }
        });
    }
}

/// Call this before the step `key` gets its own next try.
pub async fn await_earlier_try(attempt: &Attempt, key: &str) -> Result {
    let is_inside = |code: &StepCode, _: &Records| code.path.iter().any(|outer| outer == key);
    await_code(attempt, &is_inside, RETURN_WITHIN).await
}

/// Call this before the task gets another try, in which its unfinished steps run again.
pub async fn await_unfinished_steps(attempt: &Attempt) -> Result {
    await_code(attempt, &runs_in_next_try, RETURN_WITHIN).await
}

fn runs_in_next_try(code: &StepCode, records: &Records) -> bool {
    let mut enclosing = code.path.iter().filter_map(|outer| records.get(outer));
    !enclosing.any(|record| record.status.is_finished())
}

/// Fails if such code does not return in time, unless its idempotency key makes an overlap safe.
async fn await_code(
    attempt: &Attempt,
    runs_again: &(dyn Fn(&StepCode, &Records) -> bool + Sync),
    limit: Duration,
) -> Result {
    let have_returned = |state: &mut AttemptState| {
        let mut running = state.interruptions.running_code.values();
        (!running.any(|code| runs_again(code, &state.replay.records))).then_some(())
    };
    let _ = timeout(limit, attempt.until(have_returned)).await;

    let state = attempt.state.lock();
    for (key, code) in &state.interruptions.running_code {
        let has_taken_key = state.interruptions.keyed_steps.contains(key);
        if runs_again(code, &state.replay.records) && !has_taken_key {
            return Err(stops::step_still_running(&code.name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;
    use crate::worker::attempt::interruptions::tests::{begin, new_attempt};
    use crate::worker::replay::records::{ROOT, RecordStatus};

    #[tokio::test]
    async fn a_next_try_waits_for_the_code_inside_its_step() {
        let attempt = Arc::new(new_attempt());
        let order = begin(&attempt, ROOT, "order");
        let thread = RunningCode::new(&attempt, &begin(&attempt, &order, "print"));
        let _unrelated = RunningCode::new(&attempt, &begin(&attempt, ROOT, "search"));

        let mut waiting = pin!(await_earlier_try(&attempt, &order));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(thread);
        assert_eq!(waiting.now_or_never(), Some(Ok(())));
    }

    #[tokio::test]
    async fn code_that_does_not_return_stops_the_task_unless_it_has_taken_its_key_or_is_over() {
        let attempt = Arc::new(new_attempt());
        let print = begin(&attempt, ROOT, "print");
        let _thread = RunningCode::new(&attempt, &print);
        let wait = || await_code(&attempt, &runs_in_next_try, Duration::ZERO);
        let record = |status| attempt.change(|state| _ = state.replay.record(&print, status));

        record(RecordStatus::Caught);
        assert_eq!(wait().await, Ok(()));
        record(RecordStatus::Failed);
        assert_eq!(wait().await, Err(stops::step_still_running("print")));
        attempt.change(|state| state.interruptions.keyed_steps.insert(print.clone()));
        assert_eq!(wait().await, Ok(()));
    }
}
