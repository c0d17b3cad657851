//! Reports the steps that parking a task interrupts.
//!
//! A parked task is replayed, so a step that encloses the wait runs again from its first line. The
//! library cannot see whether the step's function had an effect before the wait. It only sees
//! whether the function awaited something else before it first used the task. That is probably a
//! request, so a strict worker stops. A later delay may come from the task itself, for example from
//! `acquire`, so it is only reported. So is a slow stretch of code before or between operations,
//! which is the only sign of a blocking call.

use std::future::poll_fn;
use std::pin::pin;

use tokio::time::Instant;

use super::handle::Attempt;
use super::state::AttemptState;
use super::warnings::Warning;
use crate::worker::replay::records::RecordKind;
use crate::worker::replay::scope::StepTry;

/// Runs the user's function for one try of the step `key`.
pub async fn watch_for_other_work<F: Future>(
    attempt: &Attempt,
    key: &str,
    has_timeout: bool,
    function: F,
) -> F::Output {
    attempt.state.lock().replay.scope_mut(key).step_try = Some(StepTry {
        has_timeout,
        stretch_began_at: Some(Instant::now()),
        ..StepTry::default()
    });

    let mut function = pin!(function);
    let mut is_first_poll = true;
    poll_fn(|context| {
        let polled = function.as_mut().poll(context);
        if std::mem::take(&mut is_first_poll) && polled.is_pending() {
            let state = &mut *attempt.state.lock();
            let scope = state.replay.scope_mut(key);
            if let Some(step_try) = &mut scope.step_try {
                step_try.has_awaited_other_work = !step_try.has_used_task && scope.open == 0;
            }
        }
        polled
    })
    .await
}

/// Returns the warnings that apply if the task is parked now.
pub fn restart_warnings(state: &AttemptState) -> Vec<Warning> {
    let replay = &state.replay;
    let mut warnings = Vec::new();
    for scope in replay.scopes() {
        let (Some(step_try), Some(key)) = (&scope.step_try, scope.path.last()) else {
            continue;
        };
        // A step without open operations waits for its next try or for capacity.
        if scope.open == 0 {
            continue;
        }

        let name = &scope.identity.label;
        if step_try.has_timeout {
            warnings.push(Warning::timeout_restarted(name));
        }

        let mut inner_records = replay.records.inside(key);
        let has_inner_step = inner_records.any(|record| record.kind == RecordKind::Step);
        let stops = step_try.has_awaited_other_work;
        let was_delayed = step_try.has_delayed_operation || step_try.has_slow_stretch;
        let may_repeat_work = stops || was_delayed || !has_inner_step;
        if scope.idempotency_key.is_none() && may_repeat_work {
            warnings.push(Warning::step_restarted(name, stops));
        }
    }
    warnings
}
