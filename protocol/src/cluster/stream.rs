//! The messages that nodes exchange about a task's output stream. Only one node, the stream's
//! *owner*, writes the stream. Any other node that has readers or writers of the stream is a
//! *follower*. A follower forwards its producer's chunks to the owner as *requests*, and receives the
//! stored chunks from it.
//!
//! A follower may try to follow a stream several times. It numbers these attempts, so that it can
//! recognise late messages from an earlier one. Requests are numbered too, and a response carries
//! the number of its request. If the owner changes, the follower resends its unanswered requests to
//! the new owner, in order. Resending is safe because every forwarded chunk has an idempotency key.
//!
//! A chunk's *seq* is its sequence number. The *producer* is the worker that writes the chunks.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::{Json, as_bytes};
use crate::base::time::Timestamp;
use crate::streams::chunk::{Chunk, ChunkClaim, ChunkKind, ChunkPart, NewChunk};
use crate::streams::piece::{TextPiece, UnpairedSurrogates};
use crate::tasks::record::TaskStatus;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamMessage {
    pub task: TaskId,
    /// Identifies the follower's attempt to follow the stream. Each attempt has a new number, so
    /// the follower can recognise late messages from an earlier attempt.
    #[serde(rename = "follow")]
    pub follow_attempt: u64,
    #[serde(rename = "what")]
    pub message: StreamPeerMessage,
}

/// The content of a message about a task's stream. The *owner* is the node that writes the stream.
/// A *follower* is another node that has readers or writers of the stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StreamPeerMessage {
    /// To the owner: starts following.
    Follow {
        /// The follower has all chunks up to this seq.
        after: u64,
        /// The newest epoch that the follower has seen. The store increments the epoch whenever the
        /// stream gets a new owner, so an owner with an older epoch has been replaced.
        epoch: u64,
        /// Whether to send chunks as well as responses.
        chunks: bool,
    },
    /// To the owner: stops following.
    Unfollow,
    /// To the owner: a forwarded request.
    Request {
        /// Matches the response to the request.
        number: u64,
        request: StreamRequest,
    },
    /// To a follower: confirms a `Follow` request, and reports the stream's current position. The
    /// chunks are sent in later messages.
    Following {
        /// The owner's epoch.
        epoch: u64,
        /// The oldest sequence number that is still available.
        first_seq: u64,
        /// The owner will send the chunks after this sequence number. Normally, `from` equals the
        /// `after` of the `Follow` request. It is higher if the owner no longer has the earliest
        /// requested chunks in memory. The skipped chunks are then available only from the store.
        from: u64,
        /// The sequence number of the newest chunk. The follower is behind until that chunk
        /// arrives.
        last_seq: u64,
        /// When the task last changed. If the follower's copy of the task is older than this, the
        /// follower reads the task from the store again.
        updated_at: Timestamp,
        /// The checksum of the chunk `from`. The follower compares it with its own copy of that
        /// chunk, to check that both nodes have the same output so far.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from_checksum: Option<u32>,
        /// The checksum of the chunk `last_seq`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        last_checksum: Option<u32>,
        /// The database's era in which the owner knows that its chunks are stored. The *era* is a
        /// number that changes with each failover.
        era: u64,
    },
    /// To a follower: new chunks, in order, all of them durable.
    Chunks { chunks: Vec<WireChunk> },
    /// To a follower: the stored task has changed and may have ended. This arrives after all
    /// earlier chunks.
    Changed,
    /// To a follower: the sender does not own this stream, or no longer does.
    NotOwner,
    /// To a follower: responses, by request number.
    #[serde(rename = "Answers")]
    Responses(Vec<(u64, StreamResponse)>),
    /// Sent by a node that is about to become the stream's owner. If the receiving node currently
    /// owns the stream, it must store its pending chunks and give up the stream.
    Release,
    /// The reply to [`StreamPeerMessage::Release`], which confirms that the sender does not own the
    /// stream now.
    Released,
    /// Tells a follower that the sender no longer owns the stream, like
    /// [`StreamPeerMessage::NotOwner`], but also names the new owner. The new owner is
    /// `producer_node`, the node that the stream's worker is connected to.
    Moved { producer_node: SmolStr, epoch: u64 },
}

/// A follower's request that the owner appends a chunk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamRequest {
    /// The agent that has sent the chunk.
    pub by: AgentId,
    pub chunk: WireNewChunk,
}

/// The result of a [`StreamRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StreamResponse {
    /// The chunk is acknowledged with this seq.
    Seq(u64),
    Refused(WireRefusal),
}

/// A stored chunk on its way to a follower.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WireChunk {
    #[serde(rename = "s")]
    pub seq: u64,
    /// The chunk's body as clients get it.
    #[serde(rename = "b", with = "as_bytes")]
    pub body: Json,
    /// The producer's idempotency key.
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    pub key: Option<SmolStr>,
}

impl From<Chunk> for WireChunk {
    fn from(chunk: Chunk) -> Self {
        Self {
            seq: chunk.seq,
            body: chunk.body,
            key: chunk.idempotency_key,
        }
    }
}

impl From<WireChunk> for Chunk {
    fn from(chunk: WireChunk) -> Self {
        Self {
            seq: chunk.seq,
            body: chunk.body,
            idempotency_key: chunk.key,
        }
    }
}

/// A chunk on its way to the owner.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WireNewChunk {
    #[serde(rename = "c")]
    pub content: String,
    /// A chunk boundary can split a UTF-16 surrogate pair. This field contains any such half at the
    /// start or end of the chunk.
    #[serde(
        rename = "h",
        default,
        skip_serializing_if = "UnpairedSurrogates::is_empty"
    )]
    pub halves: UnpairedSurrogates,
    #[serde(rename = "t")]
    pub kind: ChunkKind,
    #[serde(rename = "m", with = "as_bytes")]
    pub metadata: Json,
    /// The producer's idempotency key, or one generated by the follower.
    #[serde(rename = "k")]
    pub key: SmolStr,
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<ChunkClaim>,
    #[serde(
        rename = "p",
        default,
        with = "crate::base::json::as_text",
        skip_serializing_if = "Option::is_none"
    )]
    pub part: Option<Box<ChunkPart>>,
}

impl WireNewChunk {
    /// Converts a chunk for forwarding. `generate_key` is called only if the chunk has no
    /// idempotency key.
    #[must_use]
    pub fn new(chunk: NewChunk, generate_key: impl FnOnce() -> SmolStr) -> Self {
        let NewChunk {
            content:
                TextPiece {
                    text: content,
                    surrogates: halves,
                },
            kind,
            metadata,
            idempotency_key,
            claim,
            part,
        } = chunk;

        Self {
            content,
            halves,
            kind,
            metadata,
            key: idempotency_key.unwrap_or_else(generate_key),
            claim,
            part,
        }
    }

    /// Returns whether this only asks the owner to commit the earlier chunks.
    #[must_use]
    pub fn is_flush(&self) -> bool {
        self.claim.is_some_and(|claim| claim.is_last)
    }

    #[must_use]
    pub fn into_chunk(self) -> NewChunk {
        let Self {
            content: text,
            halves,
            kind,
            metadata,
            key,
            claim,
            part,
        } = self;

        NewChunk {
            content: TextPiece {
                text,
                surrogates: halves,
            },
            kind,
            metadata,
            idempotency_key: Some(key),
            claim,
            part,
        }
    }
}

/// An API error ([`Refusal`]) as it is sent between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRefusal {
    reason: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    status: Option<String>,
    /// The error's extra fields, as pairs of name and JSON text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    details: Vec<(String, String)>,
}

impl From<&Refusal> for WireRefusal {
    fn from(refusal: &Refusal) -> Self {
        Self {
            reason: refusal.code.reason().into(),
            field: refusal.field.as_deref().map(Into::into),
            message: refusal.message.clone(),
            retry_after_ms: refusal.retry_after_ms,
            status: refusal.status.map(Into::into),
            details: refusal
                .details
                .iter()
                .map(|(name, value)| (name.to_string(), value.as_str().into()))
                .collect(),
        }
    }
}

impl From<WireRefusal> for Refusal {
    /// A reason unknown to this version becomes a retryable internal error.
    fn from(wire: WireRefusal) -> Self {
        let known_code = ErrorCode::ALL
            .iter()
            .find(|code| code.reason() == wire.reason);
        Self {
            code: known_code.copied().unwrap_or(ErrorCode::Internal),
            field: wire.field.map(Into::into),
            message: wire.message,
            retry_after_ms: wire.retry_after_ms,
            status: wire
                .status
                .as_deref()
                .and_then(TaskStatus::parse)
                .map(TaskStatus::as_str),
            details: wire
                .details
                .into_iter()
                .filter_map(|(name, value)| Some((name.into(), serde_json::from_str(&value).ok()?)))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::NodeMessage;

    #[test]
    fn messages_round_trip() {
        let chunk = Chunk {
            seq: 3,
            body: Json::from_trusted_bytes(
                r#"{"seq":3,"content":"hällo"}"#.as_bytes().to_vec().into(),
            ),
            idempotency_key: Some("k".into()),
        };

        let refusal = Refusal::new(ErrorCode::Unauthorized);
        let task = TaskId::from_bytes([7; 16]);
        for what in [
            StreamPeerMessage::Follow {
                after: 5,
                epoch: 3,
                chunks: true,
            },
            StreamPeerMessage::Chunks {
                chunks: vec![chunk.into()],
            },
            StreamPeerMessage::Responses(vec![
                (1, StreamResponse::Seq(4)),
                (2, StreamResponse::Refused(WireRefusal::from(&refusal))),
            ]),
            StreamPeerMessage::Release,
            StreamPeerMessage::Request {
                number: 9,
                request: StreamRequest {
                    by: AgentId::from_bytes([1; 16]),
                    chunk: WireNewChunk::new(NewChunk::empty(), || "k".into()),
                },
            },
        ] {
            let message = NodeMessage::Stream(StreamMessage {
                task,
                follow_attempt: 1,
                message: what,
            });
            assert_eq!(
                NodeMessage::decode(&message.encode().unwrap()).unwrap(),
                message
            );
        }
    }

    #[test]
    fn refusals_arrive_as_they_left() {
        for refusal in [
            Refusal::rate_limited(17),
            Refusal::wrong_status(ErrorCode::TaskNotActive, "completed"),
            Refusal::field(ErrorCode::InvalidPayload, "content", "too long"),
        ] {
            assert_eq!(Refusal::from(WireRefusal::from(&refusal)), refusal);
        }

        let newer = WireRefusal {
            reason: "something new".into(),
            field: None,
            message: None,
            retry_after_ms: None,
            status: None,
            details: Vec::new(),
        };
        assert_eq!(Refusal::from(newer).code, ErrorCode::Internal);
    }
}
