//! The endpoints with which an app's backend uses the realtime API over HTTP: publishing to a
//! channel, listing and disconnecting peers, and reading the app's usage.
//!
//! An app's *meter* counts its usage on this node, and holds its limits and channel settings.

use std::ops::Bound;

use axum::extract::Query;
use bytes::Bytes;
use http::{HeaderMap, Uri};
use muster_actors::realtime::{ChannelPublishRequest, PeerMessage};
use muster_protocol::base::ids::{AppId, MessageId};
use muster_protocol::base::json::{Json, given};
use muster_protocol::realtime::grant::{PEER_METADATA_BYTES_MAX, check_metadata};
use muster_protocol::realtime::names::check_peer;
use muster_protocol::realtime::problem::Problem;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::{IntoParams, ToSchema};

use super::caller::{AppBackend, PathName, RealtimeCaller, parse_body};
use super::header_key::key_from_header;
use super::response::{RealtimeErrorResponses, RealtimeResponse, RealtimeResult};
use crate::http::list_filters::ListFilters;
use crate::rest::common::extract::State;

/// A message to publish.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PublishRequest {
    /// The payload: any JSON, including `null`.
    #[serde(default, deserialize_with = "given")]
    data: Option<Json>,
    /// The sender's peer id. Default: `server`.
    from: Option<String>,
    /// Sender metadata, for subscribers that request it.
    peer_metadata: Option<Json>,
    /// A key of 1 to 128 characters that prevents duplicates. If you send the same key again within
    /// a day, the message is published only once.
    idempotency_key: Option<String>,
}

/// The outcome of publishing.
#[derive(Serialize, ToSchema)]
#[schema(as = Published)]
pub struct PublishedResponse {
    /// The channel.
    channel: String,
    /// The number of connections subscribed by name or by pattern. 0 for a duplicate message.
    delivered: usize,
    /// The message id, on a channel with history.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<MessageId>,
    /// The message's sequence number in the channel.
    #[serde(skip_serializing_if = "Option::is_none")]
    seq: Option<u64>,
    /// When it was published, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<i64>,
}

/// Publishes to a channel.
#[utoipa::path(post, path = "/v1/channels/{channel}/publish", request_body = PublishRequest,
    params(("channel" = String, Path, description = "The channel's name; slashes need no escaping.")),
    security(("realtime" = [])), responses((status = 200, body = PublishedResponse), RealtimeErrorResponses))]
pub async fn publish(
    app: State,
    PathName(channel): PathName,
    realtime_caller: RealtimeCaller,
    headers: HeaderMap,
    body: Bytes,
) -> RealtimeResult {
    let request: PublishRequest = parse_body(&app, &body)?;
    let data = request.data.ok_or(Problem::MissingData)?;
    let grant = realtime_caller.sender_grant(request.from.as_deref())?;
    let metadata = match &realtime_caller {
        RealtimeCaller::App(_) => request.peer_metadata,
        RealtimeCaller::Agent(_) => grant.metadata().cloned(),
    };

    check_metadata(metadata.as_ref(), PEER_METADATA_BYTES_MAX)
        .map_err(|_| Problem::Invalid("`peerMetadata` must be an object of at most 4 KiB"))?;
    let message = PeerMessage {
        // The message does not come from a connection.
        connection_id: 0,
        from: &grant.peer,
        metadata: metadata.as_ref(),
        data: &data,
    };

    let meter = app.realtime.meters.configure(realtime_caller.app());
    let header_key = key_from_header(&headers, &grant.peer, &body)?;
    let key = request.idempotency_key.or(header_key);
    let publish = ChannelPublishRequest {
        grant: &grant,
        name: &channel,
        message,
        idempotency_key: key.as_deref(),
    };

    let (stored, delivered) = app
        .realtime
        .publisher
        .publish_and_wait(&meter, publish)
        .await?;

    let retained = stored.and_then(|stored| stored.stamp().if_retained());
    let id = retained.map(|retained| retained.id);
    let seq = retained.map(|retained| retained.seq);
    let ts = retained.map(|retained| retained.ts);

    RealtimeResponse::new(&PublishedResponse {
        channel,
        delivered,
        id,
        seq,
        ts,
    })
}

/// Maximum peers per response.
const PEERS_MAX: usize = 1_000;

/// The query parameter that selects one page of a channel's peers.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PeersParams {
    /// The `next` of the previous page.
    after: Option<String>,
}

/// The peers in a channel.
#[derive(Serialize, ToSchema)]
pub struct Peers {
    /// The channel.
    channel: String,
    /// Up to 1,000 distinct peers, each with its `peerId` and any `metadata`.
    peers: Vec<Json>,
    /// Pass as `after` for the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// Lists the peers in a channel.
#[utoipa::path(get, path = "/v1/channels/{channel}/peers",
    params(PeersParams, ("channel" = String, Path, description = "The channel's name; slashes need no escaping.")),
    security(("realtime" = [])), responses((status = 200, body = Peers), RealtimeErrorResponses))]
pub async fn peers(
    app: State,
    PathName(channel): PathName,
    realtime_caller: RealtimeCaller,
    Query(params): Query<PeersParams>,
    uri: Uri,
) -> RealtimeResult {
    let realtime_app = realtime_caller.app();
    let meter = app.realtime.meters.configure(realtime_app);
    let channel = meter.parse_channel_name(&channel)?.0.to_owned();
    realtime_caller.require_presence(&channel)?;

    let all_peers = app.realtime.peers_in(realtime_app.id, &channel).await;
    let after = params.after.map_or(Bound::Unbounded, |after| {
        Bound::Excluded(SmolStr::from(after))
    });
    let mut remaining = all_peers.range((after, Bound::Unbounded));
    let page: Vec<_> = remaining.by_ref().take(PEERS_MAX).collect();
    let has_more = remaining.next().is_some();
    let next_cursor = if has_more {
        page.last().map(|(peer, _)| peer.to_string())
    } else {
        None
    };

    let filters = ListFilters::from_query(&uri, |name| ["peerId", "metadata"].contains(&name));
    let entries = page.into_iter().map(|(_, entry)| entry.clone());
    let peers = entries.filter(|entry| filters.matches(entry)).collect();
    RealtimeResponse::new(&Peers {
        channel,
        peers,
        next: next_cursor,
    })
}

/// A peer that was disconnected.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerRemoved {
    /// The peer.
    peer_id: String,
    /// The number of connections that were closed.
    closed: usize,
}

/// Closes every connection of a peer with code 4020, after which clients do not reconnect automatically.
#[utoipa::path(delete, path = "/v1/peers/{peer}", params(("peer" = String, Path, description = "The peer's id.")),
    security(("realtime" = [])), responses((status = 200, body = PeerRemoved), RealtimeErrorResponses))]
pub async fn remove_peer(
    app: State,
    PathName(peer_id): PathName,
    backend: AppBackend,
) -> RealtimeResult {
    check_peer(&peer_id)?;
    let closed = app
        .realtime
        .directory
        .disconnect(backend.app_id(), &peer_id)
        .await;
    RealtimeResponse::new(&PeerRemoved { peer_id, closed })
}

/// An app's usage.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pub app_id: AppId,
    /// The calendar month, UTC.
    pub period_start_unix: i64,
    pub period_end_unix: i64,
    pub concurrent_now: usize,
    /// Approximate peak of concurrent connections this month; a cluster may have had slightly more.
    pub peak_concurrent: u64,
    pub messages_used: u64,
    /// Always 0: usage over a limit is rejected.
    pub overage_messages: u64,
    /// Always 0: usage over a limit is rejected.
    pub overage_connections: u64,
    pub plan: Plan,
}

/// An app's limits; `null` means unlimited.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    pub name: &'static str,
    pub max_concurrent_connections: Option<u32>,
    pub max_messages_per_period: Option<u64>,
    pub overages_allowed: bool,
    pub overages_enabled: bool,
}

/// Returns the app's usage this month and its limits.
#[utoipa::path(get, path = "/v1/usage", security(("realtime" = [])), responses((status = 200, body = Usage), RealtimeErrorResponses))]
pub async fn usage(app: State, backend: AppBackend) -> RealtimeResult {
    let (usage, concurrent_now) = app.realtime.meters.usage(backend.app_id()).await?;
    let (period_start, period_end) = app.core.environment.now().month_bounds();
    let limits = backend.app_key.app.limits;
    RealtimeResponse::new(&Usage {
        app_id: backend.app_id(),
        period_start_unix: period_start.unix_ms() / 1_000,
        period_end_unix: period_end.unix_ms() / 1_000,
        concurrent_now,
        peak_concurrent: usage.peak_connections,
        messages_used: usage.messages,
        overage_messages: 0,
        overage_connections: 0,
        plan: Plan {
            name: "self-hosted",
            max_concurrent_connections: limits.connections_max,
            max_messages_per_period: limits.messages_per_month_max,
            overages_allowed: false,
            overages_enabled: false,
        },
    })
}
