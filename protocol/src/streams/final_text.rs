//! Extracts the answer from the stream of a task that has completed without a result. The answer
//! becomes the task's result when the stream expires, because it has no other copy.

use super::chunk::{Chunk, ChunkHeader};
use super::fold::PartFolder;
use super::part::{PartKind, StreamPart};
use crate::base::json::Json;
use crate::base::text::truncate_middle;

/// A stream can hold more text than its answer has, because a restart discards text. Chunks are
/// read until their text is this many times as large as the limit for the answer.
const READ_FACTOR: usize = 4;

#[derive(Debug)]
pub struct FinalText {
    fold: PartFolder,
    /// The maximum size of the answer, as JSON.
    bytes_max: usize,
}

impl FinalText {
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            fold: PartFolder::default(),
            bytes_max,
        }
    }

    /// Returns whether further chunks are ignored.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.fold.bytes > self.bytes_max.saturating_mul(READ_FACTOR)
    }

    /// Adds the next chunk.
    pub fn add(&mut self, chunk: &Chunk) {
        if self.is_full() {
            return;
        }

        let header = ChunkHeader::parse(&chunk.body);
        if let Some(keep_seq) = header.restart {
            self.fold.restart(keep_seq);
        }

        // The parts that end a text also decide which text survives a restart.
        if header.kind == PartKind::Text || header.kind.ends_text() || Chunk::is_lost(&chunk.body) {
            self.fold.append(chunk);
        }
    }

    /// Returns the answer as a JSON string. An answer that is too large loses its middle. Returns
    /// `None` if there is no text, or if a failover has lost a part of it.
    #[must_use]
    pub fn into_document(self) -> Option<Json> {
        let parts = self.fold.into_final_parts(None);
        // The only data parts that were added are the placeholders of lost chunks.
        if parts.iter().any(|part| part.kind == PartKind::Data) {
            return None;
        }

        let text: String = parts
            .iter()
            .filter(|part| part.is_answer_text())
            .map(StreamPart::text)
            .collect();

        // A character takes one to six bytes in JSON, so the length that fits is found by trial.
        let mut chars_max = text.chars().count();
        while chars_max > 0 {
            let document = Json::from_value(&truncate_middle(&text, chars_max));
            let bytes = document.as_bytes().len();
            if bytes <= self.bytes_max {
                return Some(document);
            }
            chars_max = chars_max.saturating_mul(self.bytes_max) / bytes;
        }
        None
    }
}
