//! A cleanup is a task that must run after another task has ended, for example to delete temporary
//! files. A worker registers ("defers") the cleanup while it runs the original task. The server
//! submits the cleanup when the original task ends.
//!
//! A cleanup task has no parent, conversation, end user, tags or budget. So a cancellation or a
//! limit that stopped the original task cannot stop the cleanup too. Only the prices that a cleanup
//! pays count against the original task's budgets.
//!
//! `owner_of_client` returns the id of the client agent's owner, or the agent's own id if the agent
//! has no owner.
//!
//! # Layout
//! * [`undos`] registers a cleanup that reverses one step.
//! * [`tree`] adds the undos of completed descendants to the cleanups of an unsuccessful task.
//! * [`stopping`] decides when the original task's code has stopped, so that its cleanups may start.
//! * [`progress`] tells readers and retries how the cleanups are doing.

pub mod progress;
pub mod stopping;
#[cfg(test)]
mod tests;
pub mod tree;
pub mod undos;

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::position::{owner_of, owner_of_client};
use super::record::cleanup::{CleanupOf, UndoneStep};
use super::record::key_seed::derive_key_seed;
use super::record::last_worker::LastWorker;
use super::record::options::invalid_field;
use super::record::policy::DEADLINE_MS_DEFAULT;
use super::record::questions::fingerprint;
use super::record::queue_record::{QueueAudience, QueueRecord};
use super::record::{Task, TaskRequest, TaskStatus};
use crate::agents::agent::Agent;
use crate::agents::capability::has;
use crate::agents::handlers::is_relay_cleanup;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limits::Limits;

/// The maximum size of one cleanup's input. The transaction that ends a task also submits all of
/// the task's cleanups, and that transaction must not fail for being too large. So this limit and
/// the next three are checked as early as possible, when a cleanup is registered.
const INPUT_BYTES_MAX: usize = 64 * 1024;
const PENDING_MAX: usize = 1_000;
/// How many undos may be registered below one task, which adopts them if it fails.
const DESCENDANT_UNDOS_MAX: usize = 10_000;
const TOTAL_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The number of bytes that each cleanup counts towards `TOTAL_BYTES_MAX`, in addition to its
/// input.
const OVERHEAD_BYTES: usize = 256;
/// A cleanup is called *sticky* if it should preferably run in the same worker process as the
/// original task. This is how long a sticky cleanup is reserved for that process, unless the
/// original task specifies a time.
const STICKY_MS_DEFAULT: i64 = 30_000;
/// How many tasks a cleanup lists as possible payers. A cleanup's child may register a cleanup in
/// turn, so the list could otherwise grow without end. The outermost tasks are kept.
const OUTER_PAYERS_MAX: usize = 128;

/// Identifies a cleanup within a task and that task's retries.
pub type CleanupId = [u8; 16];

/// Formats the id for clients.
#[must_use]
pub fn format_id(id: CleanupId) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}

text_forms! {
    /// The task outcomes for which a cleanup runs.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum CleanupCondition {
        /// However the task ends.
        #[default]
        Always = "always",
        /// Only if the task fails or is cancelled.
        Unsuccessful = "unsuccessful",
    }
}

impl CleanupCondition {
    /// Returns whether the cleanup runs after a task that has ended with this status.
    fn is_met_by(self, status: TaskStatus) -> bool {
        self == Self::Always || status != TaskStatus::Completed
    }
}

/// Defers a cleanup.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct DeferRequest {
    /// The claim's attempt number.
    pub attempt: Option<u32>,
    /// The `key` of the step record that stores the result of this request. If a retry of the task
    /// inherits that record, the retry also inherits the cleanup.
    step: String,
    /// The capability of the cleanup task.
    // `muster connect` uses the alias, so that a node that could not route its cleanup rejects it.
    #[serde(alias = "handler")]
    capability: String,
    /// Any JSON of up to 64 KiB.
    input: Option<Json>,
    /// When the cleanup runs. Defaults to `always`.
    when: Option<CleanupCondition>,
}

impl DeferRequest {
    /// Validates the request of the worker that is running `task`.
    pub fn validate(
        self,
        worker: &Agent,
        task: &Task,
        limits: &Limits,
    ) -> Result<PendingCleanup, Refusal> {
        // Cleanup tasks are exempt from quotas. If a cleanup could register more cleanups, nothing
        // would limit their number.
        if task.cleanup().is_some() {
            return Err(Refusal::with_message(
                ErrorCode::InvalidPayload,
                "a cleanup task cannot register another cleanup. Register all cleanups in the original \
                 task",
            ));
        }

        let request = TaskRequest {
            capability: self.capability,
            input: self.input,
            ..TaskRequest::default()
        };
        request.check(limits)?;

        let capability = request.capability;
        let input = request.input.unwrap_or_else(Json::null);
        if input.as_bytes().len() > INPUT_BYTES_MAX {
            return Err(invalid_field(
                "input",
                format!("must have at most {INPUT_BYTES_MAX} bytes of JSON"),
            ));
        }

        let is_own_handler = has(&worker.capabilities, &capability)
            || is_relay_cleanup(&capability) && worker.handlers.has_trigger(&capability);
        if worker.owner.is_none() && !is_own_handler {
            return Err(invalid_field(
                "capability",
                "an agent without an owner must run its own cleanups. Use one of this agent's own \
                 capabilities",
            ));
        }

        let step = derive_id(&[self.step.as_bytes()]);
        let when = self.when.unwrap_or_default();

        // The input is part of the id. If a step runs again and registers a cleanup with a
        // different input, the step has probably acquired a second resource. Both cleanups must
        // then run.
        let id = derive_id(&[
            &owner_of_client(worker.id, worker.owner),
            &step,
            capability.as_bytes(),
            when.as_str().as_bytes(),
            &fingerprint(&input).to_be_bytes(),
        ]);

        Ok(PendingCleanup {
            id,
            step,
            agent: worker.id,
            capability,
            input,
            when,
            undoes: None,
            counted_in: None,
        })
    }
}

/// Withdraws a cleanup.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct WithdrawCleanupRequest {
    /// The claim's attempt number.
    pub attempt: Option<u32>,
    /// The `key` of the step record that stores the result of this request. If a retry of the task
    /// inherits that record, the cleanup stays withdrawn in the retry.
    step: String,
    /// The id that was returned when the cleanup was registered.
    id: String,
}

impl WithdrawCleanupRequest {
    pub fn validate(&self, worker: &Agent) -> Result<CleanupChange, Refusal> {
        let id = u128::from_str_radix(&self.id, 16).map_err(|_| unknown_cleanup())?;
        Ok(CleanupChange::Withdraw {
            id: id.to_be_bytes(),
            step: derive_id(&[self.step.as_bytes()]),
            owner: owner_of_client(worker.id, worker.owner),
        })
    }
}

fn unknown_cleanup() -> Refusal {
    invalid_field("id", "must be the id of one of this task's cleanups")
}

/// A cleanup that has not been submitted yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingCleanup {
    pub id: CleanupId,
    /// A hash of the key of the step that registered the cleanup.
    pub step: [u8; 16],
    /// The agent of the worker that registered the cleanup. This agent becomes the client of the
    /// cleanup task.
    pub agent: AgentId,
    pub capability: String,
    pub input: Json,
    pub when: CleanupCondition,
    /// The step that the cleanup reverses, if the cleanup is an undo.
    pub undoes: Option<UndoneStep>,
    /// For an undo that is being registered, the topmost ancestor that may adopt it.
    pub counted_in: Option<TaskId>,
}

impl PendingCleanup {
    /// Returns approximately how many bytes the cleanup needs in the store.
    #[must_use]
    pub fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.input.as_bytes().len()
    }
}

/// A worker's change to the cleanups of its task. Repeating a change has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CleanupChange {
    /// Registers a cleanup, or restores it if it was withdrawn.
    Defer(PendingCleanup),
    /// Withdraws a cleanup. The worker must have the same owner as the agent that registered the
    /// cleanup. Otherwise, a stranger could stop an owner's resources from ever being released.
    Withdraw {
        id: CleanupId,
        step: [u8; 16],
        owner: [u8; 16],
    },
}

/// A summary of a task's stored cleanups, for checking a change against the limits.
#[derive(Clone, Copy, Debug)]
pub struct CleanupTotals {
    /// The number of pending cleanups, not counting the cleanup that is being changed.
    pub pending: usize,
    /// The size of all cleanups. Withdrawn cleanups count too, because a retry may need them again.
    pub bytes: usize,
    /// Whether the cleanup being changed already exists.
    pub exists: bool,
    /// The number of undos that have been registered below [`PendingCleanup::counted_in`].
    pub descendant_undos: usize,
}

impl CleanupChange {
    #[must_use]
    pub const fn id(&self) -> CleanupId {
        match self {
            Self::Defer(PendingCleanup { id, .. }) | Self::Withdraw { id, .. } => *id,
        }
    }

    /// See [`PendingCleanup::counted_in`].
    #[must_use]
    pub const fn counted_in(&self) -> Option<TaskId> {
        match self {
            Self::Defer(cleanup) => cleanup.counted_in,
            Self::Withdraw { .. } => None,
        }
    }

    /// Returns approximately how many bytes this change adds to the store.
    #[must_use]
    pub fn bytes(&self) -> usize {
        if let Self::Defer(cleanup) = self {
            cleanup.bytes()
        } else {
            0
        }
    }

    pub fn check(&self, stored: CleanupTotals) -> Result<(), Refusal> {
        let limit = match self {
            Self::Defer(_) if stored.pending >= PENDING_MAX => {
                format!("{PENDING_MAX} pending cleanups and undos")
            }
            _ if stored.exists => return Ok(()),
            Self::Withdraw { .. } => return Err(unknown_cleanup()),
            Self::Defer(_) if stored.bytes + self.bytes() > TOTAL_BYTES_MAX => {
                format!("{TOTAL_BYTES_MAX} bytes of cleanups")
            }
            Self::Defer(_) if stored.descendant_undos >= DESCENDANT_UNDOS_MAX => format!(
                "{DESCENDANT_UNDOS_MAX} undos among its descendants. Split the work among top-level tasks"
            ),
            Self::Defer(_) => return Ok(()),
        };

        Err(Refusal::with_message(
            ErrorCode::LimitReached,
            format!("a task can have at most {limit}"),
        ))
    }
}

/// The status of a cleanup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CleanupStatus {
    /// The task that registered the cleanup has not ended yet. An undo also stays pending after its task has completed,
    /// while an ancestor can still fail.
    Pending,
    Withdrawn,
    Submitted,
    /// The cleanup will not run. Either the task's outcome did not call for the cleanup, or the
    /// agent that registered the cleanup is gone and no other agent may run it.
    Skipped,
}

/// A cleanup without its input, which may hold the worker's secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct CleanupView {
    pub id: String,
    pub capability: String,
    pub when: CleanupCondition,
    pub status: CleanupStatus,
    /// The cleanup task, once it has been submitted.
    #[schema(required)]
    pub task_id: Option<TaskId>,
    /// The name of the step that the cleanup reverses. `null` unless the cleanup is an undo.
    #[schema(required)]
    pub undoes: Option<String>,
}

/// Returns whether everyone who may read `task` may learn that a cleanup's own task has failed.
/// Another owner's cleanups are that owner's business. An undo is the exception, because a failed
/// undo leaves an effect that the task's client has to know about.
fn shares_status(task: &Task, cleanup_owner: [u8; 16], is_undo: bool) -> bool {
    is_undo || cleanup_owner == owner_of(task)
}

/// Returns the tasks whose `@paid` budgets may cover the purchases of this task's cleanups.
fn payers_for_cleanups(task: &Task) -> Vec<TaskId> {
    let mut payers = Vec::new();
    payers.extend(&task.queue.links.outer_payers);
    payers.extend(&task.queue.links.ancestors);
    if task.paid_limit().is_some() {
        payers.push(task.id);
    }

    payers.truncate(OUTER_PAYERS_MAX);
    payers
}

/// Builds the tasks for the pending cleanups of an ended task. `pending` lists the cleanups oldest
/// first, each with the owner of the agent that registered it.
///
/// Cleanups run one at a time, newest first. The tasks are built in the opposite order, so each
/// task's `next` is the task that was built before it. The cleanups of each owner form a separate
/// chain, so that one owner's slow cleanup cannot delay the cleanups of another owner.
#[must_use]
pub fn build_cleanup_tasks(
    ended_task: &Task,
    pending: Vec<(PendingCleanup, Option<UserId>)>,
    now: Timestamp,
) -> Vec<(CleanupId, Task)> {
    let mut worker = ended_task.queue.last_worker().map(LastWorker::inherited);
    if let Some(worker) = &mut worker {
        worker.sticky_ms.get_or_insert(STICKY_MS_DEFAULT);
    }

    // A task that has ended before its release may in truth have completed, or been cleaned up.
    let hold = ended_task.queue.waits.task_hold.as_ref();
    let hold_cause = hold.and_then(|hold| hold.cause.clone());

    let mut newest_task_by_owner = HashMap::new();
    let mut tasks = Vec::new();
    for (cleanup, owner) in pending {
        if !cleanup.when.is_met_by(ended_task.status) {
            continue;
        }

        let entropy = derive_id(&[ended_task.id.as_bytes(), &cleanup.id]);
        let id = TaskId::new(now, entropy.first_chunk().copied().unwrap_or_default());
        let cleanup_owner = owner_of_client(cleanup.agent, owner);
        let next = newest_task_by_owner.insert(cleanup_owner, id);
        let mut record = QueueRecord::for_named_provider(
            cleanup.agent,
            now,
            Some(now.plus_ms(DEADLINE_MS_DEFAULT)),
        );
        record.cleanup_of = Some(Box::new(CleanupOf {
            task_id: ended_task.id,
            status: ended_task.status,
            next,
            document: None,
            shares_status: shares_status(ended_task, cleanup_owner, cleanup.undoes.is_some()),
            is_private: cleanup_owner != owner_of(ended_task),
            undoes: cleanup.undoes,
        }));

        record.links.outer_payers = payers_for_cleanups(ended_task);
        record.links.purchase_max =
            ended_task.purchase_max_for_cleanup(cleanup_owner == owner_of(ended_task));
        let audience = if is_relay_cleanup(&cleanup.capability) {
            Some(QueueAudience::Handler(cleanup.agent))
        } else {
            record.named_worker.clone_from(&worker);
            // Let any agent of the same owner run the cleanup, not only the agent that registered
            // it.
            owner.map(QueueAudience::Owner)
        };
        if let Some(audience) = audience {
            record.options.audience = audience;
            record.options.policy.has_named_provider = false;
        }

        let request = TaskRequest {
            capability: cleanup.capability,
            input: Some(cleanup.input),
            provider_agent_id: audience.is_none().then_some(cleanup.agent),
            ..TaskRequest::default()
        };

        let mut task = Task {
            queue: record,
            ..request.into_task(id, cleanup.agent, owner, now)
        };
        task.set_key_seed(derive_key_seed(ended_task.key_seed(), &cleanup.id));
        if let Some(cause) = &hold_cause {
            task.hold_from_start(cause.clone());
        }
        tasks.push((cleanup.id, task));
    }

    tasks
}
