//! Keeps a question turn away from workers, and completes it once its questions are closed. See
//! [`crate::tasks::record::waits::TaskWaits::is_question_turn`].

use super::ending;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{JobEffect, JobEvent};
use crate::tasks::lifecycle::state::{JobPhase, JobState};
use crate::tasks::record::TaskOutcome;

/// Runs after every event.
pub(super) fn settle(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    event: &JobEvent,
) {
    if !state.waits.is_question_turn || state.status().is_final() {
        return;
    }
    effects.retain(|effect| !matches!(effect, JobEffect::BecameAvailable | JobEffect::Woken));

    if !state.waits.open_questions.is_empty() {
        if state.phase == JobPhase::Queued {
            state.phase = JobPhase::Parked;
        }
    } else if matches!(event, JobEvent::Signal(_)) {
        // A signal must not end a job, so the next tick does.
        state.phase = JobPhase::Delayed(now);
    } else {
        let outcome = TaskOutcome::completed(Json::null());
        ending::end(state, effects, now, outcome, None);
    }
}
