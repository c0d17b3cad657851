//! Handles attempts that fail or lose their worker. A job has a limited number of tries, and each
//! failed or lost attempt normally uses one try. The job returns to its queue while it has tries
//! left, and fails otherwise.
//!
//! When this module parks a task, the task waits for the answers to questions that it asked its
//! client.

use super::{claims, ending, holds, parking};
use crate::base::backoff::Backoff;
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;
use crate::step_records::record::failed_step;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use crate::tasks::lifecycle::state::{ClaimLiveness, FailedAttempt, JobClaim, JobState};
use crate::tasks::record::error_reason;

/// The error type of a job that has used all of its tries.
pub(super) const TRIES_EXHAUSTED: &str = "tries_exhausted";

/// How long a worker that lost or released a job cannot claim that job again.
pub(super) const EXCLUSION_MS: i64 = 30_000;
const EXCLUDED_WORKERS_MAX: usize = 64;

const RETRY_BACKOFF: Backoff = Backoff {
    first_ms: 2_000,
    max_ms: 600_000,
};
const MESSAGE_CHARS_MAX: usize = 500;

/// Takes the claim away from a connected worker that has not updated the job for too long. A worker
/// that waits for a person's input is allowed to be silent.
pub(super) fn lose_claim_if_silent(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    jitter: u8,
    claim: JobClaim,
) {
    let may_be_silent_until = claim.silent_since().plus_ms(state.policy.quiet_ms);
    if !state.waits_for_input() && may_be_silent_until <= now {
        lose_claim(state, effects, now, jitter, ClaimEndReason::Silent, now);
    }
}

/// Takes the active claim away from a worker that stopped responding at `lost_at`.
pub(super) fn lose_claim(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    jitter: u8,
    reason: ClaimEndReason,
    lost_at: Timestamp,
) {
    let Some(claim) = state.active_claim() else {
        return;
    };

    claims::announce_revocation(state, effects, reason);
    // The worker may have matched, and got further. If not, the next replay holds the task again.
    holds::lift_divergence(state);
    if state.is_attempt_awaiting_answers() {
        parking::park_after_losing_worker(state, effects, claim);
        return;
    }

    // The first time that a job loses its worker, the job is retried without a delay. When looking
    // for earlier losses, ignore any in which the worker was also running other jobs, because one
    // of those jobs may have caused the crash.
    let is_first_loss = state
        .failed_attempts
        .iter()
        .all(|failed| failed.reason == ClaimEndReason::Failed || failed.other_suspects > 0);
    let description = match claim.liveness {
        ClaimLiveness::Lease(lease_ms) => format!("did not renew its lease within {lease_ms} ms"),
        ClaimLiveness::Grace(_) => "lost its connection and did not reconnect".into(),
        ClaimLiveness::Socket(_) | ClaimLiveness::Unlimited => {
            format!(
                "sent no update on the task for {} ms",
                state.policy.quiet_ms
            )
        }
    };
    record_failed_attempt(state, claim, reason, &description, lost_at);

    // For a while, the lost worker is not allowed to claim the job again. The exception is a worker
    // without a socket, if the task is addressed to that worker's agent. The agent's processes
    // cannot be told apart without a socket, so all of them would be excluded, and nobody could run
    // the task.
    if !state.policy.has_named_provider || claim.socket.is_some() {
        exclude_worker(state, effects, now, claim, lost_at.plus_ms(EXCLUSION_MS));
    }

    let retry_at = if is_first_loss {
        lost_at
    } else {
        lost_at.plus_ms(backoff_ms(state, jitter))
    };
    retry_or_give_up(state, effects, now, claim, reason, retry_at);
}

/// Returns the delay before the next try, which grows with the number of tries used.
pub(super) fn backoff_ms(state: &JobState, jitter: u8) -> i64 {
    let earlier_tries = state.tries_used().saturating_sub(1);
    RETRY_BACKOFF
        .jittered_ms(earlier_tries, 80..=120, jitter)
        .cast_signed()
}

/// Remembers why the worker's output was rejected, in order to explain a later loss of the claim.
pub(super) fn record_rejected_output(state: &mut JobState, reason: &str) {
    state.output_rejection = Some(truncate_middle(reason, MESSAGE_CHARS_MAX).into_owned());
}

/// Records that the worker itself reported an error.
pub(super) fn record_reported_error(
    state: &mut JobState,
    now: Timestamp,
    claim: JobClaim,
    error: &Json,
) {
    let message = error_reason(error).unwrap_or_default();
    let in_step = failed_step(error)
        .map(|name| format!(" in step '{name}'"))
        .unwrap_or_default();
    let description = format!("failed{in_step}: {message}");
    let description = truncate_middle(&description, MESSAGE_CHARS_MAX);

    record_failed_attempt(state, claim, ClaimEndReason::Failed, &description, now);
    state.last_error = Some(error.clone());
}

/// Records an error that may be due to code which does not match the task's step records.
pub(super) fn record_mismatch(state: &mut JobState, now: Timestamp, claim: JobClaim, error: &Json) {
    record_reported_error(state, now, claim, error);
    if let Some(failed) = state.failed_attempts.last_mut() {
        failed.has_diverged = true;
    }
}

/// Adds the newest attempt to the list of failed attempts. `description` says what the worker did,
/// as in "did not renew its lease".
pub(super) fn record_failed_attempt(
    state: &mut JobState,
    claim: JobClaim,
    reason: ClaimEndReason,
    description: &str,
    ended_at: Timestamp,
) {
    let message = match &state.output_rejection {
        Some(rejection) if reason != ClaimEndReason::Failed => {
            format!("{description}. Before that, the worker's output was rejected: {rejection}")
        }
        _ => description.to_owned(),
    };

    // If the worker was running other jobs too, one of those jobs may have crashed it. So this
    // attempt does not count against the job's limit on tries. The exception is a job with only one
    // try, which must never run twice.
    let may_blame_other_jobs = reason == ClaimEndReason::Lease && state.policy.tries_max > 1;
    let lost_with = if may_blame_other_jobs {
        claim.load.other_suspects(state.suspect_limit())
    } else {
        0
    };

    state.failed_attempts.push(FailedAttempt {
        attempt: state.attempt,
        agent_id: claim.agent,
        last_heard_at: claim.last_seen_at,
        ended_at,
        reason,
        message,
        other_suspects: lost_with,
        has_diverged: false,
    });
}

/// Excludes the claim's worker from this job, and gives its agent a strike. An agent with too many
/// strikes cannot claim public tasks for a while.
pub(super) fn exclude_worker(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    until: Timestamp,
) {
    exclude_without_strike(state, now, claim, until);
    effects.push(JobEffect::Strike(claim.agent));
}

/// Prevents the claim's worker from claiming this job again before `until`.
pub(super) fn exclude_without_strike(
    state: &mut JobState,
    now: Timestamp,
    claim: JobClaim,
    until: Timestamp,
) {
    let excluded = &mut state.excluded;
    excluded.retain(|(agent, socket, excluded_until)| {
        let is_same_worker = *agent == claim.agent && *socket == claim.socket;
        now < *excluded_until && !is_same_worker
    });
    excluded.truncate(EXCLUDED_WORKERS_MAX - 1);
    excluded.insert(0, (claim.agent, claim.socket, until));
}

/// Schedules the next try after a failed attempt, or fails the job if no try is left.
pub(super) fn retry_or_give_up(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    reason: ClaimEndReason,
    retry_at: Timestamp,
) {
    if !state.has_tries_left() {
        let cause = "the task has used all of its tries";
        let ended_by = (reason == ClaimEndReason::Failed).then_some(claim.agent);
        ending::end_as_dead_letter(state, effects, now, TRIES_EXHAUSTED, cause, ended_by);
    } else if state.is_attempt_awaiting_answers() && !state.has_step_records() {
        // Park the task instead of queueing it, because a new attempt would only wait for the same
        // unanswered questions.
        parking::park(state, effects, now, claim);
    } else {
        let message = state
            .failed_attempts
            .last()
            .map(|failed| failed.message.clone());
        claims::requeue(state, effects, now, claim, reason, retry_at, message);
    }
}
