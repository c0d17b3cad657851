//! The position at which a stored stream ends. Each append of chunks is checked against it.

use muster_actors::ports::store::StreamAppend;

/// The end of a task's stream, and the epoch of the stream's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredStreamHead {
    /// A number that increases whenever a node takes ownership of the stream. This is the epoch of
    /// the last owner or the last writer, whichever is newer.
    pub epoch: u64,
    /// The sequence number of the last chunk.
    pub last_seq: u64,
    /// Whether the task has ended.
    pub closed: bool,
}

impl StoredStreamHead {
    /// Returns whether the stream is open and the chunks continue it without a gap. The caller
    /// checks the epoch. PostgreSQL requires an equal epoch, while SQLite also accepts a newer one.
    #[must_use]
    pub fn admits(&self, append: &StreamAppend) -> bool {
        let expected = self.last_seq + 1..;
        !self.closed
            && append
                .chunks
                .iter()
                .zip(expected)
                .all(|(chunk, seq)| chunk.seq == seq)
    }
}
