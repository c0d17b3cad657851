//! A task's output as artifacts. Text is the artifact `answer`; a relayed part goes back into the
//! artifact it came from.

use std::collections::HashMap;

use super::A2A;
use super::content::write_part;
use crate::doors::history::seq_of;
use crate::doors::object::{Object, object};
use crate::streams::part::{Part, PartKind};

pub(super) const OF_ARTIFACT: &[&str] = &[
    "artifactId",
    "name",
    "description",
    "metadata",
    "extensions",
];
/// In `extra`: the state of the status message that the part came in.
pub(super) const STATUS: &str = "status";
/// In `extra`: the part replaces what its artifact had.
pub(super) const REPLACES: &str = "replaces";

pub(super) struct Artifact<'a> {
    /// The artifact's fields without `parts`.
    pub head: Object,
    pub parts: Vec<&'a Part>,
}

/// The id of the artifact that a relayed part came in, and whether the part replaces what that
/// artifact had.
pub(in crate::doors) fn artifact_of(part: &Part) -> Option<(String, bool)> {
    let extra = A2A.extra(part);
    Some((extra.string("artifactId")?, extra.is(REPLACES)))
}

/// The fields of a part's artifact; `None` for a part that is in no artifact.
pub(super) fn head_of(part: &Part) -> Option<Object> {
    let extra = A2A.extra(part);
    let usual = match part.kind {
        _ if !part.is_own() || part.is("transient") || extra.has(STATUS) => return None,
        PartKind::Text => object! { "artifactId": "answer", "name": "answer" },
        PartKind::File | PartKind::Data => {
            object! { "artifactId": format!("{}-{}", part.kind.as_str(), seq_of(part)), "name": part.get("name") }
        }
        _ => return None,
    };

    Some(if extra.string("artifactId").is_some() {
        extra.only(OF_ARTIFACT)
    } else {
        usual
    })
}

pub(super) fn artifacts(parts: &[Part]) -> Vec<Artifact<'_>> {
    let mut all: Vec<Artifact<'_>> = Vec::new();
    let mut places = HashMap::new();
    for (part, head) in parts.iter().filter_map(|part| Some((part, head_of(part)?))) {
        let place = *places.entry(head.string("artifactId")).or_insert(all.len());
        match all.get_mut(place) {
            Some(artifact) if A2A.extra(part).is(REPLACES) => {
                *artifact = Artifact {
                    head,
                    parts: vec![part],
                }
            }
            Some(artifact) => {
                artifact.head.update(head);
                artifact.parts.push(part);
            }
            None => all.push(Artifact {
                head,
                parts: vec![part],
            }),
        }
    }

    all
}

impl Artifact<'_> {
    /// A worker's texts are one part, as clients often read only the first.
    pub fn written_parts(&self) -> Vec<Object> {
        if self
            .parts
            .iter()
            .all(|part| part.kind == PartKind::Text && A2A.extra(part).is_empty())
        {
            return vec![
                object! { "text": self.parts.iter().map(|part| part.text()).collect::<String>() },
            ];
        }
        self.parts.iter().copied().filter_map(write_part).collect()
    }
}
