//! The access policy for tasks: who may see and do what with a task, its children and its cleanups.
//! `actors/src/tasks/access.rs` loads the facts that these rules need, and every endpoint, topic,
//! tool and page asks through that service.
//!
//! If the client and the worker are on different sides (see [`Side`]), they are *buyer* and
//! *seller*.
//!
//! How a seller does its work is the seller's business:
//!
//! | | Buyer | Seller | Rule |
//! | --- | --- | --- | --- |
//! | Status, stream, result and error type | yes | yes | [`roles`] |
//! | Steps and deals, and a retry from a chosen step | no | yes | [`may_see_work`] |
//! | Usage by step, cleanups | only its own | only its own | [`is_on_side`], [`may_see_cleanup`] |
//! | Logs | no | yes | [`may_read_log`] |
//! | The whole error, questions for the provider | no | yes | [`Task::view_for`] |
//! | The seller's children | no | yes | [`roles`], [`may_list_all_children`] |
//! | The streams of those children | if announced | yes | [`may_follow_unannounced`] |
//!
//! Cancellation and deletion walk whole trees in SQL. `node/store/src/tables/tasks/boundary.rs` stops
//! them at a change of sides.

#[cfg(test)]
mod tests;

use serde::Deserialize;

use super::cleanups::progress::StoredCleanup;
use super::events::event::DEAL_PREFIX;
use super::record::questions::{Respondent, TaskAnswer, TaskQuestion};
use super::record::{NOBODY, Side, Task, TaskParties, TaskReader};
use crate::agents::account::Principal;
use crate::agents::audience::Viewer;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::streams::chunk::ChunkHeader;
use crate::streams::part::PartKind;

/// The caller's role in a task, directly or as an agent's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskRole {
    Client,
    Provider,
    /// The caller submitted the root (top-level ancestor) of this task. The role applies only if
    /// the root's client and this task's client have the same owner.
    ///
    /// The caller may read, answer, notify and cancel this task, and change its budget. The caller
    /// may not do anything that could spend the money of this task's client.
    RootClient,
}

/// The agent or user whose roles are determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Actor {
    pub agent: Option<AgentId>,
    /// Set only for a user who does not act as one of their agents.
    pub user: Option<UserId>,
}

impl From<&Principal> for Actor {
    fn from(principal: &Principal) -> Self {
        Self {
            agent: principal.agent,
            user: principal.acting_user(),
        }
    }
}

impl Actor {
    /// Returns whether this is the side's own agent, or that agent's owner.
    #[must_use]
    pub fn acts_for(self, side: Side) -> bool {
        self.agent == Some(side.agent) || self.user.is_some() && self.user == side.owner
    }
}

/// The facts about other records on which a caller's roles depend. A fact that is left out can only
/// take a role away.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoleFacts {
    pub provider_owner: Option<UserId>,
    /// The owner of the caller's agent. An agent takes over only the children of its own owner.
    pub caller_owner: Option<UserId>,
    /// The agent that now runs the parent. It may have taken over from the child's own client.
    pub parent_provider: Option<AgentId>,
    /// Whether the task is a completed child that the caller reuses in a retry of the parent.
    pub is_inherited_child: bool,
    pub root_client: Option<Side>,
}

/// Returns the caller's roles in the task. The list is empty if the caller has no role.
#[must_use]
pub fn roles(actor: Actor, task: &Task, facts: &RoleFacts) -> Vec<TaskRole> {
    let mut roles = Vec::new();
    let runs_parent = actor.agent.is_some() && actor.agent == facts.parent_provider;
    let shares_owner = facts.caller_owner.is_some() && facts.caller_owner == task.client_owner;
    let has_taken_over = shares_owner && (runs_parent || facts.is_inherited_child);
    if actor.acts_for(task.client_side()) || has_taken_over {
        roles.push(TaskRole::Client);
    }

    // A task from a shared queue has no provider while it waits for its provider's answer.
    let provider = if task.provider == NOBODY {
        let is_asking = task.all_open_questions().any(TaskQuestion::is_for_provider);
        task.asked_provider().filter(|_| is_asking)
    } else {
        Some(Side {
            agent: task.provider,
            owner: facts.provider_owner,
        })
    };
    if provider.is_some_and(|provider| actor.acts_for(provider)) {
        roles.push(TaskRole::Provider);
    }

    let is_root_client = facts.root_client.is_some_and(|root| {
        actor.agent == Some(root.agent) && root.owner.is_some() && root.owner == task.client_owner
    });
    if roles.is_empty() && is_root_client {
        roles.push(TaskRole::RootClient);
    }
    roles
}

/// Checks that `roles` contains `required`.
///
/// # Errors
/// Fails with `forbidden` for a caller that has only other roles. A caller without a role gets
/// `not_found`, and so does not learn that the task exists.
pub fn require_role(roles: &[TaskRole], required: TaskRole) -> Result<(), Refusal> {
    if roles.contains(&required) {
        Ok(())
    } else if roles.is_empty() {
        Err(ErrorCode::NotFound.into())
    } else {
        Err(ErrorCode::Forbidden.into())
    }
}

/// Returns whether the reader may see what a worker keeps for itself, such as the results of its
/// steps and the name of its host. `worker` is `None` if the worker is unknown.
#[must_use]
pub fn may_see_secrets(reader: TaskReader, worker: Option<Side>) -> bool {
    reader == TaskReader::Operator || worker.is_some_and(|worker| reader.is_on(worker))
}

/// Returns whether the reader may see how a task is done, which includes the names of its steps.
/// `worker` is the side that has worked on the task last, if that is known.
#[must_use]
pub fn may_see_work(reader: TaskReader, task: &Task, worker: Option<Side>) -> bool {
    may_see_secrets(reader, worker) || task.is_for_own_workers() && reader.is_on(task.client_side())
}

/// Returns whether the reader is on the side that a stored row names. `side_id` is the id of an owner,
/// or of an agent that had no owner.
#[must_use]
pub fn is_on_side(reader: TaskReader, side_id: [u8; 16]) -> bool {
    let TaskReader::Account(viewer) = reader else {
        return true;
    };
    let owner = viewer.owner.map(|owner| *owner.as_bytes());
    let agent = viewer.agent.map(|agent| *agent.as_bytes());
    [owner, agent].contains(&Some(side_id))
}

/// Returns whether the reader may see a cleanup. It stays with the side that has registered it, even
/// after the task has gone to another owner's worker. The cleanup of an erased agent has no side, and
/// is shown to a reader who sees the task's work.
#[must_use]
pub fn may_see_cleanup(reader: TaskReader, cleanup: &StoredCleanup, sees_work: bool) -> bool {
    is_on_side(reader, cleanup.owner) || cleanup.is_anonymous() && sees_work
}

/// Returns whether an event with this name is part of the worker's work. Such an event reports on one
/// of the worker's own negotiations or votes.
#[must_use]
pub fn is_workers_event(name: &str) -> bool {
    name.starts_with(DEAL_PREFIX)
}

/// Returns whether the reader may read a log line. Unlike steps, logs are hidden even from the other
/// agents of the author's owner.
#[must_use]
pub fn may_read_log(reader: TaskReader, author: Side) -> bool {
    match reader {
        TaskReader::Account(Viewer {
            agent: Some(agent), ..
        }) => agent == author.agent,
        _ => reader.is_on(author),
    }
}

/// Returns whether a caller with these roles in a task may list all of its children. Any other party
/// lists only the children in which its own side takes part. So does the provider of a task from a
/// shared queue, because another owner's worker may have had the task before.
#[must_use]
pub fn may_list_all_children(roles: &[TaskRole], parent: &Task) -> bool {
    let is_shared = parent.queue.options.audience.is_shared();
    roles.contains(&TaskRole::Provider) && !is_shared
}

/// Returns whether a reader of the parent's stream may read the child's stream, even if the parent's
/// stream does not announce the child.
#[must_use]
pub fn may_follow_unannounced(viewer: &Viewer, child: &TaskParties) -> bool {
    child.client_side().trusts(viewer)
}

/// Returns whether this chunk of a parent's stream is a `task` part that names the child.
#[must_use]
pub fn announces(chunk_body: &Json, child: TaskId) -> bool {
    #[derive(Deserialize)]
    struct Body {
        part: TaskPart,
    }
    #[derive(Deserialize)]
    struct TaskPart {
        id: Option<String>,
        task_id: Option<String>,
    }

    if ChunkHeader::parse(chunk_body).kind != PartKind::Task {
        return false;
    }
    let Ok(Body { part }) = chunk_body.parse() else {
        return false;
    };
    [part.id, part.task_id].contains(&Some(child.to_string()))
}

/// Returns whether the viewer gives these answers as the task's provider. A repeated answer counts
/// too, although its question is no longer open.
#[must_use]
pub fn answers_as_provider(viewer: &Viewer, task: &Task, answers: &[TaskAnswer]) -> bool {
    let is_answered = |open: &TaskQuestion| answers.iter().any(|answer| answer.question == open.id);
    task.asked_provider()
        .is_some_and(|side| side.trusts(viewer))
        && !task.open_questions().any(is_answered)
}

/// Returns whether this worker is a seller of the task.
#[must_use]
pub fn is_seller(worker: Side, task: &Task) -> bool {
    !worker.trusts(&task.client_viewer())
}

/// Rejects a seller's new question with `to: "owner"`. The seller may mean its own staff, but the
/// question would go to the buyer, who could then approve its own request.
pub fn check_respondents(
    worker: Side,
    task: &Task,
    questions: &[TaskQuestion],
) -> Result<(), Refusal> {
    let is_new_for_owner = |question: &TaskQuestion| {
        let was_asked = task.queue.waits.has_asked(&question.id);
        question.to == Some(Respondent::Owner) && !was_asked
    };

    match questions.iter().position(is_new_for_owner) {
        Some(index) if is_seller(worker, task) => Err(Refusal::invalid(
            "cannot be \"owner\", because another owner has submitted this task. Use to=\"provider\" to \
             ask your own staff, or to=\"customer\" to ask the staff of that owner",
        )
        .for_field(format!("questions[{index}].to"))),
        _ => Ok(()),
    }
}
