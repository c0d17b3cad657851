//! The realtime publish/subscribe API at `/v1`. Its clients are called peers. Each peer belongs to
//! an app, which has its own keys, channels and limits. An app can be bound to agents, which then
//! connect as peers with their own credentials.
//!
//! This file authenticates the peers' WebSocket connections. [`rest`], [`tokens`], [`history`] and
//! [`interventions`] have the endpoints for an app's backend. [`apps`] and [`namespaces`] have the
//! endpoints below `/api/v1` with which a user manages apps.

pub mod agents;
pub mod answer;
pub mod apps;
pub mod caller;
pub mod history;
pub mod interventions;
pub mod namespaces;
pub mod rest;
pub mod tokens;

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use http::header::{HeaderMap, ORIGIN};
use http::{Request, Response};
use hyper::body::Incoming;
use muster_actors::connections::handler::RejectedSocket;
use muster_actors::realtime::keys::KnownKey;
use muster_actors::realtime::{Admission, Peer, RATE};
use muster_protocol::agents::account::{
    CredentialKind, Principal, Scope, Scopes, without_wrapping,
};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::app::{KeyKind, PresentedKey, shown};
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::realtime::grant::{Denied, Grant};
use muster_protocol::wire::phoenix::params::Params;
use muster_protocol::wire::websocket::CloseCode;

use crate::app::App;
use crate::auth::token;
use crate::http::credentials::shown_bearer;
use crate::http::handshake::refused;
use crate::http::peer;
use crate::http::upgrade::{check_opening, header, open_for};

pub const PATH: &str = "/v1";
/// One message for all invalid keys and tokens, so that keys cannot be enumerated.
const INVALID: &str = "the key or token is invalid, revoked or expired";

/// Why a peer is rejected.
enum Rejection {
    /// The WebSocket is opened, and then closed with this code and reason.
    Closed(CloseCode, &'static str),
    /// The handshake fails, because the credential could not be checked.
    Refused(Refusal),
}

impl From<Denied> for Rejection {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Invalid => Self::Closed(CloseCode::InvalidToken, INVALID),
            Denied::Expired => Self::Closed(CloseCode::TokenExpired, "the token has expired"),
            Denied::Outside => Self::Closed(
                CloseCode::OutOfReach,
                "the app's key allows none of this token's channels. Check the key's `channel_patterns` \
                 field",
            ),
        }
    }
}

/// Handles a WebSocket handshake. An invalid credential is reported after the upgrade.
pub async fn connect(
    app: Arc<App>,
    mut request: Request<Incoming>,
    peer: peer::Peer,
) -> Response<Body> {
    let address = match check_opening(&app, &request, &peer) {
        Ok(address) => address,
        Err(response) => return *response,
    };

    let query = request.uri().query().unwrap_or_default();
    match admit(&app, query, request.headers(), address).await {
        Ok(admission) => {
            let realtime = app.realtime.clone();
            open_for(&app, &mut request, peer, async move |sink| {
                Peer::start(realtime, admission, sink).await
            })
        }
        Err(Rejection::Closed(code, reason)) => {
            app.auth.tell(address, None, reason);
            open_for(&app, &mut request, peer, async move |sink| {
                RejectedSocket::new(sink, code, reason)
            })
        }
        Err(Rejection::Refused(refusal)) => refused(&refusal),
    }
}

/// The client's credential, from the query or else the bearer header.
fn credential(query: &str, headers: &HeaderMap) -> Option<String> {
    let params = Params::parse(query).ok()?;
    let non_empty_param = |name: &&str| {
        params
            .text(name)
            .map(without_wrapping)
            .filter(|text| !text.is_empty())
    };
    ["token", "key"]
        .iter()
        .find_map(non_empty_param)
        .or_else(|| shown_bearer(headers))
        .map(str::to_owned)
}

async fn admit(
    app: &App,
    query: &str,
    headers: &HeaderMap,
    client_ip: IpAddr,
) -> Result<Admission, Rejection> {
    let credential = credential(query, headers).ok_or(Denied::Invalid)?;
    let id = match shown(&credential) {
        Some(PresentedKey::Publishable(id)) => id,
        // Secret keys are for backends; sockets use tokens.
        Some(PresentedKey::Secret(..)) => return Err(Denied::Invalid.into()),
        None => match token::key_of(&credential) {
            Some(id) => id,
            None => return admit_agent(app, &credential, client_ip).await,
        },
    };

    let found = app.realtime.keys.find(id).await;
    let app_key = found
        .map_err(|error| Rejection::Refused(error.into()))?
        .ok_or(Denied::Invalid)?;
    if !app_key.key.allows_origin(header(headers, &ORIGIN)) {
        return Err(Denied::Invalid.into());
    }

    let (grant, metadata, principal) = match &app_key.key.kind {
        KeyKind::Publishable => {
            // A publishable key is public, so a token that names it proves nothing.
            if token::key_of(&credential).is_some() {
                return Err(Denied::Invalid.into());
            }
            (
                Grant::of_publishable_key(app_key.key.clone(), app.core.environment.random()),
                None,
                None,
            )
        }
        KeyKind::Secret(secret) => {
            let claims = token::verify(&credential, secret).ok_or(Denied::Invalid)?;
            let metadata = claims.metadata.clone();
            let grant = claims.grant(app_key.key.clone(), app.core.environment.now())?;
            // In a bound app, the agents' peer ids are reserved for the agents.
            if app_key.app.is_bound && agent_of(&grant.peer).is_some() {
                return Err(Denied::Invalid.into());
            }
            let principal = app_key.app.is_bound.then(|| as_owner(&app_key, &grant));
            (grant, metadata, principal)
        }
    };

    reserve(
        app,
        &app_key.app,
        client_ip,
        grant,
        app_key.as_of,
        metadata,
        principal,
    )
}

/// Returns the principal of a token in an app that is bound to agents. The token can read whatever
/// the app's owner can read, but only on the channels that the token lists.
fn as_owner(app_key: &KnownKey, grant: &Grant) -> Principal {
    Principal {
        kind: CredentialKind::UserToken,
        scopes: Scopes::of(&[Scope::Connect, Scope::Read]),
        expires_at: grant
            .expires_at()
            .map(|end| Timestamp::from_unix_ms(end.saturating_mul(1_000))),
        ..app_key.principal()
    }
}

/// Admits an agent, by its own credential, as a peer of the app it is bound to.
async fn admit_agent(
    app: &App,
    credential: &str,
    client_ip: IpAddr,
) -> Result<Admission, Rejection> {
    let bound_agent = agents::known(app, credential, client_ip, Scope::Connect)
        .await
        .map_err(Rejection::Refused)?;
    let (caller, bound_app) = bound_agent.ok_or(Denied::Invalid)?;
    let grant = agents::grant(&caller, &bound_app).ok_or(Denied::Invalid)?;
    let as_of = caller.principal.as_of;
    reserve(
        app,
        &bound_app,
        client_ip,
        grant,
        as_of,
        None,
        Some(caller.principal),
    )
}

/// Reserves a connection slot for an admitted peer.
fn reserve(
    app: &App,
    realtime_app: &muster_protocol::realtime::app::App,
    address: IpAddr,
    grant: Grant,
    as_of: u64,
    metadata: Option<Json>,
    principal: Option<Principal>,
) -> Result<Admission, Rejection> {
    let connection_permit = app
        .realtime
        .meters
        .place(realtime_app, app.config.limits.connections_max);
    let connection_permit = connection_permit.ok_or(Rejection::Closed(
        CloseCode::TooManyConnections,
        "the app has reached its connection limit",
    ))?;

    let rate = realtime_app
        .limits
        .rate(RATE, app.config.limits.messages_per_socket);
    Ok(Admission {
        grant,
        as_of,
        owner: realtime_app.owner,
        address,
        rate,
        place: connection_permit,
        metadata,
        principal,
    })
}
