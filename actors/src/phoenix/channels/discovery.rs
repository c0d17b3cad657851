//! The topic `agents:discovery`, which shows which agents are online and what they can do.
//!
//! The cost of sending full presence to every member grows with the square of the member count. A
//! client can therefore join without presence (`{"presence": "none"}`) or with a filter. When an
//! agent starts to match a client's filter, the client sees the agent join. When the agent stops
//! matching, the client sees it leave.

use std::collections::HashSet;

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::agent::{Agent, check_capabilities, merge_metadata};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::connection_role::ConnectionRole;
use muster_protocol::agents::discovery::{
    Availability, AvailabilityFilter, DiscoveredAgent, DiscoveryQuery, PresenceView,
};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::wire::topic::{DISCOVERY, event};
use serde::{Deserialize, Serialize};

use super::{ClientPush, PushReply, require_may_connect};
use crate::money::negotiations::discovery_topic;
use crate::phoenix::socket::{OwnedPayload, PhoenixSocket};
use crate::presence::WatchGuard;
use crate::presence::online::{OnlineGuard, OnlineMatches};
use crate::pubsub::Subscription;
use crate::services::Core;

pub struct DiscoveryChannel {
    _presence_watch: WatchGuard,
    _online_guard: Option<OnlineGuard>,
    /// The subscription to discovery events that are meant only for this agent.
    _subscription: Option<Subscription>,
}

impl DiscoveryChannel {
    pub(super) async fn join(push: ClientPush<'_>) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let view = match payload.json() {
            Ok(json) => PresenceView::parse(json.as_str())?,
            Err(_) => PresenceView::Full,
        };

        let channel = if let Some(agent_id) = socket.principal.agent {
            let changes_before_read = core.online.change_count();
            // Read the agent together with its block list, because the list decides which other
            // agents this agent may see.
            let watcher = core.blocks.read_watcher(agent_id).await?;
            require_may_connect(&watcher.agent)?;
            let presence_watch = core
                .blocks
                .watch(DISCOVERY, subscriber, &watcher, view)
                .await?;
            let subscription = core
                .pubsub
                .subscribe(&discovery_topic(agent_id), subscriber)
                .await;
            // Passing `false` keeps this connection out of the presence list of the agent's
            // `agent:<id>` topic.
            let role = ConnectionRole::Watcher;
            let online_guard =
                super::mark_online(core, watcher.agent, changes_before_read, false, role).await?;
            Self {
                _presence_watch: presence_watch,
                _online_guard: Some(online_guard),
                _subscription: Some(subscription),
            }
        } else {
            // A user without an agent can watch, but has no block list and does not appear in
            // presence.
            let viewer = Viewer {
                agent: None,
                owner: socket.principal.user,
            };
            let presence_watch = core
                .presence
                .watch(DISCOVERY, subscriber, viewer, view, None);
            Self {
                _presence_watch: presence_watch,
                _online_guard: None,
                _subscription: None,
            }
        };
        subscriber.open(reference, &Json::empty_object());
        Ok(channel)
    }

    pub(super) async fn push(
        &mut self,
        push: ClientPush<'_>,
        event_name: &str,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket, payload, ..
        } = push;
        let response = match event_name {
            event::DISCOVER => discover(socket, payload).await?,
            event::ANNOUNCE => announce(socket, payload).await?,
            event::UPDATE_METADATA => update_metadata(socket, payload).await?,
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };
        Ok(PushReply::Now(response))
    }
}

/// Returns the identity that decides which agents a principal can see.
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

/// Returns the agents that match a query and are visible to the caller. Online agents come first.
pub async fn find(
    core: &Core,
    principal: &Principal,
    query: &DiscoveryQuery,
    limit: usize,
) -> Result<Vec<DiscoveredAgent>, Refusal> {
    let viewer = viewer_of(core, principal).await?;
    let mut excluded: HashSet<AgentId> = match viewer.agent {
        Some(agent) => core.blocks.hidden_from(agent).await?,
        None => HashSet::new(),
    };

    let OnlineMatches {
        best: mut found,
        without_worker,
    } = core.online.find_with_worker(
        query,
        query.capability.as_deref(),
        &viewer,
        &excluded,
        limit,
    );

    let includes_offline = matches!(
        query.availability(),
        AvailabilityFilter::Any | AvailabilityFilter::Offline
    );
    if includes_offline && found.len() < limit {
        excluded.extend(core.online.ids().difference(&without_worker));
        // An agent may have disconnected since it was found online.
        excluded.extend(found.iter().map(|agent| agent.id));
        let offline = core
            .agents
            .find(query, &viewer, &excluded, limit - found.len())
            .await?;
        found.extend(
            offline
                .iter()
                .map(|agent| DiscoveredAgent::new(query, agent, Availability::Offline)),
        );
    }

    Ok(found)
}

#[derive(Serialize)]
struct DiscoverResponse {
    agents: Vec<DiscoveredAgent>,
    /// Whether more agents match. `GET /agents/discover` can page through all of them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_more: bool,
}

async fn discover(socket: &PhoenixSocket, payload: &OwnedPayload) -> Result<Json, Refusal> {
    let query = DiscoveryQuery::parse(payload.json()?.as_str())?;
    let limit = socket.core.limits.discover_results_max;
    let mut agents = find(&socket.core, &socket.principal, &query, limit + 1).await?;
    let has_more = agents.len() > limit;
    agents.truncate(limit);
    Ok(Json::from_value(&DiscoverResponse { agents, has_more }))
}

#[derive(Deserialize)]
struct AnnouncePayload {
    capabilities: Vec<String>,
}

async fn announce(socket: &PhoenixSocket, payload: &OwnedPayload) -> Result<Json, Refusal> {
    let AnnouncePayload { capabilities } = parse_checked(payload.json()?.as_str())?;
    check_capabilities(&capabilities, &socket.core.limits)?;
    let core = &socket.core;
    let update = |agent| {
        Ok(Agent {
            capabilities: capabilities.clone(),
            ..agent
        })
    };
    let agent = core
        .agent_updater
        .change(socket.principal.acting_agent()?, update)
        .await?;
    core.agent_updater.announce(&agent);
    Ok(Json::empty_object())
}

#[derive(Deserialize)]
struct UpdateMetadataPayload {
    metadata: Json,
}

async fn update_metadata(socket: &PhoenixSocket, payload: &OwnedPayload) -> Result<Json, Refusal> {
    let UpdateMetadataPayload { metadata } = parse_checked(payload.json()?.as_str())?;
    let core = &socket.core;
    let update = |agent: Agent| {
        let metadata = merge_metadata(&agent.metadata, &metadata, &core.limits)?;
        Ok(Agent { metadata, ..agent })
    };
    core.agent_updater
        .change(socket.principal.acting_agent()?, update)
        .await?;
    Ok(Json::empty_object())
}
