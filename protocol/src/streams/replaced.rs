//! The parts that a relayed A2A server has replaced. A stream only grows, so they are left out once
//! its task has ended.

use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use super::part::Part;

/// The artifact or the status message that a part came in.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Origin {
    artifact_id: Option<String>,
    /// Whether the part replaces what its artifact had.
    replaces: bool,
    status: String,
}

fn origin_of(part: &Part) -> Origin {
    #[derive(Deserialize)]
    struct Extra {
        a2a: Origin,
    }
    let extra = part
        .get("extra")
        .and_then(|extra| extra.parse::<Extra>().ok());
    extra.map(|extra| extra.a2a).unwrap_or_default()
}

/// For each part, whether another has taken its place.
#[must_use]
pub fn are_replaced(parts: &[Part]) -> Vec<bool> {
    let origins: Vec<Origin> = parts.iter().map(origin_of).collect();
    // The place and the text of each artifact's last version.
    let mut artifacts: HashMap<&str, (usize, String)> = HashMap::new();
    for (place, origin) in origins.iter().enumerate() {
        let Some(id) = origin.artifact_id.as_deref() else {
            continue;
        };
        let version = artifacts.entry(id).or_default();
        if origin.replaces {
            *version = (place, String::new());
        }
        version.1.push_str(parts[place].text());
    }

    let texts: HashSet<&str> = artifacts.values().map(|(_, text)| text.as_str()).collect();
    let is_replaced = |(place, origin): (usize, &Origin)| match origin.artifact_id.as_deref() {
        Some(id) => artifacts.get(id).is_some_and(|(first, _)| place < *first),
        // Some servers say their answer in a status message, and then repeat it as an artifact.
        None => {
            origin.status == "TASK_STATE_WORKING"
                && parts[place].is_answer_text()
                && texts.contains(parts[place].text())
        }
    };
    origins.iter().enumerate().map(is_replaced).collect()
}

/// Removes the replaced parts, and returns them.
pub fn take_replaced(parts: &mut Vec<Part>) -> Vec<Part> {
    let mut replaced = are_replaced(parts).into_iter();
    parts
        .extract_if(.., |_| replaced.next() == Some(true))
        .collect()
}
