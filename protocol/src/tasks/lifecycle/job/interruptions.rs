//! Notes when a claim is taken from a worker whose steps may still be running, so that cleanups can
//! wait for that worker. See [`crate::tasks::cleanups::stopping`].
//!
//! This covers the end of the task, and also a lost claim after which the task goes on. A worker
//! that has gone silent may be frozen or cut off rather than dead, and its step may finish later.

use super::{Job, QueuePlacement};
use crate::tasks::cleanups::stopping::StoppingAttempt;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect, JobEvent, WorkerAction};
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::record::TaskStatus;

/// What a transaction has done to the claim that the job had when it was loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The claim has ended without its worker.
    Began(StoppingAttempt),
    /// The worker has come back, and has resumed the lost attempt with this number.
    Reverted(u32),
}

/// The stored attempt, as it was before an event.
#[derive(Clone, Copy)]
pub(super) struct StoredAttempt {
    stopping: StoppingAttempt,
    is_active: bool,
}

impl Job {
    /// Returns the attempt that this transaction has interrupted. For a task that has ended, the
    /// attempt is returned only if a cleanup of the task or of an ancestor could have to wait for it.
    #[must_use]
    pub fn interrupted_attempt(&self) -> Option<StoppingAttempt> {
        let Interruption::Began(attempt) = self.interruption? else {
            return None;
        };
        let task = self.task()?;

        // A later attempt of an open task may register a cleanup. A cancelled cleanup is awaited by
        // the next one.
        let may_be_awaited = !task.status.is_final()
            || task.has_cleanups()
            || task.parent().is_some()
            || self.next_cleanup().is_some();
        may_be_awaited.then_some(attempt)
    }

    /// Returns whether this transaction has ended the task while a worker without step records was
    /// running it. Such a worker never reports that it has stopped, so no cleanup waits for it.
    #[must_use]
    pub fn has_interrupted_worker_without_records(&self) -> bool {
        let QueuePlacement::Stored(entry) = &self.placement else {
            return false;
        };
        let Some(claim) = entry.state.active_claim() else {
            return false;
        };
        if self.state.reports_stops.is_some() || self.state.has_step_records() {
            return false;
        }

        self.effects.iter().any(|effect| match effect {
            JobEffect::Ended(outcome, by) => {
                *by != Some(claim.agent) || outcome.status == TaskStatus::Cancelled
            }
            _ => false,
        })
    }

    /// Returns the number of the lost attempt that its worker has resumed in this transaction.
    #[must_use]
    pub fn resumed_attempt(&self) -> Option<u32> {
        match self.interruption? {
            Interruption::Reverted(attempt) => Some(attempt),
            Interruption::Began(_) => None,
        }
    }

    /// Returns the newest attempt, if its worker runs steps. An attempt that this transaction has
    /// begun is left out, because no worker has received it yet.
    pub(super) fn stored_attempt(&self) -> Option<StoredAttempt> {
        let QueuePlacement::Stored(entry) = &self.placement else {
            return None;
        };
        let state = &self.state;
        let claim = state
            .claim
            .filter(|_| state.attempt == entry.state.attempt)?;

        // A worker that took the task without a claim has declared nothing, but may have written
        // step records.
        let has_steps = state.has_step_records();
        let will_report = state.reports_stops.or(has_steps.then_some(false))?;
        Some(StoredAttempt {
            stopping: StoppingAttempt {
                task: self.id,
                attempt: state.attempt,
                agent: claim.agent,
                will_report,
                is_self_reported: false,
            },
            is_active: state.phase == JobPhase::Claimed,
        })
    }

    /// Notes what an event, which had these `effects`, has done to the stored attempt.
    pub(super) fn note_interruption(
        &mut self,
        before: StoredAttempt,
        event: &JobEvent,
        is_accepted: bool,
        effects: &[JobEffect],
    ) {
        let stopping = before.stopping;
        let is_newest = self.state.attempt == stopping.attempt;
        let is_resumed = is_newest && effects.contains(&JobEffect::Claimed(stopping.agent));
        if is_resumed {
            self.interruption = Some(Interruption::Reverted(stopping.attempt));
        }

        let is_still_active = is_newest && self.state.phase == JobPhase::Claimed;
        if !(before.is_active || is_resumed) || is_still_active {
            return;
        }
        if !(is_newest && is_accepted && is_orderly_end(stopping, event, effects)) {
            self.interruption = Some(Interruption::Began(stopping));
        }
    }
}

/// Returns whether the worker itself has ended the attempt, or has never begun it. A worker that
/// ends an attempt says so if it leaves a step running.
fn is_orderly_end(stopping: StoppingAttempt, event: &JobEvent, effects: &[JobEffect]) -> bool {
    // The steps ran in the process that was lost, and not in the process that reports the loss.
    if matches!(event, JobEvent::WorkerCall(_, _, WorkerAction::HostLost(_))) {
        return false;
    }

    // An agent can be both a task's client and its worker, and only a client cancels.
    for effect in effects {
        if let JobEffect::Ended(outcome, by) = effect {
            return *by == Some(stopping.agent) && outcome.status != TaskStatus::Cancelled;
        }
    }

    match event {
        JobEvent::WorkerCall(..) => true,
        // These events are ignored if they concern another attempt, and a timeout may then have
        // ended the claim.
        JobEvent::Undelivered(_) | JobEvent::NeverBegan { .. } => effects
            .iter()
            .any(|effect| matches!(effect, JobEffect::Requeued(_, ClaimEndReason::Released, ..))),
        _ => false,
    }
}
