//! Tells how far the cleanups of an ended task have come, and what that means for a retry of the
//! task.

use std::collections::HashSet;

use super::tree::{CleanupFate, UnsubmittedCleanup};
use super::{CleanupStatus, CleanupView, shares_status};
use crate::agents::handlers::is_relay_cleanup;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, TaskId};
use crate::base::time::Timestamp;
use crate::step_records::record::StepRecord;
use crate::tasks::position::owner_of_client;
use crate::tasks::record::options::invalid_field;
use crate::tasks::record::prerequisite::{AwaitedCleanup, CleanupProgress};
use crate::tasks::record::warnings::TaskWarning;
use crate::tasks::record::{Task, TaskStatus};

/// Replaces the erased agent of a stored cleanup. Unlike `NOBODY`, this id has no row in `agents`, so
/// no node ever submits such a cleanup.
pub const ERASED_AGENT: AgentId = AgentId::from_bytes([0xff; 16]);

/// A cleanup, with the state of the task that carries it out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCleanup {
    pub view: CleanupView,
    /// The task that registered the cleanup.
    pub registered_in: TaskId,
    /// A hash of the key of the step that registered the cleanup.
    pub step: [u8; 16],
    /// The id of the user who owns the registering agent, or that agent's own id.
    pub owner: [u8; 16],
    /// Whether the registering task's client has another owner.
    pub is_private: bool,
    /// The number of the step record that the cleanup reverses, if the cleanup is an undo.
    pub undone_step: Option<u32>,
    /// The cleanup's task, or that task's newest retry. It is `None` if the cleanup was not
    /// submitted, or if the task has been deleted.
    pub newest_task: Option<(TaskId, TaskStatus)>,
}

impl StoredCleanup {
    /// Returns whether the registering agent has been erased, so that its owner is no longer known.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.owner == *ERASED_AGENT.as_bytes()
    }

    /// Returns the status of the cleanup's newest task.
    #[must_use]
    pub fn task_status(&self) -> Option<TaskStatus> {
        self.newest_task.map(|(_, status)| status)
    }

    const fn is_submitted(&self) -> bool {
        self.view.task_id.is_some()
    }
}

/// Returns the numbers of the steps whose undos were submitted, in the order in which the steps
/// began. `cleanups` are those of one task, oldest first.
#[must_use]
pub fn undone_steps(cleanups: &[StoredCleanup]) -> Vec<u32> {
    let mut numbers: Vec<u32> = cleanups
        .iter()
        .filter(|cleanup| cleanup.is_submitted())
        .filter_map(|cleanup| cleanup.undone_step)
        .collect();
    // All undos of one child have the number of its call.
    numbers.dedup();
    numbers
}

/// Fails if a cleanup other than an undo was submitted. Call this before retrying the task without
/// `from`. Such a retry relies on resources that earlier steps acquired, and nothing says which of
/// those resources the cleanup has released.
pub fn check_only_undos_submitted(cleanups: &[StoredCleanup]) -> Result<(), Refusal> {
    let is_unexplained = |cleanup: &&StoredCleanup| {
        cleanup.is_submitted()
            && cleanup.undone_step.is_none()
            && !is_relay_cleanup(&cleanup.view.capability)
    };
    let Some(cleanup) = cleanups.iter().find(is_unexplained) else {
        return Ok(());
    };

    let mut message = format!(
        "is required for this retry, because the cleanup '{}' may have undone some of the original task's \
         steps. Set the retry's `from` field to the earliest step that must run again",
        cleanup.view.capability
    );
    if let Some(number) = undone_steps(cleanups).first() {
        message.push_str(&format!(", which is step {number} at the latest"));
    }
    Err(invalid_field("from", message))
}

/// Fails with `erasure_blocked` unless `needed_tasks` is empty. It lists the tasks that a deletion
/// would erase, although an unfinished undo or a waiting retry still needs them.
pub fn check_none_needed_by_undos(needed_tasks: &[TaskId]) -> Result<(), Refusal> {
    if needed_tasks.is_empty() {
        return Ok(());
    }

    let ids: Vec<String> = needed_tasks.iter().map(TaskId::to_string).collect();
    let message = format!(
        "the data cannot be deleted while an undo or a waiting retry needs these tasks: {}. Cancel the \
         tasks if they are open, and wait for their undos and cleanups. If an undo has failed, retry or \
         delete the undo's own task",
        ids.join(", ")
    );
    Err(Refusal::with_message(ErrorCode::ErasureBlocked, message)
        .with_detail("tasks_with_undos", needed_tasks))
}

/// Fails with `erasure_blocked` unless `tasks` is empty. It lists the open tasks in which an account
/// has registered cleanups, and the account's open cleanup tasks.
pub fn check_no_pending_cleanups(tasks: &[TaskId]) -> Result<(), Refusal> {
    if tasks.is_empty() {
        return Ok(());
    }

    let ids: Vec<String> = tasks.iter().map(TaskId::to_string).collect();
    let message = format!(
        "the account cannot be deleted until its cleanups and undos have run. These tasks have such a \
         cleanup, or are one. Let them end, or cancel them: {}",
        ids.join(", ")
    );
    Err(Refusal::with_message(ErrorCode::ErasureBlocked, message).with_detail("open_tasks", tasks))
}

/// Returns how far `cleanups` have come. Each task's cleanups are listed oldest first. If
/// `needs_undos` is false, a failed undo counts as ended, like any other failed cleanup.
#[must_use]
pub fn progress_of(cleanups: &[StoredCleanup], needs_undos: bool) -> CleanupProgress {
    let mut progress = CleanupProgress::Ended;
    for cleanup in cleanups {
        let must_complete = needs_undos && cleanup.undone_step.is_some();
        let Some((task_id, status)) = cleanup.newest_task else {
            // Once the undo's task is deleted, nothing shows whether the undo has completed. A
            // skipped undo matters if another undo makes the retry run steps again.
            let is_missed = || {
                cleanup.view.status == CleanupStatus::Skipped
                    && earliest_undone_step(cleanups, cleanup.registered_in).is_some()
            };
            if must_complete && (cleanup.is_submitted() || is_missed()) {
                return CleanupProgress::UndoFailed(undo_failure_message(cleanups, cleanup));
            }
            continue;
        };

        if !status.is_final() {
            // Cleanups run newest first, so the last open one is the one that runs now.
            progress = CleanupProgress::Open(AwaitedCleanup {
                task_id,
                capability: cleanup.view.capability.clone(),
                is_private: cleanup.is_private,
            });
        } else if must_complete && status != TaskStatus::Completed {
            return CleanupProgress::UndoFailed(undo_failure_message(cleanups, cleanup));
        }
    }

    progress
}

/// Returns the number of the first step of `task` whose undo was submitted.
fn earliest_undone_step(cleanups: &[StoredCleanup], task: TaskId) -> Option<u32> {
    cleanups
        .iter()
        .filter(|cleanup| cleanup.registered_in == task && cleanup.is_submitted())
        .find_map(|cleanup| cleanup.undone_step)
}

/// Explains why a retry cannot start. With its old key the step might be skipped although it was
/// reversed, and with a new key its effect might happen twice. Only a person can tell which.
fn undo_failure_message(cleanups: &[StoredCleanup], undo: &StoredCleanup) -> String {
    let original = undo.registered_in;
    if undo.is_private {
        return format!(
            "the provider has not finished undoing its work, so a retry could repeat an effect. Ask the \
             provider to retry its undo. To run the task again regardless, retry the task {original} with \
             `from` set to \"start\""
        );
    }

    let step = undo.view.undoes.as_deref().unwrap_or_default();
    let earliest_number = earliest_undone_step(cleanups, original).unwrap_or(0);

    let Some((undo_task, _)) = undo.newest_task else {
        let fate = if undo.is_submitted() {
            "has been deleted and may not have completed"
        } else {
            "was skipped"
        };
        return format!(
            "the undo of the step '{step}' {fate}, so a retry could repeat the step's effect. To run the step \
             again, retry the task {original} with `from` set to {earliest_number}"
        );
    };
    format!(
        "the undo of the step '{step}' did not complete, so a retry could repeat the step's effect. Retry the \
         undo's task {undo_task} first. To run the step again regardless, retry the task {original} with `from` \
         set to {earliest_number}"
    )
}

/// Returns a warning if a retry inherits a cleanup that the earlier task has already submitted. The
/// second run is right if the retry acquires the resource again, which only the client knows.
/// `kept_records` are the completed records that the retry reuses.
#[must_use]
pub fn repeat_warning<'a>(
    cleanups: &[StoredCleanup],
    kept_records: impl Iterator<Item = &'a StepRecord>,
    now: Timestamp,
) -> Option<TaskWarning> {
    let mut submitted_steps = HashSet::new();
    for cleanup in cleanups {
        if cleanup.is_submitted() && !cleanup.is_private {
            submitted_steps.insert(cleanup.step);
        }
    }
    if submitted_steps.is_empty() {
        return None;
    }

    let first_repeated = kept_records
        .filter(|record| submitted_steps.contains(&derive_id(&[record.key.as_bytes()])))
        .map(|record| record.number)
        .min()?;
    let message = format!(
        "This retry has inherited the cleanup of step {first_repeated}, which was already submitted when \
         the earlier task ended. The cleanup may run again when this retry ends."
    );
    let remedy = "If a second run does harm, retry from an earlier step, so that the work which the cleanup \
         reverses is done again.";
    Some(TaskWarning::from_server(
        "cleanup_repeated",
        message,
        remedy,
        now,
    ))
}

/// Returns the warning for a task that has ended, if its cleanup should run but cannot be submitted.
#[must_use]
pub fn skip_warning(
    ended_task: &Task,
    skipped: &UnsubmittedCleanup,
    now: Timestamp,
) -> Option<TaskWarning> {
    // The owner of an erased agent is unknown, so the message says nothing about the cleanup.
    let cleanup = &skipped.cleanup;
    let cleanup_owner = owner_of_client(cleanup.agent, skipped.owner);
    let is_visible = cleanup.agent == ERASED_AGENT
        || shares_status(ended_task, cleanup_owner, cleanup.undoes.is_some());
    if !is_visible || !cleanup.when.is_met_by(ended_task.status) {
        return None;
    }

    match skipped.fate {
        CleanupFate::Runs | CleanupFate::Withdrawn => None,
        CleanupFate::HasNoAgent => Some(TaskWarning::from_server(
            "cleanup_skipped",
            "A cleanup was skipped, because the agent that registered it has been banned or erased.",
            "Release the task's resources by hand.",
            now,
        )),
    }
}

/// Returns the warning for a task that has completed, although the step with this number has an undo
/// and did not finish. The message omits the step's name, which may be private.
#[must_use]
pub fn unfinished_step_warning(number: u32, now: Timestamp) -> TaskWarning {
    let message = format!(
        "Step {number} failed, lost a race or was cancelled, but may have taken effect. Its undo will \
         not run, because the task has completed."
    );
    let remedy = "Check the step's effect. To have the undo run in such a case, let the task fail. If an \
         error shows that nothing has happened, catch it inside the step and return a result.";
    TaskWarning::from_server("undo_not_run", message, remedy, now)
}

/// If `task` is a cleanup that has failed or was cancelled, returns the warning for the task that registered it.
/// The task must have ended.
#[must_use]
pub fn failure_warning(task: &Task, now: Timestamp) -> Option<TaskWarning> {
    let cleanup = task.cleanup()?;
    if task.status == TaskStatus::Completed || !cleanup.shares_status {
        return None;
    }

    let capability = &task.capability;
    if task.status == TaskStatus::Cancelled {
        return Some(TaskWarning::from_server(
            "cleanup_skipped",
            format!("The cleanup '{capability}' was cancelled."),
            "Retry the cleanup's own task, or release the resources by hand.",
            now,
        ));
    }

    let message = match &cleanup.undoes {
        Some(step) => format!(
            "The undo '{capability}' has failed, so the step '{}' may still be in effect.",
            step.name
        ),
        None => format!("The cleanup '{capability}' has failed."),
    };
    let remedy = "The task's list of cleanups names the cleanup's own task. Fix the cause, and retry that task.";
    Some(TaskWarning::from_server(
        "cleanup_failed",
        message,
        remedy,
        now,
    ))
}
