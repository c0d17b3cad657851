//! The position at which a stored stream ends. New chunks are accepted only if they continue from
//! this position.

use crate::types::StreamAppend;

/// The end of a task's stream, and the epoch of the stream's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredStreamHead {
    /// An epoch is a number that increases whenever a node takes ownership of the stream, so that
    /// the store can reject writes from a former owner. This field is the highest epoch that any
    /// node has used to open or write the stream.
    pub epoch: u64,
    /// The sequence number of the last chunk.
    pub last_seq: u64,
    /// Whether the task has ended.
    pub closed: bool,
}

impl StoredStreamHead {
    /// Returns whether the stream is open and the chunks continue it without a gap. The caller must
    /// check the epoch, because the backends differ: PostgreSQL requires the append's epoch to
    /// equal the stored epoch, while SQLite also accepts a newer one.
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
