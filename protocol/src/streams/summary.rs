//! A stream's writer needs some facts about all earlier chunks, even about chunks that have been
//! evicted from memory. The summary holds those facts.
//!
//! When a new attempt of a task *restarts* the stream, the output of the unfinished step is
//! discarded. The summary tracks the last chunk that would survive a restart.
//!
//! The server itself writes the `wait` and `answer` parts.

use serde::Deserialize;

use super::chunk::{Chunk, ChunkHeader, ServerPart};
use super::part::{PartKind, StreamPart};

/// The approximate size of a chunk's body without its content and its part.
const ENVELOPE_BYTES: usize = 96;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamSummary {
    /// The summary covers the chunks up to this seq.
    pub last_seq: u64,
    /// The seq of the last chunk that would survive a restart.
    pub keep_seq: u64,
    /// The attempt of the last chunk.
    pub attempt: u32,
    /// The number of the last [`ServerPart`] in the stream.
    pub server_parts: u32,
    pub output_bytes: usize,
}

impl StreamSummary {
    /// Adds a chunk. A chunk that does not directly follow `last_seq` is ignored.
    pub fn add(&mut self, chunk: &Chunk) {
        if chunk.seq != self.last_seq + 1 {
            return;
        }

        let header = ChunkHeader::parse(&chunk.body);
        if survives_restart(chunk, header.kind, self.keep_seq) {
            self.keep_seq = chunk.seq;
        }

        self.last_seq = chunk.seq;
        // The chunk may be a placeholder for a lost chunk, which has no attempt number and no part
        // number. Taking the maximum keeps such a chunk from resetting these two counters.
        self.attempt = self.attempt.max(header.attempt);
        self.server_parts = self
            .server_parts
            .max(ServerPart::number_of(chunk).unwrap_or(0));
        self.output_bytes += output_bytes(chunk);
    }
}

pub(super) fn output_bytes(chunk: &Chunk) -> usize {
    chunk
        .body
        .as_bytes()
        .len()
        .saturating_sub(ENVELOPE_BYTES)
        .max(1)
}

/// Returns whether the output up to and including this chunk is kept when a new attempt restarts
/// the stream. `keep_seq` is the last chunk that is kept so far.
///
/// The result is true in two cases. Either the chunk finishes a step, or the chunk comes from the
/// server (a question, for example) and directly follows `keep_seq`.
pub(super) fn survives_restart(chunk: &Chunk, kind: PartKind, keep_seq: u64) -> bool {
    kind.is_written_by_server() && keep_seq + 1 == chunk.seq || ends_step(chunk, kind)
}

pub(super) fn ends_step(chunk: &Chunk, kind: PartKind) -> bool {
    #[derive(Deserialize)]
    struct Body {
        part: StreamPart,
    }
    kind == PartKind::Step
        || kind == PartKind::Answer
            && chunk
                .body
                .parse()
                .is_ok_and(|Body { part }| part.ends_step())
}
