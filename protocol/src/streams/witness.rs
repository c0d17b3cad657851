//! Lets a node prove that the store has lost chunks of a stream. The node's record of the newest
//! chunks that it knows to be committed is called its *witness*.
//!
//! When the database fails over to an asynchronous standby, it may lose its last commits. The
//! stream then continues at an earlier sequence number (`seq`), and gives the lost numbers to other
//! chunks. Finding a seq in the store therefore does not prove that the original chunk survived, so
//! the node also remembers the chunk's checksum.
//!
//! A stream only grows at its end, so it is enough to remember the newest committed chunk. If the
//! store still has that chunk, it has all earlier ones.

use super::chunk::Chunk;

/// Identifies a chunk that is known to have been committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkMark {
    pub seq: u64,
    pub fingerprint: ChunkFingerprint,
}

/// Distinguishes a chunk from another chunk with the same seq.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkFingerprint {
    Unknown,
    /// The checksum of the chunk's body.
    Body(u32),
    /// The checksum of the chunk's idempotency key. It is used by a node that only forwards the
    /// chunk, because such a node never sees the stored body.
    Key(u32),
}

/// Returns the checksum of a chunk's body, or `None` for the placeholder of a damaged chunk. Nodes
/// compare these checksums, so the function must never change.
#[must_use]
pub fn body_checksum(chunk: &Chunk) -> Option<u32> {
    (!Chunk::is_lost(&chunk.body)).then(|| crc32fast::hash(chunk.body.as_bytes()))
}

impl ChunkMark {
    #[must_use]
    pub fn with_body(seq: u64, checksum: Option<u32>) -> Self {
        Self {
            seq,
            fingerprint: checksum.map_or(ChunkFingerprint::Unknown, ChunkFingerprint::Body),
        }
    }

    #[must_use]
    pub fn with_key(seq: u64, key: &str) -> Self {
        Self {
            seq,
            fingerprint: ChunkFingerprint::Key(crc32fast::hash(key.as_bytes())),
        }
    }

    /// Returns whether `stored` has this mark's seq, but is another chunk.
    fn is_replaced_by(self, stored: &Chunk) -> bool {
        if stored.seq != self.seq || Chunk::is_lost(&stored.body) {
            return false;
        }

        match self.fingerprint {
            ChunkFingerprint::Unknown => false,
            ChunkFingerprint::Body(checksum) => body_checksum(stored) != Some(checksum),
            ChunkFingerprint::Key(_) => {
                let stored_key = stored.idempotency_key.as_deref().unwrap_or_default();
                Self::with_key(stored.seq, stored_key) != self
            }
        }
    }
}

/// What one node knows to have been committed to a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamWitness {
    /// The newest committed chunk that the node has had in memory.
    pub held: Option<ChunkMark>,
    /// The newest committed chunk that the node has only heard of from the stream's owner.
    pub heard: Option<ChunkMark>,
    /// The latest attempt (run of the task) that is known to have written to the stream.
    pub attempt: u32,
}

impl StreamWitness {
    pub fn marks(&self) -> impl Iterator<Item = ChunkMark> + use<> {
        self.held.into_iter().chain(self.heard)
    }

    /// Returns whether the store has lost a chunk that this node knows of. `last_seq` is the end of
    /// the stored stream, and `stored` has some of its chunks.
    ///
    /// The caller must build this witness first and read the store afterwards, because a chunk that
    /// was committed after the read would seem lost. A replaced chunk is noticed only if `stored`
    /// includes the replacement.
    #[must_use]
    pub fn is_contradicted_by(&self, last_seq: u64, stored: &[Chunk]) -> bool {
        self.marks().any(|mark| {
            mark.seq > last_seq || stored.iter().any(|chunk| mark.is_replaced_by(chunk))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::json::Json;

    fn chunk(seq: u64, text: &str) -> Chunk {
        Chunk {
            seq,
            body: Json::from_value(text),
            idempotency_key: Some(text.into()),
        }
    }

    #[test]
    fn a_missing_or_replaced_chunk_is_a_loss_but_a_purged_or_damaged_one_is_not() {
        let seen = chunk(4, "four");
        for mark in [
            ChunkMark::with_body(4, body_checksum(&seen)),
            ChunkMark::with_key(4, "four"),
        ] {
            let witness = StreamWitness {
                heard: Some(mark),
                ..StreamWitness::default()
            };

            assert!(witness.is_contradicted_by(3, &[]));
            assert!(witness.is_contradicted_by(5, &[chunk(4, "other"), chunk(5, "four")]));
            assert!(!witness.is_contradicted_by(5, &[seen.clone(), chunk(5, "five")]));
            assert!(!witness.is_contradicted_by(4, &[]));
            assert!(!witness.is_contradicted_by(4, &[Chunk::lost(4)]));
        }
    }
}
