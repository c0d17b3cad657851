//! Applies the access policy to what a worker sends. A *seller* is a worker whose owner is not the
//! owner of the task's client.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::access::{is_seller, warnings_for_seller};
use muster_protocol::tasks::lifecycle::event::WaitRequest;
use muster_protocol::tasks::record::Side;
use muster_protocol::tasks::record::private_error::{PrivateError, without_private_details};

use super::state::QueueState;
use crate::context::Context;
use crate::ports::store::{StoreResult, if_found};
use crate::streams::StreamService;

/// Adds the worker's owner to a request that has warnings or questions. If a seller asks the buyer's
/// owner, this also adds a warning.
pub(super) async fn prepare_wait(
    context: &Context,
    worker: AgentId,
    task: TaskId,
    wait: &mut WaitRequest,
) -> Result<(), Refusal> {
    let worker = context.side_of(worker).await?;
    wait.worker_owner = worker.owner;
    let warnings = warnings_for_seller(&wait.questions);
    if !warnings.is_empty() && sells(context, worker, task).await? {
        wait.warnings.extend(warnings);
    }
    Ok(())
}

/// If a seller's error has private details, removes them from `error` and returns the whole error.
pub(super) async fn split_error(
    state: &QueueState,
    streams: &StreamService,
    worker: AgentId,
    task: TaskId,
    error: &mut Json,
) -> Result<Option<PrivateError>, Refusal> {
    // Most failures come from the client's own workers, which this node can tell without the store.
    let claim = state.workers.lock().claims.get(&task).copied();
    if claim.is_some_and(|claim| claim.agent == worker && claim.is_own_worker) {
        return Ok(None);
    }
    let Some(public_error) = without_private_details(error) else {
        return Ok(None);
    };
    let Some(parties) = streams.parties(task).await? else {
        return Ok(None);
    };

    let seller = state.context.side_of(worker).await?;
    if parties.client_side().trusts(&seller.viewer()) {
        return Ok(None);
    }
    let error = std::mem::replace(error, public_error);
    Ok(Some(PrivateError { seller, error }))
}

async fn sells(context: &Context, worker: Side, task: TaskId) -> StoreResult<bool> {
    let task = if_found(context.store.task_without_input(task).await)?;
    Ok(task.is_some_and(|task| is_seller(worker, &task)))
}
