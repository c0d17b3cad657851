//! Parses and encodes the messages on a task's channel, which streams input from the client and
//! output from the provider.
//!
//! A JavaScript sender can split a character between two text chunks, in the middle of a UTF-16
//! surrogate pair. The first half (the high surrogate) is then stored at the end of its chunk, and
//! the complete character is delivered with the next chunk.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::{ChannelChunk, ChannelDirection, Checksum, SEQ_MAX, StreamTrailer};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::{Json, LossyString, parse_object};
use crate::base::unknown_fields::{parse_checked, parse_checked_beside};
use crate::limit;
use crate::limits::{Limits, check_document};
use crate::streams::piece::{self, HighSurrogate, TextPiece};
use crate::tasks::finish_requests::{CancelRequest, CompleteRequest, FailRequest};
use crate::tasks::record::TaskOutcome;
use crate::tasks::record::progress::{Checkpoint, Percent, TaskProgress};

/// The fields with which a worker names its claim. The channel reads them.
const CLAIM_FIELDS: &[&str] = &["attempt", "resume"];

fn invalid_field(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

fn check_seq(seq: u64) -> Result<u64, Refusal> {
    if seq <= SEQ_MAX {
        Ok(seq)
    } else {
        Err(invalid_field("seq", format!("must be from 0 to {SEQ_MAX}")))
    }
}

/// The options with which a client subscribes to the channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelJoinRequest {
    /// Whether to send the stored chunks to the joining agent. By default, stored chunks are sent
    /// only if the agent has never received a chunk. The agent then gets the chunks that the other
    /// party has sent.
    pub replay: Option<bool>,
    /// Replays only the input after this sequence number.
    pub input_after_seq: Option<u64>,
    /// Replays only the output after this sequence number.
    pub output_after_seq: Option<u64>,
}

impl ChannelJoinRequest {
    /// Parses a join payload. A payload that is not a JSON object gives the default options.
    ///
    /// # Errors
    /// Fails with `invalid_payload` if a field is invalid.
    pub fn parse(payload: &str) -> Result<Self, Refusal> {
        #[derive(Deserialize)]
        struct Payload {
            replay: Option<bool>,
            input_after_seq: Option<u64>,
            output_after_seq: Option<u64>,
        }

        if !payload.trim_start().starts_with('{') {
            return Ok(Self::default());
        }

        let Payload {
            replay,
            input_after_seq,
            output_after_seq,
        } = parse_object(payload)?;
        Ok(Self {
            replay,
            input_after_seq,
            output_after_seq,
        })
    }

    /// Returns the sequence number after which to resume this direction.
    #[must_use]
    pub const fn after_seq(&self, direction: ChannelDirection) -> Option<u64> {
        match direction {
            ChannelDirection::Input => self.input_after_seq,
            ChannelDirection::Output => self.output_after_seq,
        }
    }
}

/// A chunk as the sender sent it, before split characters are rejoined.
#[derive(Clone, Debug)]
pub struct SentChunk {
    pub seq: u64,
    content: SentChunkContent,
}

#[derive(Clone, Debug)]
enum SentChunkContent {
    Text(TextPiece),
    Binary(Vec<u8>),
}

impl SentChunk {
    /// Whether the chunk starts with the second half of a UTF-16 surrogate pair.
    #[must_use]
    pub fn starts_with_low_surrogate(&self) -> bool {
        matches!(&self.content, SentChunkContent::Text(piece) if piece.starts_with_low_surrogate())
    }

    /// Builds the chunk to store. If the previous chunk ended with the first half of a UTF-16
    /// surrogate pair, pass that half as `previous_surrogate`. The half is added to the start of
    /// this chunk.
    #[must_use]
    pub fn into_chunk_after(self, previous_surrogate: Option<HighSurrogate>) -> ChannelChunk {
        let (bytes, is_base64) = match self.content {
            SentChunkContent::Binary(bytes) => (bytes, true),
            SentChunkContent::Text(piece) => {
                let (text, trailing_surrogate) = piece.join_after(previous_surrogate);
                let mut bytes = text.into_bytes();
                // The chunk may end with half of a character. Store that half too, so that the node
                // that receives the next chunk can complete the character.
                bytes.extend(
                    trailing_surrogate
                        .into_iter()
                        .flat_map(HighSurrogate::bytes),
                );
                (bytes, false)
            }
        };

        ChannelChunk {
            seq: self.seq,
            bytes,
            is_base64,
        }
    }
}

/// Parses a chunk.
///
/// # Errors
/// Fails with `invalid_payload` if a field is invalid, or with `payload_too_large`.
pub fn parse_chunk(payload: &str, limits: &Limits) -> Result<SentChunk, Refusal> {
    #[derive(Deserialize)]
    struct Push {
        #[serde(deserialize_with = "piece::from_json")]
        chunk: Option<TextPiece>,
        seq: u64,
        encoding: Option<String>,
    }

    let Push {
        chunk,
        seq,
        encoding,
    } = parse_checked_beside(payload, CLAIM_FIELDS)?;
    let chunk = chunk.ok_or_else(|| invalid_field("chunk", "chunk: expected a string"))?;
    let is_base64 = match encoding.as_deref() {
        None => false,
        Some("base64") => true,
        Some(_) => {
            return Err(invalid_field(
                "encoding",
                "must be \"base64\", or absent for text",
            ));
        }
    };

    let content =
        if is_base64 {
            let decoded = if chunk.surrogates.is_empty() {
                STANDARD.decode(&chunk.text).ok()
            } else {
                None
            };
            SentChunkContent::Binary(decoded.ok_or_else(|| {
                invalid_field("chunk", "must be base64, including any `=` padding")
            })?)
        } else {
            SentChunkContent::Text(chunk)
        };

    let size = match &content {
        SentChunkContent::Binary(bytes) => bytes.len(),
        SentChunkContent::Text(piece) => piece.text.len(),
    };
    if size > limits.task_channel_chunk_bytes_max {
        return Err(
            limit!(limits, task_channel_chunk_bytes_max).too_large_error(
                ErrorCode::PayloadTooLarge,
                "chunk",
                "bytes, decoded",
            ),
        );
    }

    Ok(SentChunk {
        seq: check_seq(seq)?,
        content,
    })
}

impl ChannelChunk {
    /// Returns the high surrogate at the end of a text chunk, if any. The complete character is
    /// part of the next chunk.
    #[must_use]
    pub fn trailing_surrogate(&self) -> Option<HighSurrogate> {
        if self.is_base64 {
            return None;
        }
        HighSurrogate::split_from(&self.bytes).map(|(_, surrogate)| surrogate)
    }

    /// Returns the chunk's bytes without a trailing high surrogate.
    #[must_use]
    pub fn complete_bytes(&self) -> &[u8] {
        if self.is_base64 {
            return &self.bytes;
        }
        HighSurrogate::split_from(&self.bytes).map_or(&self.bytes, |(content, _)| content)
    }

    /// Builds the payload that is sent to the other side.
    #[must_use]
    pub fn payload(&self) -> Json {
        #[derive(Serialize)]
        struct Payload<'a> {
            chunk: &'a str,
            seq: u64,
            #[serde(skip_serializing_if = "Option::is_none")]
            encoding: Option<&'static str>,
        }

        let encoded;
        let (chunk, encoding) = match std::str::from_utf8(self.complete_bytes()) {
            Ok(text) if !self.is_base64 => (text, None),
            _ => {
                encoded = STANDARD.encode(&self.bytes);
                (encoded.as_str(), Some("base64"))
            }
        };

        Json::from_value(&Payload {
            chunk,
            seq: self.seq,
            encoding,
        })
    }
}

/// Parses a stream's checksum and size. Fails with `invalid_payload` if a field is invalid.
pub fn parse_trailer(payload: &str) -> Result<StreamTrailer, Refusal> {
    #[derive(Deserialize)]
    struct Push {
        checksum: String,
        total_size: u64,
    }
    let Push {
        checksum,
        total_size,
    } = parse_checked_beside(payload, CLAIM_FIELDS)?;
    let checksum = Checksum::parse(&checksum).ok_or_else(|| {
        invalid_field(
            "checksum",
            "must be a SHA-256 hash, written as 64 lower-case hex digits",
        )
    })?;

    Ok(StreamTrailer {
        checksum,
        total_size,
    })
}

/// Parses a progress report. Fails with `invalid_payload` if a field is invalid.
pub fn parse_progress(payload: &str, limits: &Limits) -> Result<TaskProgress, Refusal> {
    #[derive(Deserialize)]
    struct Push {
        percent: f64,
        message: Option<LossyString>,
    }
    let Push { percent, message } = parse_checked_beside(payload, CLAIM_FIELDS)?;
    let percent = Percent::new(percent)
        .ok_or_else(|| invalid_field("percent", "must be a number from 0 to 100"))?;
    let chars_max = limits.progress_message_chars_max;
    if message
        .as_ref()
        .is_some_and(|message| message.0.chars().count() > chars_max)
    {
        return Err(invalid_field(
            "message",
            format!("must have at most {chars_max} characters"),
        )
        .with_limit(&limit!(limits, progress_message_chars_max)));
    }

    Ok(TaskProgress {
        percent,
        message: message.map(|message| message.0),
    })
}

/// Parses a checkpoint.
///
/// # Errors
/// Fails with `invalid_payload` if a field is invalid.
pub fn parse_checkpoint(payload: &str, limits: &Limits) -> Result<Checkpoint, Refusal> {
    #[derive(Deserialize)]
    struct Push {
        state: Json,
        seq: u64,
    }
    let Push { state, seq } = parse_checked_beside(payload, CLAIM_FIELDS)?;
    check_document(&state, "state", limit!(limits, task_checkpoint_bytes_max))?;
    Ok(Checkpoint {
        seq: check_seq(seq)?,
        state,
    })
}

/// Parses a task's result. Fails if the payload is not an object.
pub fn parse_result(payload: &str) -> Result<TaskOutcome, Refusal> {
    parse_checked(payload).map(CompleteRequest::into_outcome)
}

/// Parses the provider's error. Fails with `invalid_payload` if a field is invalid.
pub fn parse_error(payload: &str) -> Result<TaskOutcome, Refusal> {
    parse_checked(payload).map(FailRequest::into_outcome)
}

/// Parses the client's cancellation reason. Fails with `invalid_payload` if a field is invalid.
pub fn parse_cancel_reason(payload: &str) -> Result<Option<String>, Refusal> {
    parse_checked(payload).map(CancelRequest::reason)
}
