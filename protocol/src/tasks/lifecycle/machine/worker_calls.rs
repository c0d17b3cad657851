//! Handles a worker's call about a job, such as a request to renew its claim, wait, complete or
//! fail.
//!
//! Every call first checks and renews the worker's claim. The call then performs the requested
//! action, which may park the task.

use super::failures::{self, EXCLUSION_MS, TRIES_EXHAUSTED};
use super::{claims, deadline, ending, holds, parking, questions, restore, stream_parts};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::cleanups::CleanupChange;
use crate::tasks::lifecycle::event::{
    ClaimEndReason, JobEffect, ProgressReport, WaitRequest, WorkerAction, WorkerIdentity,
};
use crate::tasks::lifecycle::processes::Keeper;
use crate::tasks::lifecycle::state::{ClaimLiveness, JobClaim, JobPhase, JobState};
use crate::tasks::record::{Side, TaskOutcome, TaskStatus};

/// How long a claim stays alive after each call from a worker whose socket has closed.
pub const GRACE_MS: u32 = 10_000;

/// One call from a worker.
pub(super) struct IncomingCall {
    pub worker: WorkerIdentity,
    pub now: Timestamp,
    /// A random number that varies the delay before a retry.
    pub jitter: u8,
    /// The number of the attempt that was active when this call arrived. The server applies due
    /// timeouts before it handles the call, so that attempt may have just expired.
    pub attempt_before_timeouts: Option<u32>,
}

impl IncomingCall {
    /// Renews the caller's claim and performs the action.
    ///
    /// # Errors
    /// Fails if the caller does not own the newest claim, or if a requested wait is invalid.
    pub(super) fn apply(
        &self,
        state: &mut JobState,
        effects: &mut Vec<JobEffect>,
        attempt: Option<u32>,
        action: &WorkerAction,
    ) -> Result<(), Refusal> {
        if state.waits.needs_release() {
            holds::check_worker_call(state)?;
        }
        if let WorkerAction::Wait(request) = action {
            state.waits.check_question_ids(&request.questions)?;
            deadline::check_wait_fits(state, self.now, request)?;
        }
        if state.policy.has_named_provider && attempt.is_none() && state.phase != JobPhase::Claimed
        {
            self.claim_implicitly(state, effects, action)?;
        }

        let claim = claims::find_for_caller(state, self.worker, attempt)?;
        let claim = self.renew_claim(state, effects, claim, action);
        if action.ends_claim() {
            let is_kept = matches!(action, WorkerAction::Wait(request) if request.is_kept);
            let keeping_process = state.processes.current.filter(|_| is_kept);
            state.processes.keeper = keeping_process.map(|process| Keeper {
                agent: claim.agent,
                process,
                attempt: state.attempt,
            });
            if !action.reports_divergence() {
                holds::lift_divergence(state);
            }
        }
        self.perform(state, effects, claim, action);

        Ok(())
    }

    /// Adds a child task. The request has no attempt number, so any process of the claim's agent
    /// may send it.
    pub(super) fn add_child(
        &self,
        state: &mut JobState,
        effects: &mut Vec<JobEffect>,
        child: TaskId,
        delay_ms: i64,
    ) -> Result<(), Refusal> {
        let needs_claim = !state.policy.has_named_provider || state.is_unclaimed_since_restore();
        let attempt = needs_claim.then_some(state.attempt);
        self.apply(
            state,
            effects,
            attempt,
            &WorkerAction::Renew(ProgressReport::default()),
        )?;

        state.open_children.push(child);
        if delay_ms > 0 {
            deadline::extend_with_ancestors(state, effects, self.now, delay_ms);
        }

        Ok(())
    }

    /// Creates a claim for a provider that the task names. A named provider may start working on
    /// the task without claiming it first.
    fn claim_implicitly(
        &self,
        state: &mut JobState,
        effects: &mut Vec<JobEffect>,
        action: &WorkerAction,
    ) -> Result<(), Refusal> {
        holds::check_worker_call(state)?;
        let is_in_initial_delay = matches!(state.phase, JobPhase::Delayed(_)) && state.attempt == 0;
        if matches!(
            state.phase,
            JobPhase::BehindEarlierTask(_) | JobPhase::Parked
        ) || is_in_initial_delay
        {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                TaskStatus::Pending.as_str(),
            ));
        }
        restore::reject_work_without_claim(state, effects, self.now)?;

        // The previous claim was considered lost, but its worker may be the one that is calling
        // now. In that case, do not create a new claim. `renew_claim` will restore the old claim,
        // and the loss will no longer count as a failed attempt.
        //
        // A caller without a socket could be either the lost process or a new process that replaced
        // it. Assume that it is the lost process only if the call completes the task. If we assumed
        // this for every call, no crash would count as a failed attempt. A task that keeps crashing
        // would then be retried forever.
        let is_from_lost_claim = state
            .claim
            .is_some_and(|lost_claim| match self.worker.socket {
                Some(socket) => lost_claim.socket == Some(socket.id),
                None => matches!(action, WorkerAction::Complete(_)),
            });
        if is_from_lost_claim {
            return Ok(());
        }
        if self.worker.socket.is_some() && state.excludes(self.worker, self.now) {
            return Err(claims::claim_lost(state.attempt));
        }

        // If the task specifies no lease, its first claim never expires. Any later claim does get a
        // lease, because one worker has already failed, and the server must notice if the new
        // worker is lost too.
        let liveness = match state.policy.lease_ms {
            Some(lease_ms) => ClaimLiveness::Lease(lease_ms),
            None if state.attempt > 0 => ClaimLiveness::Lease(state.policy.quiet_ms),
            None => ClaimLiveness::Unlimited,
        };
        let worker = WorkerIdentity {
            socket: None,
            ..self.worker
        };
        claims::begin(state, effects, self.now, worker, liveness);

        Ok(())
    }

    /// Records that the worker is alive, and returns the updated claim. An expired claim becomes
    /// active again, since no other worker has claimed the job in the meantime.
    fn renew_claim(
        &self,
        state: &mut JobState,
        effects: &mut Vec<JobEffect>,
        mut claim: JobClaim,
        action: &WorkerAction,
    ) -> JobClaim {
        claim.last_seen_at = self.now;

        let was_lost = state.phase != JobPhase::Claimed;
        if was_lost {
            state.phase = JobPhase::Claimed;
            state.failed_attempts.pop();

            // If the claim expired during this very call, nobody has been told about the loss yet.
            // Remove the effects that would announce the loss.
            if self.attempt_before_timeouts == Some(state.attempt) {
                effects.retain(|effect| {
                    matches!(
                        effect,
                        JobEffect::Part(_)
                            | JobEffect::ProviderAnswer(_)
                            | JobEffect::Answered { .. }
                    )
                });
            } else {
                effects.push(JobEffect::Claimed(claim.agent));
            }
        }

        let is_detached_from_socket = matches!(claim.liveness, ClaimLiveness::Grace(_))
            || was_lost && matches!(claim.liveness, ClaimLiveness::Socket(_));
        match (self.worker.socket, claim.liveness) {
            (Some(socket), _) if is_detached_from_socket || *action == WorkerAction::Reattach => {
                claim.liveness = ClaimLiveness::Socket(socket.node_id);
                claim.socket = Some(socket.id);
            }
            // The worker's socket has closed, and this call came without a socket. Extend the grace
            // period only briefly, because the call may be the last one of a process that has died.
            (None, ClaimLiveness::Grace(until)) => {
                claim.liveness = ClaimLiveness::Grace(until.max(self.now.plus_ms(GRACE_MS.into())));
            }
            (None, _) if is_detached_from_socket => {
                claim.liveness = claims::liveness_for(state, self.worker, None);
            }
            _ => {}
        }

        state.claim = Some(claim);
        claim
    }

    fn perform(
        &self,
        state: &mut JobState,
        effects: &mut Vec<JobEffect>,
        claim: JobClaim,
        action: &WorkerAction,
    ) {
        let now = self.now;
        let has_named_provider = state.policy.has_named_provider;

        match action {
            WorkerAction::Renew(report) if *report != ProgressReport::default() => {
                state.input_needed = report.input_needed.unwrap_or(state.input_needed);
                effects.push(JobEffect::Reported(report.clone()));
            }
            WorkerAction::Renew(_) | WorkerAction::Reattach => {}
            WorkerAction::Output { resume } => {
                let previous_writer =
                    std::mem::replace(&mut state.last_output_attempt, state.attempt);
                // If an earlier attempt has written output, and this attempt does not continue that
                // output, readers must discard it. A `previous_writer` of 0 means that no attempt
                // has written any.
                if !resume && previous_writer != 0 && previous_writer != state.attempt {
                    effects.push(JobEffect::OutputRestarted);
                }
            }
            WorkerAction::Wait(request) => self.wait(state, effects, claim, request),

            WorkerAction::Release { .. }
                if !state.has_step_records()
                    && (state.has_attempt_asked() || state.waits.has_own_open_questions()) =>
            {
                release_after_asking(state, effects, now, claim);
            }
            WorkerAction::Release { delay_ms, message } => {
                state.claim = None;
                let excluded_until = now.plus_ms(delay_ms.unwrap_or(EXCLUSION_MS));
                failures::exclude_worker(state, effects, now, claim, excluded_until);

                // If the task is addressed to one agent, that agent's other processes probably
                // cannot run the task yet either. So apply the delay to all workers, and not only
                // to the process that released the task.
                let task_delay_ms = if has_named_provider {
                    delay_ms.unwrap_or(0)
                } else {
                    0
                };
                let available_at = now.plus_ms(task_delay_ms);
                claims::requeue(
                    state,
                    effects,
                    now,
                    claim,
                    ClaimEndReason::Released,
                    available_at,
                    message.clone(),
                );
            }

            WorkerAction::Complete(output) => {
                let outcome = TaskOutcome::completed(output.clone());
                ending::end(state, effects, now, outcome, Some(claim.agent));
            }
            WorkerAction::Fail {
                error,
                retry,
                retry_in_ms,
            } => {
                failures::record_reported_error(state, now, claim, error);
                if retry.unwrap_or(!has_named_provider) {
                    self.retry_after_error(state, effects, claim, *retry_in_ms);
                } else {
                    let outcome = TaskOutcome::failed(error.clone());
                    ending::end(state, effects, now, outcome, Some(claim.agent));
                }
            }
            WorkerAction::Diverge {
                error,
                retry,
                retry_in_ms,
                divergence,
                is_from_seller,
            } => {
                let mismatch = holds::Mismatch {
                    error,
                    divergence: divergence.as_deref(),
                    is_from_seller: *is_from_seller,
                };
                failures::record_mismatch(state, now, claim, error);
                let may_try_again = *retry && state.has_tries_left();
                if holds::may_hold(state) && !may_try_again {
                    holds::hold_for_mismatch(state, effects, now, claim, &mismatch);
                } else if *retry {
                    self.retry_after_error(state, effects, claim, *retry_in_ms);
                } else {
                    let outcome = TaskOutcome::failed(error.clone());
                    ending::end(state, effects, now, outcome, Some(claim.agent));
                }
            }
            WorkerAction::GiveUp(error) => {
                failures::record_reported_error(state, now, claim, error);
                let cause = "a step has used all of its tries";
                ending::end_as_dead_letter(
                    state,
                    effects,
                    now,
                    TRIES_EXHAUSTED,
                    cause,
                    Some(claim.agent),
                );
            }

            // The worker had passed the job to another process (its host), and has lost that
            // process.
            WorkerAction::HostLost(_) if state.is_attempt_awaiting_answers() => {
                parking::park_after_losing_worker(state, effects, claim);
            }
            WorkerAction::HostLost(load) => {
                let lost_claim = JobClaim {
                    load: *load,
                    ..claim
                };
                let description = "failed: its host was lost";
                failures::record_failed_attempt(
                    state,
                    lost_claim,
                    ClaimEndReason::Lease,
                    description,
                    now,
                );
                state.claim = None;
                failures::retry_or_give_up(state, effects, now, claim, ClaimEndReason::Failed, now);
            }
        }
    }

    fn retry_after_error(
        &self,
        state: &mut JobState,
        effects: &mut Vec<JobEffect>,
        claim: JobClaim,
        retry_in_ms: Option<i64>,
    ) {
        state.claim = None;
        let delay_ms = retry_in_ms.unwrap_or_else(|| failures::backoff_ms(state, self.jitter));
        let retry_at = self.now.plus_ms(delay_ms);
        let reason = ClaimEndReason::Failed;
        failures::retry_or_give_up(state, effects, self.now, claim, reason, retry_at);
    }

    /// Stores the data in a wait request and asks the request's questions. Then parks the task, if
    /// the request both releases the claim and names something to wait for.
    fn wait(
        &self,
        state: &mut JobState,
        effects: &mut Vec<JobEffect>,
        claim: JobClaim,
        request: &WaitRequest,
    ) {
        let now = self.now;

        effects.extend(request.checkpoint.clone().map(JobEffect::Checkpoint));
        effects.extend(request.charged.map(JobEffect::Charge));
        effects.extend(request.cleanup.clone().map(JobEffect::Cleanup));
        // A worker that uses an undo reports its stops, even if the worker took the task without a
        // claim, and so could not declare that.
        if let Some(CleanupChange::Defer(cleanup)) = request.cleanup.as_deref()
            && cleanup.undoes.is_some()
        {
            state.reports_stops = Some(true);
        }
        if let Some(writes) = &request.steps {
            effects.push(JobEffect::Steps(claim.agent, writes.clone()));
            questions::withdraw_for_worker(state, effects, now, writes);
        }

        effects.extend(request.private_error.clone().map(JobEffect::PrivateError));
        let worker_side = Side {
            agent: claim.agent,
            owner: request.worker_owner,
        };
        for warning in &request.warnings {
            effects.push(JobEffect::Warned(Box::new(
                warning.to_stored(worker_side, now),
            )));
        }

        if let Some(needs_ms) = request.needs_ms {
            deadline::extend_with_ancestors(state, effects, now, needs_ms);
        }
        deadline::announce_long_sleep(effects, request);

        let waits_for_something = !request.questions.is_empty()
            || request.children.is_some()
            || request.sleep_ms.is_some()
            || !request.events.is_empty();
        let should_park =
            waits_for_something && matches!(request.action, WorkerAction::Release { .. });
        // Mark the output so far as finished, so that the next attempt keeps it. Skip this if
        // `until_any` is set, which means that the task wakes as soon as any one of its waits ends.
        if should_park && request.until_any.is_none() {
            stream_parts::write_step_boundary(state, effects);
        }
        if !request.questions.is_empty() {
            state.waits.last_asking_attempt = state.attempt;
            questions::ask_for_worker(state, effects, now, request, worker_side);
        }

        if let Some(open_question_ids) = &request.until_any {
            parking::park_until_any(state, effects, now, claim, request, open_question_ids);
        } else if should_park {
            parking::park_for_request(state, effects, now, claim, request);
        } else {
            self.perform(state, effects, claim, &request.action);
        }
    }
}

/// Handles a worker that asked questions, and then released the task without saying what the task
/// waits for. The task is parked until the questions are answered. The same worker may then claim
/// the task again immediately, which an ordinary release does not allow.
fn release_after_asking(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
) {
    if state.waits.has_own_open_questions() {
        stream_parts::write_step_boundary(state, effects);
    }

    parking::park(state, effects, now, claim);
    if !state.waits.has_own_open_questions() {
        parking::wake(state, effects);
    }
}
