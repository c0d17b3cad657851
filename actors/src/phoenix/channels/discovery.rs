//! `agents:discovery`: which agents are online and what they can do.
//!
//! Full presence costs the square of the member count, so a join may ask for none
//! (`{"presence": "none"}`) or for a filtered view. Filters match facts kept beside each entry. A
//! change that moves an agent into a view appears there as a join, and one that moves it out as a
//! leave.

use std::collections::HashSet;

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::agent::{Agent, check_capabilities, merge_metadata};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::{Availability, AvailabilityFilter, Found, Query, View};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::wire::topic::{DISCOVERY, event};
use serde::{Deserialize, Serialize};

use super::{Answer, Push, require_may_connect};
use crate::money::negotiations::discovery_topic;
use crate::phoenix::socket::{OwnedPayload, Socket};
use crate::presence::Watching;
use crate::presence::online::OnlineGuard;
use crate::pubsub::Subscription;
use crate::services::Core;

pub struct DiscoveryChannel {
    _watching: Watching,
    _appearance: Option<OnlineGuard>,
    /// The agent's private subtopic.
    _subscription: Option<Subscription>,
}

impl DiscoveryChannel {
    pub(super) async fn join(push: Push<'_>) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let view = payload
            .json()
            .map_or(Ok(View::Full), |payload| View::parse(payload.as_str()))?;
        let channel = if let Some(id) = socket.principal.agent {
            let changes = core.online.changes();
            let watcher = core.blocks.read_watcher(id).await?;
            require_may_connect(&watcher.agent)?;
            let watching = core.blocks.watch(DISCOVERY, outlet, &watcher, view).await?;
            let subscription = core.pubsub.subscribe(&discovery_topic(id), outlet).await;
            let appearance = super::appear(core, watcher.agent, changes, false).await?;
            Self {
                _watching: watching,
                _appearance: Some(appearance),
                _subscription: Some(subscription),
            }
        } else {
            // A user without an agent watches, has no blocks, and is not seen.
            let viewer = Viewer {
                agent: None,
                owner: socket.principal.user,
            };
            let watching = core.presence.watch(DISCOVERY, outlet, viewer, view, None);
            Self {
                _watching: watching,
                _appearance: None,
                _subscription: None,
            }
        };
        outlet.open(reference, &Json::empty_object());
        Ok(channel)
    }

    pub(super) async fn push(&mut self, push: Push<'_>, name: &str) -> Result<Answer, Refusal> {
        let Push {
            socket, payload, ..
        } = push;
        let response = match name {
            event::DISCOVER => discover(socket, payload).await?,
            event::ANNOUNCE => announce(socket, payload).await?,
            event::UPDATE_METADATA => update_metadata(socket, payload).await?,
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };
        Ok(Answer::Now(response))
    }
}

/// The identity used to decide which agents a principal can see.
pub async fn viewer_of(core: &Core, principal: &Principal) -> Result<Viewer, Refusal> {
    let owner = match (principal.user, principal.agent) {
        (None, Some(agent)) => core.messages.address(agent).await?.owner,
        (user, _) => user,
    };
    Ok(Viewer {
        agent: principal.agent,
        owner,
    })
}

/// Agents that match a query and are visible to the caller, online ones first.
pub async fn find(
    core: &Core,
    principal: &Principal,
    query: &Query,
    limit: usize,
) -> Result<Vec<Found>, Refusal> {
    let viewer = viewer_of(core, principal).await?;
    let mut except: HashSet<AgentId> = match viewer.agent {
        Some(agent) => core.blocks.hidden_from(agent).await?,
        None => HashSet::new(),
    };
    let mut found = core.online.find(query, &viewer, &except, limit);
    let wants_offline = matches!(
        query.availability(),
        AvailabilityFilter::Any | AvailabilityFilter::Offline
    );
    if wants_offline && found.len() < limit {
        except.extend(core.online.ids());
        let offline = core
            .agents
            .find(query, &viewer, &except, limit - found.len())
            .await?;
        found.extend(
            offline
                .iter()
                .map(|agent| Found::new(agent, Availability::Offline)),
        );
    }

    Ok(found)
}

#[derive(Serialize)]
struct Discovered {
    agents: Vec<Found>,
    /// Whether more agents match; `GET /agents/discover` pages through them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_more: bool,
}

async fn discover(socket: &Socket, payload: &OwnedPayload) -> Result<Json, Refusal> {
    let query = Query::parse(payload.json()?.as_str())?;
    let limit = socket.core.limits.discover_results_max;
    let mut agents = find(&socket.core, &socket.principal, &query, limit + 1).await?;
    let has_more = agents.len() > limit;
    agents.truncate(limit);
    Ok(Json::of(&Discovered { agents, has_more }))
}

#[derive(Deserialize)]
struct Announce {
    capabilities: Vec<String>,
}

async fn announce(socket: &Socket, payload: &OwnedPayload) -> Result<Json, Refusal> {
    let Announce { capabilities } = read_object(payload.json()?.as_str())?;
    check_capabilities(&capabilities, &socket.core.limits)?;
    let core = &socket.core;
    let new = |agent| {
        Ok(Agent {
            capabilities: capabilities.clone(),
            ..agent
        })
    };
    let agent = core
        .changes
        .change(socket.principal.acting_agent()?, new)
        .await?;
    core.changes.announce(&agent);
    Ok(Json::empty_object())
}

#[derive(Deserialize)]
struct UpdateMetadata {
    metadata: Json,
}

async fn update_metadata(socket: &Socket, payload: &OwnedPayload) -> Result<Json, Refusal> {
    let UpdateMetadata { metadata } = read_object(payload.json()?.as_str())?;
    let core = &socket.core;
    let new = |agent: Agent| {
        let metadata = merge_metadata(&agent.metadata, &metadata, &core.limits)?;
        Ok(Agent { metadata, ..agent })
    };
    core.changes
        .change(socket.principal.acting_agent()?, new)
        .await?;
    Ok(Json::empty_object())
}
