//! Chunks, the units in which a task's output is streamed, and the JSON body that readers receive
//! for each chunk.
//!
//! A chunk carries text or a typed part, such as a tool call. Each chunk has a sequence number
//! (`seq`).
//!
//! The first chunk of a new attempt may *restart* the stream. A restart tells readers to discard
//! the output after `keep_seq`, which is the end of the last finished step.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::part::PartKind;
use super::piece::{HighSurrogate, TextPiece};
use super::summary::StreamSummary;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json;
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::Limits;
use crate::step_records::writes::StepWrites;
use crate::wire::topic::event;

text_forms! {
    /// Whether a chunk is chat text or part of the result.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "lowercase")]
    pub enum ChunkKind {
        /// Shown inline in the conversation.
        Chat = "chat",
        /// Shown in the live stream.
        #[default]
        Artifact = "artifact",
    }
}

/// A chunk to be appended; it has no seq yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewChunk {
    /// Empty text without a part produces no chunk.
    pub content: TextPiece,
    pub kind: ChunkKind,
    pub metadata: Json,
    /// The producer's key for deduplicating retries.
    pub idempotency_key: Option<SmolStr>,
    /// The worker's claim on the task. An empty chunk needs none if the task has not begun.
    pub claim: Option<ChunkClaim>,
    /// The chunk's structured content, such as a tool call. It is boxed to keep the struct small,
    /// because most chunks are plain text and each chunk is moved several times.
    pub part: Option<Box<ChunkPart>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkPart {
    /// An encoded [`super::part::StreamPart`].
    pub part: Json,
    /// A checkpoint to commit together with a `step` part. Readers of the stream do not receive it.
    pub checkpoint: Option<NewCheckpoint>,
    /// Step records to commit together with a `step` part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<StepWrites>,
    /// Whether this `step` part discards all earlier output, even that of finished steps.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_all: bool,
}

impl ChunkPart {
    #[must_use]
    pub fn plain(part: Json) -> Box<Self> {
        Box::new(Self {
            part,
            checkpoint: None,
            steps: None,
            discards_all: false,
        })
    }
}

/// A worker's saved progress. Only the task's workers can read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewCheckpoint {
    /// The checkpoint's seq. Defaults to one more than the last.
    pub seq: Option<u32>,
    pub state: Json,
}

impl NewCheckpoint {
    /// Parses a checkpoint. The input may be `{seq, state}`, which is the form in which a worker
    /// receives a checkpoint together with its task. Any other JSON is taken to be the state
    /// itself.
    pub fn parse(input: Json, limits: &Limits) -> Result<Self, Refusal> {
        let limit = limit!(limits, task_checkpoint_bytes_max);
        if input.as_bytes().len() > limit.value {
            return Err(limit.too_large_error(
                ErrorCode::InvalidPayload,
                "checkpoint",
                "bytes of JSON",
            ));
        }

        let numbered = input
            .parse::<Self>()
            .ok()
            .filter(|checkpoint| checkpoint.seq.is_some() && input.as_bytes().starts_with(b"{"));
        Ok(numbered.unwrap_or(Self {
            seq: None,
            state: input,
        }))
    }
}

/// An entry that the server itself adds to a task's output stream. There are three kinds. A `wait`
/// part has questions for the client, and an `answer` part has one answer. A `step` part marks the
/// output so far as finished when the task begins to wait.
///
/// The part reaches the stream in two stages. It is first stored in the transaction that changes
/// the task. The node that writes the stream then appends it, before accepting any other chunk or
/// reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerPart {
    /// The part's number within its task, from 1.
    pub number: u32,
    /// The attempt that caused the part; 0 if no worker of this task did.
    pub attempt: u32,
    pub part: Json,
    /// For an `answer`: when it was given, or when its question expired.
    pub answered_at: Option<Timestamp>,
}

impl ServerPart {
    /// The prefix of a server part's idempotency key. The prefix is a control character, which
    /// clients may not use in their keys, so the two kinds of key never collide.
    const KEY_PREFIX: char = '\u{3}';

    #[must_use]
    pub fn key(number: u32) -> SmolStr {
        smol_str::format_smolstr!("{}{number}", Self::KEY_PREFIX)
    }

    /// Returns the number of the server part in a chunk, or `None` if the server did not write the
    /// chunk.
    pub(super) fn number_of(chunk: &Chunk) -> Option<u32> {
        chunk
            .idempotency_key
            .as_ref()?
            .strip_prefix(Self::KEY_PREFIX)?
            .parse()
            .ok()
    }

    /// Converts the part to a chunk. The first chunk of a new attempt normally tells readers to
    /// discard the previous attempt's unfinished output. A worker can ask to keep that output
    /// instead. `resuming_attempt` is the number of the attempt whose worker has asked to keep it.
    #[must_use]
    pub fn into_chunk(self, resuming_attempt: u32) -> NewChunk {
        NewChunk {
            idempotency_key: Some(Self::key(self.number)),
            claim: Some(ChunkClaim {
                attempt: self.attempt,
                resume: resuming_attempt == self.attempt,
                is_last: false,
            }),
            part: Some(ChunkPart::plain(self.part)),
            ..NewChunk::empty()
        }
    }
}

/// Identifies the attempt in which a worker sends a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkClaim {
    pub attempt: u32,
    /// Whether the chunk continues the text of earlier attempts.
    pub resume: bool,
    /// Whether the task ends after this chunk. If so, the chunk is acknowledged only once all
    /// earlier chunks are on disk, regardless of `stream.ack`.
    pub is_last: bool,
}

impl ChunkClaim {
    /// A special claim that belongs to no worker. Send an empty chunk with this claim to make the
    /// stream's writer append all pending [`ServerPart`]s. When the empty chunk is acknowledged,
    /// those parts are in the stream.
    pub const CATCH_UP: Self = Self {
        attempt: 0,
        resume: true,
        is_last: true,
    };
}

impl NewChunk {
    #[must_use]
    pub fn empty() -> Self {
        let kind = ChunkKind::default();
        let metadata = Json::empty_object();
        Self {
            content: TextPiece::default(),
            kind,
            metadata,
            idempotency_key: None,
            claim: None,
            part: None,
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.content.is_empty() && self.part.is_none()
    }

    /// Bytes of the chunk's content and its part.
    #[must_use]
    pub fn output_bytes(&self) -> usize {
        self.content.text.len()
            + self
                .part
                .as_ref()
                .map_or(0, |typed| typed.part.as_bytes().len())
    }

    #[must_use]
    pub fn checkpoint(&self) -> Option<&NewCheckpoint> {
        self.part.as_ref()?.checkpoint.as_ref()
    }

    #[must_use]
    pub fn steps(&self) -> Option<&StepWrites> {
        self.part.as_ref()?.steps.as_ref()
    }

    /// Attaches a claim, which says in which attempt the chunk is sent. The idempotency key is
    /// prefixed with that attempt, so that the chunks of a new attempt are not mistaken for
    /// duplicates.
    #[must_use]
    pub fn with_claim(self, claim: ChunkClaim) -> Self {
        // Clients' keys cannot contain control characters, so they never have this prefix.
        let scope_to_attempt = |key| smol_str::format_smolstr!("\u{2}{}/{key}", claim.attempt);
        Self {
            idempotency_key: self.idempotency_key.map(scope_to_attempt),
            claim: Some(claim),
            ..self
        }
    }

    /// Like [`Self::with_claim`], but leaves the first attempt's key unchanged if the task
    /// `has_plain_chunk_keys`.
    #[must_use]
    pub fn with_task_claim(self, claim: ChunkClaim, has_plain_chunk_keys: bool) -> Self {
        if has_plain_chunk_keys && claim.attempt == 1 {
            return Self {
                claim: Some(claim),
                ..self
            };
        }
        self.with_claim(claim)
    }
}

const ATTEMPT_FIELD: &str = "\"attempt\":";
const RESTART_FIELD: &str = "\"restart\":true,";
const KEEP_SEQ_FIELD: &str = "\"keep_seq\":";
const PART_FIELD: &str = "\"part\":";

/// The first few fields of a chunk's JSON body. They can be read without parsing the rest of the
/// body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkHeader {
    pub attempt: u32,
    /// Set if the chunk restarts the stream, which makes readers discard the output of the
    /// unfinished step. The value is the sequence number of the last chunk to keep, or 0 if none is
    /// kept.
    pub restart: Option<u64>,
    pub kind: PartKind,
}

impl ChunkHeader {
    #[must_use]
    pub fn parse(body: &Json) -> Self {
        let mut rest = body.as_bytes().get(1..).unwrap_or_default();
        let attempt = take_number(&mut rest, ATTEMPT_FIELD).unwrap_or(1);
        let restart = rest.strip_prefix(RESTART_FIELD.as_bytes()).map(|after| {
            rest = after;
            take_number(&mut rest, KEEP_SEQ_FIELD).unwrap_or(0)
        });

        let kind = rest
            .strip_prefix(PART_FIELD.as_bytes())
            .and_then(PartKind::from_encoded);
        Self {
            attempt,
            restart,
            kind: kind.unwrap_or(PartKind::Text),
        }
    }

    /// If this chunk restarts the stream, returns the seq of the last chunk to keep. Returns `None`
    /// if the chunk is no restart, or if the restart keeps nothing.
    #[must_use]
    pub fn keep_seq(self) -> Option<u64> {
        self.restart.filter(|keep_seq| *keep_seq > 0)
    }

    fn write(self, out: &mut Vec<u8>) {
        out.push(b'{');
        if self.attempt > 1 {
            out.extend_from_slice(format!("{ATTEMPT_FIELD}{},", self.attempt).as_bytes());
        }
        if self.restart.is_some() {
            out.extend_from_slice(RESTART_FIELD.as_bytes());
        }
        if let Some(keep_seq) = self.keep_seq() {
            out.extend_from_slice(format!("{KEEP_SEQ_FIELD}{keep_seq},").as_bytes());
        }
    }
}

fn take_number<N: std::str::FromStr>(rest: &mut &[u8], name: &str) -> Option<N> {
    let field = rest.strip_prefix(name.as_bytes())?;
    let (digits, after) = field.split_at(memchr::memchr(b',', field)?);
    *rest = &after[1..];
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// If this chunk restarts the stream, returns the payload of the `stream.restart` event to send
/// before the chunk. The payload's `keep_seq` is the last chunk that the reader should keep. If
/// nothing is kept, the field is left out, unless `reads_parts` is set.
#[must_use]
pub fn restart_before(seq: u64, body: &Json, reads_parts: bool) -> Option<Json> {
    let header = ChunkHeader::parse(body);
    let keep_seq = header.restart?;
    let mut restart = serde_json::json!({ "attempt": header.attempt, "after_seq": seq - 1 });
    if reads_parts || keep_seq > 0 {
        restart["keep_seq"] = keep_seq.into();
    }
    Some(Json::from_value(&restart))
}

/// The events that deliver these chunks to readers.
#[must_use]
pub fn reader_events<'a>(
    chunks: impl ExactSizeIterator<Item = (u64, &'a Json)>,
    reads_parts: bool,
) -> Vec<(&'static str, Json)> {
    let mut events = Vec::with_capacity(chunks.len());
    for (seq, body) in chunks {
        events.extend(
            restart_before(seq, body, reads_parts).map(|restart| (event::STREAM_RESTART, restart)),
        );
        events.push((event::STREAM_CHUNK, body.clone()));
    }
    events
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// Position in the log, from 1.
    pub seq: u64,
    /// `{"part"?, "seq", "content", "kind", "timestamp", "metadata", "half"?}`, the same for every reader and transport.
    pub body: Json,
    /// The idempotency key that the chunk's producer chose.
    pub idempotency_key: Option<SmolStr>,
}

/// How the body of a [`Chunk::lost`] placeholder begins. The fields here are deliberately unsorted.
/// A worker therefore cannot imitate this prefix, because the server sorts the fields of every part
/// that a worker sends.
const LOST_CHUNK_PREFIX: &str =
    r#"{"part":{"type":"data","name":"chunks_lost","id":"lost","data":{}},"#;

impl Chunk {
    /// Builds a placeholder for a chunk that the store has lost, so that the sequence numbers have
    /// no gap. Readers see it as a `data` part.
    #[must_use]
    pub fn lost(seq: u64) -> Self {
        let rest = r#""content":"","kind":"artifact","timestamp":"1970-01-01T00:00:00.000Z","metadata":{}}"#;
        let body =
            Json::from_trusted_bytes(format!("{LOST_CHUNK_PREFIX}\"seq\":{seq},{rest}").into());
        Self {
            seq,
            body,
            idempotency_key: None,
        }
    }

    /// Whether this is the body of a [`Self::lost`] chunk.
    #[must_use]
    pub fn is_lost(body: &Json) -> bool {
        body.as_bytes().starts_with(LOST_CHUNK_PREFIX.as_bytes())
    }

    /// Encodes `new` as the next chunk of a stream. `previous` summarises the earlier chunks. If
    /// the earlier text ended with the first half of a UTF-16 surrogate pair, `pending_surrogate`
    /// is that half.
    pub(super) fn encode(
        previous: StreamSummary,
        pending_surrogate: Option<HighSurrogate>,
        new: NewChunk,
        now: Timestamp,
    ) -> Self {
        let seq = previous.last_seq + 1;
        let is_new_attempt = new
            .claim
            .is_some_and(|claim| claim.attempt > previous.attempt.max(1) && !claim.resume);
        let discards_all = new.part.as_ref().is_some_and(|part| part.discards_all);
        let keep_seq = if discards_all { 0 } else { previous.keep_seq };
        // A restart is needed only if there is output to discard.
        let is_restart = (is_new_attempt || discards_all) && keep_seq < previous.last_seq;
        let header = ChunkHeader {
            attempt: new
                .claim
                .map_or(0, |claim| claim.attempt)
                .max(previous.attempt),
            restart: is_restart.then_some(keep_seq),
            kind: new
                .part
                .as_ref()
                .and_then(|typed| PartKind::from_encoded(typed.part.as_bytes()))
                .unwrap_or(PartKind::Text),
        };

        let mut out = Vec::with_capacity(new.output_bytes() + new.metadata.as_bytes().len() + 120);
        let pending_surrogate = if is_restart { None } else { pending_surrogate };

        // A chunk that is not text cannot complete a split character. Keep the pending first half
        // (the surrogate) for the next text chunk.
        let (content, pending_surrogate) = if header.kind == PartKind::Text {
            new.content.join_after(pending_surrogate)
        } else {
            (String::new(), pending_surrogate)
        };

        header.write(&mut out);
        if let Some(typed) = &new.part {
            out.extend_from_slice(PART_FIELD.as_bytes());
            out.extend_from_slice(typed.part.as_bytes());
            out.push(b',');
        }

        out.extend_from_slice(b"\"seq\":");
        out.extend_from_slice(itoa::Buffer::new().format(seq).as_bytes());
        out.extend_from_slice(b",\"content\":");
        json::write_string(&mut out, &content);
        out.extend_from_slice(b",\"kind\":\"");
        out.extend_from_slice(new.kind.as_str().as_bytes());
        out.extend_from_slice(b"\",\"timestamp\":\"");
        now.write_iso(&mut out);
        out.extend_from_slice(b"\",\"metadata\":");
        out.extend_from_slice(new.metadata.as_bytes());
        if let Some(pending_surrogate) = pending_surrogate {
            out.extend_from_slice(SURROGATE_FIELD.as_bytes());
            out.extend_from_slice(pending_surrogate.digits().as_bytes());
            out.push(b'"');
        }

        out.push(b'}');
        Self {
            seq,
            body: Json::from_trusted_bytes(out.into()),
            idempotency_key: new.idempotency_key,
        }
    }

    /// Returns whether the chunk certainly has other text or another part than `repeat`, which has
    /// the same idempotency key.
    #[must_use]
    pub fn has_other_content(&self, repeat: &NewChunk) -> bool {
        #[derive(Deserialize)]
        struct Body {
            part: Option<Json>,
            content: String,
        }

        // An empty chunk is a keep-alive, so nothing is lost if it counts as a repeat.
        if repeat.part.is_none() && repeat.content.text.is_empty() {
            return false;
        }
        let Ok(Body { part, content }) = self.body.parse() else {
            return false;
        };

        // A sender that serializes its part again may change the order of the fields.
        let parse = |part: &Json| part.parse::<serde_json::Value>().ok();
        let repeated_part = repeat.part.as_ref().map(|typed| &typed.part);
        if part.as_ref().map(parse) != repeated_part.map(parse) {
            return true;
        }

        // A part that is not text is stored without the text that was sent beside it.
        if content.is_empty() {
            return false;
        }

        // The stored text has an extra first character if the text before it ended with half of one.
        let text = repeat.content.text.as_str();
        repeat.content.surrogates.is_empty()
            && content != text
            && content.strip_prefix(char::REPLACEMENT_CHARACTER) != Some(text)
    }

    /// If the chunk's text ended with the first half of a UTF-16 surrogate pair, returns that half.
    /// The next chunk needs it to complete the character.
    pub(super) fn trailing_surrogate(&self) -> Option<HighSurrogate> {
        // A surrogate is stored as a string in the body's last field, so a body that has one ends
        // with `"}`. All other bodies end with the `metadata` object, and so with `}}`.
        let (before, digits) = self
            .body
            .as_bytes()
            .strip_suffix(b"\"}")?
            .split_last_chunk::<4>()?;
        if !before.ends_with(SURROGATE_FIELD.as_bytes()) {
            return None;
        }

        HighSurrogate::parse(std::str::from_utf8(digits).ok()?)
    }

    /// Bytes counted against the memory limits.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.body.as_bytes().len()
            + self.idempotency_key.as_ref().map_or(0, |key| key.len())
            + CHUNK_OVERHEAD_BYTES
    }
}

/// Precedes the trailing high surrogate in a chunk's body.
const SURROGATE_FIELD: &str = ",\"half\":\"";

/// The memory that a chunk uses besides its text, for its entry in the log and in the index of
/// idempotency keys.
const CHUNK_OVERHEAD_BYTES: usize = 128;
