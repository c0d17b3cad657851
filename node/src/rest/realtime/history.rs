//! The endpoint that lists the retained messages of a realtime channel.

use crate::http::list_filters::ListFilters;
use axum::extract::Query;
use http::Uri;
use muster_actors::realtime::History;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::namespace::Start;
use muster_protocol::realtime::problem::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::answer::{Handled, RealtimeResponse, Refusals};
use super::caller::{Backend, PathName};
use crate::rest::common::extract::State;

/// Maximum messages per response.
const MESSAGES_MAX: usize = 1_000;
/// Default messages per response.
const MESSAGES: usize = 100;

/// Which part of the messages.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct HistoryParams {
    /// Returns only messages after this sequence number.
    since: Option<u64>,
    /// Only the last N messages. Defaults to 100 unless `since` is given.
    last: Option<u64>,
    /// Page size, up to 1,000. Defaults to `last`, or 100. Pages of large messages are shorter.
    limit: Option<usize>,
}

/// Messages of a channel.
#[derive(Serialize, ToSchema)]
pub struct Messages {
    /// The channel.
    channel: String,
    /// The messages in order, with the fields that subscribers receive: `from`, `fromMetadata`, `data`, `id`, `seq` and
    /// `ts`.
    messages: Vec<Json>,
    /// The sequence number of the newest message.
    seq: u64,
    /// Pass as `since` for the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<u64>,
}

/// Lists a channel's retained messages.
#[utoipa::path(get, path = "/v1/channels/{channel}/history",
    params(HistoryParams, ("channel" = String, Path, description = "The channel's name; slashes need no escaping.")),
    security(("realtime" = [])), responses((status = 200, body = Messages), Refusals))]
pub async fn history(
    app: State,
    PathName(channel): PathName,
    backend: Backend,
    Query(params): Query<HistoryParams>,
    uri: Uri,
) -> Handled {
    let meter = app.realtime.meters.configure(&backend.known.app);
    let channel = meter.resolve(&channel)?.0.to_owned();
    backend.may_on(Action::Subscribe, &channel)?;
    let retention = meter
        .features(&channel)
        .history
        .ok_or(Problem::NotEnabled)?;

    let last = match params.since {
        Some(_) => None,
        None => params.last.and_then(|last| usize::try_from(last).ok()),
    };
    let limit = params
        .limit
        .or(last)
        .unwrap_or(MESSAGES)
        .clamp(1, MESSAGES_MAX);
    let start = match params.since {
        Some(since) => Start::Since(since),
        None => Start::Last(params.last.unwrap_or(limit as u64)),
    };

    let (messages, newest_seq) = History::of(&app.core, backend.app(), &channel)
        .list(retention, start, limit)
        .await?;
    let next = messages
        .last()
        .map(|(last, _)| *last)
        .filter(|last| *last < newest_seq);

    let filters = ListFilters::of(&uri, |name| {
        ["from", "fromMetadata", "data", "id", "seq", "ts"].contains(&name)
    });
    let messages = messages
        .into_iter()
        .map(|(_, message)| message)
        .filter(|message| filters.matches(message))
        .collect();

    RealtimeResponse::new(&Messages {
        channel,
        messages,
        seq: newest_seq,
        next,
    })
}
