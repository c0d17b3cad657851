//! Adds the server's own entries (parts) to a task's output stream, such as questions and answers.

use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::streams::chunk::ServerPart;
use crate::streams::part::{Part, PartKind};
use crate::tasks::lifecycle::event::Effect;
use crate::tasks::lifecycle::state::Work;

/// The attempt number of a part that does not come from an attempt of this task.
pub(super) const NO_ATTEMPT: u32 = 0;

/// Marks the output so far as finished, so that the next attempt does not discard that output.
pub(super) fn write_step_boundary(state: &mut Work, effects: &mut Vec<Effect>) {
    let attempt = state.attempt;
    write(state, effects, &Part::new(PartKind::Step), attempt, None);
}

pub(super) fn write(
    state: &mut Work,
    effects: &mut Vec<Effect>,
    part: &Part,
    attempt: u32,
    answered_at: Option<Timestamp>,
) {
    state.waits.parts += 1;
    effects.push(Effect::Part(ServerPart {
        number: state.waits.parts,
        attempt,
        part: Json::of(part),
        answered_at,
    }));
}
