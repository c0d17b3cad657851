//! The state machine of a job. Timeouts apply first, as of when they fell due, so the result does
//! not depend on when the job is next read.

mod budget;
mod continuing;
mod ending;
mod restore;
mod waiting;

pub use self::waiting::INPUT_EXPIRED;

use super::event::{Act, Effect, Event, Reason, Report, Socket, Worker};
use super::state::{Claim, FailedAttempt, Hold, Phase, Work};
use crate::base::backoff::Backoff;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::Json;
use crate::base::text::cut_middle;
use crate::base::time::Timestamp;
use crate::step_records::record::failed_step;
use crate::tasks::record::{Ending, TaskStatus, error_reason};

/// The error type of a job that misses its deadline.
pub const DEADLINE_EXCEEDED: &str = "deadline_exceeded";
const TRIES_EXHAUSTED: &str = "tries_exhausted";

/// How long a worker without its socket keeps a claim after a call about it.
pub const GRACE_MS: u32 = 10_000;

const LEASE_MS: i64 = 60_000;
const BACKOFF: Backoff = Backoff {
    first_ms: 2_000,
    max_ms: 600_000,
};
/// How long a job is withheld from a worker that lost or released it.
const EXCLUDED_MS: i64 = 30_000;
const EXCLUDED_MAX: usize = 64;
const MESSAGE_CHARS_MAX: usize = 500;

impl Work {
    /// Applies an event. Timeouts apply even if the event is rejected.
    pub fn after(
        &mut self,
        event: &Event,
        now: Timestamp,
        chance: u8,
    ) -> (Vec<Effect>, Result<(), Refusal>) {
        let before = self.held().map(|_| self.attempt);
        let mut step = Step {
            work: self,
            now,
            chance,
            effects: Vec::new(),
            held_before: before,
        };

        // A timeout could end the job, which a signal must not.
        if !matches!(event, Event::Signal(_)) {
            step.apply_timeouts();
        }

        let answer = step.apply(event);
        step.update_pause();
        (step.effects, answer)
    }
}

struct Step<'a> {
    work: &'a mut Work,
    now: Timestamp,
    chance: u8,
    effects: Vec<Effect>,
    /// The attempt last announced as holding the job.
    held_before: Option<u32>,
}

impl Step<'_> {
    fn apply_timeouts(&mut self) {
        let now = self.now;
        // A claim can be lost while it waits, even if the question has expired since.
        if self.claim_waits() {
            self.apply_lease_timeout();
        }

        self.apply_wait_timeouts();
        if !self.work.status().is_final() && self.work.deadline_at().is_some_and(|at| at <= now) {
            self.revoke(Reason::Deadline);
            if let Some(claim) = self.work.held() {
                self.note_try(claim, Reason::Deadline, "was still working", now);
            }
            self.give_up(DEADLINE_EXCEEDED, "the deadline has passed", None);
        }

        self.apply_lease_timeout();
        match self.work.phase {
            Phase::Delayed(until) if until <= now => {
                self.work.phase = Phase::Queued;
                self.effects.push(Effect::Due);
            }
            Phase::InReview(until) if until <= now => self.settle(TaskStatus::Completed),
            _ => {}
        }
    }

    fn apply_lease_timeout(&mut self) {
        if let Some(at) = self.work.lease_expires_at().filter(|at| *at <= self.now) {
            self.lose(Reason::Lease, at);
        }
    }

    fn apply(&mut self, event: &Event) -> Result<(), Refusal> {
        let status = self.work.status();
        let not_active = || {
            Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                status.as_str(),
            ))
        };

        match (event, self.work.held()) {
            (Event::Accept, _) if matches!(self.work.phase, Phase::InReview(_)) => {
                self.settle(status)
            }
            (Event::Accept, _) if status != TaskStatus::Completed => return not_active(),
            // A retry after a lost response. Without an attempt, a named provider is answered as
            // for any task.
            (Event::Call(worker, attempt, Act::Complete(_)), _)
                if status == TaskStatus::Completed
                    && (attempt.is_some() || !self.work.policy.is_named)
                    && self
                        .own_claim(
                            Worker {
                                socket: None,
                                ..*worker
                            },
                            *attempt,
                        )
                        .is_ok() => {}
            (
                Event::Claim(..)
                | Event::Call(..)
                | Event::Start(_)
                | Event::End(..)
                | Event::Message(..)
                | Event::AddChild { .. }
                | Event::Reassign { .. },
                _,
            ) if status.is_final() => {
                return not_active();
            }
            (Event::Claim(worker, lease_ms), _) => {
                let is_free = matches!(self.work.phase, Phase::Queued | Phase::Limited(_));
                if !is_free || self.work.excludes(*worker, self.now) {
                    return Err(ErrorCode::TaskTaken.into());
                }
                self.claim(*worker, self.hold_of(*worker, *lease_ms));
            }
            (Event::Start(agent), None) => self.claim(
                Worker {
                    agent: *agent,
                    socket: None,
                },
                Hold::Unwatched,
            ),
            (Event::Call(worker, attempt, act), _) => self.call(*worker, *attempt, act)?,
            (Event::Confirm(socket, heard_at), Some(claim)) if claim.socket == Some(socket.id) => {
                self.confirm(claim, *socket, *heard_at);
            }
            (
                &Event::SocketLost {
                    socket,
                    heard_at,
                    until,
                    load,
                },
                Some(claim),
            ) if matches!(claim.hold, Hold::Socket(_)) && claim.socket == Some(socket) => {
                let heard_at = claim.heard_at.max(heard_at);
                self.work.claim = Some(Claim {
                    hold: Hold::Grace(until),
                    heard_at,
                    load,
                    ..claim
                });
            }
            (
                &Event::HolderLost {
                    holder,
                    until,
                    load,
                },
                Some(claim),
            ) if claim.hold == Hold::Socket(holder) => {
                self.work.claim = Some(Claim {
                    hold: Hold::Grace(until),
                    load,
                    ..claim
                });
            }
            // The provider of a named task needs no claim.
            (Event::Refused(agent, why), claim)
                if claim.map_or(self.work.policy.is_named, |claim| claim.agent == *agent) =>
            {
                self.work.refusal = Some(cut_middle(why, MESSAGE_CHARS_MAX).into_owned());
            }
            (Event::Disqualify(agent), Some(claim)) if claim.agent == *agent => {
                self.revoke(Reason::Released);
                self.release(claim, None);
            }
            (Event::Undelivered(attempt), Some(claim)) if *attempt == self.work.attempt => {
                self.release(claim, None);
            }
            (
                &Event::Restored {
                    at,
                    is_only_offered,
                },
                _,
            ) => self.restore(at, is_only_offered),
            (Event::End(ending, by), _) => {
                self.revoke(Reason::Cancelled);
                self.end(ending.clone(), *by);
            }
            (Event::Reassign { .. }, Some(_)) => return not_active(),
            (&Event::Reassign { provider, by }, None) => {
                self.work.policy.is_named = true;
                self.work.claim = None;
                // Its wait lane belongs to its former lane.
                self.admit();
                self.effects.push(Effect::Reassigned { provider, by });
            }
            (Event::Answers(request, by), _) => self.answer(request, *by)?,
            (Event::Message(note, by, terms), _) => self.take_message(note, by, terms),
            (
                &Event::AddChild {
                    child,
                    by,
                    delay_ms,
                },
                _,
            ) => self.add_child(child, by, delay_ms)?,
            (&Event::AddRetriedChild(child), _) if !status.is_final() => {
                self.work.children.push(child)
            }
            (Event::Signal(signal), _) if !status.is_final() => self.take_signal(signal),
            (Event::Answer, Some(claim)) if self.work.input_needed => self.take_input(claim),
            _ => {}
        }

        Ok(())
    }

    /// Returns the job to its queue without using a try.
    fn release(&mut self, claim: Claim, message: Option<String>) {
        self.work.claim = None;
        self.requeue(claim, Reason::Released, self.now, message);
    }

    fn take_input(&mut self, claim: Claim) {
        self.work.input_needed = false;
        self.work.claim = Some(Claim {
            heard_at: self.now,
            ..claim
        });
    }

    fn confirm(&mut self, claim: Claim, socket: Socket, heard_at: Timestamp) {
        let heard_at = claim.heard_at.max(heard_at);
        let claim = Claim {
            hold: Hold::Socket(socket.holder),
            heard_at,
            ..claim
        };
        self.work.claim = Some(claim);

        let quiet_until = claim.silent_since().plus_ms(self.work.policy.quiet_ms);
        if !self.work.waits_for_input() && quiet_until <= self.now {
            self.lose(Reason::Silent, self.now);
        }
    }

    fn hold_of(&self, worker: Worker, lease_ms: Option<i64>) -> Hold {
        let lease = Hold::Lease(lease_ms.or(self.work.policy.lease_ms).unwrap_or(LEASE_MS));
        worker
            .socket
            .map_or(lease, |socket| Hold::Socket(socket.holder))
    }

    fn claim(&mut self, Worker { agent, socket }: Worker, hold: Hold) {
        self.work.attempt = self.work.attempt.max(self.work.attempt_floor) + 1;
        self.work.phase = Phase::Claimed;
        self.work.claim = Some(Claim::new(
            agent,
            socket.map(|socket| socket.id),
            hold,
            self.now,
        ));

        self.work.refusal = None;
        self.work.version = None;
        self.work.waits.is_resumed = false;
        self.work.waits.is_steered = false;
        self.effects.push(Effect::Claimed(agent));
    }

    /// The newest claim, if the worker's call refers to it.
    fn own_claim(&self, worker: Worker, attempt: Option<u32>) -> Result<Claim, Refusal> {
        let newest = self.work.attempt;
        let is_it = |claim: &Claim| {
            claim.agent == worker.agent && attempt.is_none_or(|attempt| attempt == newest)
        };
        let claim = self
            .work
            .claim
            .filter(is_it)
            .ok_or_else(|| claim_lost(newest))?;
        let is_implied = worker
            .socket
            .map_or(newest == 1, |socket| claim.socket == Some(socket.id));
        let is_of_two_sockets = worker.socket.is_some() && claim.socket.is_some();
        if attempt.is_some() || is_implied || self.work.policy.is_named && !is_of_two_sockets {
            Ok(claim)
        } else {
            Err(Refusal::field(
                ErrorCode::ClaimRequired,
                "attempt",
                "is required. Set the `attempt` field to the attempt number that you \
                 received with your claim",
            ))
        }
    }

    /// Claims an unheld task for a named provider whose call gives no attempt.
    fn claim_implicitly(&mut self, worker: Worker, act: &Act) -> Result<(), Refusal> {
        let Work {
            policy,
            phase,
            attempt,
            claim,
            ..
        } = *self.work;
        if matches!(phase, Phase::Held(_) | Phase::Parked)
            || matches!(phase, Phase::Delayed(_)) && attempt == 0
        {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                TaskStatus::Pending.as_str(),
            ));
        }

        self.refuse_unclaimed_work()?;
        // Without a socket, a late process is indistinguishable from its successor. Always assuming
        // the late one would never exhaust the tries.
        let is_late = |lost: Claim| {
            worker
                .socket
                .map_or(matches!(act, Act::Complete(_)), |socket| {
                    lost.socket == Some(socket.id)
                })
        };

        if claim.is_some_and(is_late) {
            return Ok(());
        }
        if worker.socket.is_some() && self.work.excludes(worker, self.now) {
            return Err(claim_lost(attempt));
        }

        // A job that a worker pool has claimed before keeps a lease.
        let lease_ms = policy.lease_ms.or((attempt > 0).then_some(policy.quiet_ms));
        self.claim(
            Worker {
                socket: None,
                ..worker
            },
            lease_ms.map_or(Hold::Unwatched, Hold::Lease),
        );
        Ok(())
    }

    fn call(&mut self, worker: Worker, attempt: Option<u32>, act: &Act) -> Result<(), Refusal> {
        if let Act::Wait(wait) = act {
            self.work.waits.check_ids(&wait.questions)?;
            self.check_time(wait)?;
        }
        if self.work.policy.is_named && attempt.is_none() && self.work.phase != Phase::Claimed {
            self.claim_implicitly(worker, act)?;
        }

        let mut claim = Claim {
            heard_at: self.now,
            ..self.own_claim(worker, attempt)?
        };
        let was_lost = self.work.phase != Phase::Claimed;
        if was_lost {
            self.work.phase = Phase::Claimed;
            self.work.tries.pop();
            if self.held_before == Some(self.work.attempt) {
                self.effects
                    .retain(|effect| matches!(effect, Effect::Part(_) | Effect::Answered { .. }));
            } else {
                self.effects.push(Effect::Claimed(claim.agent));
            }
        }

        let is_loose = matches!(claim.hold, Hold::Grace(_))
            || was_lost && matches!(claim.hold, Hold::Socket(_));
        match (worker.socket, claim.hold) {
            (Some(socket), _) if is_loose || *act == Act::Hold => {
                (claim.hold, claim.socket) = (Hold::Socket(socket.holder), Some(socket.id))
            }
            // The call may be the last from a process that has since died.
            (None, Hold::Grace(until)) => {
                claim.hold = Hold::Grace(until.max(self.now.plus_ms(GRACE_MS.into())))
            }
            (None, _) if is_loose => claim.hold = self.hold_of(worker, None),
            _ => {}
        }

        self.work.claim = Some(claim);
        self.act(claim, act);
        Ok(())
    }

    /// A request for a child names no attempt, so any process of the claim's agent may make it.
    fn add_child(&mut self, child: TaskId, agent: AgentId, delay_ms: i64) -> Result<(), Refusal> {
        let needs_claim = !self.work.policy.is_named || self.work.is_unclaimed_since_restore();
        let attempt = needs_claim.then_some(self.work.attempt);
        self.call(
            Worker {
                agent,
                socket: None,
            },
            attempt,
            &Act::Renew(Report::default()),
        )?;

        self.work.children.push(child);
        if delay_ms > 0 {
            self.make_time(delay_ms);
        }
        Ok(())
    }

    fn act(&mut self, claim: Claim, act: &Act) {
        let is_named = self.work.policy.is_named;
        let now = self.now;
        match act {
            Act::Renew(report) if *report != Report::default() => {
                self.work.input_needed = report.input_needed.unwrap_or(self.work.input_needed);
                self.effects.push(Effect::Reported(report.clone()));
            }
            Act::Renew(_) | Act::Hold => {}
            Act::Output { resume } => {
                let before = std::mem::replace(&mut self.work.output_of, self.work.attempt);
                if !resume && before != 0 && before != self.work.attempt {
                    self.effects.push(Effect::OutputRestarted);
                }
            }
            Act::Wait(wait) => self.wait(claim, wait),
            Act::Release { .. }
                if !self.has_records() && (self.has_asked() || self.work.waits.is_asking()) =>
            {
                self.release_after_asking(claim)
            }
            Act::Interrupt(_) if self.claim_waits() => self.park_without_worker(claim),
            Act::Release { delay_ms, message } => {
                self.work.claim = None;
                self.exclude(claim, now.plus_ms(delay_ms.unwrap_or(EXCLUDED_MS)));
                // Delay the task, because whatever blocks one process of a named provider blocks
                // its other processes too.
                let at = now.plus_ms(delay_ms.filter(|_| is_named).unwrap_or(0));
                self.requeue(claim, Reason::Released, at, message.clone());
            }
            Act::Complete(output) => self.end(Ending::completed(output.clone()), Some(claim.agent)),
            Act::Fail {
                error,
                retry,
                retry_in_ms,
            } => {
                self.note_failure(claim, error);
                if retry.unwrap_or(!is_named) {
                    self.work.claim = None;
                    let at = now.plus_ms(retry_in_ms.unwrap_or_else(|| self.backoff_ms()));
                    self.try_again(claim, Reason::Failed, at);
                } else {
                    self.end(Ending::failed(error.clone()), Some(claim.agent));
                }
            }
            Act::GiveUp(error) => {
                self.note_failure(claim, error);
                self.give_up(
                    TRIES_EXHAUSTED,
                    "a step has used all of its tries",
                    Some(claim.agent),
                );
            }
            Act::Interrupt(load) => {
                self.note_try(
                    Claim {
                        load: *load,
                        ..claim
                    },
                    Reason::Lease,
                    "failed: its host was lost",
                    now,
                );
                self.work.claim = None;
                self.try_again(claim, Reason::Failed, now);
            }
        }
    }

    fn lose(&mut self, reason: Reason, at: Timestamp) {
        let Some(claim) = self.work.held() else {
            return;
        };

        self.revoke(reason);
        if self.claim_waits() {
            return self.park_without_worker(claim);
        }

        let is_first = self
            .work
            .tries
            .iter()
            .all(|used| used.reason == Reason::Failed || used.lost_with > 0);
        let what = match claim.hold {
            Hold::Lease(ms) => format!("did not renew its lease within {ms} ms"),
            Hold::Grace(_) => "lost its connection and did not reconnect".into(),
            Hold::Socket(_) | Hold::Unwatched => {
                format!(
                    "sent no update on the task for {} ms",
                    self.work.policy.quiet_ms
                )
            }
        };

        self.note_try(claim, reason, &what, at);
        // Without sockets the processes of a provider cannot be told apart.
        if !self.work.policy.is_named || claim.socket.is_some() {
            self.exclude(claim, at.plus_ms(EXCLUDED_MS));
        }

        self.try_again(
            claim,
            reason,
            if is_first {
                at
            } else {
                at.plus_ms(self.backoff_ms())
            },
        );
    }

    fn backoff_ms(&self) -> i64 {
        BACKOFF
            .jittered_ms(
                self.work.tries_used().saturating_sub(1),
                80..=120,
                self.chance,
            )
            .cast_signed()
    }

    fn note_failure(&mut self, claim: Claim, error: &Json) {
        let said = error_reason(error).unwrap_or_default();
        let place = failed_step(error)
            .map(|name| format!(" in step '{name}'"))
            .unwrap_or_default();
        let what = format!("failed{place}: {said}");
        self.note_try(
            claim,
            Reason::Failed,
            &cut_middle(&what, MESSAGE_CHARS_MAX),
            self.now,
        );
        self.work.last_error = Some(error.clone());
    }

    fn note_try(&mut self, claim: Claim, reason: Reason, what: &str, ended_at: Timestamp) {
        let message = match self
            .work
            .refusal
            .as_ref()
            .filter(|_| reason != Reason::Failed)
        {
            Some(refusal) => {
                format!("{what}. Before that, the worker's output was rejected: {refusal}")
            }
            None => what.to_owned(),
        };

        // A client that allows one try says that the work must not run twice, whoever is to blame.
        let may_be_excused = reason == Reason::Lease && self.work.policy.tries_max > 1;
        let lost_with = if may_be_excused {
            claim.load.others(self.work.suspect_limit())
        } else {
            0
        };

        self.work.tries.push(FailedAttempt {
            attempt: self.work.attempt,
            agent_id: claim.agent,
            last_heard_at: claim.heard_at,
            ended_at,
            reason,
            message,
            lost_with,
        });
    }

    fn exclude(&mut self, claim: Claim, until: Timestamp) {
        let excluded = &mut self.work.excluded;
        excluded.retain(|(agent, socket, until)| {
            self.now < *until && (*agent, *socket) != (claim.agent, claim.socket)
        });
        excluded.truncate(EXCLUDED_MAX - 1);
        excluded.insert(0, (claim.agent, claim.socket, until));
        self.effects.push(Effect::Strike(claim.agent));
    }

    fn revoke(&mut self, reason: Reason) {
        if let Some(Claim {
            agent,
            hold: Hold::Lease(_),
            ..
        }) = self.work.held()
        {
            self.effects
                .push(Effect::Revoked(agent, self.work.attempt, reason));
        }
    }

    fn try_again(&mut self, claim: Claim, reason: Reason, at: Timestamp) {
        if self.work.tries_used() < self.work.policy.tries_max {
            if self.claim_waits() && !self.has_records() {
                return self.park(claim);
            }
            return self.requeue(
                claim,
                reason,
                at,
                self.work.tries.last().map(|used| used.message.clone()),
            );
        }

        self.give_up(
            TRIES_EXHAUSTED,
            "the task has used all of its tries",
            (reason == Reason::Failed).then_some(claim.agent),
        );
    }

    fn requeue(&mut self, claim: Claim, reason: Reason, at: Timestamp, message: Option<String>) {
        self.work.phase = if at > self.now {
            Phase::Delayed(at)
        } else {
            Phase::Queued
        };
        self.work.input_needed = false;
        self.effects
            .push(Effect::Requeued(claim.agent, reason, at, message));
    }
}

/// What an attempt is told that is over.
#[must_use]
pub fn claim_lost(newest: u32) -> Refusal {
    Refusal::new(ErrorCode::ClaimLost).with("attempt", &newest)
}
