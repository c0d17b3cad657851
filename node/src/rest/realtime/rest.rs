//! The `/v1` endpoints for backends with a secret key: tokens, publishing, presence and usage.

use std::ops::Bound;

use crate::http::list_filters::ListFilters;
use axum::extract::Query;
use bytes::Bytes;
use http::Uri;
use muster_actors::realtime::{PeerMessage, Publish};
use muster_protocol::base::ids::{AppId, MessageId};
use muster_protocol::base::json::{Json, given};
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::bridge::peer_of;
use muster_protocol::realtime::grant::{
    Claims, Grant, LIFETIME_MAX_S, METADATA_BYTES_MAX, PEER_METADATA_BYTES_MAX, PERMISSIONS_MAX,
    check_metadata,
};
use muster_protocol::realtime::names::check_peer;
use muster_protocol::realtime::problem::Problem;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::{IntoParams, ToSchema};

use super::answer::{Handled, RealtimeError, RealtimeResponse, Refusals};
use super::caller::{Backend, Named, RealtimeCaller, SERVER, read};
use super::{agents, token};
use crate::http::revealed::Revealed;
use crate::rest::auth::open_session;
use crate::rest::extract::State;

/// Default token lifetime, in seconds.
const LIFETIME_S: i64 = 3_600;

/// A token to sign.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TokenRequest {
    /// The peer's id: 1 to 128 characters of printable ASCII. Optional for an agent.
    peer_id: Option<String>,
    /// Channels, as names or patterns; those of the key when absent.
    channels: Option<Vec<String>>,
    /// `publish`, `subscribe`, `presence`, `send`; those of the key when absent.
    permissions: Option<Vec<String>>,
    /// How long it lives, in seconds: from 1 to 86400, 3600 when absent.
    expires_in_sec: Option<i64>,
    /// Private metadata, sent to the peer in its `welcome`.
    metadata: Option<Json>,
    /// Metadata visible to other peers.
    peer_metadata: Option<Json>,
}

/// A signed token.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TokenAnswer {
    /// The token.
    #[schema(value_type = String)]
    token: Revealed,
    /// When it expires, in seconds since 1970.
    expires_at: i64,
}

/// Signs a token for a peer. An agent bound to an app can use its own key to get a token for itself.
#[utoipa::path(post, path = "/v1/tokens", request_body = TokenRequest, security(("realtime" = [])),
    responses((status = 200, body = TokenAnswer), Refusals))]
pub async fn create_token(app: State, asker: RealtimeCaller, body: Bytes) -> Handled {
    let wrong = |message: &str| RealtimeError(Problem::InvalidRequest, Some(message.into()));
    let request: TokenRequest = read(&app, &body)?;
    let lifetime_s = request.expires_in_sec.unwrap_or(LIFETIME_S);
    if !(1..=LIFETIME_MAX_S).contains(&lifetime_s) {
        return Err(wrong("expiresInSec must be from 1 to 86400"));
    }
    let backend = match asker {
        RealtimeCaller::App(backend) => backend,
        RealtimeCaller::Agent(known) => {
            if [&request.metadata, &request.peer_metadata].iter().any(|said| said.is_some())
                || request.channels.is_some()
                || request.permissions.is_some()
            {
                return Err(wrong(
                    "an agent's token is for all that the agent may: peerId and expiresInSec alone",
                ));
            }
            let own = known.0.agent.as_ref().map(|agent| peer_of(agent.id));
            if request.peer_id.is_some_and(|peer| own.as_deref() != Some(peer.as_str())) {
                return Err(Problem::PeerReserved.into());
            }
            let (token, end) = open_session(&app, &known.0, lifetime_s * 1_000).await?;
            let expires_at = end.unix_ms().div_euclid(1_000);
            return RealtimeResponse::new(&TokenAnswer { token: Revealed::from(&token), expires_at });
        }
    };
    let peer = request
        .peer_id
        .ok_or_else(|| wrong("peerId is missing: it names who is to connect with the token"))?;
    backend.may_name(&peer)?;
    if request.permissions.as_ref().is_some_and(|permissions| permissions.len() > PERMISSIONS_MAX) {
        return Err(wrong("permissions must have at most 16 items"));
    }
    for (metadata, bytes_max, message) in [
        (&request.metadata, METADATA_BYTES_MAX, "metadata must be an object of 8 KiB at most"),
        (&request.peer_metadata, PEER_METADATA_BYTES_MAX, "peerMetadata must be an object of 4 KiB at most"),
    ] {
        check_metadata(metadata.as_ref(), bytes_max).map_err(|_| wrong(message))?;
    }
    let now = app.core.environment.now();
    let expires_at = now.unix_ms().div_euclid(1_000) + lifetime_s;
    #[allow(clippy::cast_precision_loss, reason = "seconds since 1970 are exact")]
    let claims = Claims {
        sub: Some(peer),
        exp: Some(expires_at as f64),
        nbf: None,
        channels: request.channels,
        permissions: request.permissions,
        metadata: request.metadata,
        peer_metadata: request.peer_metadata,
    };
    // Reject an unusable token now rather than when its peer connects.
    let checked = claims.clone().grant(backend.known.key.clone(), now);
    checked
        .map_err(|_| wrong("channels must have at most 100 items, one of them within the key's patterns"))?;
    let signed = token::sign(&claims, backend.known.key.name(), &backend.secret);
    let token = signed.map_err(|_| Problem::InternalError)?.into();
    RealtimeResponse::new(&TokenAnswer { token, expires_at })
}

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
    /// On a channel with history, repeats with the same key within a day are published once. 1 to 128 characters.
    idempotency_key: Option<String>,
}

/// The outcome of publishing.
#[derive(Serialize, ToSchema)]
pub struct Published {
    /// The channel.
    channel: String,
    /// Subscribed connections, by name or by pattern; 0 for a duplicate.
    delivered: usize,
    /// The message id, on a channel with history.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<MessageId>,
    /// Its number in the channel.
    #[serde(skip_serializing_if = "Option::is_none")]
    seq: Option<u64>,
    /// When it was published, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<i64>,
}

/// Publishes to a channel.
#[utoipa::path(post, path = "/v1/channels/{channel}/publish", request_body = PublishRequest,
    params(("channel" = String, Path, description = "The channel's name; slashes need no escaping.")),
    security(("realtime" = [])), responses((status = 200, body = Published), Refusals))]
pub async fn publish(app: State, Named(channel): Named, asker: RealtimeCaller, body: Bytes) -> Handled {
    let request: PublishRequest = read(&app, &body)?;
    let data = request.data.ok_or(Problem::MissingData)?;
    let (of, grant, metadata) = match &asker {
        RealtimeCaller::App(backend) => {
            let from = request.from.as_deref().unwrap_or(SERVER);
            backend.may_name(from)?;
            let grant = Grant::of_key(backend.known.key.clone(), from.into());
            (&*backend.known.app, grant, request.peer_metadata)
        }
        RealtimeCaller::Agent(known) => {
            let (caller, bound) = &**known;
            let own = peer_of(caller.acting().map_err(|_| Problem::Unauthorized)?.id);
            if request.from.is_some_and(|from| from != own) {
                return Err(Problem::PeerReserved.into());
            }
            (bound, Grant::of_agent(bound, &caller.principal, own, None), agents::metadata(caller))
        }
    };
    check_metadata(metadata.as_ref(), PEER_METADATA_BYTES_MAX)
        .map_err(|_| Problem::Invalid("peerMetadata must be an object of 4 KiB at most"))?;
    let message = PeerMessage { by: 0, from: &grant.peer, metadata: metadata.as_ref(), data: &data };
    let publish = Publish { grant: &grant, name: &channel, message, key: request.idempotency_key.as_deref() };
    let meter = app.realtime.meters.configure(of);
    let (stored, delivered) = app.realtime.publisher.publish_and_wait(&meter, publish).await?;
    let kept = stored.map(|stored| stored.kept());
    let (id, seq, ts) = (kept.map(|kept| kept.id), kept.map(|kept| kept.seq), kept.map(|kept| kept.ts));
    RealtimeResponse::new(&Published { channel, delivered, id, seq, ts })
}

/// Maximum peers per response.
const PEERS_MAX: usize = 1_000;

/// Which part of the peers.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PeersParams {
    /// The `next` of the previous page.
    after: Option<String>,
}

/// Who is in a channel.
#[derive(Serialize, ToSchema)]
pub struct Peers {
    /// The channel.
    channel: String,
    /// Each peer once, with `peerId` and, if it has any, `metadata`; 1,000 at once.
    peers: Vec<Json>,
    /// Pass as `after` for the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// Shows who is in a channel.
#[utoipa::path(get, path = "/v1/channels/{channel}/peers",
    params(PeersParams, ("channel" = String, Path, description = "The channel's name; slashes need no escaping.")),
    security(("realtime" = [])), responses((status = 200, body = Peers), Refusals))]
pub async fn peers(
    app: State,
    Named(channel): Named,
    backend: Backend,
    Query(part): Query<PeersParams>,
    uri: Uri,
) -> Handled {
    let meter = app.realtime.meters.configure(&backend.known.app);
    let channel = meter.resolve(&channel)?.0.to_owned();
    backend.may_on(Action::Presence, &channel)?;
    let all = app.realtime.rooms.peers_in(backend.app(), &channel);
    let after = part.after.map_or(Bound::Unbounded, |after| Bound::Excluded(SmolStr::from(after)));
    let mut rest = all.range((after, Bound::Unbounded));
    let part: Vec<_> = rest.by_ref().take(PEERS_MAX).collect();
    let last = part.last().filter(|_| rest.next().is_some()).map(|(peer, _)| peer.to_string());
    let filters = ListFilters::of(&uri, |name| ["peerId", "metadata"].contains(&name));
    let entries = part.into_iter().map(|(_, entry)| entry.clone());
    let peers = entries.filter(|entry| filters.matches(entry)).collect();
    RealtimeResponse::new(&Peers { channel, peers, next: last })
}

/// A peer that was disconnected.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerRemoved {
    /// The peer.
    peer_id: String,
    /// Its connections that were closed.
    closed: usize,
}

/// Closes every connection of a peer with code 4020, after which clients do not reconnect automatically.
#[utoipa::path(delete, path = "/v1/peers/{peer}", params(("peer" = String, Path, description = "The peer's id.")),
    security(("realtime" = [])), responses((status = 200, body = PeerRemoved), Refusals))]
pub async fn remove_peer(app: State, Named(peer_id): Named, backend: Backend) -> Handled {
    check_peer(&peer_id)?;
    let closed = app.realtime.directory.disconnect(backend.app(), &peer_id).await;
    RealtimeResponse::new(&PeerRemoved { peer_id, closed })
}

/// What an app uses.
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

/// Shows the app's usage this month and its limits.
#[utoipa::path(get, path = "/v1/usage", security(("realtime" = [])), responses((status = 200, body = Usage), Refusals))]
pub async fn usage(app: State, backend: Backend) -> Handled {
    let (used, concurrent_now) = app.realtime.meters.usage(backend.app()).await?;
    let (began, ends) = app.core.environment.now().month();
    let limits = backend.known.app.limits;
    RealtimeResponse::new(&Usage {
        app_id: backend.app(),
        period_start_unix: began.unix_ms() / 1_000,
        period_end_unix: ends.unix_ms() / 1_000,
        concurrent_now,
        peak_concurrent: used.connections_most,
        messages_used: used.messages,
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
