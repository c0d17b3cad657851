//! What a stream's writer must know of all its chunks, even those that have left memory.

use serde::Deserialize;

use super::chunk::{Chunk, Header, ServerPart};
use super::part::{Part, PartKind};

/// About the bytes of a body that are neither content nor part.
const ENVELOPE_BYTES: usize = 96;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The summary covers the chunks up to this seq.
    pub last_seq: u64,
    /// The last chunk that a restart would keep.
    pub keep_seq: u64,
    /// The attempt of the last chunk.
    pub attempt: u32,
    /// The number of the server's last part.
    pub server_parts: u32,
    pub output_bytes: usize,
}

impl Summary {
    /// Adds a chunk, if it is the next.
    pub fn add(&mut self, chunk: &Chunk) {
        if chunk.seq != self.last_seq + 1 {
            return;
        }

        let header = Header::of(&chunk.body);
        if is_kept(chunk, header.kind, self.keep_seq) {
            self.keep_seq = chunk.seq;
        }

        self.last_seq = chunk.seq;
        // Neither a lost chunk's attempt nor its key is known, so these two take the highest that
        // was seen.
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

/// Whether a restart keeps all up to this chunk. The server's parts that directly follow a step
/// belong to no unfinished one.
pub(super) fn is_kept(chunk: &Chunk, kind: PartKind, keep_seq: u64) -> bool {
    kind.is_of_server() && keep_seq + 1 == chunk.seq || ends_step(chunk, kind)
}

pub(super) fn ends_step(chunk: &Chunk, kind: PartKind) -> bool {
    #[derive(Deserialize)]
    struct Body {
        part: Part,
    }
    kind == PartKind::Step
        || kind == PartKind::Answer
            && chunk
                .body
                .parse()
                .is_ok_and(|Body { part }| part.ends_step())
}
