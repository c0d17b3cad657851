//! Applies the access policy to what a worker sends. A *seller* is a worker whose owner is not the
//! owner of the task's client.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::outsiders::errors::error_for_buyer;
use muster_protocol::tasks::access::check_respondents;
use muster_protocol::tasks::lifecycle::event::WaitRequest;
use muster_protocol::tasks::record::private_error::PrivateError;
use muster_protocol::tasks::record::questions::{Respondent, TaskQuestion};
use muster_store::if_found;

use super::state::QueueState;
use crate::context::Context;
use crate::streams::StreamService;

/// Adds the worker's owner to a request that has warnings or questions, and checks whom it asks.
pub(super) async fn prepare_wait(
    context: &Context,
    worker: AgentId,
    task: TaskId,
    wait: &mut WaitRequest,
) -> Result<(), Refusal> {
    let worker = context.side_of(worker).await?;
    wait.worker_owner = worker.owner;

    let asks_owner = |question: &TaskQuestion| question.to == Some(Respondent::Owner);
    if wait.questions.iter().any(asks_owner)
        && let Some(task) = if_found(context.store.task_without_input(task).await)?
    {
        check_respondents(worker, &task, &wait.questions)?;
    }

    for question in &mut wait.questions {
        if question.to == Some(Respondent::Customer) {
            question.to = Some(Respondent::Owner);
        }
    }
    Ok(())
}

/// If a buyer may not read all of `error`, replaces it with what the buyer may read, and returns the
/// whole error.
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
    let Some(shown_error) = error_for_buyer(error) else {
        return Ok(None);
    };
    let Some(parties) = streams.parties(task).await? else {
        return Ok(None);
    };

    let seller = state.context.side_of(worker).await?;
    if parties.client_side().trusts(&seller.viewer()) {
        return Ok(None);
    }
    let whole_error = std::mem::replace(error, shown_error);
    Ok(Some(PrivateError::new(seller, whole_error, error)))
}
