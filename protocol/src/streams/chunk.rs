//! A chunk of a task's output, and the JSON body that every reader gets of it.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::part::PartKind;
use super::piece::{HighSurrogate, Piece};
use super::summary::Summary;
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
    pub content: Piece,
    pub kind: ChunkKind,
    pub metadata: Json,
    /// The producer's key for deduplicating retries.
    pub idempotency_key: Option<SmolStr>,
    /// Set if the task came from a queue.
    pub claim: Option<ChunkClaim>,
    /// Boxed, since most chunks are plain text and each is moved several times.
    pub part: Option<Box<ChunkPart>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkPart {
    /// An encoded [`super::part::Part`].
    pub part: Json,
    /// Commits together with a step, but is no part of the stream.
    pub checkpoint: Option<NewCheckpoint>,
    /// These commit with a step too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<StepWrites>,
}

impl ChunkPart {
    #[must_use]
    pub fn plain(part: Json) -> Box<Self> {
        Box::new(Self {
            part,
            checkpoint: None,
            steps: None,
        })
    }
}

/// A checkpoint that only the task's workers see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewCheckpoint {
    /// The checkpoint's seq. Defaults to one more than the last.
    pub seq: Option<u32>,
    pub state: Json,
}

impl NewCheckpoint {
    /// Reads any JSON as the state, or `{seq, state}` as a claim brings it.
    pub fn read(sent: Json, limits: &Limits) -> Result<Self, Refusal> {
        let limit = limit!(limits, task_checkpoint_bytes_max);
        if sent.as_bytes().len() > limit.value {
            return Err(limit.passed_by(ErrorCode::InvalidPayload, "checkpoint", "bytes of JSON"));
        }

        let numbered = sent
            .parse::<Self>()
            .ok()
            .filter(|read| read.seq.is_some() && sent.as_bytes().starts_with(b"{"));
        Ok(numbered.unwrap_or(Self {
            seq: None,
            state: sent,
        }))
    }
}

/// A `wait`, an `answer`, or the `step` of a parked task. It is stored with the task's change, and the stream's owner
/// appends it before it takes another chunk or reader.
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
    /// Cannot collide: client keys contain no control characters.
    const KEY_PREFIX: char = '\u{3}';

    #[must_use]
    pub fn key(number: u32) -> SmolStr {
        smol_str::format_smolstr!("{}{number}", Self::KEY_PREFIX)
    }

    /// `None` for a chunk that the server did not write.
    pub(super) fn number_of(chunk: &Chunk) -> Option<u32> {
        chunk
            .idempotency_key
            .as_ref()?
            .strip_prefix(Self::KEY_PREFIX)?
            .parse()
            .ok()
    }

    /// `resuming` is the attempt, if any, that has said that it continues earlier output.
    #[must_use]
    pub fn into_chunk(self, resuming: u32) -> NewChunk {
        NewChunk {
            idempotency_key: Some(Self::key(self.number)),
            claim: Some(ChunkClaim {
                attempt: self.attempt,
                resume: resuming == self.attempt,
                is_last: false,
            }),
            part: Some(ChunkPart::plain(self.part)),
            ..NewChunk::empty()
        }
    }
}

/// The claim under which a chunk is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkClaim {
    pub attempt: u32,
    /// Whether the chunk continues the text of earlier attempts.
    pub resume: bool,
    /// Whether the task ends after it. If so it is acknowledged only once all earlier chunks are on disk, regardless of
    /// `stream.ack`.
    pub is_last: bool,
}

impl ChunkClaim {
    /// Stands for no claim: its empty chunk has the owner append the server's parts, and is acknowledged after them.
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
            content: Piece::default(),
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

    /// Attaches a claim. Keys are scoped to the attempt, so a restarted attempt's chunks are not taken for duplicates.
    #[must_use]
    pub fn under(self, claim: ChunkClaim) -> Self {
        // Cannot collide: client keys contain no control characters.
        let own = |key| smol_str::format_smolstr!("\u{2}{}/{key}", claim.attempt);
        Self {
            idempotency_key: self.idempotency_key.map(own),
            claim: Some(claim),
            ..self
        }
    }
}

const ATTEMPT: &str = "\"attempt\":";
const RESTART: &str = "\"restart\":true,";
const KEEP_SEQ: &str = "\"keep_seq\":";
const PART: &str = "\"part\":";

/// The fields at the front of a body, which are read without parsing the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub attempt: u32,
    /// If the chunk restarts the output: the last seq that is kept, or 0.
    pub restart: Option<u64>,
    pub kind: PartKind,
}

impl Header {
    #[must_use]
    pub fn of(body: &Json) -> Self {
        let mut rest = body.as_bytes().get(1..).unwrap_or_default();
        let attempt = take_number(&mut rest, ATTEMPT).unwrap_or(1);
        let restart = rest.strip_prefix(RESTART.as_bytes()).map(|after| {
            rest = after;
            take_number(&mut rest, KEEP_SEQ).unwrap_or(0)
        });

        let kind = rest
            .strip_prefix(PART.as_bytes())
            .and_then(PartKind::of_encoded);
        Self {
            attempt,
            restart,
            kind: kind.unwrap_or(PartKind::Text),
        }
    }

    /// The last seq that the chunk's restart keeps, if it keeps any.
    #[must_use]
    pub fn keep_seq(self) -> Option<u64> {
        self.restart.filter(|keep_seq| *keep_seq > 0)
    }

    fn write(self, out: &mut Vec<u8>) {
        out.push(b'{');
        if self.attempt > 1 {
            out.extend_from_slice(format!("{ATTEMPT}{},", self.attempt).as_bytes());
        }
        if self.restart.is_some() {
            out.extend_from_slice(RESTART.as_bytes());
        }
        if let Some(keep_seq) = self.keep_seq() {
            out.extend_from_slice(format!("{KEEP_SEQ}{keep_seq},").as_bytes());
        }
    }
}

fn take_number<N: std::str::FromStr>(rest: &mut &[u8], name: &str) -> Option<N> {
    let field = rest.strip_prefix(name.as_bytes())?;
    let (digits, after) = field.split_at(memchr::memchr(b',', field)?);
    *rest = &after[1..];
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The payload of the `stream.restart` that precedes a chunk, if any. It has `keep_seq` for a reader of parts, and for
/// others only if something is kept.
#[must_use]
pub fn restart_before(seq: u64, body: &Json, reads_parts: bool) -> Option<Json> {
    let header = Header::of(body);
    let keep_seq = header.restart?;
    let mut restart = serde_json::json!({ "attempt": header.attempt, "after_seq": seq - 1 });
    if reads_parts || keep_seq > 0 {
        restart["keep_seq"] = keep_seq.into();
    }
    Some(Json::of(&restart))
}

/// The events that deliver these chunks to readers.
#[must_use]
pub fn events_of<'a>(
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
    /// Chosen by the producer.
    pub idempotency_key: Option<SmolStr>,
}

/// How the body of a lost chunk begins. No worker's does, since the fields of its parts are sorted.
const LOST: &str = r#"{"part":{"type":"data","name":"chunks_lost","id":"lost","data":{}},"#;

impl Chunk {
    /// Takes the place of a chunk that the store has lost, so that seqs have no gap. It folds into a `data` part.
    #[must_use]
    pub fn lost(seq: u64) -> Self {
        let rest = r#""content":"","kind":"artifact","timestamp":"1970-01-01T00:00:00.000Z","metadata":{}}"#;
        let body = Json::from_trusted_bytes(format!("{LOST}\"seq\":{seq},{rest}").into());
        Self {
            seq,
            body,
            idempotency_key: None,
        }
    }

    /// Whether this is the body of a [`Self::lost`] chunk.
    #[must_use]
    pub fn is_lost(body: &Json) -> bool {
        body.as_bytes().starts_with(LOST.as_bytes())
    }

    /// Encodes `new` as the chunk after those of `before`, the last of which ends with `half`.
    pub(super) fn encode(
        before: Summary,
        half: Option<HighSurrogate>,
        new: NewChunk,
        now: Timestamp,
    ) -> Self {
        let seq = before.last_seq + 1;
        let is_new_attempt = new
            .claim
            .is_some_and(|claim| claim.attempt > before.attempt.max(1) && !claim.resume);
        let header = Header {
            attempt: new
                .claim
                .map_or(0, |claim| claim.attempt)
                .max(before.attempt),
            restart: Some(before.keep_seq)
                .filter(|keep_seq| is_new_attempt && *keep_seq < before.last_seq),
            kind: new
                .part
                .as_ref()
                .and_then(|typed| PartKind::of_encoded(typed.part.as_bytes()))
                .unwrap_or(PartKind::Text),
        };

        let mut out = Vec::with_capacity(new.output_bytes() + new.metadata.as_bytes().len() + 120);
        let half = half.filter(|_| header.restart.is_none());

        // Other parts pass the half of a character on to the next text.
        let (content, half) = if header.kind == PartKind::Text {
            new.content.behind(half)
        } else {
            (String::new(), half)
        };

        header.write(&mut out);
        if let Some(typed) = &new.part {
            out.extend_from_slice(PART.as_bytes());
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
        if let Some(half) = half {
            out.extend_from_slice(HALF.as_bytes());
            out.extend_from_slice(half.digits().as_bytes());
            out.push(b'"');
        }

        out.push(b'}');
        Self {
            seq,
            body: Json::from_trusted_bytes(out.into()),
            idempotency_key: new.idempotency_key,
        }
    }

    /// The trailing high surrogate, which the next chunk needs.
    pub(super) fn half(&self) -> Option<HighSurrogate> {
        // Without one the body ends with the metadata, which is an object.
        let (before, digits) = self
            .body
            .as_bytes()
            .strip_suffix(b"\"}")?
            .split_last_chunk::<4>()?;
        let digits = std::str::from_utf8(digits)
            .ok()
            .filter(|_| before.ends_with(HALF.as_bytes()))?;
        HighSurrogate::read(digits)
    }

    /// Bytes counted against the memory limits.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.body.as_bytes().len()
            + self.idempotency_key.as_ref().map_or(0, |key| key.len())
            + CHUNK_OVERHEAD_BYTES
    }
}

/// Precedes the trailing high surrogate in a chunk's body.
const HALF: &str = ",\"half\":\"";

/// Memory per chunk besides its text: the entry and its slot in the key index.
const CHUNK_OVERHEAD_BYTES: usize = 128;
