//! One node's copy of a task's stream. A `seq` is the sequence number of a chunk.

use super::chunk::Chunk;
use super::log::StreamLog;

/// The newest chunks of a stream, and the range of seqs that this node's readers may receive.
#[derive(Debug)]
pub struct StreamReplica {
    pub log: StreamLog,
    /// The highest seq that readers may receive.
    pub visible_seq: u64,
    /// The first seq that the store still has. Older chunks were deleted.
    pub first_stored_seq: u64,
}

impl StreamReplica {
    /// Builds the copy from the stored range of seqs and the newest stored chunks, oldest first.
    #[must_use]
    pub fn new(first_seq: u64, last_seq: u64, newest_chunks: Vec<Chunk>) -> Self {
        Self {
            log: StreamLog::restore(last_seq, newest_chunks),
            visible_seq: last_seq,
            first_stored_seq: first_seq,
        }
    }

    /// Advances the copy to the end of the stored stream.
    pub fn catch_up(&mut self, first_seq: u64, last_seq: u64, newest_chunks: Vec<Chunk>) {
        let first_loaded_seq = newest_chunks
            .first()
            .map_or(last_seq + 1, |chunk| chunk.seq);
        self.log.skip_to(first_loaded_seq - 1);
        for chunk in newest_chunks {
            // The log ignores the chunks that it already has.
            self.log.append_durable(chunk);
        }

        self.visible_seq = self.log.last_seq();
        self.first_stored_seq = first_seq;
    }

    /// Drops the chunks whose commit was never confirmed.
    pub fn discard_uncommitted(&mut self) {
        self.log.truncate(self.log.durable_seq());
    }

    /// Returns the seq of the newest chunk that can be read, or 0 if there is none.
    #[must_use]
    pub fn newest_readable_seq(&self) -> u64 {
        if self.first_stored_seq > self.visible_seq {
            0
        } else {
            self.visible_seq
        }
    }
}
