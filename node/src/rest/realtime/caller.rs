//! Request extractors for the realtime API at `/v1`: the caller, the name in the path, and the
//! body. The caller is either an app's backend, which has one of the app's secret keys, or an agent
//! that is bound to the app.
//!
//! Each realtime message names the peer that sent it.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Path};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Uri};
use muster_actors::realtime::keys::KeyWithApp;
use muster_protocol::agents::account::Scope;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::is_nested_deeper_than;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::FRAME_BYTES_MAX;
use muster_protocol::realtime::app::{
    AppPermission, KeyKind, PresentedKey, RealtimeApp as BoundApp, parse_presented_key,
};
use muster_protocol::realtime::bridge::{agent_of, topic_of};
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::names::{check_channel, check_peer};
use muster_protocol::realtime::problem::Problem;
use muster_store::StoreResult;
use serde::de::DeserializeOwned;
use subtle::ConstantTimeEq;

use super::agents;
use super::response::RealtimeError;
use crate::app::App;
use crate::auth::Caller;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::bearer_token;

/// The default sender when a backend publishes without a peer id.
pub(super) const SERVER_PEER_ID: &str = "server";

/// A backend authenticated by a secret key, and within its rate limit.
pub struct AppBackend {
    pub(crate) app_key: KeyWithApp,
    pub(super) secret: String,
}

impl AppBackend {
    /// Returns the backend whose secret key the request presents, or `None` if the request has no
    /// valid secret key.
    pub async fn authenticate(app: &App, headers: &HeaderMap) -> StoreResult<Option<Self>> {
        let Some(PresentedKey::Secret(id, presented_secret)) =
            bearer_token(headers).and_then(parse_presented_key)
        else {
            return Ok(None);
        };
        let Some(app_key) = app.realtime.keys.find(id).await? else {
            return Ok(None);
        };
        let KeyKind::Secret(secret) = app_key.key.kind.clone() else {
            return Ok(None);
        };

        let is_match = bool::from(secret.as_bytes().ct_eq(presented_secret.as_bytes()));
        Ok(is_match.then_some(Self { app_key, secret }))
    }

    #[must_use]
    pub fn tenant(&self) -> Tenant {
        Tenant::User(self.app_key.app.owner)
    }

    pub(super) fn app_id(&self) -> AppId {
        self.app_key.key.app
    }

    pub(super) fn require_action(&self, action: AppPermission) -> Result<(), RealtimeError> {
        if self.app_key.key.actions.allows(action) {
            Ok(())
        } else {
            Err(Problem::ActionNotPermitted.into())
        }
    }

    pub(super) fn require_channel_action(
        &self,
        action: AppPermission,
        channel: &str,
    ) -> Result<(), RealtimeError> {
        check_channel(channel)?;
        self.require_action(action)?;
        // If the app lists agents in its `agents` field, some channel names are reserved for those
        // agents' data, such as a task's output stream. Reject those channel names here, because
        // that data has its own REST endpoints.
        let is_ordinary_channel = !self.app_key.app.is_bound || topic_of(channel, false)?.is_none();
        let is_allowed = is_ordinary_channel && self.app_key.key.channel_patterns.matches(channel);
        if is_allowed {
            Ok(())
        } else {
            Err(Problem::ChannelNotAuthorized.into())
        }
    }

    /// Validates a peer id (the id of a realtime client) that the backend wants to publish as, or
    /// to issue a token for. If the app lists agents in its `agents` field, ids of the form
    /// `agent-<id>` are reserved for those agents, and are rejected.
    pub(super) fn check_peer_id(&self, peer: &str) -> Result<(), RealtimeError> {
        check_peer(peer)?;
        let is_reserved = self.app_key.app.is_bound && agent_of(peer).is_some();
        if is_reserved {
            Err(Problem::PeerReserved.into())
        } else {
            Ok(())
        }
    }
}

/// The caller of a realtime endpoint. It is either an app's backend, or one of the app's agents
/// that uses its own credential.
pub enum RealtimeCaller {
    /// A backend that has one of the app's secret keys.
    App(AppBackend),
    Agent(Box<(Caller, BoundApp)>),
}

impl RealtimeCaller {
    pub(super) fn app(&self) -> &BoundApp {
        match self {
            Self::App(backend) => &backend.app_key.app,
            Self::Agent(bound_agent) => &bound_agent.1,
        }
    }

    /// Returns the identity and the permissions with which the caller publishes or sends a message.
    /// `from` is the peer id that the request asks for.
    pub(super) fn sender_grant(&self, from: Option<&str>) -> Result<Grant, RealtimeError> {
        match self {
            Self::App(backend) => {
                let from = from.unwrap_or(SERVER_PEER_ID);
                backend.check_peer_id(from)?;
                Ok(Grant::of_key(backend.app_key.key.clone(), from.into()))
            }
            Self::Agent(bound_agent) => {
                let (caller, bound_app) = &**bound_agent;
                let grant = agents::grant(caller, bound_app).ok_or(Problem::Unauthorized)?;
                if from.is_some_and(|from| from != grant.peer.as_str()) {
                    return Err(Problem::PeerReserved.into());
                }
                Ok(grant)
            }
        }
    }

    /// Checks that the caller may list the peers in a channel.
    pub(super) fn require_presence(&self, channel: &str) -> Result<(), RealtimeError> {
        if let Self::App(backend) = self {
            return backend.require_channel_action(AppPermission::Presence, channel);
        }

        // An agent may use every ordinary channel of its app.
        check_channel(channel)?;
        match topic_of(channel, true)? {
            Some(_) => Err(Problem::ChannelNotAuthorized.into()),
            None => Ok(()),
        }
    }
}

impl FromRequestParts<Arc<App>> for RealtimeCaller {
    type Rejection = RealtimeError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, RealtimeError> {
        let client_ip = parts
            .extensions
            .get::<RequestOrigin>()
            .ok_or(Problem::InternalError)?
            .address;
        let bearer =
            bearer_token(&parts.headers).filter(|bearer| parse_presented_key(bearer).is_none());
        if let Some(bearer) = bearer
            && let Some(bound_agent) =
                agents::authenticate_bound_agent(app, bearer, client_ip, Scope::Write).await?
        {
            app.core.cluster_usage.check_request_rate(
                bound_agent.0.principal.credential,
                bound_agent.0.principal.tenant,
            )?;
            return Ok(Self::Agent(Box::new(bound_agent)));
        }

        AppBackend::from_request_parts(parts, app)
            .await
            .map(Self::App)
    }
}

impl FromRequestParts<Arc<App>> for AppBackend {
    type Rejection = RealtimeError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, RealtimeError> {
        let client_ip = parts
            .extensions
            .get::<RequestOrigin>()
            .ok_or(Problem::InternalError)?
            .address;
        let reject = || {
            let lockout_check = app
                .auth
                .record_guess(client_ip, "the credential is not an app's secret key");
            RealtimeError::from(if lockout_check.is_ok() {
                Problem::Unauthorized
            } else {
                Problem::RateLimited
            })
        };

        let backend = Self::authenticate(app, &parts.headers)
            .await?
            .ok_or_else(reject)?;
        let app_key = &backend.app_key;
        app.core
            .cluster_usage
            .check_request_rate(app_key.key.credential(), backend.tenant())?;
        Ok(backend)
    }
}

/// The channel or peer in the path.
pub struct PathName(pub String);

impl FromRequestParts<Arc<App>> for PathName {
    type Rejection = RealtimeError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, RealtimeError> {
        let named = Path::<String>::from_request_parts(parts, app).await;
        named
            .map(|Path(name)| Self(name))
            .map_err(|_| Problem::InvalidRequest.into())
    }
}

/// A channel name or namespace prefix can contain slashes, and some clients do not escape them as
/// `%2F`. This function escapes them, so that the router sees the name as one path segment. Returns
/// `None` if nothing needs escaping.
#[must_use]
pub fn escape_slashes_in_name(uri: &Uri) -> Option<Uri> {
    let path = uri.path();
    let (before, name, rest) = match path.strip_prefix("/v1/channels/") {
        Some(rest) => {
            let (name, _) = rest.rsplit_once('/')?;
            ("/v1/channels/", name, &rest[name.len()..])
        }
        None => {
            if !path.starts_with("/api/v1/apps/") {
                return None;
            }
            let marker_index = path.find("/namespaces/")?;
            let (before, name) = path.split_at(marker_index + "/namespaces/".len());
            (before, name, "")
        }
    };

    if !name.contains('/') {
        return None;
    }

    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let path = format!("{before}{}{rest}{query}", name.replace('/', "%2F"));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(path).ok()?);
    Uri::from_parts(parts).ok()
}

pub(super) fn parse_body<T: DeserializeOwned>(app: &App, body: &[u8]) -> Result<T, RealtimeError> {
    let invalid = |message: String| RealtimeError(Problem::InvalidRequest, Some(message));
    if body.len() > FRAME_BYTES_MAX {
        return Err(RealtimeError(
            Problem::TooLarge,
            Some(format!("the body has more than {FRAME_BYTES_MAX} bytes")),
        ));
    }

    let depth_max = app.config.limits.json_depth_max;
    if is_nested_deeper_than(body, depth_max) {
        return Err(invalid(format!(
            "the JSON in the body is nested more than {depth_max} levels deep (limits.json_depth_max)"
        )));
    }

    let text = std::str::from_utf8(body).map_err(|_| invalid("the body is not UTF-8".into()))?;
    Ok(parse_checked(text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_channels_are_one_part_of_a_path() {
        let whole =
            |path: &str| escape_slashes_in_name(&path.parse().unwrap()).map(|uri| uri.to_string());
        assert_eq!(
            whole("/v1/channels/workflows/run-1/subtasks/publish?x=1").as_deref(),
            Some("/v1/channels/workflows%2Frun-1%2Fsubtasks/publish?x=1")
        );

        assert_eq!(
            whole("/api/v1/apps/1/namespaces/workflows/run").as_deref(),
            Some("/api/v1/apps/1/namespaces/workflows%2Frun")
        );

        for path in [
            "/api/v1/apps/1/namespaces/a%2Fb",
            "/api/v1/apps/1/namespaces",
            "/v1/channels/a%2Fb/publish",
            "/v1/channels/a/peers",
            "/v1/tokens",
            "/v1/channels/a",
        ] {
            assert_eq!(whole(path), None, "{path}");
        }
    }
}
