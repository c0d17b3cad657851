//! Validates a request that adds a chunk to a task's stream.
//!
//! A chunk contains either text or a part. A `step` part marks the end of a step. Only a `step`
//! part may carry step records and a checkpoint.

use serde::Deserialize;
use smol_str::SmolStr;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, LossyString};
use crate::limit;
use crate::limits::{Limits, check_document};
use crate::step_records::log::NewLogLine;
use crate::step_records::record::StepRecord;
use crate::step_records::writes::StepWrites;
use crate::streams::chunk::{ChunkKind, ChunkPart, NewCheckpoint, NewChunk};
use crate::streams::part::{PartKind, StreamPart};
use crate::streams::piece::{self, TextPiece};

/// A chunk that a worker sends, in the same format on every transport.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
pub struct ChunkRequest {
    /// The task, unless the path or topic identifies it.
    #[schema(ignore)]
    pub task_id: Option<Json>,
    /// Text; required without a `part`. A surrogate pair split across chunks is rejoined.
    #[serde(default, deserialize_with = "piece::from_json")]
    #[schema(value_type = String)]
    pub content: Option<TextPiece>,
    /// `chat` or `artifact` (default).
    #[schema(value_type = Option<ChunkKind>)]
    pub kind: Option<Json>,
    /// An object.
    #[schema(value_type = Option<Object>)]
    pub metadata: Option<Json>,
    /// Deduplicates repeated sends of the chunk.
    #[schema(value_type = Option<String>)]
    pub idempotency_key: Option<LossyString>,
    /// The claim's attempt number, if the worker has claimed the task.
    pub attempt: Option<u32>,
    /// Set this on the first chunk of an attempt to continue the output of earlier attempts.
    /// Without it, readers are told that the output starts over.
    pub resume: Option<bool>,
    /// Set this on a `step` part to make readers discard all earlier output, even that of finished steps.
    pub restart: Option<bool>,
    /// An object whose `type` is `text`, `reasoning`, `tool_call`, `tool_result`, `file`, `data`, `task`, `step`, `message`
    /// or `raw`. Only text has `content`.
    #[schema(value_type = Option<Object>)]
    pub part: Option<Json>,
    /// Any JSON to store atomically with a `step` part. The next claim includes it.
    pub checkpoint: Option<Json>,
    /// New or changed step records, which are stored atomically with a `step` part.
    pub records: Option<Vec<StepRecord>>,
    /// With a `step` part: new lines of the handler's log.
    pub logs: Option<Vec<NewLogLine>>,
}

impl ChunkRequest {
    /// Returns the id of the task that the chunk is for.
    ///
    /// # Errors
    /// Fails with `invalid_payload` if the id is missing, and with `unauthorized` if it is
    /// malformed.
    pub fn parse_task_id(&self) -> Result<TaskId, Refusal> {
        if self
            .task_id
            .as_ref()
            .is_none_or(|id| ["null", "\"\""].contains(&id.as_str()))
        {
            let message = "is missing. Specify the id of the task that the chunk belongs to";
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "task_id",
                message,
            ));
        }

        let text: Option<String> = self.task_id.as_ref().and_then(|id| id.parse().ok());
        text.and_then(|id| id.parse().ok())
            .ok_or_else(|| ErrorCode::Unauthorized.into())
    }

    /// Validates the request. `header_key` is the `Idempotency-Key` header, which applies if the
    /// body has no key.
    ///
    /// # Errors
    /// Fails with `invalid_content`, `invalid_kind` or `invalid_payload`.
    pub fn into_chunk(
        self,
        header_key: Option<&str>,
        limits: &Limits,
    ) -> Result<NewChunk, Refusal> {
        let limit = limit!(limits, chunk_content_bytes_max);
        let invalid = || {
            Refusal::field(
                ErrorCode::InvalidContent,
                "content",
                format!("must be a string of at most {} bytes", limit.value),
            )
            .with_limit(&limit)
        };

        let content = self
            .content
            .or_else(|| self.part.as_ref().map(|_| TextPiece::default()));
        let mut content = content
            .filter(|piece| piece.text.len() <= limit.value)
            .ok_or_else(invalid)?;

        let steps = StepWrites::from_request(self.records, self.logs, limits)?;
        let step_fields = StepFields {
            checkpoint: self.checkpoint,
            steps,
            discards_all: self.restart == Some(true),
        };
        let part = parse_part(self.part, step_fields, &mut content, limits)?;

        let kind = match self.kind {
            None => ChunkKind::default(),
            Some(kind) => kind
                .parse::<Option<ChunkKind>>()
                .map(Option::unwrap_or_default)
                .map_err(|_| {
                    Refusal::field(
                        ErrorCode::InvalidKind,
                        "kind",
                        "must be \"chat\" or \"artifact\"",
                    )
                })?,
        };

        let metadata = self.metadata.unwrap_or_else(Json::empty_object);
        check_document(
            &metadata,
            "metadata",
            limit!(limits, chunk_metadata_bytes_max),
        )?;

        if !metadata.as_bytes().starts_with(b"{") {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "metadata",
                "must be an object",
            ));
        }

        let key = self
            .idempotency_key
            .as_ref()
            .map(|key| key.0.as_str())
            .or(header_key);
        Ok(NewChunk {
            content,
            kind,
            metadata,
            claim: None,
            part,
            idempotency_key: key
                .map(|key| check_idempotency_key(key, limits))
                .transpose()?,
        })
    }
}

/// The fields of a request that need a `step` part.
struct StepFields {
    checkpoint: Option<Json>,
    steps: Option<StepWrites>,
    discards_all: bool,
}

impl StepFields {
    /// Returns the name of a field that the request has.
    const fn first_name(&self) -> Option<&'static str> {
        if self.checkpoint.is_some() {
            Some("checkpoint")
        } else if self.steps.is_some() {
            Some("records")
        } else if self.discards_all {
            Some("restart")
        } else {
            None
        }
    }
}

/// Validates the structured part of a chunk, together with its checkpoint and step records. The
/// `text` of a text part is moved to `content`.
fn parse_part(
    sent: Option<Json>,
    step_fields: StepFields,
    content: &mut TextPiece,
    limits: &Limits,
) -> Result<Option<Box<ChunkPart>>, Refusal> {
    if let Some(sent) = &sent {
        check_document(sent, "part", limit!(limits, task_document_bytes_max))?;
    }
    let part = sent
        .map(|sent| StreamPart::parse(&sent, "part", PartKind::WORKER_KINDS))
        .transpose()?;

    let is_step_part = part
        .as_ref()
        .is_some_and(|part| part.kind == PartKind::Step);
    if !is_step_part && let Some(field) = step_fields.first_name() {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            field,
            "is allowed only when `part.type` is \"step\"",
        ));
    }

    let Some(mut part) = part else {
        return Ok(None);
    };

    if part.kind != PartKind::Text && !content.is_empty() {
        return Err(Refusal::field(
            ErrorCode::InvalidContent,
            "content",
            "must be empty unless `part.type` is \"text\"",
        ));
    }

    match part.text.take_if(|_| part.kind == PartKind::Text) {
        Some(text) if content.is_empty() => *content = text.into(),
        Some(text) if text != content.text => {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "part.text",
                "must be omitted. Send the text in `content`",
            ));
        }
        _ => {}
    }

    let checkpoint = step_fields
        .checkpoint
        .map(|sent| NewCheckpoint::parse(sent, limits))
        .transpose()?;
    Ok(Some(Box::new(ChunkPart {
        part: Json::from_value(&part),
        checkpoint,
        steps: step_fields.steps,
        discards_all: step_fields.discards_all,
    })))
}

fn check_idempotency_key(key: &str, limits: &Limits) -> Result<SmolStr, Refusal> {
    let is_valid = !key.is_empty()
        && key.len() <= limits.idempotency_key_bytes_max
        && !key.chars().any(char::is_control);
    if is_valid {
        return Ok(key.into());
    }

    let message = format!(
        "must have 1 to {} bytes without control characters",
        limits.idempotency_key_bytes_max
    );
    Err(
        Refusal::field(ErrorCode::InvalidPayload, "idempotency_key", message)
            .with_limit(&limit!(limits, idempotency_key_bytes_max)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(json: &str) -> Result<NewChunk, ErrorCode> {
        let request: ChunkRequest =
            serde_json::from_str(json).map_err(|_| ErrorCode::MalformedRequest)?;
        request
            .into_chunk(Some("header"), &Limits::default())
            .map_err(|refusal| refusal.code)
    }

    #[test]
    fn chunks_are_checked_alike_on_every_path() {
        let good = chunk(r#"{"content":"a\ud800b","kind":"chat","metadata":{"n":1}}"#).unwrap();
        assert_eq!(
            (good.content, good.kind),
            ("a\u{FFFD}b".to_owned().into(), ChunkKind::Chat)
        );
        assert!(chunk(r#"{"content":""}"#).unwrap().content.is_empty());
        assert_eq!(good.idempotency_key.as_deref(), Some("header"));
        assert_eq!(
            chunk(r#"{"content":"a","kind":null}"#).unwrap().kind,
            ChunkKind::Artifact
        );

        assert_eq!(
            chunk(r#"{"content":"a","idempotency_key":"k"}"#)
                .unwrap()
                .idempotency_key
                .as_deref(),
            Some("k")
        );

        let long = format!("{{\"content\":\"{}\"}}", "é".repeat(32 * 1024 + 1));
        for (json, code) in [
            ("{}", ErrorCode::InvalidContent),
            (long.as_str(), ErrorCode::InvalidContent),
            (r#"{"content":"a","kind":"video"}"#, ErrorCode::InvalidKind),
            (r#"{"content":"a","kind":7}"#, ErrorCode::InvalidKind),
            (
                r#"{"content":"a","metadata":[]}"#,
                ErrorCode::InvalidPayload,
            ),
            (
                r#"{"content":"a","idempotency_key":""}"#,
                ErrorCode::InvalidPayload,
            ),
            (r#"{"content":7}"#, ErrorCode::MalformedRequest),
        ] {
            assert_eq!(chunk(json).unwrap_err(), code, "{json}");
        }
    }
}
