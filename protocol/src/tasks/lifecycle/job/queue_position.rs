//! A job's position in its lane.
//!
//! A job's `placement` says whether it has a row in the queue table: `Stored` has a row, and
//! `Absent` has none.

use super::{Job, QueuePlacement};
use crate::base::idempotency::derive_id;
use crate::base::ids::TaskId;
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::position;
use crate::tasks::record::queue_record::{Lane, Priority};

impl Job {
    #[must_use]
    pub const fn is_blocked_by_rule(&self) -> bool {
        matches!(self.state.phase, JobPhase::BlockedByRule(_))
    }

    /// Returns whether the job's only change is a move between its normal queue and a wait lane.
    /// Such a move needs no notification. Always returns `false` for a task that is addressed to
    /// one specific agent.
    #[must_use]
    pub fn has_only_changed_lanes(&self) -> bool {
        let is_move = |effect: &JobEffect| {
            matches!(
                effect,
                JobEffect::BlockedByRule(_) | JobEffect::AllowedByRules
            )
        };
        !self.effects.is_empty()
            && self.effects.iter().all(is_move)
            && !self.state.policy.has_named_provider
    }

    const fn is_waiting_in_lane(&self) -> bool {
        matches!(
            self.state.phase,
            JobPhase::Queued | JobPhase::BlockedByRule(_)
        )
    }

    /// Returns the lane (queue) in which the job is stored. That is its normal lane, unless the job
    /// waits for a rule or for a worker whose code matches.
    #[must_use]
    pub const fn entry_lane(&self) -> Lane {
        match self.state.phase {
            JobPhase::BlockedByRule(lane) => lane,
            JobPhase::Queued if self.state.waits.task_hold.is_some() => {
                position::held_lane(self.lane)
            }
            _ => self.lane,
        }
    }

    /// Returns whether the job's row in the queue table no longer matches the job's state.
    #[must_use]
    pub fn is_entry_stale(&self) -> bool {
        match &self.placement {
            QueuePlacement::Absent { .. } => true,
            QueuePlacement::Stored(entry) => {
                entry.state != self.state
                    || entry.lane != self.entry_lane()
                    || self.needs_position()
            }
        }
    }

    /// Returns the job's existing position in its lane, if it is waiting for a worker or a rule.
    #[must_use]
    pub fn position(&self) -> Option<i64> {
        let position = match &self.placement {
            QueuePlacement::Absent { position, .. } => *position,
            QueuePlacement::Stored(entry) if entry.lane == self.entry_lane() => entry.position,
            QueuePlacement::Stored(_) => None,
        };
        if self.is_waiting_in_lane() {
            position
        } else {
            None
        }
    }

    /// Returns whether the job has begun to wait for a worker or a rule, and has no position yet.
    #[must_use]
    pub fn needs_position(&self) -> bool {
        self.is_waiting_in_lane() && self.position().is_none()
    }

    /// Discards the job's stored position, so that it gets a new position at the front of its lane.
    pub(crate) fn move_to_front(&mut self) {
        if let QueuePlacement::Stored(entry) = &mut self.placement
            && self.state.phase == JobPhase::Queued
        {
            entry.position = None;
            self.goes_first = true;
        }
    }

    /// Returns the key of the group that the job belongs to for fair queueing. Within a lane, the
    /// jobs of different groups are interleaved.
    #[must_use]
    pub fn fairness_group(&self) -> [u8; 16] {
        let fair_tag = self.state.fair_tag.as_deref();
        let group = self.task().map_or(self.lane, |task| {
            position::fairness_group(task, task.queue.options.audience, fair_tag)
        });
        if self.entry_lane() == self.lane {
            group
        } else {
            derive_id(&[&self.entry_lane(), &group])
        }
    }

    /// If this job is a cleanup task, returns the cleanup task that starts after it.
    #[must_use]
    pub fn next_cleanup(&self) -> Option<TaskId> {
        self.task()?.cleanup()?.next
    }

    /// Iterates over the tasks that this job may change: its ancestors and its open children. A
    /// cleanup may also start the next cleanup, and warn the task that registered both.
    pub fn relatives(&self) -> impl Iterator<Item = TaskId> {
        self.record()
            .into_iter()
            .flat_map(|record| &record.links.ancestors)
            .chain(&self.state.open_children)
            .copied()
            .chain(self.next_cleanup())
            .chain(self.task().and_then(|task| Some(task.cleanup()?.task_id)))
    }

    #[must_use]
    pub fn priority(&self) -> Priority {
        self.record()
            .map_or(Priority::Normal, |record| record.options.priority)
    }
}
