//! Hands tasks over to another worker while this worker is *draining* (shutting down). The handover
//! happens between two steps, so that a deploy does not interrupt a step.
//!
//! A step that is about to start pauses instead. Once all running steps have finished, the attempt
//! ends and another worker replays the task.

use std::future::pending;

use super::operation::Operation;
use crate::error::Result;
use crate::worker::replay::engine::Replay;
use crate::worker::replay::records::{ROOT, RecordKind};
use crate::worker::replay::scope::{Scope, Wait};

/// Call this before a step or a race starts new work. It normally returns at once. If the worker is
/// shutting down and another worker can do the work instead, it waits until the attempt ends.
pub async fn pause_if_draining(operation: &Operation) -> Result {
    let Operation { attempt, key, .. } = operation;
    let is_spawned = attempt.own_scope().is_none();
    if !attempt.drain.is_cancelled() || !may_pause(&attempt.state.lock().replay, key, is_spawned) {
        return Ok(());
    }
    Box::pin(operation.wait(Wait::Handover, attempt.unless_ended(pending()))).await
}

fn may_pause(replay: &Replay, key: &str, is_spawned: bool) -> bool {
    let path = &replay.scope(key).path;
    let enclosing = || path.iter().filter(|outer| *outer != key && *outer != ROOT);
    let is_inside = |kind| enclosing().any(|outer| replay.scope(outer).identity.kind == kind);

    // If another step is running, a pause may be long, because the handover waits for that step to
    // finish. A long pause is harmful in two places. In a race, the branch could lose only because
    // it was paused. In a spawned Tokio task, the pause could cause a deadlock, because the running
    // step may be waiting for the spawned task.
    let cannot_wait = (is_inside(RecordKind::Race) || is_spawned)
        && replay
            .scopes()
            .any(|scope| is_running_step(scope) && scope.path != *path);

    // If steps with the same name and no id have started in an unpredictable order
    // (`is_ambiguous`), a replay could not match them to their records. The task must then finish
    // on this worker.
    let cannot_replay = !is_requested(replay)
        && replay
            .scopes()
            .flat_map(|scope| scope.matchers.values())
            .any(|steps| steps.is_ambiguous);
    !(is_inside(RecordKind::Step) || cannot_wait || cannot_replay)
}

fn is_running_step(scope: &Scope) -> bool {
    scope.identity.kind == RecordKind::Step && !scope.is_root() && scope.wait.is_none()
}

/// Returns whether any operation has paused so that the task can be handed over to another worker.
pub fn is_requested(replay: &Replay) -> bool {
    replay
        .scopes()
        .any(|scope| matches!(scope.wait, Some(Wait::Handover)))
}

/// Returns whether the task can be handed over now. This is the case once an operation has paused
/// for the handover and no step is running.
pub fn is_due(replay: &Replay) -> bool {
    is_requested(replay) && !replay.scopes().any(is_running_step)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::worker::replay::scope::{MatchBy, OperationIdentity};

    fn first_attempt() -> Replay {
        Replay::new(Vec::new(), &Value::Null, 1, || 0)
    }

    fn enter(replay: &mut Replay, parent: &str, kind: RecordKind, name: &str) -> String {
        let identity = OperationIdentity::new(kind, name.into(), name, None);
        replay
            .enter(
                parent,
                OperationIdentity {
                    match_by: MatchBy::Step,
                    ..identity
                },
                false,
            )
            .unwrap()
    }

    #[test]
    fn a_branch_of_a_race_is_held_only_if_the_handover_can_follow_at_once() {
        let replay = &mut first_attempt();
        let race = enter(replay, ROOT, RecordKind::Race, "race");
        let [own, rival] = ["a", "b"].map(|name| {
            let branch = enter(replay, &race, RecordKind::Branch, name);
            enter(replay, &branch, RecordKind::Step, name)
        });
        assert!(!may_pause(replay, &own, false));
        replay.leave(&rival);
        assert!(may_pause(replay, &own, false));
        replay.set_wait(&own, Some(Wait::Handover));
        assert!(is_due(replay));
    }

    #[test]
    fn a_task_whose_steps_a_replay_cannot_tell_apart_is_not_handed_over() {
        let replay = &mut first_attempt();
        let first = enter(replay, ROOT, RecordKind::Step, "tool");
        assert!(may_pause(replay, &first, false));
        let second = enter(replay, ROOT, RecordKind::Step, "tool");
        assert!(!may_pause(replay, &second, false));
    }
}
