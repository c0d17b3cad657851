//! The pure logic of a task's channel, which carries two streams of chunks: input from the client
//! and output from the provider. The store contains the bytes, and this module decides what may be
//! added.
//!
//! * Each sender gives its chunks sequence numbers (`seq`), and the receiver sorts the chunks by
//!   those numbers. The server does not have to keep chunks in order, so any node may accept a
//!   chunk.
//! * A sender may number its chunks from 0 or from 1. The server assumes 1 until chunk 0 arrives.
//!   If the first or last chunk is lost, the numbers may show no gap, but the checksum fails.
//! * The sender closes a stream with a checksum. The server then reads the stored bytes, in
//!   portions of `limits.stream_read_bytes_max`, to verify the checksum. The server does not hash
//!   chunks as they arrive, because chunks can arrive out of order.
//! * The task starts as soon as the provider writes to the channel, and can then no longer be
//!   reassigned. A task can therefore be in progress while its regular output stream is empty.
//!
//! # Layout
//! * This file handles the chunks and the end of one stream.
//! * [`batch`] validates the chunks of many streams for one transaction.
//! * [`payloads`] parses and encodes the messages on the channel.

pub mod batch;
pub mod payloads;
pub mod task_view;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::text_forms::text_forms;
use crate::limits::{Limit, Limits};
use crate::wire::topic::event;

/// The largest integer that all JSON parsers represent exactly.
pub const SEQ_MAX: u64 = (1 << 53) - 1;
/// The maximum number of missing sequence numbers that one error lists.
pub const MISSING_SEQS_MAX: usize = 100;

text_forms! {
    /// One of the two parties to a task.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum TaskSide {
        Client = "client",
        Provider = "provider",
    }
}

impl TaskSide {
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Client => Self::Provider,
            Self::Provider => Self::Client,
        }
    }
}

/// One of the two streams of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChannelDirection {
    Input,
    Output,
}

impl ChannelDirection {
    pub const ALL: [Self; 2] = [Self::Input, Self::Output];

    #[must_use]
    pub const fn sender(self) -> TaskSide {
        match self {
            Self::Input => TaskSide::Client,
            Self::Output => TaskSide::Provider,
        }
    }

    /// Returns the name of the event that carries a chunk in this direction.
    #[must_use]
    pub const fn chunk_event(self) -> &'static str {
        match self {
            Self::Input => event::INPUT_STREAM,
            Self::Output => event::OUTPUT_STREAM,
        }
    }

    /// Returns the name of the event that closes this direction.
    #[must_use]
    pub const fn complete_event(self) -> &'static str {
        match self {
            Self::Input => event::INPUT_COMPLETE,
            Self::Output => event::OUTPUT_COMPLETE,
        }
    }

    /// Returns the number under which the direction is stored.
    #[must_use]
    pub const fn number(self) -> i16 {
        match self {
            Self::Input => 0,
            Self::Output => 1,
        }
    }

    /// The inverse of [`Self::number`].
    #[must_use]
    pub const fn from_number(number: i16) -> Option<Self> {
        match number {
            0 => Some(Self::Input),
            1 => Some(Self::Output),
            _ => None,
        }
    }
}

pub type Checksum = crate::signing::statement::Digest;

/// The checksum and size with which the sender closes a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct StreamTrailer {
    /// The hash of all chunks' bytes, in order of sequence number.
    pub checksum: Checksum,
    /// The size in bytes.
    pub total_size: u64,
}

/// One chunk of a channel's stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelChunk {
    /// The sequence number, which the sender assigns.
    pub seq: u64,
    pub bytes: Vec<u8>,
    /// Whether the chunk is received and delivered as base64; otherwise it is UTF-8.
    pub is_base64: bool,
}

/// The state of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelStreamState {
    /// The lowest sequence number of the stream. Some senders count from 0, and others from 1.
    /// `None` means that the server cannot tell yet.
    ///
    /// If chunk 1 is the very first to arrive, the value becomes 1, and a later chunk 0 is
    /// rejected. Otherwise, the value becomes 0 when chunk 0 arrives.
    pub base_seq: Option<u64>,
    /// The highest sequence number, or `None` if there are no chunks.
    pub last_seq: Option<u64>,
    /// The number of stored chunks.
    pub chunks: u64,
    /// The total decoded size of the chunks.
    pub bytes: u64,
    /// The checksum and size that the sender declared, if the stream is closed.
    pub trailer: Option<StreamTrailer>,
}

/// The result of accepting a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptedChunk {
    /// The chunk is new. Contains its position in order of arrival, starting at 1.
    New(u64),
    /// The chunk is already stored, so nothing changes.
    Duplicate,
}

/// The size limits of one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamBounds {
    /// The maximum total decoded size.
    pub bytes_max: u64,
    pub chunks_max: u64,
}

impl From<&Limits> for StreamBounds {
    fn from(limits: &Limits) -> Self {
        Self {
            bytes_max: limits.task_channel_stream_bytes_max as u64,
            chunks_max: limits.task_channel_chunks_max as u64,
        }
    }
}

impl ChannelStreamState {
    /// Accepts a chunk. If a chunk with this `seq` is already stored, `matches_stored` says whether
    /// the two chunks have the same bytes.
    ///
    /// # Errors
    /// Fails with `seq_conflict`, `stream_complete` or `stream_too_large`, or if `seq` is below the
    /// stream's first number. The state is then unchanged.
    pub fn accept_chunk(
        &mut self,
        seq: u64,
        size: usize,
        matches_stored: Option<bool>,
        bounds: StreamBounds,
    ) -> Result<AcceptedChunk, Refusal> {
        match matches_stored {
            // A repeated chunk is accepted even after the stream has closed, because the reply to
            // the first copy may have been lost.
            Some(true) => return Ok(AcceptedChunk::Duplicate),
            Some(false) => {
                return Err(Refusal::new(ErrorCode::SeqConflict).with_detail("seq", &seq));
            }
            None => {}
        }

        if let Some(trailer) = &self.trailer {
            return Err(already_complete(trailer));
        }

        if seq == 0 && self.base_seq == Some(1) {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "seq",
                "must be at least 1, because this stream's chunks are numbered from 1",
            ));
        }

        let bytes = self.bytes.saturating_add(size as u64);
        // Also reject a `seq` so high that the stream would need more chunks than the limit allows.
        // The sender could never complete that stream.
        let implied_chunk_count = seq.saturating_sub(self.first_seq()).saturating_add(1);
        if bytes > bounds.bytes_max
            || self.chunks >= bounds.chunks_max
            || implied_chunk_count > bounds.chunks_max
        {
            let limit = if bytes > bounds.bytes_max {
                Limit {
                    setting: "limits.task_channel_stream_bytes_max",
                    value: bounds.bytes_max,
                }
            } else {
                Limit {
                    setting: "limits.task_channel_chunks_max",
                    value: bounds.chunks_max,
                }
            };

            let refusal = limit.refusal(ErrorCode::StreamTooLarge);
            return Err(refusal
                .with_detail("max_bytes", &bounds.bytes_max)
                .with_detail("max_chunks", &bounds.chunks_max));
        }

        if seq == 0 || seq == 1 && self.chunks == 0 {
            self.base_seq = Some(seq);
        }

        self.last_seq = self.last_seq.max(Some(seq));
        self.chunks += 1;
        self.bytes = bytes;
        Ok(AcceptedChunk::New(self.chunks))
    }

    /// Returns the first sequence number, assuming 1 while it is unknown.
    #[must_use]
    pub fn first_seq(&self) -> u64 {
        self.base_seq.unwrap_or(1)
    }

    /// Returns `true` if the stream is already closed with this checksum and size, and `false` if
    /// it is still open.
    ///
    /// # Errors
    /// Fails with `stream_complete` if the stream was closed with a different checksum or size.
    pub fn is_closed_with(&self, trailer: &StreamTrailer) -> Result<bool, Refusal> {
        match &self.trailer {
            None => Ok(false),
            Some(stored) if stored == trailer => Ok(true),
            Some(stored) => Err(already_complete(stored)),
        }
    }
}

fn already_complete(trailer: &StreamTrailer) -> Refusal {
    Refusal::new(ErrorCode::StreamComplete)
        .with_detail("checksum", &trailer.checksum)
        .with_detail("total_size", &trailer.total_size)
}

/// Checks a stream against the sender's checksum and size, one chunk at a time. It keeps only a
/// hash and a bounded list of gaps in memory, never the bytes.
#[derive(Clone, Debug)]
pub struct ChecksumVerifier {
    next_seq: u64,
    hash: Sha256,
    size: u64,
    missing_seqs: Vec<u64>,
    missing_count: u64,
    /// Whether the last chunk ended with the first half of a UTF-16 surrogate pair. That half stays
    /// unpaired unless another chunk follows.
    ends_with_high_surrogate: bool,
}

impl ChecksumVerifier {
    #[must_use]
    pub fn new(state: &ChannelStreamState) -> Self {
        Self {
            next_seq: state.first_seq(),
            hash: Sha256::new(),
            size: 0,
            missing_seqs: Vec::new(),
            missing_count: 0,
            ends_with_high_surrogate: false,
        }
    }

    /// Adds a chunk. Chunks must be added in order of sequence number.
    pub fn add_chunk(&mut self, chunk: &ChannelChunk) {
        self.ends_with_high_surrogate = chunk.trailing_surrogate().is_some();
        self.add_bytes(chunk.seq, chunk.complete_bytes());
    }

    fn add_bytes(&mut self, seq: u64, bytes: &[u8]) {
        let remaining_capacity = MISSING_SEQS_MAX.saturating_sub(self.missing_seqs.len());
        self.missing_seqs
            .extend((self.next_seq..seq).take(remaining_capacity));
        self.missing_count += seq.saturating_sub(self.next_seq);
        self.next_seq = seq.saturating_add(1);
        self.size += bytes.len() as u64;
        if self.missing_count == 0 {
            // After a gap the checksum is meaningless.
            self.hash.update(bytes);
        }
    }

    /// Compares the added chunks with the sender's checksum and size.
    ///
    /// # Errors
    /// Fails with `missing_chunks`, listing the first gaps, or with `checksum_mismatch`.
    pub fn finish(mut self, trailer: &StreamTrailer) -> Result<(), Refusal> {
        if self.ends_with_high_surrogate {
            self.add_bytes(self.next_seq, "\u{FFFD}".as_bytes());
        }

        if self.missing_count > 0 {
            let refusal = Refusal::new(ErrorCode::MissingChunks);
            return Err(refusal
                .with_detail("seqs", &self.missing_seqs)
                .with_detail("count", &self.missing_count));
        }

        let actual = Checksum::from_bytes(self.hash.finalize().into());
        if actual == trailer.checksum && self.size == trailer.total_size {
            return Ok(());
        }

        Err(Refusal::new(ErrorCode::ChecksumMismatch)
            .with_detail("expected", &trailer.checksum)
            .with_detail("actual", &actual)
            .with_detail("size", &self.size))
    }
}

#[cfg(test)]
mod tests;
