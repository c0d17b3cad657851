//! What happens to an open job when the store is restored from a backup.
//!
//! A worker may have outlived the restore, and be ahead of what the store knows. If it continued,
//! the output and the step records from the lost time would be missing. So no earlier claim stays
//! valid, and a job that cannot be replayed fails.

use super::Step;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::Reason;
use crate::tasks::lifecycle::state::{Claim, Work};
use crate::tasks::record::{Ending, TaskStatus};

const RESTORED: &str = "the store was restored from a backup";
const WITHOUT_CLAIM: &str = "Muster has no way to ask the task's provider to restart the task";

/// A restore skips a multiple of this many attempt numbers.
const ATTEMPTS_SKIPPED: u32 = 1_000;

impl Work {
    /// Whether the newest claim is the first one that the store knows of.
    #[must_use]
    pub const fn is_first_attempt(&self) -> bool {
        self.attempt_floor.is_multiple_of(ATTEMPTS_SKIPPED)
            && self.attempt == self.attempt_floor + 1
    }

    pub(super) const fn is_unclaimed_since_restore(&self) -> bool {
        self.attempt < self.attempt_floor
    }
}

impl Step<'_> {
    /// Every node that starts after a restore sends this event, so a repeat changes nothing.
    pub(super) fn restore(&mut self, at: Timestamp, is_only_offered: bool) {
        if self.work.status().is_final() || self.work.restored_at == Some(at) {
            return;
        }

        let held = self.work.held();
        self.revoke(Reason::Released);
        if is_only_offered {
            return self
                .fail_after_restore("Muster cannot tell whether this task's handoff was accepted");
        }
        if let Some(obstacle) = held.and_then(|claim| self.obstacle_to_replay(claim)) {
            return self.fail_after_restore(obstacle);
        }

        match held {
            Some(claim) if self.claim_waits() => self.park_without_worker(claim),
            Some(claim) => self.release(claim, Some(RESTORED.to_owned())),
            None => self.work.claim = None,
        }

        // The gap depends on the time, so that restoring one backup twice does not give out the
        // same numbers twice.
        let gap = ATTEMPTS_SKIPPED * (1 + (at.unix_ms_unsigned() % 997) as u32);
        self.work.attempt_floor = self.work.attempt.max(self.work.attempt_floor) + gap;
        self.work.restored_at = Some(at);

        // A client of the task's channel may have output from the lost time, so the next output
        // must restart it.
        self.work.output_of = self.work.output_of.max(1);
    }

    fn obstacle_to_replay(&self, claim: Claim) -> Option<&'static str> {
        if self.work.policy.is_named && claim.socket.is_none() {
            return Some(WITHOUT_CLAIM);
        }
        (self.work.policy.tries_max == 1).then_some("the task was running and allows only one try")
    }

    /// A provider that works without a claim may have begun in the lost time, and its call does not
    /// say whether it has.
    pub(super) fn refuse_unclaimed_work(&mut self) -> Result<(), Refusal> {
        if !self.work.is_unclaimed_since_restore() {
            return Ok(());
        }
        self.fail_after_restore(WITHOUT_CLAIM);
        Err(Refusal::wrong_status(
            ErrorCode::TaskNotActive,
            TaskStatus::Failed.as_str(),
        ))
    }

    fn fail_after_restore(&mut self, obstacle: &str) {
        let message = format!("{RESTORED}, and {obstacle}. Retry the task to run it again");
        let error = serde_json::json!({ "type": "store_restored", "message": message });
        self.end(Ending::failed(Json::of(&error)), None);
    }
}
