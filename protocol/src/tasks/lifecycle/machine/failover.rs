//! Handles a job that may have lost commits in a database failover. The module
//! [`crate::tasks::lifecycle::era`] defines the terms.
//!
//! A worker whose commits were lost must not continue, because its output and its step records
//! would have a hole. The job is then held, and *restarts* once it is released: a new attempt replays
//! what has survived. If that is impossible, the job fails.
//! A claim that a witness vouches for continues unchanged.

use super::{claims, ending, holds, restore};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::era::{DoubtfulFailover, LostCommit, NodeEvidence, TaskLoss};
use crate::tasks::lifecycle::event::{
    ClaimEndReason, JobEffect, JobEvent, ProgressReport, WorkerAction, WorkerIdentity,
};
use crate::tasks::lifecycle::state::JobState;
use crate::tasks::record::task_hold::HoldCause;
use crate::tasks::record::{TaskOutcome, TaskStatus};

const WORK_LOST: &str = "a database failover may have lost some of the task's progress";

/// Checks an event from a worker against a failover, before the event is applied.
///
/// # Errors
/// Fails if the caller's claim has just ended, or cannot be judged yet.
pub(super) fn check_event(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    failover: DoubtfulFailover,
    event: &JobEvent,
) -> Result<(), Refusal> {
    if state.status().is_final() {
        return Ok(());
    }

    match event {
        // A claim may be among the lost commits. Its worker still uses that attempt number, and
        // readers may have seen its output.
        JobEvent::Claim(..) if state.has_unsettled_era() && state.is_claimable() => {
            disown_lost_attempts(state, now);
            Ok(())
        }
        JobEvent::WorkerCall(worker, attempt, action) if state.has_unsettled_era() => {
            if claims::find_for_caller(state, *worker, *attempt).is_err() {
                return Ok(());
            }
            judge_unverified_claim(state, effects, now, failover, *worker, action)
        }
        JobEvent::CommitLost(loss)
            if loss.commit == LostCommit::Unknown && state.has_unsettled_era() =>
        {
            if failover.evidence == NodeEvidence::LossCertain && state.active_claim().is_some() {
                restart(state, effects, now, HoldCause::PossibleLoss);
            } else {
                hold_without_restart(state, effects, now, failover);
            }
            Ok(())
        }
        // The task was restarted, but its provider carries on without a claim.
        JobEvent::WorkerCall(_, None, _)
            if state.era.is_some_and(|entry| entry.has_restarted)
                && state.policy.has_named_provider
                && state.is_unclaimed_since_restore()
                && !state.waits.needs_release() =>
        {
            fail(state, effects, now);
            Err(refusal_after_loss(state))
        }
        _ => Ok(()),
    }
}

/// Decides on a claim from before the failover, whose worker has not testified.
fn judge_unverified_claim(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    failover: DoubtfulFailover,
    worker: WorkerIdentity,
    action: &WorkerAction,
) -> Result<(), Refusal> {
    let found_socket = state.era.and_then(|entry| entry.found_socket);
    let caller_socket = worker.socket.map(|socket| socket.id);

    // The socket has survived. Its node saw the claim's commits, and reports any loss itself.
    if caller_socket.is_some() && caller_socket == found_socket {
        state.settle_era();
        return Ok(());
    }

    // A library renews its claims by REST while its socket is down. It testifies when it is back.
    let is_plain_renewal = *action == WorkerAction::Renew(ProgressReport::default());
    if found_socket.is_some() && caller_socket.is_none() && is_plain_renewal {
        return Ok(());
    }

    match failover.evidence {
        NodeEvidence::Complete => {
            state.settle_era();
            Ok(())
        }
        NodeEvidence::Awaited => Err(Refusal::with_message(
            ErrorCode::StoreUnavailable,
            "the database has failed over, and Muster is checking whether commits were lost. \
             Retry in a few seconds",
        )),
        NodeEvidence::LossPossible if state.is_run_without_claim() => {
            hold_without_restart(state, effects, now, failover);
            holds::check_worker_call(state)
        }
        NodeEvidence::LossPossible | NodeEvidence::LossCertain => {
            restart(state, effects, now, HoldCause::PossibleLoss);
            Err(refusal_after_loss(state))
        }
    }
}

/// Holds a job that cannot restart, and that has probably lost nothing. After a release, its provider
/// simply carries on.
fn hold_without_restart(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    failover: DoubtfulFailover,
) {
    if let Some(entry) = &mut state.era {
        entry.is_settled = true;
        entry.possible_loss_at = Some(failover.noticed_at());
    }
    holds::hold_until_released(state, effects, now, HoldCause::PossibleLoss);
}

/// Records that the store has everything that this attempt's worker saw before the era.
pub(super) fn accept_testimony(state: &mut JobState, agent: AgentId, attempt: u32, era: u64) {
    let has_claim =
        state.attempt == attempt && state.claim.is_some_and(|claim| claim.agent == agent);
    if has_claim && state.era.is_some_and(|entry| entry.era <= era) {
        state.settle_era();
    }
}

/// Applies a witness's report. Several witnesses may report the same loss.
pub(super) fn apply_loss(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    loss: TaskLoss,
) {
    let has_survived = loss
        .version
        .is_some_and(|version| state.era.is_none_or(|entry| version <= entry.found_version));
    if has_survived || state.status().is_final() {
        return;
    }

    let is_attempt_disowned = loss.attempt < state.attempt_floor;
    let has_restarted = state
        .era
        .map_or(is_attempt_disowned, |entry| entry.has_restarted);
    let was_held = state
        .era
        .map_or(is_attempt_disowned, |entry| entry.was_held);
    let has_no_worker_pool = state.has_provider_without_socket();

    // The store does not know that the provider has begun, because that commit is lost too.
    let has_lost_start = state.attempt == 0 && state.policy.may_run_unclaimed && loss.attempt > 0;
    let commit = match loss.commit {
        LostCommit::Work if has_lost_start => LostCommit::UnclaimedOutput,
        commit => commit,
    };

    match commit {
        LostCommit::Cancellation => {
            claims::announce_revocation(state, effects, ClaimEndReason::Cancelled);
            ending::end(state, effects, now, TaskOutcome::cancelled(None), None);
        }
        // Only the nodes' evidence can decide on this report, so `check_event` handles it.
        LostCommit::Unknown => {}
        LostCommit::UnclaimedOutput if has_no_worker_pool && !has_restarted => {
            fail_with_held_cleanups(state, effects, now, HoldCause::CommitsLost);
        }
        _ if !was_held => restart(state, effects, now, HoldCause::CommitsLost),
        // The loss may only have been suspected so far.
        _ if state.waits.needs_release() => {
            holds::hold_until_released(state, effects, now, HoldCause::CommitsLost);
        }
        // Another witness has reported the loss first, and the task has been released since.
        _ => {}
    }
}

/// Takes the job from its worker without using up a try, and holds it. Fails the job if it cannot run
/// again.
fn restart(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp, cause: HoldCause) {
    if state.is_run_without_claim() {
        return fail_with_held_cleanups(state, effects, now, cause);
    }

    claims::announce_revocation(state, effects, ClaimEndReason::Released);
    restore::take_from_worker(state, effects, now, WORK_LOST);
    disown_lost_attempts(state, now);
    holds::hold_until_released(state, effects, now, cause);
    if let Some(entry) = &mut state.era {
        entry.was_held = true;
    }
}

/// Makes sure that no attempt number and no stream position from before the failover is used again.
fn disown_lost_attempts(state: &mut JobState, now: Timestamp) {
    restore::skip_attempt_numbers(state, now);
    if let Some(entry) = &mut state.era {
        entry.is_settled = true;
        entry.has_restarted = true;
    }
}

/// The job's lost commits may include its completion, so its undos must not start by themselves.
fn fail_with_held_cleanups(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    cause: HoldCause,
) {
    holds::hold_until_released(state, &mut Vec::new(), now, cause);
    fail(state, effects, now);
}

fn fail(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    let obstacle = restore::CANNOT_RESTART_PROVIDER;
    let message = format!("{WORK_LOST}, and {obstacle}. Retry the task to run it again");
    let error = serde_json::json!({ "type": "commits_lost", "message": message });
    let outcome = TaskOutcome::failed(Json::from_value(&error));

    claims::announce_revocation(state, effects, ClaimEndReason::Released);
    ending::end(state, effects, now, outcome, None);
}

/// Returns the error for a worker whose task has just been restarted or failed.
fn refusal_after_loss(state: &JobState) -> Refusal {
    if state.status().is_final() {
        Refusal::wrong_status(ErrorCode::TaskNotActive, TaskStatus::Failed.as_str())
    } else {
        claims::claim_lost(state.attempt)
    }
}
