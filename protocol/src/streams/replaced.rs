//! Finds the parts of a task's output that were later replaced. A task can relay the output of a
//! remote server that speaks the A2A (Agent2Agent) protocol. The remote server may send an
//! artifact, and later replace that artifact. The relay takes replaced text back at once. Other
//! replaced parts are left out only after the task has ended.

use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use super::part::StreamPart;

/// The A2A artifact or status message from which a part came.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct A2aPartOrigin {
    artifact_id: Option<String>,
    /// Whether the part replaces the earlier content of its artifact.
    replaces: bool,
    status: String,
}

fn origin_of(part: &StreamPart) -> A2aPartOrigin {
    #[derive(Deserialize)]
    struct Extra {
        a2a: A2aPartOrigin,
    }
    let extra = part
        .get("extra")
        .and_then(|extra| extra.parse::<Extra>().ok());
    extra.map(|extra| extra.a2a).unwrap_or_default()
}

#[must_use]
pub fn replaces_artifact(part: &StreamPart) -> bool {
    origin_of(part).replaces
}

/// Returns, for each part, whether a later part has replaced it.
#[must_use]
pub fn are_replaced(parts: &[StreamPart]) -> Vec<bool> {
    let origins: Vec<A2aPartOrigin> = parts.iter().map(origin_of).collect();
    // For each artifact, the index of the first part of its latest version, and that version's
    // text.
    let mut artifacts: HashMap<&str, (usize, String)> = HashMap::new();
    for (index, origin) in origins.iter().enumerate() {
        let Some(id) = origin.artifact_id.as_deref() else {
            continue;
        };
        let version = artifacts.entry(id).or_default();
        if origin.replaces {
            *version = (index, String::new());
        }
        version.1.push_str(parts[index].text());
    }

    let texts: HashSet<&str> = artifacts.values().map(|(_, text)| text.as_str()).collect();
    let is_replaced = |(index, origin): (usize, &A2aPartOrigin)| match origin.artifact_id.as_deref()
    {
        Some(id) => artifacts.get(id).is_some_and(|(first, _)| index < *first),
        // Some servers send their answer in a status message, and then repeat it as an artifact.
        None => {
            origin.status == "TASK_STATE_WORKING"
                && parts[index].is_answer_text()
                && texts.contains(parts[index].text())
        }
    };
    origins.iter().enumerate().map(is_replaced).collect()
}

/// Removes the replaced parts, and returns them.
pub fn take_replaced(parts: &mut Vec<StreamPart>) -> Vec<StreamPart> {
    let mut replaced = are_replaced(parts).into_iter();
    parts
        .extract_if(.., |_| replaced.next() == Some(true))
        .collect()
}
