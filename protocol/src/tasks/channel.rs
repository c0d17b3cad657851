//! A task's channel as a pure state machine: input from the client and output from the provider,
//! each under the sender's own seqs and closed by a checksum, plus progress and a checkpoint. The
//! store holds the bytes; this module decides what may be added.
//!
//! * The receiver orders chunks by seq, so no node has to sequence them and a channel has no owner.
//! * A direction starts at seq 0 or 1, fixed by its first chunk. If that has neither, it starts at
//!   1 unless chunk 0 arrives. A missing chunk at either end leaves no gap and shows as a checksum
//!   mismatch.
//! * The checksum is computed at the end, over the stored bytes in pieces of
//!   `limits.stream_read_bytes_max`. A running hash would need state for each stream, and any gap
//!   would invalidate it.
//! * Anything the provider stores starts the task, so a task that has output is not reassigned. A
//!   task can thus be in progress before the first chunk of its task stream.
//!
//! # Layout
//! * this file: one direction: chunks, their order of arrival, the end; [`batch`]: chunks of many
//!   streams at once
//! * [`payloads`]: what clients push, and its bounds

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
/// Maximum missing seqs listed in one error.
pub const MISSING_SEQS_MAX: usize = 100;

text_forms! {
    /// A side of a task.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Side {
        Client = "client",
        Provider = "provider",
    }
}

impl Side {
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
pub enum Direction {
    Input,
    Output,
}

impl Direction {
    pub const ALL: [Self; 2] = [Self::Input, Self::Output];

    #[must_use]
    pub const fn sender(self) -> Side {
        match self {
            Self::Input => Side::Client,
            Self::Output => Side::Provider,
        }
    }

    /// The event of a chunk.
    #[must_use]
    pub const fn chunk_event(self) -> &'static str {
        match self {
            Self::Input => event::INPUT_STREAM,
            Self::Output => event::OUTPUT_STREAM,
        }
    }

    /// The event of its end.
    #[must_use]
    pub const fn complete_event(self) -> &'static str {
        match self {
            Self::Input => event::INPUT_COMPLETE,
            Self::Output => event::OUTPUT_COMPLETE,
        }
    }

    /// The direction as stored: 0 or 1.
    #[must_use]
    pub const fn number(self) -> i16 {
        match self {
            Self::Input => 0,
            Self::Output => 1,
        }
    }

    /// The inverse of [`Self::number`].
    #[must_use]
    pub const fn of_number(number: i16) -> Option<Self> {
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
pub struct Closing {
    /// Over all chunks' bytes, in seq order.
    pub checksum: Checksum,
    /// In bytes.
    pub total_size: u64,
}

/// A chunk of a stream: bytes under the sender's seq.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelChunk {
    /// Assigned by the sender.
    pub seq: u64,
    pub bytes: Vec<u8>,
    /// Whether the chunk is received and delivered as base64; otherwise it is UTF-8.
    pub is_base64: bool,
}

/// The state of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// The first seq, 0 or 1, once that is known: fixed by the first chunk if it bears one of them,
    /// else by chunk 0.
    pub base: Option<u64>,
    /// The highest seq; none without a chunk.
    pub last_seq: Option<u64>,
    /// The chunk count, which is also the newest chunk's arrival number.
    pub chunks: u64,
    /// The chunks' bytes, decoded.
    pub bytes: u64,
    /// How the stream ended, if it has.
    pub closing: Option<Closing>,
}

/// The result of accepting a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    /// A new chunk, with its arrival number (from 1).
    New(u64),
    /// Already stored; nothing changes.
    Duplicate,
}

/// Bounds of one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamBounds {
    /// Bytes, decoded.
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

impl StreamState {
    /// Takes a chunk. `is_same` says whether the stored chunk of that seq has the same bytes, if
    /// there is one.
    ///
    /// # Errors
    /// `seq_conflict`, `stream_complete`, `stream_too_large`, or a seq before the first. Nothing
    /// changes.
    pub fn take(
        &mut self,
        seq: u64,
        size: usize,
        is_same: Option<bool>,
        bounds: StreamBounds,
    ) -> Result<Taken, Refusal> {
        match is_same {
            // Even after the stream has closed: the first reply may have been lost.
            Some(true) => return Ok(Taken::Duplicate),
            Some(false) => return Err(Refusal::new(ErrorCode::SeqConflict).with("seq", &seq)),
            None => {}
        }

        if let Some(closing) = &self.closing {
            return Err(already_complete(closing));
        }

        if seq == 0 && self.base == Some(1) {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "seq",
                "must be at least 1, because this stream's chunks are numbered from 1",
            ));
        }

        let bytes = self.bytes.saturating_add(size as u64);
        // A seq so far away that the chunks before it do not fit: the stream could never end.
        let reach = seq.saturating_sub(self.first_seq()).saturating_add(1);
        if bytes > bounds.bytes_max || self.chunks >= bounds.chunks_max || reach > bounds.chunks_max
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
                .with("max_bytes", &bounds.bytes_max)
                .with("max_chunks", &bounds.chunks_max));
        }

        if seq == 0 || seq == 1 && self.chunks == 0 {
            self.base = Some(seq);
        }

        self.last_seq = self.last_seq.max(Some(seq));
        self.chunks += 1;
        self.bytes = bytes;
        Ok(Taken::New(self.chunks))
    }

    /// Defaults to 1 while the base is unknown.
    #[must_use]
    pub fn first_seq(&self) -> u64 {
        self.base.unwrap_or(1)
    }

    /// Whether the stream already ended with this closing; `false` while it is open.
    ///
    /// # Errors
    /// `stream_complete`: it has ended otherwise.
    pub fn is_closed_with(&self, closing: &Closing) -> Result<bool, Refusal> {
        match &self.closing {
            None => Ok(false),
            Some(known) if known == closing => Ok(true),
            Some(known) => Err(already_complete(known)),
        }
    }
}

fn already_complete(closing: &Closing) -> Refusal {
    Refusal::new(ErrorCode::StreamComplete)
        .with("checksum", &closing.checksum)
        .with("total_size", &closing.total_size)
}

/// Checks a stream against its closing, chunk by chunk in the order of seqs: it holds a hash and a
/// bounded list, never the bytes.
#[derive(Clone, Debug)]
pub struct Verifier {
    next_seq: u64,
    hash: Sha256,
    size: u64,
    missing: Vec<u64>,
    missing_count: u64,
    /// Whether the last chunk ended in a high surrogate, which stays unpaired unless another chunk
    /// follows.
    ends_with_half: bool,
}

impl Verifier {
    #[must_use]
    pub fn new(state: &StreamState) -> Self {
        let missing = Vec::new();
        let hash = Sha256::new();
        Self {
            next_seq: state.first_seq(),
            hash,
            size: 0,
            missing,
            missing_count: 0,
            ends_with_half: false,
        }
    }

    /// Adds a chunk. Call in seq order.
    pub fn feed(&mut self, chunk: &ChannelChunk) {
        self.ends_with_half = chunk.half().is_some();
        self.take(chunk.seq, chunk.whole());
    }

    fn take(&mut self, seq: u64, bytes: &[u8]) {
        let room = MISSING_SEQS_MAX.saturating_sub(self.missing.len());
        self.missing.extend((self.next_seq..seq).take(room));
        self.missing_count += seq.saturating_sub(self.next_seq);
        self.next_seq = seq.saturating_add(1);
        self.size += bytes.len() as u64;
        if self.missing_count == 0 {
            // After a gap the checksum is meaningless.
            self.hash.update(bytes);
        }
    }

    /// Verifies the fed chunks against the sender's closing.
    ///
    /// # Errors
    /// `missing_chunks` with the first missing seqs; `checksum_mismatch`.
    pub fn finish(mut self, closing: &Closing) -> Result<(), Refusal> {
        if self.ends_with_half {
            self.take(self.next_seq, "\u{FFFD}".as_bytes());
        }

        if self.missing_count > 0 {
            let refusal = Refusal::new(ErrorCode::MissingChunks);
            return Err(refusal
                .with("seqs", &self.missing)
                .with("count", &self.missing_count));
        }

        let actual = Checksum::from_bytes(self.hash.finalize().into());
        if actual == closing.checksum && self.size == closing.total_size {
            return Ok(());
        }

        Err(Refusal::new(ErrorCode::ChecksumMismatch)
            .with("expected", &closing.checksum)
            .with("actual", &actual)
            .with("size", &self.size))
    }
}

#[cfg(test)]
mod tests;
