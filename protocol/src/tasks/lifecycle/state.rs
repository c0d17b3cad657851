//! The state of a job. The state consists of the job's phase, its claim, its timeouts and its
//! failed attempts.
//!
//! These types are stored as JSON. The `#[serde(rename)]` attributes give the stored names.
//!
//! A *tick* is an event that only applies the timeouts that are due.

use serde::{Deserialize, Serialize};

use super::era::EraEntry;
use super::event::{ClaimEndReason, JobEvent, WorkerAction, WorkerIdentity};
use super::processes::TaskProcesses;
use super::suspects::{WorkerLoad, suspect_limit_after_loss};
use crate::base::ids::{AgentId, MessageId, TaskId, UserId};
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::policy::JobPolicy;
use crate::tasks::record::queue_record::{Lane, SenderSettings};
use crate::tasks::record::task_hold::TaskHold;
use crate::tasks::record::waits::TaskWaits;

/// After a restore from a backup, or a database failover that may have lost commits, attempt
/// numbers jump by a multiple of this number.
pub(super) const RESTORE_ATTEMPT_GAP: u32 = 1_000;

/// A job's phase. Only a `Queued` job is assigned to a worker, and only a `Claimed` job occupies
/// one of the worker's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobPhase {
    /// The job cannot be claimed before this time.
    Delayed(Timestamp),
    Queued,
    Claimed,
    /// The task is waiting for earlier tasks to end. This happens to a conversation turn or a
    /// cleanup task. Even after those tasks have ended, the task cannot be claimed before the given
    /// time.
    #[serde(rename = "held")]
    BehindEarlierTask(Timestamp),
    /// The task has no worker, and is waiting for answers, children, an event or a time.
    Parked,
    /// A rule does not allow the task to start yet, so it waits in this separate queue (a wait
    /// lane).
    #[serde(rename = "limited")]
    BlockedByRule(Lane),
    /// The task would be `Queued`, but is held until somebody releases it. Such a hold leaves the
    /// other phases as they are, and only stops their timeouts.
    Unreleased,
    /// The task has completed. The provider will be paid at the given time, or sooner if the client
    /// accepts the result.
    InReview(Timestamp),
    /// The task has completed, and its client has opened a dispute. The provider is not paid until
    /// the dispute is closed.
    Disputed,
    Ended(TaskStatus),
}

/// What keeps a claim alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimLiveness {
    /// An open socket on the node with this id. That node also enforces the inactivity timeout.
    Socket(u64),
    /// The socket closed; the worker may reconnect until this time.
    Grace(Timestamp),
    /// A lease in milliseconds, renewed by each call.
    Lease(i64),
    /// The claim never expires. This is used when the task names its provider and sets no lease.
    #[serde(rename = "unwatched")]
    Unlimited,
}

/// A worker's exclusive right to run one attempt of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobClaim {
    pub agent: AgentId,
    /// The id of the worker's socket, which may have closed.
    pub socket: Option<u64>,
    #[serde(rename = "hold")]
    pub liveness: ClaimLiveness,
    /// The time of the worker's last call that was recorded in the store.
    #[serde(rename = "heard_at")]
    pub last_seen_at: Timestamp,
    /// When the server came back after an outage, during which the worker's calls could not be
    /// received.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_at: Option<Timestamp>,
    /// How many jobs the worker was running. For a lease, this is set when the job is claimed. For
    /// a socket, it is set when the socket is lost.
    #[serde(default)]
    pub load: WorkerLoad,
}

impl JobClaim {
    #[must_use]
    pub fn new(
        agent: AgentId,
        socket: Option<u64>,
        liveness: ClaimLiveness,
        last_seen_at: Timestamp,
    ) -> Self {
        Self {
            agent,
            socket,
            liveness,
            last_seen_at,
            resumed_at: None,
            load: WorkerLoad::default(),
        }
    }

    /// Returns the time from which the worker's inactivity is measured.
    #[must_use]
    pub fn silent_since(&self) -> Timestamp {
        self.resumed_at
            .map_or(self.last_seen_at, |at| at.max(self.last_seen_at))
    }
}

/// The period during which a node has been able to receive workers' calls without interruption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServingPeriod {
    pub since: Timestamp,
    /// How long a worker has to reconnect.
    pub grace_ms: i64,
}

/// An attempt that failed or was lost. If a job runs out of tries or time, its error lists these
/// attempts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    pub attempt: u32,
    pub agent_id: AgentId,
    pub last_heard_at: Timestamp,
    pub ended_at: Timestamp,
    pub reason: ClaimEndReason,
    pub message: String,
    /// How many other jobs could have crashed the worker. If there are any, this attempt does not
    /// count against the job's limit on failed attempts (`tries_max`).
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "lost_with")]
    pub other_suspects: u32,
    /// Whether the worker's code may not have matched the task's step records.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "diverged")]
    pub has_diverged: bool,
}

const fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// A job's queue state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    #[serde(rename = "rules")]
    pub policy: JobPolicy,
    pub phase: JobPhase,
    /// The number of the newest claim.
    pub attempt: u32,
    /// The newest claim. A lost claim is kept, because its worker may come back before another
    /// worker claims the job.
    pub claim: Option<JobClaim>,
    /// The attempts that failed or were lost.
    #[serde(rename = "tries")]
    pub failed_attempts: Vec<FailedAttempt>,
    /// The complete error of the last attempt that failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<Json>,
    /// Why the newest attempt's output was most recently rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "refusal")]
    pub(super) output_rejection: Option<String>,
    /// Whether the worker is waiting for the client's input.
    pub input_needed: bool,
    /// The attempt that last sent output on the task's channel.
    #[serde(rename = "output_of")]
    pub(super) last_output_attempt: u32,
    /// The workers that currently may not claim the job. Each entry has the agent, its socket if
    /// any, and the time at which the exclusion ends.
    #[serde(rename = "shunned")]
    pub(super) excluded: Vec<(AgentId, Option<u64>, Timestamp)>,
    /// This field is stored in the task's record rather than with the rest of the state.
    #[serde(skip)]
    pub waits: TaskWaits,
    /// The child tasks that have not ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "children")]
    pub open_children: Vec<TaskId>,
    /// The steering messages, oldest first. A steering message is a message from the client that
    /// did not answer a question, and is passed to the worker as an extra instruction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "steering")]
    pub steering_messages: Vec<MessageId>,
    /// The settings (tags, token claims and budget) of whoever sent the last steering message. If
    /// the task ends with unread steering messages, the server starts a new conversation turn for
    /// them, and gives that turn these settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steered_by: Option<Box<SenderSettings>>,
    /// The end user's last steering message and settings, if the backend has steered the task since.
    /// While that message is unread, these settings take precedence over `steered_by`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_end_user_steering: Option<(MessageId, Box<SenderSettings>)>,
    /// Whether an external event has arrived while the task was open.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_external_events: bool,
    /// When a signal marked the task as cancelled, and the error to end it with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancellation: Option<(Timestamp, Json)>,
    /// The handler version that the newest claim's worker declared.
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub processes: TaskProcesses,
    /// Whether the newest claim's worker wants a replay that does not match to fail the task, instead
    /// of holding it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_strict: bool,
    /// Whether the newest claim's worker reports when its steps have stopped. It is `None` if the
    /// worker has not declared that it runs steps.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reports_stops: Option<bool>,
    /// How many of the task's steps had completed when an attempt last ended. It is `None` if the
    /// task had no step records.
    #[serde(default, skip_serializing_if = "is_default")]
    pub completed_steps: Option<u32>,
    /// The name of the tag that groups jobs for fair queueing. Jobs with the same value for this
    /// tag form a group, and the groups take turns in the queue.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fair_tag: Option<String>,
    /// The owner of the worker, if it is not the client's owner. Its rules apply to the job too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub seller: Option<UserId>,
    /// Whether the rules count the job as running although it has no claim. See
    /// [`JobPolicy::may_run_unclaimed`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_rule_slot: bool,
    /// When the store was last restored while this job was open.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restored_at: Option<Timestamp>,
    /// Every new attempt gets a higher number than this. A restore from a backup raises the floor,
    /// in order to skip attempt numbers that workers may still be using.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) attempt_floor: u32,
    /// Notes the condition in which the job was first loaded after a database failover that may
    /// have lost commits. Each failover begins a new *era* of the database's history.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) era: Option<EraEntry>,
}

impl JobState {
    /// Creates the state of a job that has never been claimed.
    #[must_use]
    pub fn new(policy: JobPolicy, phase: JobPhase) -> Self {
        Self {
            policy,
            phase,
            attempt: 0,
            claim: None,
            failed_attempts: Vec::new(),
            last_error: None,
            output_rejection: None,
            input_needed: false,
            last_output_attempt: 0,
            excluded: Vec::new(),
            waits: TaskWaits::default(),
            open_children: Vec::new(),
            steering_messages: Vec::new(),
            steered_by: None,
            earlier_end_user_steering: None,
            has_external_events: false,
            cancellation: None,
            version: None,
            processes: TaskProcesses::default(),
            is_strict: false,
            reports_stops: None,
            completed_steps: None,
            fair_tag: None,
            seller: None,
            has_rule_slot: false,
            restored_at: None,
            attempt_floor: 0,
            era: None,
        }
    }

    /// Returns the task status that clients see.
    #[must_use]
    pub const fn status(&self) -> TaskStatus {
        match self.phase {
            JobPhase::Delayed(_)
            | JobPhase::Queued
            | JobPhase::BehindEarlierTask(_)
            | JobPhase::Parked
            | JobPhase::Unreleased
            | JobPhase::BlockedByRule(_) => TaskStatus::Pending,
            JobPhase::Claimed => TaskStatus::InProgress,
            JobPhase::InReview(_) | JobPhase::Disputed => TaskStatus::Completed,
            JobPhase::Ended(status) => status,
        }
    }

    /// Returns the claim if a worker is currently running the job.
    #[must_use]
    pub fn active_claim(&self) -> Option<JobClaim> {
        if self.phase == JobPhase::Claimed {
            self.claim
        } else {
            None
        }
    }

    /// Returns whether a worker is running the job with a claim that never expires.
    pub(super) fn has_unlimited_claim(&self) -> bool {
        self.active_claim()
            .is_some_and(|claim| claim.liveness == ClaimLiveness::Unlimited)
    }

    #[must_use]
    pub fn current_hold(&self) -> Option<&TaskHold> {
        let hold = self.waits.task_hold.as_deref()?;
        hold.applies_at(self.status()).then_some(hold)
    }

    /// Returns whether the current attempt is the task's first. Its number is not always 1, because
    /// a restore from a backup skips attempt numbers.
    #[must_use]
    pub const fn is_first_attempt(&self) -> bool {
        self.attempt_floor.is_multiple_of(RESTORE_ATTEMPT_GAP)
            && self.attempt == self.attempt_floor + 1
    }

    #[must_use]
    pub const fn is_unclaimed_since_restore(&self) -> bool {
        self.attempt < self.attempt_floor
    }

    /// Returns whether the job's provider has begun it without a socket. Such a provider may not use
    /// claims, so Muster can neither stop it nor make it start again.
    pub(super) fn is_run_without_claim(&self) -> bool {
        self.policy.has_named_provider && self.claim.is_some_and(|claim| claim.socket.is_none())
    }

    /// Returns whether the job names a provider, and its newest claim, if any, has no socket.
    #[must_use]
    pub fn has_provider_without_socket(&self) -> bool {
        self.policy.has_named_provider && self.claim.is_none_or(|claim| claim.socket.is_none())
    }

    pub(super) const fn is_claimable(&self) -> bool {
        matches!(self.phase, JobPhase::Queued | JobPhase::BlockedByRule(_))
    }

    /// Returns whether the job still has to be checked for commits that a database failover has
    /// lost. The job's era is *settled* once the claim from before the failover has been verified
    /// or replaced, or the task has been held.
    pub(super) fn has_unsettled_era(&self) -> bool {
        self.era.is_some_and(|entry| !entry.is_settled)
    }

    pub(super) const fn settle_era(&mut self) {
        if let Some(entry) = &mut self.era {
            entry.is_settled = true;
        }
    }

    pub(super) const fn unsettle_era(&mut self) {
        if let Some(entry) = &mut self.era {
            entry.is_settled = false;
        }
    }

    pub(super) const fn has_step_records(&self) -> bool {
        self.completed_steps.is_some()
    }

    /// Returns whether the newest attempt has asked a question.
    pub(super) const fn has_attempt_asked(&self) -> bool {
        self.waits.last_asking_attempt == self.attempt
    }

    /// Returns whether the newest attempt's worker is waiting for answers. Losing such a worker
    /// does not count as a failed attempt.
    pub(super) fn is_attempt_awaiting_answers(&self) -> bool {
        self.has_attempt_asked() && self.waits.has_own_open_questions()
    }

    /// Returns when the active claim expires unless it is renewed.
    #[must_use]
    pub fn lease_expires_at(&self) -> Option<Timestamp> {
        let claim = self.active_claim()?;
        match claim.liveness {
            ClaimLiveness::Grace(until) => Some(until),
            ClaimLiveness::Lease(ms) => Some(claim.silent_since().plus_ms(ms)),
            ClaimLiveness::Socket(_) | ClaimLiveness::Unlimited => None,
        }
    }

    /// Gives the worker more time after a server outage. The claim's timeouts are counted from the
    /// end of the outage, so that the worker does not lose its claim because the server was down.
    /// Has no effect if the worker has called since the outage.
    pub fn restart_timeouts_after_outage(
        &mut self,
        ServingPeriod { since, grace_ms }: ServingPeriod,
    ) {
        let Some(mut claim) = self.active_claim() else {
            return;
        };
        match claim.liveness {
            ClaimLiveness::Grace(until) => {
                claim.liveness = ClaimLiveness::Grace(until.max(since.plus_ms(grace_ms)))
            }
            ClaimLiveness::Lease(_) | ClaimLiveness::Socket(_) if claim.silent_since() < since => {
                claim.resumed_at = Some(since)
            }
            ClaimLiveness::Lease(_) | ClaimLiveness::Socket(_) | ClaimLiveness::Unlimited => {}
        }
        self.claim = Some(claim);
    }

    /// Returns whether this event could end the active attempt without completing the job. A
    /// failure or a timeout can do that. The caller must load the task's step progress before it
    /// applies such an event.
    #[must_use]
    pub fn may_end_attempt(&self, event: &JobEvent, now: Timestamp) -> bool {
        let may_end = match event {
            JobEvent::WorkerCall(..) if self.has_unsettled_era() => true,
            JobEvent::WorkerCall(_, _, WorkerAction::Complete(_)) => false,
            JobEvent::WorkerCall(_, _, action) => action.ends_claim(),
            JobEvent::SocketAlive(_, last_seen_at) => {
                last_seen_at.plus_ms(self.policy.quiet_ms) <= now
            }
            JobEvent::SocketLost { .. } | JobEvent::NodeLost { .. } => true,
            JobEvent::End { .. }
            | JobEvent::Disqualify(_)
            | JobEvent::Undelivered(_)
            | JobEvent::NeverBegan { .. }
            | JobEvent::CommitLost(_)
            | JobEvent::Restored { .. } => true,
            _ => false,
        };

        // Assume that a `Tick` may end the attempt, even if no timeout is due yet. An earlier event
        // in the same transaction may mark the task as cancelled, and the tick would then end the
        // attempt.
        let may_time_out = || *event == JobEvent::Tick || self.due_at().is_some_and(|at| at <= now);
        may_end || self.active_claim().is_some() && may_time_out()
    }

    /// Counts the failed and lost attempts that count against `tries_max`.
    #[must_use]
    pub fn tries_used(&self) -> u32 {
        self.failed_attempts
            .iter()
            .filter(|attempt| attempt.other_suspects == 0)
            .count() as u32
    }

    pub(super) fn has_tries_left(&self) -> bool {
        self.tries_used() < self.policy.tries_max
    }

    /// Returns how many suspects, including this job, may run together on one worker. A *suspect*
    /// is a job that may have crashed a worker (see [`super::suspects`]). Returns `None` if this
    /// job is not a suspect.
    #[must_use]
    pub fn suspect_limit(&self) -> Option<u32> {
        let shared_losses = self
            .failed_attempts
            .iter()
            .filter(|attempt| attempt.other_suspects > 0);
        shared_losses
            .map(|loss| suspect_limit_after_loss(loss.other_suspects))
            .min()
    }

    /// Returns when the next timeout is due.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        let cancelled_at = self.cancellation.as_ref().map(|(at, _)| *at);
        let phase_due_at = match self.phase {
            JobPhase::InReview(until) => return Some(until),
            JobPhase::Disputed | JobPhase::Ended(_) => return None,
            _ if self.waits.needs_release() => return cancelled_at,
            JobPhase::Unreleased => None,
            JobPhase::Delayed(until) => Some(until),
            JobPhase::Queued | JobPhase::BlockedByRule(_) | JobPhase::Claimed => {
                self.lease_expires_at()
            }
            JobPhase::BehindEarlierTask(_) | JobPhase::Parked => self.waits.wakes_at(),
        };

        let budget_due_at = self.waits.budget.due_at();
        [
            phase_due_at,
            self.deadline_at(),
            self.waits.expires_at(),
            budget_due_at,
            cancelled_at,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the deadline, including any extensions. Returns `None` if the job has no deadline or
    /// the deadline is paused.
    pub(super) fn deadline_at(&self) -> Option<Timestamp> {
        if self.deadline_paused_at().is_some() {
            return None;
        }
        self.policy.deadline_after_pauses(self.waits.paused_ms)
    }

    /// Returns when the current pause of the deadline began. A hard deadline is never paused.
    pub(super) fn deadline_paused_at(&self) -> Option<Timestamp> {
        if self.policy.explicit_options.hard_deadline {
            return None;
        }
        self.waits.paused_at
    }

    /// Returns whether the worker is waiting for a person, and is therefore allowed to be inactive.
    #[must_use]
    pub const fn waits_for_input(&self) -> bool {
        self.input_needed || self.waits.paused_at.is_some() || !self.waits.open_questions.is_empty()
    }

    /// Returns whether a worker is excluded because it recently lost or released the job.
    #[must_use]
    pub fn excludes(&self, worker: WorkerIdentity, now: Timestamp) -> bool {
        let candidate = (worker.agent, worker.socket.map(|socket| socket.id));
        self.excluded
            .iter()
            .any(|(agent, socket, until)| (*agent, *socket) == candidate && now < *until)
    }
}
