//! Tracks the state document that an AG-UI page shares with its agent. Each turn starts with the
//! state in its request options. The turn's `STATE_` events then change the state.

use serde_json::Value;

use super::AG_UI;
use crate::base::json::Json;
use crate::protocol_endpoints::history::Turn;
use crate::protocol_endpoints::object::{Object, object};
use crate::streams::part::{PartKind, StreamPart};

/// The maximum size of the shared state. Without a limit, a small patch could use a huge amount of
/// memory, because each `copy` operation can double the state's size.
const STATE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Returns the events that rebuild a turn's state on a client.
pub(super) fn events_for_turn(options: Option<&Json>, parts: &[StreamPart]) -> Vec<Object> {
    // When an AG-UI client answers a question, it sends new options, which replace those of the
    // turn. The state in the new options already includes all changes up to that answer, so only
    // the events after the answer are needed.
    let last_answer_index = parts
        .iter()
        .rposition(|part| part.kind == PartKind::Answer && !AG_UI.extra_fields(part).is_empty());
    let initial = AG_UI
        .fields_in(options)
        .get("state")
        .map(|state| object! { "type": "STATE_SNAPSHOT", "snapshot": state });

    let changes = parts[last_answer_index.unwrap_or(0)..]
        .iter()
        .filter_map(|part| AG_UI.raw_event(part));
    initial
        .into_iter()
        .chain(changes.filter(|event| event.kind().starts_with("STATE_")))
        .collect()
}

/// Returns the events that rebuild the state as it was after these turns. If a turn was started
/// through another protocol, it has no state of its own, so it keeps the state of the previous
/// turn.
pub(super) fn events_for_turns<'a>(turns: impl Iterator<Item = &'a Turn>) -> Vec<Object> {
    from_last_snapshot(
        turns
            .flat_map(|turn| events_for_turn(turn.options.as_ref(), &turn.parts))
            .collect(),
    )
}

/// Drops the events before the last snapshot. If there are only deltas, an empty snapshot is put
/// before them.
pub(super) fn from_last_snapshot(mut events: Vec<Object>) -> Vec<Object> {
    match events
        .iter()
        .rposition(|event| event.kind() == "STATE_SNAPSHOT")
    {
        Some(last) => events.split_off(last),
        None if events.is_empty() => events,
        None => [object! { "type": "STATE_SNAPSHOT", "snapshot": Object::default() }]
            .into_iter()
            .chain(events)
            .collect(),
    }
}

/// Computes the state that a client would have after these events. `muster connect` sends this
/// state to its server.
pub(super) fn apply(events: &[Object]) -> Json {
    let Some((first, deltas)) = events.split_first() else {
        return Json::empty_object();
    };
    if deltas.is_empty() {
        return first.json("snapshot");
    }

    let mut state: Value = first.json("snapshot").parse().unwrap_or_default();
    for delta in deltas {
        // An AG-UI client skips a patch that cannot be applied, so the patch is skipped here too.
        if let Some(next_state) = apply_patch(&state, delta) {
            state = next_state;
        }
    }

    Json::from_value(&state)
}

fn apply_patch(state: &Value, delta: &Object) -> Option<Value> {
    let mut state = state.clone();
    for operation in delta.json("delta").parse::<json_patch::Patch>().ok()?.0 {
        let is_copy = matches!(operation, json_patch::PatchOperation::Copy(_));
        json_patch::patch(&mut state, &[operation]).ok()?;
        if is_copy && state.to_string().len() > STATE_BYTES_MAX {
            return None;
        }
    }
    Some(state)
}
