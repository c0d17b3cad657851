//! Lets an agent use the realtime API with its own key or session. This requires that the agent is
//! bound to an app. The agent is then one of that app's peers.

use std::net::IpAddr;

use muster_protocol::agents::account::{Scope, Secret};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::RealtimeApp as BoundApp;
use muster_protocol::realtime::bridge::peer_of;
use muster_protocol::realtime::grant::Grant;
use muster_store::StoreError;
use serde::Serialize;

use crate::app::App;
use crate::auth::Caller;

/// What the other peers see of an agent.
#[derive(Serialize)]
struct AgentMetadata<'a> {
    name: &'a str,
    capabilities: &'a [String],
}

/// Returns the agent that the credential belongs to, and the app that the agent is bound to.
/// Returns `None` if the credential is invalid or the agent is not bound to any app.
pub async fn authenticate_bound_agent(
    app: &App,
    credential: &str,
    client_ip: IpAddr,
    scope: Scope,
) -> Result<Option<(Caller, BoundApp)>, Refusal> {
    let secret = Secret::parse(credential);
    let caller = match app
        .auth
        .authenticate(secret.as_ref(), None, client_ip)
        .await
    {
        Ok(caller) => caller,
        Err(refusal) if refusal.code == ErrorCode::StoreUnavailable => return Err(refusal),
        Err(_) => return Ok(None),
    };
    let Some(agent) = &caller.agent else {
        return Ok(None);
    };
    if caller.principal.require(scope).is_err() {
        return Ok(None);
    }

    match app.realtime.apps.app_of_agent(agent.id).await {
        Ok(bound_app) => Ok(Some((caller, bound_app))),
        Err(StoreError::NotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The agent's metadata, which other peers see.
pub fn metadata(caller: &Caller) -> Option<Json> {
    let agent = caller.agent.as_ref()?;
    Some(Json::from_value(&AgentMetadata {
        name: &agent.name,
        capabilities: &agent.capabilities,
    }))
}

/// An agent's permissions as a peer.
pub fn grant(caller: &Caller, bound_app: &BoundApp) -> Option<Grant> {
    let peer = peer_of(caller.agent.as_ref()?.id);
    Some(Grant::of_agent(
        bound_app,
        &caller.principal,
        peer,
        metadata(caller),
    ))
}
