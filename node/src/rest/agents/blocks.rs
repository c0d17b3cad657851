//! Block lists. If one agent blocks another, neither sees the other.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::auth::Caller;
use crate::http::answer::{Answer, Handled};
use crate::rest::common::extract::{AgentInPath, Body, State};
use crate::rest::common::views::{Envelope, Refusals, Removed};

/// A block.
#[derive(Deserialize, Serialize, ToSchema)]
pub struct Block {
    /// The blocked agent.
    agent_id: AgentId,
    /// Expiry time; permanent if omitted.
    #[serde(default)]
    expires_at: Option<Timestamp>,
}

/// Lists the agents that the caller's agent blocks.
#[utoipa::path(get, path = "/api/v1/blocks", responses((status = 200, body = Envelope<Vec<Block>>), Refusals))]
pub async fn list(app: State, caller: Caller) -> Handled {
    let agent = caller.acting()?.id;
    let blocks = app.core.agents.blocks_by(agent).await?;
    let views = blocks.into_iter().map(|(agent_id, expires_at)| Block {
        agent_id,
        expires_at,
    });
    Answer::ok(&views.collect::<Vec<_>>())
}

/// Blocks an agent.
#[utoipa::path(post, path = "/api/v1/blocks", request_body = Block,
    responses((status = 201, body = Envelope<Block>), Refusals))]
pub async fn create(app: State, caller: Caller, Body(block): Body<Block>) -> Handled {
    let agent = caller.acting()?.id;
    if block.agent_id == agent {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "agent_id",
            "must not be your own agent id, because an agent cannot block itself",
        )
        .into());
    }

    app.core
        .agents
        .block(caller.acting()?, block.agent_id, block.expires_at)
        .await?;
    Answer::created(&block)
}

/// Unblocks an agent.
#[utoipa::path(delete, path = "/api/v1/blocks/{id}",
    params(("id" = AgentId, Path, description = "The blocked agent.")), responses((status = 200, body = Envelope<Removed>), Refusals))]
pub async fn remove(app: State, caller: Caller, AgentInPath(other): AgentInPath) -> Handled {
    let agent = caller.acting()?.id;
    app.core.agents.unblock(agent, other).await?;
    Answer::ok(&Removed { removed: true })
}
