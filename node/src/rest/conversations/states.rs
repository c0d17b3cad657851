//! Endpoints with which the worker of one turn of a conversation saves state for later turns.

use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::state::{KeepRequest, StateView};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::auth::Caller;
use crate::http::answer::{Answer, Handled};
use crate::rest::common::extract::{Body, Id, Params, State};
use crate::rest::common::views::{Envelope, Refusals};

/// Which state.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct StateParams {
    /// The name under which the state was saved. Empty by default.
    name: Option<String>,
}

/// Returns the state saved by the most recent completed turn before this turn.
///
/// The caller must be the turn's worker. Only states saved by agents of the same owner are considered.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/state", params(("id" = TaskId, Path, description = "The turn."), StateParams),
    responses((status = 200, body = Envelope<StateView>), Refusals))]
pub async fn read_state(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(StateParams { name }): Params<StateParams>,
) -> Handled {
    let state = app
        .core
        .conversations
        .state_before(caller.acting()?, id, name.unwrap_or_default())
        .await?;
    Answer::ok(&state)
}

/// A state was accepted.
#[derive(Serialize, ToSchema)]
pub struct KeptState {
    pub task_id: TaskId,
}

/// Saves a state for later turns.
///
/// Send it before completing the turn. The state takes effect only if this attempt completes the turn.
#[utoipa::path(put, path = "/api/v1/tasks/{id}/state", request_body = KeepRequest,
    params(("id" = TaskId, Path, description = "The turn.")),
    responses((status = 200, body = Envelope<KeptState>), Refusals))]
pub async fn keep_state(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<KeepRequest>,
) -> Handled {
    app.core
        .conversations
        .keep_state(caller.acting()?, id, request)
        .await?;
    Answer::ok(&KeptState { task_id: id })
}
