//! The endpoint that lists the retained messages of a realtime channel.
//!
//! The caller is the app's backend.

use crate::http::list_filters::ListFilters;
use axum::extract::Query;
use http::Uri;
use muster_actors::realtime::ChannelHistory;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::AppPermission;
use muster_protocol::realtime::namespace::ReplayStart;
use muster_protocol::realtime::problem::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::caller::{AppBackend, PathName};
use super::response::{RealtimeErrorResponses, RealtimeResponse, RealtimeResult};
use crate::rest::common::extract::State;

/// Maximum messages per response.
const MESSAGES_MAX: usize = 1_000;
/// Default messages per response.
const MESSAGES_DEFAULT: usize = 100;

/// The query parameters that select messages from a channel's history.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ChannelHistoryParams {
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
    params(ChannelHistoryParams, ("channel" = String, Path, description = "The channel's name; slashes need no escaping.")),
    security(("realtime" = [])), responses((status = 200, body = Messages), RealtimeErrorResponses))]
pub async fn history(
    app: State,
    PathName(channel): PathName,
    backend: AppBackend,
    Query(params): Query<ChannelHistoryParams>,
    uri: Uri,
) -> RealtimeResult {
    // The "meter" is this node's in-memory state for the app. Besides usage counters, it holds the
    // app's settings, including which channels keep a history.
    let meter = app.realtime.meters.configure(&backend.app_key.app);
    let channel = meter.parse_channel_name(&channel)?.0.to_owned();
    backend.require_channel_action(AppPermission::Subscribe, &channel)?;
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
        .unwrap_or(MESSAGES_DEFAULT)
        .clamp(1, MESSAGES_MAX);
    let start = match params.since {
        Some(since) => ReplayStart::Since(since),
        None => ReplayStart::Last(params.last.unwrap_or(limit as u64)),
    };

    let (messages, newest_seq) = ChannelHistory::new(&app.core, backend.app_id(), &channel)
        .list(retention, start, limit)
        .await?;
    let next = messages
        .last()
        .map(|(last, _)| *last)
        .filter(|last| *last < newest_seq);

    let filters = ListFilters::from_query(&uri, |name| {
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
