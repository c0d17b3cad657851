//! The state of a job: phase, claim, timeouts and failed attempts.

use serde::{Deserialize, Serialize};

use super::event::{Act, Event, Reason, Worker};
use super::suspects::{Load, limit_after};
use crate::base::ids::{AgentId, MessageId, TaskId};
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::policy::Policy;
use crate::tasks::record::terms::{Lane, SenderTerms};
use crate::tasks::record::waits::Waits;

/// A job's lifecycle phase. Only `Queued` is assigned to workers, and only `Claimed` holds a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Not claimable before this time.
    Delayed(Timestamp),
    Queued,
    Claimed,
    /// A turn or a cleanup that waits for those before it. Once they have ended, it is delayed
    /// until this time.
    Held(Timestamp),
    /// The task waits without a worker: for answers, children or a time.
    Parked,
    /// A rule has no room for the task, which is in this wait lane meanwhile.
    Limited(Lane),
    /// The task is completed, and paid for at this time at the latest.
    InReview(Timestamp),
    Ended(TaskStatus),
}

/// What keeps a claim alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// An open socket on this holder's node, which also enforces the inactivity timeout.
    Socket(u64),
    /// The socket closed; the worker may reconnect until this time.
    Grace(Timestamp),
    /// A lease in milliseconds, renewed by each call.
    Lease(i64),
    /// Never expires: a named provider works without a lease.
    Unwatched,
}

/// The newest attempt, unless it was given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub agent: AgentId,
    /// The id of the socket that has or had it.
    pub socket: Option<u64>,
    pub hold: Hold,
    /// The time of the last call recorded in the store.
    pub heard_at: Timestamp,
    /// When a node served again after a time in which the worker could not be heard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_at: Option<Timestamp>,
    /// The worker's load: known from the start for a lease, and for a socket once the socket is
    /// lost.
    #[serde(default)]
    pub load: Load,
}

impl Claim {
    #[must_use]
    pub fn new(agent: AgentId, socket: Option<u64>, hold: Hold, heard_at: Timestamp) -> Self {
        Self {
            agent,
            socket,
            hold,
            heard_at,
            resumed_at: None,
            load: Load::default(),
        }
    }

    /// The time from which the worker's silence counts.
    #[must_use]
    pub fn silent_since(&self) -> Timestamp {
        self.resumed_at
            .map_or(self.heard_at, |at| at.max(self.heard_at))
    }
}

/// Since when a node has been able to hear workers without a break.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Serving {
    pub since: Timestamp,
    /// How long a worker has to reconnect.
    pub grace_ms: i64,
}

/// An attempt that failed or was lost, as the error of a dead letter shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    pub attempt: u32,
    pub agent_id: AgentId,
    pub last_heard_at: Timestamp,
    pub ended_at: Timestamp,
    pub reason: Reason,
    pub message: String,
    /// How many other jobs could have caused this loss. With any, it uses no try.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lost_with: u32,
}

const fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// A job's queue state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    #[serde(rename = "rules")]
    pub policy: Policy,
    pub phase: Phase,
    /// The number of the newest claim.
    pub attempt: u32,
    /// The newest claim. Kept when lost, since its worker may return before another claims the job.
    pub claim: Option<Claim>,
    /// Failed and lost attempts.
    pub tries: Vec<FailedAttempt>,
    /// The error of the last attempt that failed, whole.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<Json>,
    /// Why the newest attempt's output was last refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) refusal: Option<String>,
    /// Whether the worker waits for the client.
    pub input_needed: bool,
    /// The attempt that last sent output on the task's channel.
    pub(super) output_of: u32,
    /// Workers excluded until a given time: a socket, or an agent without one.
    #[serde(rename = "shunned")]
    pub(super) excluded: Vec<(AgentId, Option<u64>, Timestamp)>,
    /// Stored in the task's record.
    #[serde(skip)]
    pub waits: Waits,
    /// Those that are open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub children: Vec<TaskId>,
    /// The client's messages that answered no question, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steering: Vec<MessageId>,
    /// The terms of the newest steering message's sender, for the turn that untaken messages
    /// become.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steered_by: Option<Box<SenderTerms>>,
    /// When a signal marked the task as cancelled, and the error to end it with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancellation: Option<(Timestamp, Json)>,
    /// The version that the newest claim's worker has declared.
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: Option<u32>,
    /// How many of the task's operations had completed when an attempt last ended; `None` if it had
    /// no records.
    #[serde(default, skip_serializing_if = "is_default")]
    pub completed_steps: Option<u32>,
    /// The tag whose values take turns in the job's lane.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fair_tag: Option<String>,
    /// When the store was last restored while this job was open.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restored_at: Option<Timestamp>,
    /// New attempts get numbers above this one. A restore skips the numbers that workers may still
    /// hold.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) attempt_floor: u32,
}

impl Work {
    /// A job that has never been claimed.
    #[must_use]
    pub fn new(policy: Policy, phase: Phase) -> Self {
        Self {
            policy,
            phase,
            attempt: 0,
            claim: None,
            tries: Vec::new(),
            last_error: None,
            refusal: None,
            input_needed: false,
            output_of: 0,
            excluded: Vec::new(),
            waits: Waits::default(),
            children: Vec::new(),
            steering: Vec::new(),
            steered_by: None,
            cancellation: None,
            version: None,
            completed_steps: None,
            fair_tag: None,
            restored_at: None,
            attempt_floor: 0,
        }
    }

    /// The task status that clients see.
    #[must_use]
    pub const fn status(&self) -> TaskStatus {
        match self.phase {
            Phase::Delayed(_)
            | Phase::Queued
            | Phase::Held(_)
            | Phase::Parked
            | Phase::Limited(_) => TaskStatus::Pending,
            Phase::Claimed => TaskStatus::InProgress,
            Phase::InReview(_) => TaskStatus::Completed,
            Phase::Ended(status) => status,
        }
    }

    /// The active claim.
    #[must_use]
    pub fn held(&self) -> Option<Claim> {
        self.claim.filter(|_| self.phase == Phase::Claimed)
    }

    /// When the active claim expires unless renewed.
    #[must_use]
    pub fn lease_expires_at(&self) -> Option<Timestamp> {
        let claim = self.held()?;
        match claim.hold {
            Hold::Grace(until) => Some(until),
            Hold::Lease(ms) => Some(claim.silent_since().plus_ms(ms)),
            Hold::Socket(_) | Hold::Unwatched => None,
        }
    }

    /// Starts the claim's timeouts anew from when a node served again, if its worker was not heard
    /// since.
    pub fn resume(&mut self, Serving { since, grace_ms }: Serving) {
        let Some(mut claim) = self.held() else { return };
        match claim.hold {
            Hold::Grace(until) => claim.hold = Hold::Grace(until.max(since.plus_ms(grace_ms))),
            Hold::Lease(_) | Hold::Socket(_) if claim.silent_since() < since => {
                claim.resumed_at = Some(since)
            }
            Hold::Lease(_) | Hold::Socket(_) | Hold::Unwatched => {}
        }
        self.claim = Some(claim);
    }

    /// Whether an event may end the active claim without a result. The job must then know its
    /// records.
    #[must_use]
    pub fn may_end_attempt(&self, event: &Event, now: Timestamp) -> bool {
        let may_end = match event {
            Event::Call(_, _, Act::Complete(_)) => false,
            Event::Call(_, _, act) => act.ends_claim(),
            Event::Confirm(_, heard_at) => heard_at.plus_ms(self.policy.quiet_ms) <= now,
            Event::SocketLost { .. } | Event::HolderLost { .. } => true,
            Event::End(..)
            | Event::Disqualify(_)
            | Event::Undelivered(_)
            | Event::Restored { .. } => true,
            _ => false,
        };

        // A batch can mark a task as cancelled before it ticks it.
        may_end
            || self.held().is_some()
                && (*event == Event::Tick || self.due_at().is_some_and(|at| at <= now))
    }

    /// The failed and lost attempts that count against `tries_max`.
    #[must_use]
    pub fn tries_used(&self) -> u32 {
        self.tries.iter().filter(|used| used.lost_with == 0).count() as u32
    }

    /// If this job was lost together with others: how many such jobs, itself included, may share a
    /// worker.
    #[must_use]
    pub fn suspect_limit(&self) -> Option<u32> {
        let losses = self.tries.iter().filter(|used| used.lost_with > 0);
        losses.map(|loss| limit_after(loss.lost_with)).min()
    }

    /// When the next timeout is due.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        let own = match self.phase {
            Phase::InReview(until) => return Some(until),
            Phase::Ended(_) => return None,
            Phase::Delayed(until) => Some(until),
            Phase::Queued | Phase::Limited(_) | Phase::Claimed => self.lease_expires_at(),
            Phase::Held(_) | Phase::Parked => self.waits.wakes_at(),
        };

        let budget_at = self.waits.budget.due_at();
        let cancelled_at = self.cancellation.as_ref().map(|(at, _)| *at);
        [
            own,
            self.deadline_at(),
            self.waits.expires_at(),
            budget_at,
            cancelled_at,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// `None` while the deadline stands still.
    pub(super) fn deadline_at(&self) -> Option<Timestamp> {
        Some(self.policy.deadline_at?.plus_ms(self.waits.paused_ms))
            .filter(|_| self.waits.paused_at.is_none())
    }

    /// Whether the task's worker waits for a person, and so may be silent.
    #[must_use]
    pub const fn waits_for_input(&self) -> bool {
        self.input_needed || self.waits.paused_at.is_some()
    }

    /// Whether a worker is excluded because it recently lost or released the job.
    #[must_use]
    pub fn excludes(&self, worker: Worker, now: Timestamp) -> bool {
        let who = (worker.agent, worker.socket.map(|socket| socket.id));
        self.excluded
            .iter()
            .any(|(agent, socket, until)| (*agent, *socket) == who && now < *until)
    }
}
