//! Reading a task's stream over REST, in one response or as an event stream.
//!
//! When a reader resumes with the id of the final event, that id is checked against the store and
//! not this node's copy of the stream: another node may have delivered the end first.

pub mod chunk;
pub mod chunk_lines;
pub mod events;
pub mod tickets;

use axum::response::IntoResponse;
use http::StatusCode;
use http::header::HeaderMap;
use muster_actors::streams::{ReaderOptions, Reading};
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::conversations::end_user::general_ending;
use muster_protocol::streams::generation::split_event_id;
use muster_protocol::tasks::record::Ending;
use muster_protocol::wire::event_stream::Place;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use self::tickets::Reader;
use super::common::extract::{Id, Params, State};
use super::common::party::Party;
use super::common::views::{Envelope, Refusals};
use crate::app::App;
use crate::http::answer::{Answer, Refused};
use crate::http::event_stream;
use crate::http::peer::Origin;

/// Where to start: a seq or an event `id`. The first valid one applies.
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
    /// A ticket from `POST /api/v1/tasks/{id}/stream-tickets`. It replaces the credential for clients that cannot set
    /// headers.
    #[serde(rename = "ticket")]
    _ticket: Option<String>,
    /// An end user's token, for clients that cannot set headers.
    #[serde(rename = "token")]
    _token: Option<String>,
    /// Set this if your reader keeps the chunks up to `keep_seq` when the stream restarts. Otherwise the server sends
    /// their text again.
    parts: Option<bool>,
    /// The `generation` from the response that you are resuming, if it included one.
    generation: Option<u64>,
}

/// Values that scripts send when they have no position yet.
const NOTHING: &[&str] = &["", "null", "undefined", "NaN", "None"];

/// The resume position, if given, with the generation in its event id. An invalid one is an error, except for an event
/// stream, which starts from the beginning because a rejected `EventSource` never reconnects.
fn place(
    headers: &HeaderMap,
    params: &ReadParams,
    reads_events: bool,
) -> Result<Option<(Place, Option<u64>)>, Refusal> {
    let resumed = headers
        .get("last-event-id")
        .map(|value| value.to_str().unwrap_or("?"));

    // On a reconnect, the last event id overrides the position in the original URL.
    let said = [
        ("last-event-id", resumed.filter(|id| !id.is_empty())),
        ("lastEventId", params.last_event_id.as_deref()),
        ("after_seq", params.after_seq.as_deref()),
        ("after", params.after.as_deref()),
    ];
    let said = || {
        said.iter()
            .filter_map(|(name, text)| Some((*name, (*text)?)))
    };
    let mut ids = said().map(|(_, text)| split_event_id(text));
    if let Some(place) = ids.find_map(|(text, generation)| Some((Place::read(text)?, generation))) {
        return Ok(Some(place));
    }

    match said().find(|(_, text)| !NOTHING.contains(&text.trim())) {
        Some((name, _)) if !reads_events => Err(Refusal::field(
            ErrorCode::InvalidPayload,
            name,
            "must be a sequence number (a non-negative integer)",
        )),
        _ => Ok(said().next().map(|_| (Place::After(0), None))),
    }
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
    /// Set if the task has continued after a restore. Pass it together with `after`.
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

impl From<Reading> for Part {
    fn from(reading: Reading) -> Self {
        let last = reading.chunks.last().map_or(0, |(seq, _)| *seq);
        let (result, error) = match reading.ending {
            Some(Ending {
                status: muster_protocol::tasks::record::TaskStatus::Completed,
                document,
            }) => (Some(document), None),
            Some(ending) => (None, Some(ending.document)),
            None => (None, None),
        };

        Self {
            more: !reading.chunks.is_empty() && last < reading.seq,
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
        Refusals))]
pub async fn read(
    app: State,
    Reader(party): Reader,
    origin: Origin,
    headers: HeaderMap,
    Id(task): Id<TaskId>,
    Params(params): Params<ReadParams>,
) -> axum::response::Response {
    match read_for(&app, &party, &origin, &headers, task, &params).await {
        Ok(response) => response,
        Err(refused) => refused.into_response(),
    }
}

pub async fn read_for(
    app: &std::sync::Arc<App>,
    party: &Party,
    origin: &Origin,
    headers: &HeaderMap,
    task: TaskId,
    params: &ReadParams,
) -> Result<axum::response::Response, Refused> {
    let who = app
        .core
        .tasks
        .access
        .as_reader(party.requester(), task)
        .await?;

    let reads_events = event_stream::is_accepted(headers);
    if reads_events {
        party.principal().require(Scope::Connect)?;
    }

    let (place, named) = place(headers, params, reads_events)?.unzip();
    let mut generation = named.flatten().or(params.generation).or(Some(0));
    let after = match place {
        None => None,
        Some(Place::After(seq)) => Some(seq),
        Some(Place::End(last_seq)) if app.core.streams.has_ended_after(task, last_seq).await? => {
            if reads_events {
                return Ok(StatusCode::NO_CONTENT.into_response());
            }
            generation = None;
            Some(last_seq)
        }
        // A restore has undone the end that this reader has seen, so it must be told to start over.
        Some(Place::End(last_seq))
            if Box::pin(app.core.streams.read(task, None, 0))
                .await?
                .generation
                != 0 =>
        {
            generation = Some(0);
            Some(last_seq)
        }
        // The id belongs to another stream, so start from the beginning.
        Some(Place::End(_)) => Some(0),
    };

    let reader = ReaderOptions {
        who,
        after,
        reads_parts: params.parts == Some(true),
        generation,
    };

    if reads_events {
        return Ok(events::open(app, party, origin, headers, task, reader).await?);
    }

    let bytes_max = app.config.limits.stream_buffer_bytes_max;
    let mut reading = app.core.streams.read_for(reader, task, bytes_max).await?;
    if party.end_user().is_some() {
        reading.ending = reading.ending.map(general_ending);
    }
    Ok(Answer::ok(&Part::from(reading))?.into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(
        id: Option<&'static str>,
        query: &str,
        reads_events: bool,
    ) -> Result<Option<Place>, String> {
        let headers = id.map(|id| ("last-event-id".parse().unwrap(), id.parse().unwrap()));
        let uri = format!("/?{query}").parse().unwrap();
        let params = crate::rest::common::extract::read_query(&uri).unwrap();
        place(&headers.into_iter().collect(), &params, reads_events)
            .map(|found| found.map(|(place, _)| place))
            .map_err(|refusal| refusal.field.unwrap_or_default().into_owned())
    }

    #[test]
    fn a_reader_is_understood_by_whatever_name_it_says_its_place() {
        let after = |seq| Ok(Some(Place::After(seq)));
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
                Ok(Some(Place::End(3)))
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
                Ok(Some(Place::After(0))),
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
