//! Updates a job from a check of its prerequisite. See [`crate::tasks::record::prerequisite`].
//!
//! The store calls these methods before it applies an event to such a job. That event then queues
//! the job if the prerequisite is met, and copies the changes to the task's record.

use super::{Job, JobSubject, QueuePlacement};
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::cleanups::stopping::{RunningWork, StopProgress, early_start_warning};
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::record::prerequisite::{CleanupProgress, EndedTurn, Prerequisite};

/// The time between two checks of a prerequisite is this fraction of the task's age. Short waits thus end
/// promptly, and many long waits cause little load.
const CHECK_INTERVAL_DIVISOR: i64 = 4;
const CHECK_INTERVAL_MS_MIN: i64 = 100;
const STEPS_CHECK_INTERVAL_MS_MAX: i64 = 1_000;
const CLEANUPS_CHECK_INTERVAL_MS_MAX: i64 = 30_000;

impl Job {
    /// Returns the prerequisite of a job that has not ended.
    #[must_use]
    pub fn open_prerequisite(&self) -> Option<&Prerequisite> {
        let is_delayed = matches!(self.state.phase, JobPhase::Delayed(_));
        self.state
            .waits
            .prerequisite
            .as_deref()
            .filter(|_| is_delayed)
    }

    /// Returns whether the job had a prerequisite before this batch began.
    #[must_use]
    pub fn had_prerequisite(&self) -> bool {
        matches!(&self.placement, QueuePlacement::Stored(entry) if entry.state.waits.prerequisite.is_some())
    }

    /// Reviews the prerequisite of a cleanup. `work` is what may still be running of the ended task.
    pub fn review_steps_wait(&mut self, work: &RunningWork, now: Timestamp) {
        // A cleanup is created by the transaction that ends the other task.
        let ended_at = self.task().map_or(now, |task| task.created_at);
        match work.progress(ended_at, now) {
            StopProgress::Stopping => self.keep_waiting(STEPS_CHECK_INTERVAL_MS_MAX, now),
            StopProgress::Stopped => self.stop_waiting(now),
            StopProgress::Unconfirmed => {
                self.warn(early_start_warning(now), now);
                self.stop_waiting(now);
            }
        }
    }

    /// Keeps a cleanup waiting while the ended task's descendants are undone. Those descendants may
    /// have used whatever the cleanup releases.
    pub fn wait_for_undos_of_descendants(&mut self, now: Timestamp) {
        self.keep_waiting(CLEANUPS_CHECK_INTERVAL_MS_MAX, now);
    }

    /// Reviews the prerequisite of a cleanup that follows a cancelled one. Once no cleanup is ahead, this one
    /// is the first, and so must wait for the steps of `ended_task`.
    pub fn review_cleanups_ahead(
        &mut self,
        ended_task: TaskId,
        is_any_ahead: bool,
        now: Timestamp,
    ) {
        if is_any_ahead {
            return self.keep_waiting(CLEANUPS_CHECK_INTERVAL_MS_MAX, now);
        }

        self.state.waits.prerequisite = Some(Box::new(Prerequisite::Steps(ended_task)));
        self.keep_waiting(CHECK_INTERVAL_MS_MIN, now);
    }

    /// Reviews the prerequisite of a retry. If an undo has failed, the job's next timeout fails the job.
    pub fn review_cleanups_wait(&mut self, progress: CleanupProgress, now: Timestamp) {
        if progress == CleanupProgress::Ended {
            return self.stop_waiting(now);
        }

        if let Some(Prerequisite::Cleanups(wait)) = self.state.waits.prerequisite.as_deref_mut() {
            wait.progress = progress;
        }
        self.keep_waiting(CLEANUPS_CHECK_INTERVAL_MS_MAX, now);
    }

    /// Reviews the prerequisite of a turn. `progress` is that of the earlier turn's cleanups.
    pub fn review_turn_wait(
        &mut self,
        turn: EndedTurn,
        progress: &CleanupProgress,
        now: Timestamp,
    ) {
        if *progress == CleanupProgress::Ended || now >= turn.awaited_until {
            self.stop_waiting(now);
        } else {
            self.keep_waiting(STEPS_CHECK_INTERVAL_MS_MAX, now);
        }
    }

    fn keep_waiting(&mut self, interval_ms_max: i64, now: Timestamp) {
        let age_ms = self.task().map_or(0, |task| now.ms_since(task.created_at));
        let interval_ms =
            (age_ms / CHECK_INTERVAL_DIVISOR).clamp(CHECK_INTERVAL_MS_MIN, interval_ms_max);
        self.state.phase = JobPhase::Delayed(now.plus_ms(interval_ms));
    }

    pub fn stop_waiting(&mut self, now: Timestamp) {
        self.state.waits.prerequisite = None;

        // The task may also have a delay of its own, which has not passed yet.
        if let JobSubject::Task(task) = &mut self.subject {
            let record = &mut task.queue;
            record.available_at = record.available_at.max(now);
            self.state.phase = JobPhase::Delayed(record.available_at);
        }
    }
}
