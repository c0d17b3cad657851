//! The state machine of a job.
//!
//! This file routes each event to the function that handles it. Those functions change the job's
//! state, and append effects for the caller to store and publish. Most events concern the job's
//! claim.
//!
//! Before it applies an event, the state machine applies any timeouts that are due. Each timeout
//! takes effect as of its due time, so the result does not depend on how late the job is loaded.
//!
//! To *settle* is to pay the worker or refund the client. A completed task is `InReview` while that
//! payment is still delayed.
//!
//! # Layout
//! A module may use the modules that are listed below it.
//! * `timeouts`, `incoming_signals`, `worker_calls`, `sockets`, `failover` and `restore` handle one
//!   kind of event each.
//! * `holds` holds and releases tasks.
//! * `failures` counts failed attempts and schedules the next try.
//! * `budget` and `questions` ask the client questions and apply the answers.
//! * `question_turn` runs the turns that only show a question.
//! * `ending` ends a job.
//! * `claims`, `parking`, `deadline`, `budget_grants` and `stream_parts` are the basic operations.

mod budget;
mod budget_grants;
mod claims;
mod deadline;
mod ending;
mod failover;
mod failures;
mod holds;
mod incoming_signals;
mod parking;
mod question_turn;
mod questions;
mod restore;
mod sockets;
mod stream_parts;
mod timeouts;
mod worker_calls;

pub use self::claims::claim_lost;
pub(super) use self::claims::dismiss_keeper;
pub use self::timeouts::{DEADLINE_EXCEEDED, INPUT_EXPIRED};
pub use self::worker_calls::GRACE_MS;

use self::worker_calls::IncomingCall;
use super::era::DoubtfulFailover;
use super::event::{ClaimEndReason, JobEffect, JobEvent, Signal, WorkerAction, WorkerIdentity};
use super::state::{JobClaim, JobPhase, JobState};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::time::Timestamp;
use crate::tasks::record::tool_lease::{ToolLease, repeat_warning};
use crate::tasks::record::{NOBODY, TaskStatus};

impl JobState {
    /// Applies an event, and returns the effects and whether the event was accepted. Due timeouts
    /// are applied even if the event is rejected.
    ///
    /// `jitter` is a random number that varies the delay before a retry.
    pub fn apply_event(
        &mut self,
        event: &JobEvent,
        now: Timestamp,
        jitter: u8,
    ) -> (Vec<JobEffect>, Result<(), Refusal>) {
        self.apply_event_after(None, event, now, jitter)
    }

    /// Like [`Self::apply_event`], but first checks the event against `doubtful_failover`. That is
    /// the newest database failover that may have lost commits, if there is one.
    pub(super) fn apply_event_after(
        &mut self,
        doubtful_failover: Option<DoubtfulFailover>,
        event: &JobEvent,
        now: Timestamp,
        jitter: u8,
    ) -> (Vec<JobEffect>, Result<(), Refusal>) {
        let attempt_before_timeouts = self.active_claim().map(|_| self.attempt);
        let mut effects = Vec::new();

        // Skip the timeouts for a signal (a notification from a related task). A timeout could end
        // the job, and applying a signal must never end a job. A backup's timeouts must not end a
        // job either, because the job may have completed since.
        if !matches!(event, JobEvent::Signal(_) | JobEvent::Restored { .. }) {
            timeouts::apply_all(self, &mut effects, now, jitter);
        }

        let mut result = Ok(());
        if let Some(doubtful_failover) = doubtful_failover {
            result = failover::check_event(self, &mut effects, now, doubtful_failover, event);
        }
        if result.is_ok() {
            result = route_event(
                self,
                &mut effects,
                now,
                jitter,
                attempt_before_timeouts,
                event,
            );
        }
        question_turn::settle(self, &mut effects, now, event);
        holds::keep_out_of_lanes(self, &mut effects);
        self.has_rule_slot &= matches!(self.phase, JobPhase::Queued | JobPhase::Claimed)
            && self.current_hold().is_none();
        deadline::update_pause(self, now);

        (effects, result)
    }
}

/// Calls the handler for an event. An event that no longer applies, such as a failed delivery of
/// an earlier attempt, is ignored.
fn route_event(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    jitter: u8,
    attempt_before_timeouts: Option<u32>,
    event: &JobEvent,
) -> Result<(), Refusal> {
    let status = state.status();
    let not_active = || {
        Err(Refusal::wrong_status(
            ErrorCode::TaskNotActive,
            status.as_str(),
        ))
    };
    let call_from = |worker| IncomingCall {
        worker,
        now,
        jitter,
        attempt_before_timeouts,
    };

    match (event, state.active_claim()) {
        (JobEvent::AcceptResult, _) if matches!(state.phase, JobPhase::InReview(_)) => {
            ending::settle(state, effects, status);
        }
        (JobEvent::AcceptResult, _) if state.phase == JobPhase::Disputed => {
            return Err(ErrorCode::TaskDisputed.into());
        }
        (JobEvent::AcceptResult, _) if status != TaskStatus::Completed => return not_active(),
        (JobEvent::WorkerCall(worker, attempt, WorkerAction::Complete(_)), _)
            if is_repeated_completion(state, *worker, *attempt) => {}
        _ if status.is_final() && requires_open_job(event) => return not_active(),

        (JobEvent::Claim(worker, lease_ms), _) => {
            if !state.is_claimable() || state.excludes(*worker, now) {
                return Err(ErrorCode::TaskTaken.into());
            }
            let liveness = claims::liveness_for(state, *worker, *lease_ms);
            claims::begin(state, effects, now, *worker, liveness);
        }
        (JobEvent::WorkerCall(worker, attempt, action), _) => {
            call_from(*worker).apply(state, effects, *attempt, action)?;
        }
        (
            &JobEvent::AddChild {
                child,
                by,
                delay_ms,
            },
            _,
        ) => {
            let worker = WorkerIdentity {
                agent: by,
                socket: None,
            };
            call_from(worker).add_child(state, effects, child, delay_ms)?;
        }

        (
            JobEvent::SocketAlive(..)
            | JobEvent::SocketLost { .. }
            | JobEvent::NodeLost { .. }
            | JobEvent::NeverBegan { .. },
            _,
        ) => {
            sockets::apply(state, effects, now, jitter, event);
        }
        // If the job is claimed, accept this event only from the claim's agent. A task that is
        // addressed to one specific agent also accepts the event while unclaimed, because that
        // agent can write output without a claim.
        (JobEvent::OutputRejected(agent, reason), claim)
            if claim.map_or(state.policy.has_named_provider, |claim| {
                claim.agent == *agent
            }) =>
        {
            failures::record_rejected_output(state, reason);
        }
        // A provider with an unlimited claim cannot be told to stop, and no other agent may take over.
        (JobEvent::Disqualify(agent), Some(claim))
            if claim.agent == *agent && !state.has_unlimited_claim() =>
        {
            claims::announce_revocation(state, effects, ClaimEndReason::Released);
            claims::release(state, effects, now, claim, None);
        }
        (JobEvent::Undelivered(attempt), Some(claim)) if *attempt == state.attempt => {
            claims::release(state, effects, now, claim, None);
        }
        (
            &JobEvent::Restored {
                at,
                is_unaccepted_handoff,
            },
            _,
        ) => {
            restore::apply(state, effects, now, at, is_unaccepted_handoff);
        }
        (JobEvent::CommitLost(loss), _) => failover::apply_loss(state, effects, now, *loss),
        (
            &JobEvent::ClaimVerified {
                agent,
                attempt,
                era,
            },
            _,
        ) => failover::accept_testimony(state, agent, attempt, era),

        (JobEvent::ReleaseHold, _) => holds::release(state, effects, now)?,

        (JobEvent::End { outcome, by, .. }, _) => {
            claims::announce_revocation(state, effects, ClaimEndReason::Cancelled);
            ending::end(state, effects, now, outcome.clone(), *by);
        }
        (JobEvent::Reassign { .. }, Some(_)) => return not_active(),
        (
            &JobEvent::Reassign {
                provider,
                by,
                starts_over,
                may_run_unclaimed,
            },
            None,
        ) => {
            state.policy.may_run_unclaimed = may_run_unclaimed;
            reassign(state, effects, provider, by, starts_over);
        }
        (JobEvent::Answers(request, respondent), _) => {
            questions::apply_client_answers(state, effects, now, request, *respondent)?;
        }
        (JobEvent::LeaseTools(device, run), _) => {
            ToolLease::request(&mut state.waits.tool_lease, device, status.is_final(), now);
            if let Some(lease) = &mut state.waits.tool_lease
                && lease.device == *device
            {
                lease.note_run(*run);
                if lease.is_repeat(*run) {
                    effects.push(JobEffect::Warned(Box::new(repeat_warning(now))));
                }
            }
        }
        (JobEvent::Message(message, authority, sender), _) => {
            questions::apply_client_message(state, effects, now, message, authority, sender)?;
        }
        (JobEvent::InputProvided, Some(claim)) if state.input_needed => {
            state.input_needed = false;
            state.claim = Some(JobClaim {
                last_seen_at: now,
                ..claim
            });
        }
        (&JobEvent::AddRetriedChild(child), _) if !status.is_final() => {
            state.open_children.push(child)
        }
        (JobEvent::Signal(signal), _)
            if !status.is_final() || matches!(signal, Signal::WarnEvenIfEnded(_)) =>
        {
            incoming_signals::apply(state, effects, now, signal);
        }
        _ => {}
    }

    Ok(())
}

/// Moves a task to the queue of a new provider. If a rule blocks the task, it leaves the wait lane of
/// its old queue.
fn reassign(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    provider: AgentId,
    by: AgentId,
    starts_over: bool,
) {
    state.policy.has_named_provider = true;
    state.claim = None;
    claims::dismiss_keeper(state, effects, ClaimEndReason::Released);
    holds::lift_divergence(state);
    parking::leave_wait_lane(state, effects);
    // A task that starts over has not begun its waits, and its callback URLs are revoked. A task
    // that keeps its step records just parks again.
    if (starts_over || state.has_step_records()) && !state.waits.has_own_open_questions() {
        parking::wake(state, effects);
    }
    effects.push(JobEffect::Reassigned {
        provider,
        former_provider: NOBODY,
        by,
        starts_over,
    });
}

/// Returns whether this event must be rejected when the job has already ended.
const fn requires_open_job(event: &JobEvent) -> bool {
    matches!(
        event,
        JobEvent::Claim(..)
            | JobEvent::WorkerCall(..)
            | JobEvent::End { .. }
            | JobEvent::Message(..)
            | JobEvent::AddChild { .. }
            | JobEvent::Reassign { .. }
    )
}

/// Returns whether a request to complete the job comes from the attempt that already completed it.
/// A worker repeats the request if the response was lost, so the repeat must succeed.
///
/// If the task is addressed to one specific agent, a request counts as a repeat only if it includes
/// an attempt number. Without the number, the request gets the usual error for an ended task.
fn is_repeated_completion(state: &JobState, worker: WorkerIdentity, attempt: Option<u32>) -> bool {
    // The worker may have reconnected on another socket.
    let worker = WorkerIdentity {
        socket: None,
        ..worker
    };

    state.status() == TaskStatus::Completed
        && (attempt.is_some() || !state.policy.has_named_provider)
        && claims::find_for_caller(state, worker, attempt).is_ok()
}
