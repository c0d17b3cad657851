//! Takes back text that an A2A server has replaced. A stream cannot drop single parts, so the relay
//! restarts it, and writes the parts that are still valid again.

use super::merge_into_chunks;
use crate::protocol_endpoints::object::{Object, object};
use crate::streams::part::{PartKind, StreamPart};
use crate::streams::replaced::{replaces_artifact, take_replaced};

/// The parts that the relay has written to a task's stream, and that are still valid.
pub struct WrittenParts(Vec<StreamPart>);

impl WrittenParts {
    /// Begins with the finished parts of earlier requests. A restart keeps the server's own parts.
    #[must_use]
    pub fn after(finished: &[StreamPart]) -> Self {
        let mut parts = finished.to_vec();
        parts.retain(|part| !part.kind.is_written_by_server());
        for part in &mut parts {
            part.remove("seq");
        }
        if !parts.is_empty() {
            parts.push(StreamPart::new(PartKind::Step));
        }
        Self(parts)
    }

    /// Adds parts of the server's response, and returns the chunks to send.
    pub fn add(&mut self, new_parts: Vec<StreamPart>) -> Vec<Object> {
        self.0.extend(new_parts.iter().cloned());
        let has_replaced_text = new_parts.iter().any(replaces_artifact)
            && take_replaced(&mut self.0)
                .iter()
                .any(StreamPart::is_answer_text);
        if !has_replaced_text {
            return merge_into_chunks(new_parts);
        }

        let restart = object! { "part": StreamPart::new(PartKind::Step), "restart": true };
        let mut chunks = vec![restart];
        chunks.extend(merge_into_chunks(self.0.clone()));
        chunks
    }
}
