//! The realtime publish/subscribe API at `/v1`. Each peer belongs to an app, which has its own
//! keys, channels and limits. An app that lists agents in its `agents` field is called a bound app.
//! Those agents are *bound* to the app, and connect as peers with their own credentials.
//!
//! This file authenticates the peers' WebSocket connections. [`rest`], [`sending`], [`tokens`],
//! [`history`] and [`interventions`] have the endpoints for an app's backend. [`apps`] and [`namespaces`] have the
//! endpoints below `/api/v1` with which a user manages apps.
//!
//! A peer authenticates in one of two ways. It presents the app's *publishable key*, which is
//! public and does not identify the peer. Or it presents a token that the app's backend has signed
//! with a *secret key*. Authentication produces a `Grant`, which has the peer's id and the channels
//! and actions that the peer may use.
//!
//! A credential can be revoked just after the node has checked it. To notice that, the node records
//! in `as_of` how many revocations it had seen at the time of the check.

pub mod agents;
pub mod apps;
pub mod caller;
mod header_key;
pub mod history;
pub mod interventions;
pub mod namespaces;
pub mod response;
pub mod rest;
pub mod sending;
pub mod tokens;

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use http::header::{HeaderMap, ORIGIN};
use http::{Request, Response};
use hyper::body::Incoming;
use muster_actors::connections::handler::RejectedSocket;
use muster_actors::realtime::keys::KeyWithApp;
use muster_actors::realtime::{DEFAULT_FRAME_RATE, PeerAdmission, PeerConnection, PeerMode};
use muster_protocol::agents::account::{
    CredentialKind, Principal, Scope, Scopes, trim_quotes_and_whitespace,
};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user;
use muster_protocol::realtime::app::{KeyKind, PresentedKey, parse_presented_key};
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::realtime::grant::{ConnectionDenial, Grant, RealtimeTokenClaims};
use muster_protocol::wire::phoenix::params::ConnectionParams;
use muster_protocol::wire::websocket::CloseCode;

use crate::app::App;
use crate::auth::token;
use crate::http::connection_info;
use crate::http::credentials::bearer_token;
use crate::http::handshake::rejection_response;
use crate::http::upgrade::{check_upgrade_request, complete_upgrade, header};

pub const PATH: &str = "/v1";
/// The endpoint for connections that leave an agent's mailbox alone.
pub const LISTEN_PATH: &str = "/v1/listen";
/// All invalid keys and tokens get this same message, so that a caller cannot find out which keys
/// exist.
const INVALID_CREDENTIAL_MESSAGE: &str = "the key or token is invalid, revoked or expired";

/// Why a peer is rejected.
enum PeerRejection {
    /// The WebSocket is opened, and then closed with this code and reason.
    Closed(CloseCode, &'static str),
    /// The handshake fails, because the credential could not be checked.
    Refused(Refusal),
}

impl From<ConnectionDenial> for PeerRejection {
    fn from(denied: ConnectionDenial) -> Self {
        match denied {
            ConnectionDenial::Invalid => {
                Self::Closed(CloseCode::InvalidToken, INVALID_CREDENTIAL_MESSAGE)
            }
            ConnectionDenial::Expired => {
                Self::Closed(CloseCode::TokenExpired, "the token has expired")
            }
            ConnectionDenial::OutsideKeyScope => Self::Closed(
                CloseCode::OutOfReach,
                "the app's key allows none of this token's channels. Check the key's `channel_patterns` \
                 field",
            ),
        }
    }
}

/// Handles a WebSocket handshake. If the credential is invalid, the socket is opened and then
/// closed with a code that gives the reason.
pub async fn connect(
    app: Arc<App>,
    mut request: Request<Incoming>,
    peer: connection_info::ConnectionInfo,
) -> Response<Body> {
    let address = match check_upgrade_request(&app, &request, &peer) {
        Ok(address) => address,
        Err(response) => return *response,
    };

    let query = request.uri().query().unwrap_or_default();
    match admit(&app, query, request.headers(), address).await {
        Ok(admission) => {
            let realtime = app.realtime.clone();
            let mode = peer_mode(request.uri().path(), query);
            complete_upgrade(&app, &mut request, peer, async move |sink| {
                PeerConnection::start(realtime, admission, mode, sink).await
            })
        }
        Err(PeerRejection::Closed(code, reason)) => {
            app.auth.log_rejection(address, None, reason);
            complete_upgrade(&app, &mut request, peer, async move |sink| {
                RejectedSocket::new(sink, code, reason)
            })
        }
        Err(PeerRejection::Refused(refusal)) => rejection_response(&refusal),
    }
}

fn peer_mode(path: &str, query: &str) -> PeerMode {
    let is_set = |name: &str| {
        ConnectionParams::parse(query).is_ok_and(|params| params.text(name) == Some("true"))
    };
    match path {
        LISTEN_PATH if is_set("direct") => PeerMode::ListeningWithDirect,
        LISTEN_PATH => PeerMode::Listening,
        _ if is_set("acknowledge") => PeerMode::FullWithAcknowledgements,
        _ => PeerMode::Full,
    }
}

/// The client's credential, from the query or else the bearer header.
fn presented_credential(query: &str, headers: &HeaderMap) -> Option<String> {
    let params = ConnectionParams::parse(query).ok()?;
    let non_empty_param = |name: &&str| {
        params
            .text(name)
            .map(trim_quotes_and_whitespace)
            .filter(|text| !text.is_empty())
    };
    ["token", "key", "api_key"]
        .iter()
        .find_map(non_empty_param)
        .or_else(|| bearer_token(headers))
        .map(str::to_owned)
}

async fn admit(
    app: &App,
    query: &str,
    headers: &HeaderMap,
    client_ip: IpAddr,
) -> Result<PeerAdmission, PeerRejection> {
    let credential = presented_credential(query, headers).ok_or(ConnectionDenial::Invalid)?;
    let id = match parse_presented_key(&credential) {
        Some(PresentedKey::Publishable(id)) => id,
        // Secret keys are for backends; sockets use tokens.
        Some(PresentedKey::Secret(..)) => return Err(ConnectionDenial::Invalid.into()),
        None => match token::unverified_key_id(&credential) {
            Some(id) => id,
            None => return admit_agent(app, &credential, client_ip).await,
        },
    };

    let found = app.realtime.keys.find(id).await;
    let app_key = found
        .map_err(|error| PeerRejection::Refused(error.into()))?
        .ok_or(ConnectionDenial::Invalid)?;
    if !app_key.key.allows_origin(header(headers, &ORIGIN)) {
        return Err(ConnectionDenial::Invalid.into());
    }

    let mut revocation_id = None;
    let (grant, metadata, principal) = match &app_key.key.kind {
        KeyKind::Publishable => {
            // Reject a token whose key id is that of a publishable key. Such a key has no secret,
            // so the token cannot be verified.
            if token::unverified_key_id(&credential).is_some() {
                return Err(ConnectionDenial::Invalid.into());
            }
            (
                Grant::of_publishable_key(app_key.key.clone(), app.core.environment.random()),
                None,
                None,
            )
        }
        KeyKind::Secret(secret) => {
            let claims = token::verify(&credential, secret).ok_or(ConnectionDenial::Invalid)?;
            revocation_id = check_end_user(app, &app_key, &claims).await?;
            let metadata = claims.metadata.clone();
            let grant = claims.grant(app_key.key.clone(), app.core.environment.now())?;
            // In an app that lists agents, peer ids of the form `agent-<id>` are reserved for those
            // agents. Reject a token that claims such an id, so that its holder cannot pose as an
            // agent.
            if app_key.app.is_bound && agent_of(&grant.peer).is_some() {
                return Err(ConnectionDenial::Invalid.into());
            }
            let principal = app_key
                .app
                .is_bound
                .then(|| owner_read_principal(&app_key, &grant));
            (grant, metadata, principal)
        }
    };

    let admission = reserve_connection(
        app,
        &app_key.app,
        client_ip,
        grant,
        app_key.as_of,
        metadata,
        principal,
    )?;
    Ok(PeerAdmission {
        revocation_id,
        ..admission
    })
}

/// If the token is an end user's, rejects it after an erasure, and returns the id that a later
/// erasure revokes.
async fn check_end_user(
    app: &App,
    app_key: &KeyWithApp,
    claims: &RealtimeTokenClaims,
) -> Result<Option<CredentialId>, PeerRejection> {
    let settings = app_key.app.end_users.as_ref();
    let (Some(settings), Some(name), Some(_)) = (settings, &claims.sub, &claims.targets) else {
        return Ok(None);
    };

    let id = end_user::revocation_id(settings.agent_id, name);
    let is_erased = app
        .realtime
        .end_users
        .is_erased_since(id, claims.earliest_issue_time())
        .await
        .map_err(|error| PeerRejection::Refused(error.into()))?;
    if is_erased {
        return Err(ConnectionDenial::Invalid.into());
    }
    Ok(Some(id))
}

/// Returns the permissions of a peer that connects to a bound app with a token. The peer can read
/// the same data as the user who owns the app, but only on the channels that the token lists.
fn owner_read_principal(app_key: &KeyWithApp, grant: &Grant) -> Principal {
    Principal {
        kind: CredentialKind::UserToken,
        scopes: Scopes::from_list(&[Scope::Connect, Scope::Read]),
        expires_at: grant
            .expires_at()
            .map(|end| Timestamp::from_unix_ms(end.saturating_mul(1_000))),
        ..app_key.principal()
    }
}

/// Authenticates an agent that connects with its own key or session. The agent becomes a peer
/// (realtime client) of the app that lists it in `agents`.
async fn admit_agent(
    app: &App,
    credential: &str,
    client_ip: IpAddr,
) -> Result<PeerAdmission, PeerRejection> {
    let bound_agent = agents::authenticate_bound_agent(app, credential, client_ip, Scope::Connect)
        .await
        .map_err(PeerRejection::Refused)?;
    let (caller, bound_app) = bound_agent.ok_or(ConnectionDenial::Invalid)?;
    let grant = agents::grant(&caller, &bound_app).ok_or(ConnectionDenial::Invalid)?;
    let revocations_seen = caller.principal.revocations_seen;
    reserve_connection(
        app,
        &bound_app,
        client_ip,
        grant,
        revocations_seen,
        None,
        Some(caller.principal),
    )
}

/// Reserves a connection slot for an admitted peer.
fn reserve_connection(
    app: &App,
    realtime_app: &muster_protocol::realtime::app::RealtimeApp,
    address: IpAddr,
    grant: Grant,
    revocations_seen: u64,
    metadata: Option<Json>,
    principal: Option<Principal>,
) -> Result<PeerAdmission, PeerRejection> {
    let connection_permit = app
        .realtime
        .meters
        .reserve_connection(realtime_app, app.config.limits.connections_max);
    let connection_permit = connection_permit.ok_or(PeerRejection::Closed(
        CloseCode::TooManyConnections,
        "the app has reached its connection limit",
    ))?;

    let rate = realtime_app
        .limits
        .rate(DEFAULT_FRAME_RATE, app.config.limits.messages_per_socket);
    Ok(PeerAdmission {
        grant,
        as_of: revocations_seen,
        owner: realtime_app.owner,
        address,
        rate,
        connection_permit,
        metadata,
        principal,
        revocation_id: None,
    })
}
