//! The log of one task's output. It assigns each chunk a sequence number (`seq`), and caches the
//! newest chunks in memory. The code does no I/O.
//!
//! Older chunks are only in the store. A chunk stays in memory at least until the store has
//! confirmed that it is durable. The log has no state for readers. A reader passes the last seq
//! that it has received to [`StreamLog::read`], which returns the next chunks or says that they
//! must be read from the store.
//!
//! The log's *summary* contains the facts about earlier chunks that are needed to append the next
//! one, such as where the last finished step ended.

use std::collections::{BTreeMap, HashMap, VecDeque};

use smol_str::SmolStr;

use super::chunk::{Chunk, ChunkHeader, NewChunk};
use super::generation::split_event_id;
use super::piece::HighSurrogate;
use super::summary::StreamSummary;
use super::witness::body_checksum;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json;
use crate::base::json::Json;
use crate::base::time::Timestamp;

/// The result of reading the chunks after the last seq that a reader has received.
#[derive(Debug, PartialEq, Eq)]
pub enum LogRead<'a> {
    Chunks(Vec<&'a Chunk>),
    /// The next chunks are not in memory. Read them from the store, up to and including the
    /// sequence number `upto`.
    Stored {
        /// Last seq that is not in memory.
        upto: u64,
    },
    /// The reader has caught up.
    End,
}

/// How much of a log stays in memory.
#[derive(Clone, Copy, Debug)]
pub struct LogMemoryLimits {
    pub chunks_max: usize,
    pub bytes_max: usize,
}

/// The log of one task.
#[derive(Debug, Default)]
pub struct StreamLog {
    /// Newest chunks, without a gap, oldest first.
    chunks: VecDeque<Chunk>,
    bytes: usize,
    last_seq: u64,
    durable_seq: u64,
    /// The seq of each chunk in memory, by idempotency key.
    seqs_by_key: HashMap<SmolStr, u64>,
    /// The first half of a UTF-16 surrogate pair, if the last chunk's text ended with one.
    pending_surrogate: Option<HighSurrogate>,
    /// The last chunk's attempt number; 0 if it has none.
    attempt: u32,
    /// A summary of the chunks. It is incomplete if some earlier chunks were never loaded into
    /// memory. See [`Self::is_summarised`].
    summary: StreamSummary,
    /// The seq and checksum of the newest durable chunk, saved when that chunk is evicted from
    /// memory. The value is not updated when later chunks become durable.
    evicted_checksum: Option<(u64, u32)>,
}

impl StreamLog {
    /// Rebuilds a log from its stored last seq and newest chunks (contiguous, oldest first).
    #[must_use]
    pub fn restore(last_seq: u64, newest: Vec<Chunk>) -> Self {
        debug_assert!(newest.last().is_none_or(|chunk| chunk.seq == last_seq));
        let mut log = Self {
            last_seq,
            durable_seq: last_seq,
            ..Self::default()
        };
        for chunk in newest {
            log.push_chunk(chunk);
        }
        log
    }

    /// Returns the attempt number of the last chunk, or 1 if that number is unknown.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt.max(self.summary.attempt).max(1)
    }

    #[must_use]
    pub const fn summary(&self) -> StreamSummary {
        self.summary
    }

    /// Returns whether the summary covers all chunks. The summary must be complete before the first
    /// chunk of a new attempt is appended.
    #[must_use]
    pub const fn is_summarised(&self) -> bool {
        self.summary.last_seq == self.last_seq
    }

    /// Completes this log's summary. `stored` summarises the older chunks, which are only in the
    /// store. The new summary is `stored` plus the chunks in memory.
    pub fn summarise(&mut self, stored: StreamSummary) {
        self.summary = stored;
        for chunk in &self.chunks {
            self.summary.add(chunk);
        }
    }

    /// Gives the chunk its seq and appends it.
    pub fn append(&mut self, new: NewChunk, now: Timestamp) -> Chunk {
        let before = StreamSummary {
            last_seq: self.last_seq,
            attempt: self.attempt(),
            ..self.summary
        };
        let chunk = Chunk::encode(before, self.pending_surrogate, new, now);
        self.last_seq += 1;
        self.push_chunk(chunk.clone());
        chunk
    }

    /// Appends a chunk that came from the store or from another node. Such a chunk is already
    /// numbered and stored. If the chunk does not directly follow the log's last chunk, appends
    /// nothing and returns `false`.
    pub fn append_durable(&mut self, chunk: Chunk) -> bool {
        let is_next = chunk.seq == self.last_seq + 1;
        if is_next {
            self.last_seq += 1;
            self.push_chunk(chunk);
            self.confirm(self.last_seq);
        } else if chunk.seq == self.last_seq {
            self.record_last_chunk(Some(&chunk));
        }
        is_next
    }

    /// Call this when the stream ends. If the text ended with half of a character (an unpaired
    /// surrogate), appends a final chunk with the replacement character U+FFFD.
    pub fn flush_surrogate(&mut self, now: Timestamp) -> Option<Chunk> {
        self.pending_surrogate?;
        Some(self.append(NewChunk::empty(), now))
    }

    /// Returns whether all chunks are durable and no unpaired surrogate is pending.
    #[must_use]
    pub fn is_flushed(&self) -> bool {
        self.pending_surrogate.is_none() && self.last_seq <= self.durable_seq()
    }

    /// Forgets the chunks after `last_seq`, which were never durable.
    pub fn truncate(&mut self, last_seq: u64) {
        while self.last_seq > last_seq {
            self.last_seq -= 1;
            if let Some(chunk) = self.chunks.pop_back() {
                self.bytes -= chunk.memory_bytes();
                if let Some(key) = &chunk.idempotency_key {
                    self.seqs_by_key.remove(key);
                }
            }
        }

        self.durable_seq = self.durable_seq.min(last_seq);
        if self.summary.last_seq > last_seq {
            self.summary = StreamSummary::default();
        }
        self.record_last_chunk(self.chunks.back().cloned().as_ref());
    }

    /// Skips ahead to `last_seq`. The skipped chunks are durable and are read from the store.
    pub fn skip_to(&mut self, last_seq: u64) {
        if last_seq > self.last_seq {
            *self = Self::restore(last_seq, Vec::new());
        }
    }

    /// Returns the seq of the chunk with this idempotency key, if the chunk is in memory.
    #[must_use]
    pub fn seq_of_key(&self, key: &str) -> Option<u64> {
        self.seqs_by_key.get(key).copied()
    }

    /// Returns the chunk `seq`, if it is in memory.
    #[must_use]
    pub fn chunk(&self, seq: u64) -> Option<&Chunk> {
        let index = seq.checked_sub(self.first_in_memory())?;
        self.chunks.get(usize::try_from(index).ok()?)
    }

    /// Returns the checksum of a chunk that is in memory. The checksum of the newest durable chunk
    /// is known even after that chunk was evicted.
    #[must_use]
    pub fn checksum(&self, seq: u64) -> Option<u32> {
        let Some(index) = seq.checked_sub(self.first_in_memory()) else {
            let (evicted_seq, checksum) = self.evicted_checksum?;
            return (evicted_seq == seq).then_some(checksum);
        };
        body_checksum(self.chunks.get(usize::try_from(index).ok()?)?)
    }

    /// Returns whether some older chunks are no longer in memory. Their idempotency keys must then
    /// be looked up in the store.
    #[must_use]
    pub fn has_chunks_only_in_store(&self) -> bool {
        self.first_in_memory() > 1
    }

    /// Records that the store has all chunks up to `seq`.
    pub fn confirm(&mut self, seq: u64) {
        self.durable_seq = self.durable_seq.max(seq.min(self.last_seq));
    }

    /// Evicts the oldest durable chunks until the log is within the limits. Returns the bytes
    /// freed.
    pub fn trim(&mut self, limits: LogMemoryLimits) -> usize {
        let before = self.bytes;
        while self.chunks.len() > limits.chunks_max || self.bytes > limits.bytes_max {
            match self.chunks.front() {
                Some(oldest) if oldest.seq <= self.durable_seq => {}
                _ => break,
            }
            if let Some(dropped) = self.chunks.pop_front() {
                self.bytes -= dropped.memory_bytes();
                if let Some(key) = &dropped.idempotency_key {
                    self.seqs_by_key.remove(key);
                }
                if dropped.seq == self.durable_seq {
                    self.evicted_checksum =
                        body_checksum(&dropped).map(|checksum| (dropped.seq, checksum));
                }
            }
        }

        before - self.bytes
    }

    /// Returns whether the log exceeds a limit by more than an eighth, which makes trimming
    /// worthwhile.
    #[must_use]
    pub fn needs_trim(&self, limits: LogMemoryLimits) -> bool {
        let with_slack = |max: usize| max.saturating_add(max / 8);
        self.chunks.len() > with_slack(limits.chunks_max)
            || self.bytes > with_slack(limits.bytes_max)
    }

    /// Reads the chunks in `(after, upto]`, limited to about `bytes_max` bytes but at least one
    /// chunk.
    #[must_use]
    pub fn read(&self, after: u64, upto: u64, bytes_max: usize) -> LogRead<'_> {
        if after >= self.last_seq.min(upto) {
            return LogRead::End;
        }

        let first = self.first_in_memory();
        if after + 1 < first {
            return LogRead::Stored {
                upto: upto.min(first - 1),
            };
        }

        let skip = usize::try_from(after + 1 - first).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let mut chunks = Vec::new();
        for chunk in self
            .chunks
            .iter()
            .skip(skip)
            .take_while(|chunk| chunk.seq <= upto)
        {
            bytes += chunk.memory_bytes();
            if !chunks.is_empty() && bytes > bytes_max {
                break;
            }
            chunks.push(chunk);
        }

        LogRead::Chunks(chunks)
    }

    /// Returns the sequence number of the oldest chunk in memory. If no chunk is in memory, returns
    /// the number that the next chunk will get.
    #[must_use]
    pub fn first_in_memory(&self) -> u64 {
        self.chunks
            .front()
            .map_or(self.last_seq + 1, |chunk| chunk.seq)
    }

    /// Seq of the newest chunk, 0 when there is none.
    #[must_use]
    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// Returns the sequence number of the last chunk that the store has confirmed as durable.
    #[must_use]
    pub fn durable_seq(&self) -> u64 {
        self.durable_seq
    }

    /// Bytes held in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn record_last_chunk(&mut self, chunk: Option<&Chunk>) {
        self.pending_surrogate = chunk.and_then(Chunk::trailing_surrogate);
        self.attempt = chunk.map_or(0, |chunk| ChunkHeader::parse(&chunk.body).attempt);
    }

    fn push_chunk(&mut self, chunk: Chunk) {
        self.record_last_chunk(Some(&chunk));
        self.summary.add(&chunk);
        self.bytes += chunk.memory_bytes();
        if let Some(key) = &chunk.idempotency_key {
            self.seqs_by_key.insert(key.clone(), chunk.seq);
        }
        self.chunks.push_back(chunk);
    }
}

/// Aliases of `after_seq`: the REST and SSE names, and their camelCase forms.
const AFTER_SEQ_ALIASES: [&str; 6] = [
    "after",
    "afterSeq",
    "last_seq",
    "lastSeq",
    "last_event_id",
    "lastEventId",
];

/// Parses the position from which a client wants to resume a stream. `payload` is what the client
/// sent when it joined the stream's topic. The position is in the field `after_seq`, or in an alias
/// of that field. An alias with an invalid value is ignored, because the client may use that name
/// for something else. Returns `None` if the payload is not an object.
///
/// # Errors
/// Fails with `invalid_payload` if `after_seq` is not a non-negative integer.
pub fn join_cursor(payload: &str) -> Result<Option<u64>, Refusal> {
    if !payload.trim_start().starts_with('{') {
        return Ok(None);
    }

    // Leave the values unparsed, so that any error names `after_seq` and not a field nested in it.
    let fields: BTreeMap<String, Json> = json::parse_object(payload)?;
    match fields.get("after_seq") {
        Some(after_seq) if after_seq.as_str() != "null" => {
            let is_string = after_seq.as_str().starts_with('"');
            match parse_seq(after_seq) {
                Some(seq) if !is_string => Ok(Some(seq)),
                _ => Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "after_seq",
                    "must be a non-negative integer",
                )),
            }
        }
        _ => Ok(AFTER_SEQ_ALIASES
            .iter()
            .find_map(|name| parse_seq(fields.get(*name)?))),
    }
}

/// Whether a join's payload has `parts: true`.
#[must_use]
pub fn join_reads_parts(payload: &str) -> bool {
    let fields: BTreeMap<String, Json> = serde_json::from_str(payload).unwrap_or_default();
    fields
        .get("parts")
        .is_some_and(|parts| parts.as_str().trim_matches('"') == "true")
}

/// Parses a seq from a number (some languages send `2.0`) or a string (an SSE event `id`).
fn parse_seq(value: &Json) -> Option<u64> {
    let (text, _) = split_event_id(value.as_str());
    let integer = match text.split_once('.') {
        Some((integer, fraction)) if fraction.bytes().all(|digit| digit == b'0') => integer,
        _ => text,
    };
    integer.parse().ok()
}

#[cfg(test)]
mod tests;
