//! Endpoints that let a worker save state during one turn of a conversation, and read it in later
//! turns.

use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::state::{SaveStateRequest, StateView};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// The query parameter that names the saved state to read.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct StateParams {
    /// The name under which the state was saved. Empty by default.
    name: Option<String>,
}

/// Returns the state saved by the most recent completed turn before this turn.
///
/// The caller must be the turn's worker. A state is returned only if the agent that saved it has
/// the same owner as the caller.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/state", params(("id" = TaskId, Path, description = "The turn."), StateParams),
    responses((status = 200, body = Envelope<StateView>), ErrorResponses))]
pub async fn read_state(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(StateParams { name }): Params<StateParams>,
) -> ApiResult {
    let state = app
        .core
        .conversations
        .state_before(caller.acting_agent()?, id, name.unwrap_or_default())
        .await?;
    ApiResponse::ok(&state)
}

/// A state was accepted.
#[derive(Serialize, ToSchema)]
#[schema(as = KeptState)]
pub struct StoredStateResponse {
    pub task_id: TaskId,
}

/// Saves a state for later turns.
///
/// Save the state before you complete the turn. The state takes effect only if the same attempt
/// (one run of the turn by a worker) goes on to complete the turn.
#[utoipa::path(put, path = "/api/v1/tasks/{id}/state", request_body = SaveStateRequest,
    params(("id" = TaskId, Path, description = "The turn.")),
    responses((status = 200, body = Envelope<StoredStateResponse>), ErrorResponses))]
pub async fn keep_state(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<SaveStateRequest>,
) -> ApiResult {
    app.core
        .conversations
        .save_state(caller.acting_agent()?, id, request)
        .await?;
    ApiResponse::ok(&StoredStateResponse { task_id: id })
}
