//! Hands a draining worker's tasks over between two steps, so that a deploy cuts no step short.

use std::future::pending;

use super::attempt::PLACE;
use super::operation::Operation;
use super::records::{Kind, ROOT};
use super::replay::Replay;
use super::scope::{Scope, Wait};
use crate::error::Result;

/// Called before a step or a race starts new work. If the next worker is to do that work, this
/// waits until the attempt ends.
pub async fn hold_if_draining(operation: &Operation) -> Result {
    let Operation { attempt, key, .. } = operation;
    let is_spawned = PLACE.try_with(|_| ()).is_err();
    if !attempt.process.drain.is_cancelled()
        || !may_hold(&attempt.state.lock().replay, key, is_spawned)
    {
        return Ok(());
    }
    Box::pin(operation.wait(Wait::Handover, attempt.unless_ended(pending()))).await
}

fn may_hold(replay: &Replay, key: &str, is_spawned: bool) -> bool {
    let path = &replay.scope(key).path;
    let enclosing = || path.iter().filter(|outer| *outer != key && *outer != ROOT);
    let is_inside = |kind| enclosing().any(|outer| replay.scope(outer).identity.kind == kind);

    // While the handover waits for another step, a held branch could lose a race that it would have
    // won. That step may also be waiting for a task that it has spawned.
    let cannot_wait = (is_inside(Kind::Race) || is_spawned)
        && replay
            .scopes()
            .any(|scope| is_running_step(scope) && scope.path != *path);

    // If a replay would fail, the task's only chance is to finish on this worker.
    let cannot_replay = !is_requested(replay)
        && replay
            .scopes()
            .flat_map(|scope| scope.namesakes.values())
            .any(|steps| steps.is_ambiguous);
    !(is_inside(Kind::Step) || cannot_wait || cannot_replay)
}

fn is_running_step(scope: &Scope) -> bool {
    scope.identity.kind == Kind::Step && !scope.is_root() && scope.wait.is_none()
}

/// Whether an operation is being held for the next worker.
pub fn is_requested(replay: &Replay) -> bool {
    replay
        .scopes()
        .any(|scope| matches!(scope.wait, Some(Wait::Handover)))
}

/// Whether an operation is being held, and all running steps have finished.
pub fn is_due(replay: &Replay) -> bool {
    is_requested(replay) && !replay.scopes().any(is_running_step)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::worker::scope::{Identity, Recognition};

    fn first_attempt() -> Replay {
        Replay::new(Vec::new(), &Value::Null, 1, || 0)
    }

    fn enter(replay: &mut Replay, parent: &str, kind: Kind, name: &str) -> String {
        let identity = Identity::new(kind, name.into(), name, None);
        replay
            .enter(
                parent,
                Identity {
                    recognition: Recognition::Step,
                    ..identity
                },
                false,
            )
            .unwrap()
    }

    #[test]
    fn a_branch_of_a_race_is_held_only_if_the_handover_can_follow_at_once() {
        let replay = &mut first_attempt();
        let race = enter(replay, ROOT, Kind::Race, "race");
        let [own, rival] = ["a", "b"].map(|name| {
            let branch = enter(replay, &race, Kind::Branch, name);
            enter(replay, &branch, Kind::Step, name)
        });
        assert!(!may_hold(replay, &own, false));
        replay.leave(&rival);
        assert!(may_hold(replay, &own, false));
        replay.set_wait(&own, Some(Wait::Handover));
        assert!(is_due(replay));
    }

    #[test]
    fn a_task_whose_steps_a_replay_cannot_tell_apart_is_not_handed_over() {
        let replay = &mut first_attempt();
        let first = enter(replay, ROOT, Kind::Step, "tool");
        assert!(may_hold(replay, &first, false));
        let second = enter(replay, ROOT, Kind::Step, "tool");
        assert!(!may_hold(replay, &second, false));
    }
}
