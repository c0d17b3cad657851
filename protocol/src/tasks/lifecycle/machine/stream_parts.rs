//! Adds the server's own parts to a task's output stream, such as questions and answers.

use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::streams::chunk::ServerPart;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::lifecycle::state::JobState;

/// The attempt number of a part that does not come from an attempt of this task.
pub(super) const NO_ATTEMPT: u32 = 0;

/// Marks the output so far as finished, so that the next attempt does not discard that output.
pub(super) fn write_step_boundary(state: &mut JobState, effects: &mut Vec<JobEffect>) {
    let attempt = state.attempt;
    write(
        state,
        effects,
        &StreamPart::new(PartKind::Step),
        attempt,
        None,
    );
}

pub(super) fn write(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    part: &StreamPart,
    attempt: u32,
    answered_at: Option<Timestamp>,
) {
    state.waits.server_part_count += 1;
    effects.push(JobEffect::Part(ServerPart {
        number: state.waits.server_part_count,
        attempt,
        part: Json::from_value(part),
        answered_at,
    }));
}
