//! The log of one task's output as a pure state machine: it gives each chunk its seq, keeps the
//! newest in memory, and tells readers where to read.
//!
//! The store holds every chunk; memory holds a suffix of them, and always all that the store has
//! not confirmed. A reader is a cursor: [`StreamLog::read`] says what comes after it, or that the
//! store has it, or that it is at the end.

use std::collections::{BTreeMap, HashMap, VecDeque};

use smol_str::SmolStr;

use super::chunk::{Chunk, Header, NewChunk};
use super::generation::split_event_id;
use super::piece::HighSurrogate;
use super::summary::Summary;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json;
use crate::base::json::Json;
use crate::base::time::Timestamp;

/// What comes after a reader's cursor.
#[derive(Debug, PartialEq, Eq)]
pub enum Read<'a> {
    Chunks(Vec<&'a Chunk>),
    /// The next chunks are only in the store: read them from the cursor through `upto`.
    Stored {
        /// Last seq that is not in memory.
        upto: u64,
    },
    /// The reader has caught up.
    End,
}

/// How much of a log stays in memory.
#[derive(Clone, Copy, Debug)]
pub struct Retain {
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
    /// Keys of the chunks in memory.
    keys: HashMap<SmolStr, u64>,
    /// The last chunk's trailing high surrogate.
    half: Option<HighSurrogate>,
    /// The last chunk's attempt number; 0 if it has none.
    attempt: u32,
    /// Lags if earlier chunks were never in memory; see [`Self::is_summarised`].
    summary: Summary,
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
            log.hold(chunk);
        }
        log
    }

    /// The attempt of the last chunk, as far as it is known.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt.max(self.summary.attempt).max(1)
    }

    #[must_use]
    pub const fn summary(&self) -> Summary {
        self.summary
    }

    /// Whether the summary covers all chunks. It must before a new attempt's first chunk is
    /// appended.
    #[must_use]
    pub const fn is_summarised(&self) -> bool {
        self.summary.last_seq == self.last_seq
    }

    /// Completes the summary, given the summary of the chunks that are only in the store.
    pub fn summarise(&mut self, stored: Summary) {
        self.summary = stored;
        self.chunks.iter().for_each(|chunk| self.summary.add(chunk));
    }

    /// Gives the chunk its seq and appends it.
    pub fn append(&mut self, new: NewChunk, now: Timestamp) -> Chunk {
        let before = Summary {
            last_seq: self.last_seq,
            attempt: self.attempt(),
            ..self.summary
        };
        let chunk = Chunk::encode(before, self.half, new, now);
        self.last_seq += 1;
        self.hold(chunk.clone());
        chunk
    }

    /// Appends a durable, already numbered chunk from the store or another node. Returns whether it
    /// was next in sequence.
    pub fn append_durable(&mut self, chunk: Chunk) -> bool {
        let is_next = chunk.seq == self.last_seq + 1;
        if is_next {
            self.last_seq += 1;
            self.hold(chunk);
            self.confirm(self.last_seq);
        } else if chunk.seq == self.last_seq {
            self.note_last(Some(&chunk));
        }
        is_next
    }

    /// At the end of the stream, flushes an unpaired high surrogate as U+FFFD in a final chunk.
    pub fn append_rest(&mut self, now: Timestamp) -> Option<Chunk> {
        self.half?;
        Some(self.append(NewChunk::empty(), now))
    }

    /// Whether all that was appended is durable, and no half of a character waits for its other
    /// half.
    #[must_use]
    pub fn is_flushed(&self) -> bool {
        self.half.is_none() && self.last_seq <= self.durable_seq()
    }

    /// Forgets the chunks after `last_seq`, which were never durable.
    pub fn truncate(&mut self, last_seq: u64) {
        while self.last_seq > last_seq {
            self.last_seq -= 1;
            if let Some(chunk) = self.chunks.pop_back() {
                self.bytes -= chunk.weight();
                if let Some(key) = &chunk.idempotency_key {
                    self.keys.remove(key);
                }
            }
        }

        self.durable_seq = self.durable_seq.min(last_seq);
        if self.summary.last_seq > last_seq {
            self.summary = Summary::default();
        }
        self.note_last(self.chunks.back().cloned().as_ref());
    }

    /// Skips ahead to `last_seq`. The skipped chunks are durable and are read from the store.
    pub fn skip_to(&mut self, last_seq: u64) {
        if last_seq > self.last_seq {
            *self = Self::restore(last_seq, Vec::new());
        }
    }

    /// Seq of the chunk of that key, if it is in memory.
    #[must_use]
    pub fn seq_of_key(&self, key: &str) -> Option<u64> {
        self.keys.get(key).copied()
    }

    /// Whether some chunks, and therefore their keys, are only in the store.
    #[must_use]
    pub fn has_chunks_only_in_store(&self) -> bool {
        self.first_in_memory() > 1
    }

    /// Notes that the store has everything up to `seq`.
    pub fn confirm(&mut self, seq: u64) {
        self.durable_seq = self.durable_seq.max(seq.min(self.last_seq));
    }

    /// Evicts the oldest durable chunks until the log is within the limits. Returns the bytes
    /// freed.
    pub fn trim(&mut self, retain: Retain) -> usize {
        let before = self.bytes;
        while self.chunks.len() > retain.chunks_max || self.bytes > retain.bytes_max {
            match self.chunks.front() {
                Some(oldest) if oldest.seq <= self.durable_seq => {}
                _ => break,
            }
            if let Some(dropped) = self.chunks.pop_front() {
                self.bytes -= dropped.weight();
                if let Some(key) = &dropped.idempotency_key {
                    self.keys.remove(key);
                }
            }
        }

        before - self.bytes
    }

    /// Whether the log exceeds the limits by enough to be worth trimming: one eighth.
    #[must_use]
    pub fn is_over(&self, retain: Retain) -> bool {
        let slack = |max: usize| max.saturating_add(max / 8);
        self.chunks.len() > slack(retain.chunks_max) || self.bytes > slack(retain.bytes_max)
    }

    /// Reads the chunks in `(after, upto]`, limited to about `bytes_max` bytes but at least one
    /// chunk.
    #[must_use]
    pub fn read(&self, after: u64, upto: u64, bytes_max: usize) -> Read<'_> {
        if after >= self.last_seq.min(upto) {
            return Read::End;
        }

        let first = self.first_in_memory();
        if after + 1 < first {
            return Read::Stored {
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
            bytes += chunk.weight();
            if !chunks.is_empty() && bytes > bytes_max {
                break;
            }
            chunks.push(chunk);
        }

        Read::Chunks(chunks)
    }

    /// First seq in memory; one past the last when memory holds none.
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

    /// Seq up to which the store has confirmed.
    #[must_use]
    pub fn durable_seq(&self) -> u64 {
        self.durable_seq
    }

    /// Bytes held in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn note_last(&mut self, chunk: Option<&Chunk>) {
        self.half = chunk.and_then(Chunk::half);
        self.attempt = chunk.map_or(0, |chunk| Header::of(&chunk.body).attempt);
    }

    fn hold(&mut self, chunk: Chunk) {
        self.note_last(Some(&chunk));
        self.summary.add(&chunk);
        self.bytes += chunk.weight();
        if let Some(key) = &chunk.idempotency_key {
            self.keys.insert(key.clone(), chunk.seq);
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

/// The resume cursor (`after_seq`) of a join payload. A payload that is not an object has none,
/// since Phoenix accepts any. An alias whose value is not a seq is ignored: it may mean something
/// else.
///
/// # Errors
/// `invalid_payload` when it is no whole number.
pub fn join_cursor(payload: &str) -> Result<Option<u64>, Refusal> {
    if !payload.trim_start().starts_with('{') {
        return Ok(None);
    }

    // Raw, so that a refusal names this field and nothing inside it.
    let sent: BTreeMap<String, Json> = json::read_object(payload)?;
    match sent.get("after_seq") {
        Some(after_seq) if after_seq.as_str() != "null" => Some(after_seq)
            .filter(|after_seq| !after_seq.as_str().starts_with('"'))
            .and_then(read_seq)
            .map(Some)
            .ok_or_else(|| {
                Refusal::field(
                    ErrorCode::InvalidPayload,
                    "after_seq",
                    "must be a non-negative integer",
                )
            }),
        _ => Ok(AFTER_SEQ_ALIASES
            .iter()
            .find_map(|name| read_seq(sent.get(*name)?))),
    }
}

/// Whether a join's payload has `parts: true`.
#[must_use]
pub fn join_reads_parts(payload: &str) -> bool {
    let sent: BTreeMap<String, Json> = serde_json::from_str(payload).unwrap_or_default();
    sent.get("parts")
        .is_some_and(|parts| parts.as_str().trim_matches('"') == "true")
}

/// Parses a seq from a number (some languages send `2.0`) or a string (an SSE event `id`).
fn read_seq(value: &Json) -> Option<u64> {
    let (text, _) = split_event_id(value.as_str());
    let whole = text
        .split_once('.')
        .filter(|(_, rest)| rest.bytes().all(|digit| digit == b'0'));
    whole.map_or(text, |(whole, _)| whole).parse().ok()
}

#[cfg(test)]
mod tests;
