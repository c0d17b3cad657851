//! Keeps a buyer's end user from passing for one of the seller's own.
//!
//! A client can put any name into `external_client`, and its app signs any claims. A worker may rely
//! on them only if the client has the same owner, or is listed in the worker's `takes_work_from`.

use crate::agents::agent::Agent;
use crate::agents::audience::AgentAudience;
use crate::tasks::record::Task;

/// Returns whether the task has an end user or claims on which `worker` must not rely.
#[must_use]
pub fn has_untrusted_user(task: &Task, worker: &Agent) -> bool {
    let has_user = task.external_client.is_some() || task.claims.is_some();
    let is_listed = matches!(
        &worker.takes_work_from,
        AgentAudience::Listed(agents) if agents.contains(&task.client)
    );
    has_user && !is_listed && !worker.shares_owner_with(task.client, task.client_owner)
}

/// Returns the end user that a child inherits. The child's client is `worker`, whose owner's other
/// workers would trust the name.
#[must_use]
pub fn user_for_child(parent: &Task, worker: &Agent) -> Option<String> {
    if has_untrusted_user(parent, worker) {
        return None;
    }
    parent.external_client.clone()
}
