//! Block lists. If one agent blocks another, neither sees the other.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{AgentInPath, Body, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RemovedResponse};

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
#[utoipa::path(get, path = "/api/v1/blocks", responses((status = 200, body = Envelope<Vec<Block>>), ErrorResponses))]
pub async fn list(app: State, caller: Caller) -> ApiResult {
    let agent = caller.acting_agent()?.id;
    let blocks = app.core.agents.blocks_by(agent).await?;
    let views = blocks.into_iter().map(|(agent_id, expires_at)| Block {
        agent_id,
        expires_at,
    });
    ApiResponse::ok(&views.collect::<Vec<_>>())
}

/// Blocks an agent.
#[utoipa::path(post, path = "/api/v1/blocks", request_body = Block,
    responses((status = 201, body = Envelope<Block>), ErrorResponses))]
pub async fn create(app: State, caller: Caller, Body(block): Body<Block>) -> ApiResult {
    let agent = caller.acting_agent()?.id;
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
        .block(caller.acting_agent()?, block.agent_id, block.expires_at)
        .await?;
    ApiResponse::created(&block)
}

/// Unblocks an agent.
#[utoipa::path(delete, path = "/api/v1/blocks/{id}",
    params(("id" = AgentId, Path, description = "The blocked agent.")), responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove(app: State, caller: Caller, AgentInPath(other): AgentInPath) -> ApiResult {
    let agent = caller.acting_agent()?.id;
    app.core.agents.unblock(agent, other).await?;
    ApiResponse::ok(&RemovedResponse { removed: true })
}
