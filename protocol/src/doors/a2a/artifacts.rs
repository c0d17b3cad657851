//! Groups a task's output into A2A artifacts.
//!
//! A worker's text goes into the artifact `answer`. A part that `muster connect` has relayed from
//! another A2A server goes back into the artifact that it arrived in.

use std::collections::HashMap;

use super::A2A;
use super::content::write_part;
use crate::doors::history::seq_of;
use crate::doors::object::{Object, object};
use crate::streams::part::{Part, PartKind};

/// The fields of an A2A artifact, apart from `parts`.
pub(super) const OF_ARTIFACT: &[&str] = &[
    "artifactId",
    "name",
    "description",
    "metadata",
    "extensions",
];
/// The key in a part's `extra` that marks the part as coming from a status message. Its value is
/// the task state of that status.
pub(super) const STATUS: &str = "status";
/// The key in a part's `extra` that marks the part as replacing the earlier content of its
/// artifact.
pub(super) const REPLACES: &str = "replaces";

pub(super) struct Artifact<'a> {
    /// The artifact's fields without `parts`.
    pub head: Object,
    pub parts: Vec<&'a Part>,
}

/// Returns the id of the artifact that a relayed part arrived in, and whether the part replaces
/// that artifact's earlier content.
pub(in crate::doors) fn artifact_of(part: &Part) -> Option<(String, bool)> {
    let extra = A2A.extra(part);
    Some((extra.string("artifactId")?, extra.is(REPLACES)))
}

/// Returns the fields of the artifact that a part belongs to, or `None` if it belongs to no
/// artifact.
pub(super) fn head_of(part: &Part) -> Option<Object> {
    let extra = A2A.extra(part);
    let default_fields = match part.kind {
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
        default_fields
    })
}

pub(super) fn artifacts(parts: &[Part]) -> Vec<Artifact<'_>> {
    let mut artifacts: Vec<Artifact<'_>> = Vec::new();
    let mut indexes_by_id = HashMap::new();
    for (part, fields) in parts.iter().filter_map(|part| Some((part, head_of(part)?))) {
        let index = *indexes_by_id
            .entry(fields.string("artifactId"))
            .or_insert(artifacts.len());
        match artifacts.get_mut(index) {
            Some(artifact) if A2A.extra(part).is(REPLACES) => {
                *artifact = Artifact {
                    head: fields,
                    parts: vec![part],
                }
            }
            Some(artifact) => {
                artifact.head.update(fields);
                artifact.parts.push(part);
            }
            None => artifacts.push(Artifact {
                head: fields,
                parts: vec![part],
            }),
        }
    }

    artifacts
}

impl Artifact<'_> {
    /// Returns the parts in A2A's format. A worker's texts are merged into one part, because
    /// clients often read only the first part.
    pub fn written_parts(&self) -> Vec<Object> {
        let is_plain_text =
            |part: &&Part| part.kind == PartKind::Text && A2A.extra(part).is_empty();
        if self.parts.iter().all(is_plain_text) {
            return vec![
                object! { "text": self.parts.iter().map(|part| part.text()).collect::<String>() },
            ];
        }

        self.parts.iter().copied().filter_map(write_part).collect()
    }
}
