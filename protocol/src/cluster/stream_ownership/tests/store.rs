//! A store for one stream, which can lose its last commits.

use std::collections::HashSet;

use smol_str::SmolStr;

use crate::cluster::stream_ownership::{StoredStream, WriteFailure};
use crate::streams::chunk::Chunk;
use crate::streams::witness::StreamWitness;

/// How many of the newest chunks a read of the stream's state returns.
const NEWEST_CHUNKS_MAX: usize = 2;

#[derive(Clone, Default)]
pub struct StreamRow {
    pub epoch: u64,
    pub chunks: Vec<Chunk>,
    pub producer_node: Option<SmolStr>,
    pub has_ended: bool,
}

#[derive(Default)]
pub struct Store {
    pub row: StreamRow,
    /// The row before each commit.
    earlier_rows: Vec<StreamRow>,
    pub era: u64,
    /// Epochs come from a sequence, which normally skips ahead after a failover.
    pub last_epoch: u64,
    pub has_lost_chunks: bool,
    /// Each pair of consecutive chunk bodies that was ever committed.
    committed_pairs: HashSet<(String, String)>,
}

fn body_pair(previous: Option<&Chunk>, next: &Chunk) -> (String, String) {
    let previous_body = previous.map_or("", |chunk| chunk.body.as_str());
    (previous_body.to_owned(), next.body.as_str().to_owned())
}

impl Store {
    fn begin_commit(&mut self) -> &mut StreamRow {
        self.earlier_rows.push(self.row.clone());
        &mut self.row
    }

    pub fn fail_over(&mut self, lost_commits: usize) {
        let chunk_count = self.row.chunks.len();
        for _ in 0..lost_commits {
            self.row = self.earlier_rows.pop().unwrap_or_default();
        }
        self.has_lost_chunks |= self.row.chunks.len() < chunk_count;
        self.era += 1;
    }

    pub fn claim(&mut self) {
        if !self.row.has_ended {
            self.last_epoch += 1;
            self.begin_commit().epoch = self.last_epoch;
        }
    }

    pub fn append(&mut self, epoch: u64, chunks: Vec<Chunk>) -> Result<(), WriteFailure> {
        let is_next = chunks[0].seq == self.row.chunks.len() as u64 + 1;
        let is_duplicate = chunks.iter().any(|chunk| {
            let key = chunk.idempotency_key.as_deref().unwrap();
            self.seq_of_key(key).is_some()
        });
        if epoch != self.row.epoch || !is_next || is_duplicate || self.row.has_ended {
            return Err(WriteFailure::Fenced);
        }

        self.begin_commit();
        for chunk in chunks {
            let pair = body_pair(self.row.chunks.last(), &chunk);
            self.committed_pairs.insert(pair);
            self.row.chunks.push(chunk);
        }
        Ok(())
    }

    pub fn record_move(&mut self, epoch: u64, producer_node: SmolStr) -> bool {
        let is_owner = epoch == self.row.epoch;
        if is_owner {
            self.begin_commit().producer_node = Some(producer_node);
        }
        is_owner
    }

    pub fn read(&self, witness: &StreamWitness) -> StoredStream {
        let chunks = &self.row.chunks;
        let last_seq = chunks.len() as u64;
        StoredStream {
            epoch: if self.row.has_ended {
                0
            } else {
                self.row.epoch
            },
            first_seq: 1,
            last_seq,
            newest_chunks: chunks[chunks.len().saturating_sub(NEWEST_CHUNKS_MAX)..].to_vec(),
            producer_node: self.row.producer_node.clone(),
            has_ended: self.row.has_ended,
            has_lost_chunks: witness.is_contradicted_by(last_seq, chunks),
        }
    }

    pub fn seq_of_key(&self, key: &str) -> Option<u64> {
        let has_key = |chunk: &&Chunk| chunk.idempotency_key.as_deref() == Some(key);
        self.row.chunks.iter().find(has_key).map(|chunk| chunk.seq)
    }

    /// Returns whether `next` was ever committed directly after `previous`.
    pub fn has_committed(&self, previous: Option<&Chunk>, next: &Chunk) -> bool {
        self.committed_pairs.contains(&body_pair(previous, next))
    }
}
