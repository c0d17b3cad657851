//! The state that a page and its agent share. A turn begins with the state in its options, and its
//! events change it.

use serde_json::Value;

use super::AG_UI;
use crate::base::json::Json;
use crate::doors::history::Turn;
use crate::doors::object::{Object, object};
use crate::streams::part::{Part, PartKind};

/// Patches that copy can double a state at each operation.
const STATE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The events that give a client a turn's state.
pub(super) fn events(options: Option<&Json>, parts: &[Part]) -> Vec<Object> {
    // An answer at this door has replaced the options, and their new state includes the earlier
    // events.
    let since = parts
        .iter()
        .rposition(|part| part.kind == PartKind::Answer && !AG_UI.extra(part).is_empty());
    let initial = AG_UI
        .fields_in(options)
        .get("state")
        .map(|state| object! { "type": "STATE_SNAPSHOT", "snapshot": state });

    let changes = parts[since.unwrap_or(0)..]
        .iter()
        .filter_map(|part| AG_UI.event(part));
    initial
        .into_iter()
        .chain(changes.filter(|event| event.kind().starts_with("STATE_")))
        .collect()
}

/// The events that give a client the state after several turns. A turn from another door inherits
/// the state before it.
pub(super) fn events_of<'a>(turns: impl Iterator<Item = &'a Turn>) -> Vec<Object> {
    from_last_snapshot(
        turns
            .flat_map(|turn| events(turn.options.as_ref(), &turn.parts))
            .collect(),
    )
}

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

/// The state that a client would have after these events. The relay sends that state to its server.
pub(super) fn apply(events: &[Object]) -> Json {
    let Some((first, deltas)) = events.split_first() else {
        return Json::empty_object();
    };
    if deltas.is_empty() {
        return first.json("snapshot");
    }

    let state = first.json("snapshot").parse().unwrap_or_default();
    // A patch that does not fit is skipped, as the client does.
    Json::of(&deltas.iter().fold(state, |state: Value, delta| {
        patched(&state, delta).unwrap_or(state)
    }))
}

fn patched(state: &Value, delta: &Object) -> Option<Value> {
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
