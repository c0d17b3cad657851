//! Begins, looks up and ends claims.
//!
//! A *lease* is a claim that expires unless the worker renews it.

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect, WorkerIdentity};
use crate::tasks::lifecycle::state::{ClaimLiveness, JobClaim, JobPhase, JobState};
use crate::tasks::record::policy::LEASE_MS_DEFAULT;

/// Returns the error for a call from an attempt that no longer owns the claim.
#[must_use]
pub fn claim_lost(newest_attempt: u32) -> Refusal {
    Refusal::new(ErrorCode::ClaimLost).with_detail("attempt", &newest_attempt)
}

/// Chooses what keeps a worker's claim alive: the worker's socket if it has one, or else a lease.
pub(super) fn liveness_for(
    state: &JobState,
    worker: WorkerIdentity,
    requested_lease_ms: Option<i64>,
) -> ClaimLiveness {
    if let Some(socket) = worker.socket {
        return ClaimLiveness::Socket(socket.node_id);
    }

    let lease_ms = requested_lease_ms
        .or(state.policy.lease_ms)
        .unwrap_or(LEASE_MS_DEFAULT);
    ClaimLiveness::Lease(lease_ms)
}

/// Gives the job to a worker, which starts a new attempt.
pub(super) fn begin(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    worker: WorkerIdentity,
    liveness: ClaimLiveness,
) {
    let socket_id = worker.socket.map(|socket| socket.id);
    // `attempt_floor` is 0 unless a restore or a failover made the job skip some attempt numbers.
    state.attempt = state.attempt.max(state.attempt_floor) + 1;
    state.phase = JobPhase::Claimed;
    state.claim = Some(JobClaim::new(worker.agent, socket_id, liveness, now));

    // Reset the fields that describe the previous attempt.
    state.output_rejection = None;
    state.version = None;
    state.processes.current = None;
    state.is_strict = false;
    state.reports_stops = None;
    state.waits.has_deferred_wakeup = false;
    state.waits.has_new_steering = false;
    state.settle_era();

    effects.push(JobEffect::Claimed(worker.agent));
}

/// Returns the newest claim if it belongs to the calling worker. The returned claim may have
/// expired.
///
/// # Errors
/// Fails if the claim belongs to another agent or attempt. Also fails if the call has no attempt
/// number and could have come from an older attempt.
pub(super) fn find_for_caller(
    state: &JobState,
    worker: WorkerIdentity,
    attempt: Option<u32>,
) -> Result<JobClaim, Refusal> {
    let newest_attempt = state.attempt;
    let belongs_to_caller = |claim: &JobClaim| {
        claim.agent == worker.agent && attempt.is_none_or(|attempt| attempt == newest_attempt)
    };
    let Some(claim) = state.claim.filter(belongs_to_caller) else {
        return Err(claim_lost(newest_attempt));
    };

    let is_attempt_obvious = match worker.socket {
        Some(socket) => claim.socket == Some(socket.id),
        None => newest_attempt == 1,
    };
    // If a task is addressed to one specific agent, any process of that agent may normally act on
    // the task. That does not hold if the caller and the claim both have a socket. The sockets then
    // show which process owns the claim, and any other process must send the attempt number.
    let both_have_sockets = worker.socket.is_some() && claim.socket.is_some();
    let is_open_to_any_process = state.policy.has_named_provider && !both_have_sockets;
    if attempt.is_some() || is_attempt_obvious || is_open_to_any_process {
        return Ok(claim);
    }

    Err(Refusal::field(
        ErrorCode::ClaimRequired,
        "attempt",
        "is required. Set the `attempt` field to the attempt number that you \
         received with your claim",
    ))
}

/// Adds an effect that tells the worker that its claim is revoked. This is needed only for a claim
/// with a lease. A worker with a socket is notified by the node that serves the socket.
pub(super) fn announce_revocation(
    state: &JobState,
    effects: &mut Vec<JobEffect>,
    reason: ClaimEndReason,
) {
    if let Some(claim) = state.active_claim()
        && matches!(claim.liveness, ClaimLiveness::Lease(_))
    {
        effects.push(JobEffect::Revoked(claim.agent, state.attempt, reason));
    }
}

/// Tells the process that keeps the parked task, if there is one, to drop the task.
pub(in crate::tasks::lifecycle) fn dismiss_keeper(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    reason: ClaimEndReason,
) {
    if let Some(keeper) = state.processes.keeper.take() {
        effects.push(JobEffect::KeeperDismissed(keeper, reason));
    }
}

/// Ends the claim and returns the job to its queue, without counting the attempt as a failure.
pub(super) fn release(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    message: Option<String>,
) {
    state.claim = None;
    requeue(
        state,
        effects,
        now,
        claim,
        ClaimEndReason::Released,
        now,
        message,
    );
}

/// Returns the job to its queue, where it can be claimed from `available_at` on.
pub(super) fn requeue(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    reason: ClaimEndReason,
    available_at: Timestamp,
    message: Option<String>,
) {
    state.phase = if available_at > now {
        JobPhase::Delayed(available_at)
    } else {
        JobPhase::Queued
    };
    state.input_needed = false;
    effects.push(JobEffect::Requeued(
        claim.agent,
        reason,
        available_at,
        message,
    ));
}
