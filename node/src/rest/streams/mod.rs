//! Endpoints for a task's stream. This file serves reads, either as one JSON response or as
//! server-sent events ([`events`]). [`chunk`] and [`chunk_lines`] accept new chunks, and
//! [`tickets`] authenticates readers that cannot set headers.
//!
//! Restoring the store from a backup can lose chunks that readers have already seen. If the task
//! then continues, its stream gets a new generation number. A resuming reader passes the generation
//! that it knows, so that the server can tell whether the reader's chunks are still valid.
//!
//! A reader may reconnect with the id of the stream's final event (`ResumeCursor::End`). This node
//! then asks the store whether the stream has really ended. The node cannot rely on its in-memory
//! copy of the stream. The reader may have received the final event from another node, before this
//! node learned of it.
//!
//! A task's *parties* are the agents that submit and run it, and their owners.

pub mod chunk;
pub mod chunk_lines;
pub mod events;
pub mod tickets;

use axum::response::IntoResponse;
use http::StatusCode;
use http::header::HeaderMap;
use muster_actors::streams::{ReaderOptions, StreamReadResult};
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::streams::generation::split_event_id;
use muster_protocol::tasks::record::TaskOutcome;
use muster_protocol::wire::event_stream::ResumeCursor;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use self::tickets::StreamReaderCaller;
use super::common::extract::{Id, Params, State};
use super::common::party::AccountOrEndUser;
use super::common::views::{Envelope, ErrorResponses};
use crate::app::App;
use crate::http::api_response::{ApiRejection, ApiResponse};
use crate::http::connection_info::RequestOrigin;
use crate::http::event_stream;

/// The query parameters for reading a stream. Several of them can set the start position, as a
/// sequence number or an event `id`. The first valid position is used.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ReadParams {
    /// Returns only chunks after this sequence number. By default, reading starts at the oldest chunk still in memory.
    #[param(value_type = Option<u64>)]
    after: Option<String>,
    /// Alias of `after`.
    #[param(value_type = Option<u64>)]
    after_seq: Option<String>,
    /// Like `Last-Event-ID`, for clients that cannot set headers. Alias: `last_event_id`.
    #[serde(rename = "lastEventId", alias = "last_event_id")]
    last_event_id: Option<String>,
    /// A ticket from `POST /api/v1/tasks/{id}/stream-tickets`. Clients that cannot set headers pass
    /// a ticket instead of their credential.
    #[serde(rename = "ticket")]
    _ticket: Option<String>,
    /// An end user's token, for clients that cannot set headers.
    #[serde(rename = "token")]
    _token: Option<String>,
    /// When a task runs again, its stream restarts: the new output replaces everything after the
    /// chunk `keep_seq`. Set this parameter if your reader keeps the chunks up to `keep_seq` on a
    /// restart. Otherwise the server sends the text of those chunks again.
    parts: Option<bool>,
    /// The `generation` from the response that you are resuming, if it included one.
    generation: Option<u64>,
}

/// Values that scripts send when they have no position yet.
const NO_POSITION: &[&str] = &["", "null", "undefined", "NaN", "None"];

/// Where a reader wants to resume.
struct ResumePoint {
    position: ResumeCursor,
    /// The generation that the reader's event id contains, if any.
    generation: Option<u64>,
}

/// Returns the resume position that the request gives, if any.
///
/// An invalid position is an error for a JSON read. An event stream starts from the beginning
/// instead, because a rejected `EventSource` never reconnects.
fn parse_resume_point(
    headers: &HeaderMap,
    params: &ReadParams,
    wants_event_stream: bool,
) -> Result<Option<ResumePoint>, Refusal> {
    let header_id = headers
        .get("last-event-id")
        .map(|value| value.to_str().unwrap_or("?"));

    // On a reconnect, the last event id overrides the position in the original URL.
    let sources = [
        ("last-event-id", header_id.filter(|id| !id.is_empty())),
        ("lastEventId", params.last_event_id.as_deref()),
        ("after_seq", params.after_seq.as_deref()),
        ("after", params.after.as_deref()),
    ];

    let mut has_any_value = false;
    let mut first_invalid_name = None;
    for (name, text) in sources {
        let Some(text) = text else { continue };
        let (position_text, generation) = split_event_id(text);
        if let Some(position) = ResumeCursor::parse(position_text) {
            return Ok(Some(ResumePoint {
                position,
                generation,
            }));
        }

        has_any_value = true;
        if first_invalid_name.is_none() && !NO_POSITION.contains(&text.trim()) {
            first_invalid_name = Some(name);
        }
    }

    if !wants_event_stream && let Some(name) = first_invalid_name {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            name,
            "must be a sequence number (a non-negative integer)",
        ));
    }

    let beginning = ResumePoint {
        position: ResumeCursor::After(0),
        generation: None,
    };
    Ok(has_any_value.then_some(beginning))
}

/// A part of a stream.
#[derive(Serialize, ToSchema)]
pub struct Part {
    /// Chunks: `{seq, content, kind, timestamp, metadata, part?}`.
    pub chunks: Vec<Json>,
    /// The sequence number of the newest chunk, or 0 if there are no chunks.
    pub seq: u64,
    /// The first sequence number that this read covers, or 0 if there are no chunks.
    pub first_seq: u64,
    /// The stream's generation number. It is set only if the task has continued after a restore from a
    /// backup, or after a failover that may have lost chunks. When you read the next page, pass this value together with `after`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// The task's state.
    pub status: &'static str,
    /// Whether chunks that were asked for are missing before `first_seq`.
    pub truncated: bool,
    /// Whether more chunks follow. To read them, pass the last sequence number as `after`.
    pub more: bool,
    /// The result of a completed task. Present only on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<Json>,
    /// The error of a failed or cancelled task. Present only on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Json>,
}

impl From<StreamReadResult> for Part {
    fn from(reading: StreamReadResult) -> Self {
        let last_seq = reading.chunks.last().map_or(0, |(seq, _)| *seq);
        let (result, error) = match reading.outcome {
            Some(TaskOutcome {
                status: muster_protocol::tasks::record::TaskStatus::Completed,
                document,
            }) => (Some(document), None),
            Some(outcome) => (None, Some(outcome.document)),
            None => (None, None),
        };

        Self {
            more: !reading.chunks.is_empty() && last_seq < reading.seq,
            chunks: reading.chunks.into_iter().map(|(_, body)| body).collect(),
            seq: reading.seq,
            first_seq: reading.first_seq,
            generation: (reading.generation != 0).then_some(reading.generation),
            status: reading.status,
            truncated: reading.truncated,
            result,
            error,
        }
    }
}

/// Reads a task's stream.
///
/// The caller must be a party to the task or to one of its ancestors. With `Accept: text/event-stream`, the server streams
/// events until the task ends, and supports `Last-Event-ID`. Otherwise it returns the current chunks as JSON.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/stream",
    params(("id" = TaskId, Path, description = "The task."), ReadParams,
        ("last-event-id" = Option<String>, Header, description = "Resumes an event stream after this event id.")),
    responses((status = 200, body = Envelope<Part>, description = "The chunks, as JSON or as text/event-stream. An event stream contains `stream.joined`, \
        `stream.chunk`, `stream.done` and `stream.error`. The id of a chunk's event is its sequence \
        number. After a temporary error, the stream ends with `stream.interrupted`, which includes a \
        `reason` and a `retry` delay."),
        (status = 204, description = "The reader already has the task's final event and need not reconnect."),
        ErrorResponses))]
pub async fn read(
    app: State,
    StreamReaderCaller(caller): StreamReaderCaller,
    origin: RequestOrigin,
    headers: HeaderMap,
    Id(task): Id<TaskId>,
    Params(params): Params<ReadParams>,
) -> axum::response::Response {
    match read_stream(&app, &caller, &origin, &headers, task, &params).await {
        Ok(response) => response,
        Err(refused) => refused.into_response(),
    }
}

pub async fn read_stream(
    app: &std::sync::Arc<App>,
    caller: &AccountOrEndUser,
    origin: &RequestOrigin,
    headers: &HeaderMap,
    task: TaskId,
    params: &ReadParams,
) -> Result<axum::response::Response, ApiRejection> {
    let reader_access = app
        .core
        .tasks
        .access
        .authorize_stream_reader(caller.requester(), task)
        .await?;

    let wants_event_stream = event_stream::is_accepted(headers);
    if wants_event_stream {
        caller.principal().require(Scope::Connect)?;
    }

    let resume_point = parse_resume_point(headers, params, wants_event_stream)?;
    let event_id_generation = resume_point.as_ref().and_then(|point| point.generation);
    let mut generation = event_id_generation.or(params.generation).or(Some(0));
    let after = match resume_point.map(|point| point.position) {
        None => None,
        Some(ResumeCursor::After(seq)) => Some(seq),
        Some(ResumeCursor::End(last_seq))
            if app.core.streams.has_ended_after(task, last_seq).await? =>
        {
            if wants_event_stream {
                return Ok(StatusCode::NO_CONTENT.into_response());
            }
            generation = None;
            Some(last_seq)
        }
        // The reader has received the stream's final event. But a restore or a failover has undone
        // that ending, so the stream now has a generation number above 0. Read with generation 0 on
        // purpose, because the stream answers a wrong generation by telling the reader to start over.
        Some(ResumeCursor::End(last_seq))
            if Box::pin(app.core.streams.may_have_reused_seqs(task)).await? =>
        {
            generation = Some(0);
            Some(last_seq)
        }
        // This stream never ended at that position, so the reader's event id must come from another
        // stream. Start from the beginning.
        Some(ResumeCursor::End(_)) => Some(0),
    };

    let reader = ReaderOptions {
        identity: reader_access,
        after,
        reads_parts: params.parts == Some(true),
        generation,
    };

    if wants_event_stream {
        return Ok(events::open(app, caller, origin, headers, task, reader).await?);
    }

    let bytes_max = app.config.limits.stream_buffer_bytes_max;
    let reading = app.core.streams.read_for(reader, task, bytes_max).await?;
    Ok(ApiResponse::ok(&Part::from(reading))?.into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(
        id: Option<&'static str>,
        query: &str,
        reads_events: bool,
    ) -> Result<Option<ResumeCursor>, String> {
        let headers = id.map(|id| ("last-event-id".parse().unwrap(), id.parse().unwrap()));
        let uri = format!("/?{query}").parse().unwrap();
        let params = crate::rest::common::extract::read_query(&uri).unwrap();
        parse_resume_point(&headers.into_iter().collect(), &params, reads_events)
            .map(|found| found.map(|point| point.position))
            .map_err(|refusal| refusal.field.unwrap_or_default().into_owned())
    }

    #[test]
    fn a_reader_is_understood_by_whatever_name_it_says_its_place() {
        let after = |seq| Ok(Some(ResumeCursor::After(seq)));
        for reads_events in [true, false] {
            for query in [
                "after=3",
                "after_seq=3",
                "lastEventId=3",
                "last_event_id=3",
                "after=1&lastEventId=3",
            ] {
                assert_eq!(read(None, query, reads_events), after(3), "{query}");
            }

            assert_eq!(
                read(Some("5"), "after=3&lastEventId=4", reads_events),
                after(5)
            );
            assert_eq!(read(Some("null"), "after=3", reads_events), after(3));
            assert_eq!(read(Some(""), "", reads_events), Ok(None));
            assert_eq!(read(None, "", reads_events), Ok(None));
            assert_eq!(
                read(None, "lastEventId=3-end", reads_events),
                Ok(Some(ResumeCursor::End(3)))
            );

            for query in ["after=", "after_seq=null", "lastEventId=undefined"] {
                assert_eq!(read(None, query, reads_events), after(0), "{query}");
            }
            assert_eq!(read(Some("null"), "", reads_events), after(0));
        }
    }

    #[test]
    fn what_is_no_place_is_the_beginning_for_readers_of_events_and_refused_to_others() {
        for text in ["x", "-1", "1.5", "1e3", "99999999999999999999999"] {
            assert_eq!(
                read(None, &format!("after={text}"), true),
                Ok(Some(ResumeCursor::After(0))),
                "{text}"
            );
            assert_eq!(
                read(None, &format!("after={text}"), false),
                Err("after".into()),
                "{text}"
            );

            assert_eq!(
                read(Some(text), "", false),
                Err("last-event-id".into()),
                "{text}"
            );
        }
    }
}
