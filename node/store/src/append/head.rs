//! The end of a stream's log in the store, against which each append is checked.

use muster_actors::ports::store::Append;

/// The end of a task's log, and the epoch of its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The epoch of the last claim or the last writer, whichever is newer.
    pub epoch: u64,
    /// Seq of the last chunk.
    pub last_seq: u64,
    /// Whether the task has ended.
    pub closed: bool,
}

impl Head {
    /// Whether the chunks continue an open log without a gap. The engine checks the epoch:
    /// PostgreSQL requires the epoch of the last claim, SQLite any that is not older.
    #[must_use]
    pub fn admits(&self, append: &Append) -> bool {
        let expected = self.last_seq + 1..;
        !self.closed
            && append
                .chunks
                .iter()
                .zip(expected)
                .all(|(chunk, seq)| chunk.seq == seq)
    }
}
