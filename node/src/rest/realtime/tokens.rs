//! `POST /v1/tokens`, which issues short-lived tokens. An app's backend requests them for peers and
//! end users. An agent that is bound to the app requests them for itself, or for end users.
//!
//! A token with `targets` is an end user's token: the targets are the agents and capabilities to
//! which that user may send tasks.

use bytes::Bytes;
use muster_protocol::agents::account::check_name;
use muster_protocol::base::json::Json;
use muster_protocol::conversations::end_user::check_targets;
use muster_protocol::realtime::app::{KeyKind, RealtimeApp};
use muster_protocol::realtime::bridge::peer_of;
use muster_protocol::realtime::grant::{
    ConnectionDenial, LIFETIME_MAX_S, METADATA_BYTES_MAX, PEER_METADATA_BYTES_MAX, PERMISSIONS_MAX,
    RealtimeTokenClaims, check_metadata,
};
use muster_protocol::realtime::names::check_peer;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::record::tags::Tags;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::caller::{RealtimeCaller, parse_body};
use super::response::{RealtimeError, RealtimeErrorResponses, RealtimeResponse, RealtimeResult};
use crate::auth::end_users::agent_kid;
use crate::auth::{Caller, token};
use crate::http::revealed_secret::RevealedSecret;
use crate::rest::accounts::auth::open_session;
use crate::rest::common::extract::State;

/// Default token lifetime, in seconds.
const LIFETIME_DEFAULT_S: i64 = 3_600;

/// A token to sign.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TokenRequest {
    /// The peer's id: 1 to 128 bytes of printable characters. If `targets` is set, this field is
    /// the end user's name, which must be a valid peer id only if you also request `channels`. An
    /// agent that creates a token for itself can omit this field.
    peer_id: Option<String>,
    /// The allowed channel names or patterns. Defaults to the key's channels.
    channels: Option<Vec<String>>,
    /// Any of `publish`, `subscribe`, `presence` and `send`. Defaults to the key's permissions.
    permissions: Option<Vec<String>>,
    /// The token's lifetime in seconds, from 1 to 86400. Defaults to 3600.
    expires_in_sec: Option<i64>,
    /// Private metadata, sent to the peer in its `welcome`.
    metadata: Option<Json>,
    /// Metadata visible to other peers.
    peer_metadata: Option<Json>,
    /// The capabilities and agent ids that an end user can use. Setting this creates an end-user token. `channels` then
    /// defaults to none, and workers receive `metadata` as the task's `claims`.
    targets: Option<Vec<String>>,
    /// The tags of the end user's tasks. Applies only if `targets` is set. The end user can read
    /// the tags in the token.
    tags: Option<Tags>,
}

/// A signed token.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TokenAnswer {
    /// The token.
    #[schema(value_type = String)]
    token: RevealedSecret,
    /// When it expires, in seconds since 1970.
    expires_at: i64,
}

/// Creates a signed token for a peer.
///
/// An agent that is bound to an app can use its agent key to create a token for itself. The agent in `end_users.agent_id`
/// can also create end-user tokens with `targets`.
#[utoipa::path(post, path = "/v1/tokens", request_body = TokenRequest, security(("realtime" = [])),
    responses((status = 200, body = TokenAnswer), RealtimeErrorResponses))]
pub async fn create_token(
    app: State,
    realtime_caller: RealtimeCaller,
    body: Bytes,
) -> RealtimeResult {
    let request: TokenRequest = parse_body(&app, &body)?;
    let lifetime_s = request.expires_in_sec.unwrap_or(LIFETIME_DEFAULT_S);
    if !(1..=LIFETIME_MAX_S).contains(&lifetime_s) {
        return Err(invalid_request("`expiresInSec` must be from 1 to 86400"));
    }

    match realtime_caller {
        RealtimeCaller::App(backend) => {
            let claims = build_claims(&app, request, lifetime_s)?;
            // The checks below apply to realtime clients, so they run only if the token's subject
            // is a valid realtime peer id. A token can also be for an end user whose name is too
            // long to be a peer id. Such a token needs no checks, because `build_claims` gives it
            // no access to any channel.
            if let Some(peer) = claims.sub.as_deref()
                && check_peer(peer).is_ok()
            {
                backend.check_peer_id(peer)?;
                // Reject an unusable token now rather than when its peer connects.
                let checked = claims
                    .clone()
                    .grant(backend.app_key.key.clone(), app.core.environment.now());
                checked.map_err(|denied| match denied {
                    ConnectionDenial::OutsideKeyScope => invalid_request(
                        "your key allows none of the requested `channels`. Check the key's \
                         `channel_patterns` field",
                    ),
                    ConnectionDenial::Invalid | ConnectionDenial::Expired => invalid_request(
                        "the field `channels` must have at most 100 items, each a valid pattern",
                    ),
                })?;
            }

            signed_token_response(&claims, backend.app_key.key.name(), &backend.secret)
        }
        RealtimeCaller::Agent(bound_agent) => {
            let (caller, bound_app) = &*bound_agent;
            if request.targets.is_some() {
                issue_end_user_token(&app, caller, bound_app, request, lifetime_s)
            } else {
                issue_agent_token(&app, caller, request, lifetime_s).await
            }
        }
    }
}

fn invalid_request(message: &str) -> RealtimeError {
    RealtimeError(Problem::InvalidRequest, Some(message.into()))
}

fn signed_token_response(
    claims: &RealtimeTokenClaims,
    kid: String,
    secret: &str,
) -> RealtimeResult {
    let token = token::sign(claims, kid, secret)
        .map_err(|_| Problem::InternalError)?
        .into();
    RealtimeResponse::new(&TokenAnswer {
        token,
        expires_at: claims.exp.unwrap_or_default() as i64,
    })
}

fn issue_end_user_token(
    app: &State,
    caller: &Caller,
    bound_app: &RealtimeApp,
    request: TokenRequest,
    lifetime_s: i64,
) -> RealtimeResult {
    let may_issue = bound_app
        .end_users
        .as_ref()
        .is_some_and(|settings| caller.principal.agent == Some(settings.agent_id));
    let signing_key = if may_issue {
        bound_app.signing_key.as_ref()
    } else {
        None
    };
    let Some(KeyKind::Secret(secret)) = signing_key else {
        let message = "this agent cannot create end user tokens. The app's `end_users.agent_id` setting \
            specifies which agent can create them. Use that agent's key";
        return Err(RealtimeError(
            Problem::ActionNotPermitted,
            Some(message.into()),
        ));
    };

    if request
        .channels
        .as_ref()
        .is_some_and(|channels| !channels.is_empty())
    {
        return Err(invalid_request(
            "to create a token with `channels`, authenticate with one of the app's secret keys",
        ));
    }

    let claims = build_claims(app, request, lifetime_s)?;
    signed_token_response(
        &claims,
        agent_kid(bound_app.id, caller.creator_credential_id),
        secret,
    )
}

async fn issue_agent_token(
    app: &State,
    caller: &Caller,
    request: TokenRequest,
    lifetime_s: i64,
) -> RealtimeResult {
    if request.metadata.is_some()
        || request.peer_metadata.is_some()
        || request.channels.is_some()
        || request.permissions.is_some()
    {
        return Err(invalid_request(
            "when you create a token for an agent, only `peerId` and `expiresInSec` can be set. Remove \
             the other fields. The token always has the same permissions as the agent",
        ));
    }

    let own_peer_id = caller.agent.as_ref().map(|agent| peer_of(agent.id));
    if request
        .peer_id
        .is_some_and(|peer| own_peer_id.as_deref() != Some(peer.as_str()))
    {
        return Err(Problem::PeerReserved.into());
    }

    let (token, session_end) = open_session(app, caller, lifetime_s * 1_000).await?;
    let expires_at = session_end.unix_ms().div_euclid(1_000);
    RealtimeResponse::new(&TokenAnswer {
        token: RevealedSecret::from(&token),
        expires_at,
    })
}

fn build_claims(
    app: &State,
    request: TokenRequest,
    lifetime_s: i64,
) -> Result<RealtimeTokenClaims, RealtimeError> {
    let peer = request.peer_id.ok_or_else(|| {
        invalid_request(
            "the field `peerId` is missing. Set it to an id for the person or program that will use the token",
        )
    })?;
    if request.targets.is_some() {
        check_name(&peer, &app.config.limits).map_err(|refusal| {
            RealtimeError(Problem::InvalidPeerId, refusal.for_field("peerId").message)
        })?;
    }

    if request.targets.is_none()
        || request
            .channels
            .as_ref()
            .is_some_and(|channels| !channels.is_empty())
    {
        check_peer(&peer)?;
    }

    if let Some(targets) = &request.targets {
        check_targets(targets, &app.config.limits)?;
    }
    if let Some(tags) = &request.tags {
        tags.check("tags")?;
    }

    if request
        .permissions
        .as_ref()
        .is_some_and(|permissions| permissions.len() > PERMISSIONS_MAX)
    {
        return Err(invalid_request(
            "the field `permissions` must have at most 16 items",
        ));
    }

    for (metadata, bytes_max, message) in [
        (
            &request.metadata,
            METADATA_BYTES_MAX,
            "the field `metadata` must be an object of at most 8 KiB",
        ),
        (
            &request.peer_metadata,
            PEER_METADATA_BYTES_MAX,
            "peerMetadata must be an object of at most 4 KiB",
        ),
    ] {
        check_metadata(metadata.as_ref(), bytes_max).map_err(|_| invalid_request(message))?;
    }

    let now = app.core.environment.now();
    let expires_at = now.unix_ms().div_euclid(1_000) + lifetime_s;
    #[allow(clippy::cast_precision_loss, reason = "seconds since 1970 are exact")]
    Ok(RealtimeTokenClaims {
        sub: Some(peer),
        exp: Some(expires_at as f64),
        // The milliseconds tell a token that is issued right after an erasure from an earlier token.
        iat: request
            .targets
            .is_some()
            .then(|| now.unix_ms() as f64 / 1_000.0),
        nbf: None,
        channels: request.channels,
        permissions: request.permissions,
        metadata: request.metadata,
        peer_metadata: request.peer_metadata,
        targets: request.targets,
        tags: request.tags.as_ref().map(Json::from_value),
    })
}
