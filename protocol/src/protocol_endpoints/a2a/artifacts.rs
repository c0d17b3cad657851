//! Groups a task's output into A2A artifacts.
//!
//! An *artifact* is A2A's container for one output of a task. A worker's text goes into the
//! artifact named `answer`. Output that `muster connect` received from another A2A server keeps its
//! original artifact.

use std::collections::HashMap;

use super::A2A;
use super::content::write_part;
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::{Object, object};
use crate::streams::part::{PartKind, StreamPart};

/// The fields of an A2A artifact, apart from `parts`.
pub(super) const ARTIFACT_FIELDS: &[&str] = &[
    "artifactId",
    "name",
    "description",
    "metadata",
    "extensions",
];
/// A key in a part's `extra`. The key is present if the part came from an A2A status message, and
/// its value is the task state in that status.
pub(super) const STATUS_KEY: &str = "status";
/// A key in a part's `extra`. If the value is true, the part replaces the earlier content of its
/// artifact.
pub(super) const REPLACES_KEY: &str = "replaces";

pub(super) struct OutputArtifact<'a> {
    /// The artifact's fields without `parts`.
    pub fields: Object,
    pub parts: Vec<&'a StreamPart>,
}

/// Returns the fields of the artifact that a part belongs to, or `None` if it belongs to no
/// artifact.
pub(super) fn artifact_fields(part: &StreamPart) -> Option<Object> {
    let extra = A2A.extra_fields(part);
    let default_fields = match part.kind {
        // Three kinds of parts belong to no artifact: a sub-agent's output, a transient part (which
        // only live readers receive), and the content of a status message.
        _ if !part.is_own() || part.is_true("transient") || extra.has(STATUS_KEY) => return None,
        PartKind::Text => object! { "artifactId": "answer", "name": "answer" },
        PartKind::File | PartKind::Data => {
            object! { "artifactId": format!("{}-{}", part.kind.as_str(), seq_of(part)), "name": part.get("name") }
        }
        _ => return None,
    };

    Some(if extra.string("artifactId").is_some() {
        extra.only(ARTIFACT_FIELDS)
    } else {
        default_fields
    })
}

pub(super) fn group_into_artifacts(parts: &[StreamPart]) -> Vec<OutputArtifact<'_>> {
    let mut artifacts: Vec<OutputArtifact<'_>> = Vec::new();
    let mut indexes_by_id = HashMap::new();
    for (part, fields) in parts
        .iter()
        .filter_map(|part| Some((part, artifact_fields(part)?)))
    {
        let index = *indexes_by_id
            .entry(fields.string("artifactId"))
            .or_insert(artifacts.len());
        match artifacts.get_mut(index) {
            Some(artifact) if A2A.extra_fields(part).is_true(REPLACES_KEY) => {
                *artifact = OutputArtifact {
                    fields,
                    parts: vec![part],
                }
            }
            Some(artifact) => {
                artifact.fields.update(fields);
                artifact.parts.push(part);
            }
            None => artifacts.push(OutputArtifact {
                fields,
                parts: vec![part],
            }),
        }
    }

    artifacts
}

impl OutputArtifact<'_> {
    /// Returns the parts in A2A's format. A worker's texts are merged into one part, because
    /// clients often read only the first part.
    pub fn a2a_parts(&self) -> Vec<Object> {
        let is_plain_text =
            |part: &&StreamPart| part.kind == PartKind::Text && A2A.extra_fields(part).is_empty();
        if self.parts.iter().all(is_plain_text) {
            return vec![
                object! { "text": self.parts.iter().map(|part| part.text()).collect::<String>() },
            ];
        }

        self.parts.iter().copied().filter_map(write_part).collect()
    }
}
