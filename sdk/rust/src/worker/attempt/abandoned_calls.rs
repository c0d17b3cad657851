//! Reports the calls that a handler has stopped waiting for, as it does with `select!`.
//!
//! Unlike `Task::race`, that does not cancel the child, which goes on and is paid for.

use super::handle::Attempt;
use super::state::AttemptState;
use super::warnings::Warning;
use crate::error::Result;
use crate::worker::replay::records::{RecordStatus, STARTED_KEY_PREFIX};

/// Call this when the handler has returned.
pub fn warn_of_abandoned_calls(attempt: &Attempt) -> Result {
    let names = abandoned_calls(&attempt.state.lock());
    for name in names {
        attempt.warn(&Warning::child_left_running(&name))?;
    }
    Ok(())
}

fn abandoned_calls(state: &AttemptState) -> Vec<String> {
    let mut names = Vec::new();
    for record in state.replay.records.all() {
        // A map may be left early on purpose, and a child of `Task::start` is meant to keep
        // running.
        if let Some(child) = &record.child
            && record.status == RecordStatus::Waiting
            && !record.key.contains("/map:")
            && !record.key.starts_with(STARTED_KEY_PREFIX)
            && !state.outcomes.is_known(&format!("child:{child}"))
        {
            names.push(record.name.clone());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::attempt::interruptions::tests::{begin, new_attempt};
    use crate::worker::replay::records::ROOT;

    #[tokio::test]
    async fn only_a_call_that_still_waits_for_its_child_is_abandoned() {
        let attempt = new_attempt();
        for (name, status) in [
            ("winner", RecordStatus::Completed),
            ("cancelled", RecordStatus::Withdrawn),
            ("loser", RecordStatus::Waiting),
        ] {
            let key = begin(&attempt, ROOT, name);
            attempt.state.lock().replay.record(&key, status).child = Some(name.into());
        }
        assert_eq!(abandoned_calls(&attempt.state.lock()), ["loser"]);
    }
}
