//! A job's position in its lane, which is the queue for tasks that need the same capability. A task
//! that a rule does not allow to start yet moves to a separate queue, called a wait lane.

use super::{Job, Placement};
use crate::base::idempotency::id_of;
use crate::base::ids::TaskId;
use crate::tasks::lifecycle::event::Effect;
use crate::tasks::lifecycle::state::Phase;
use crate::tasks::position;
use crate::tasks::record::terms::{Lane, Priority};

impl Job {
    #[must_use]
    pub const fn is_limited(&self) -> bool {
        matches!(self.work.phase, Phase::Limited(_))
    }

    /// Returns whether the job's only change was to enter or leave a wait lane, so that the task
    /// does not need to be sent to anyone.
    #[must_use]
    pub fn has_only_changed_lanes(&self) -> bool {
        let is_move = |effect: &Effect| matches!(effect, Effect::Limited(_) | Effect::Admitted);
        !self.effects.is_empty() && self.effects.iter().all(is_move) && !self.work.policy.is_named
    }

    const fn is_in_line(&self) -> bool {
        matches!(self.work.phase, Phase::Queued | Phase::Limited(_))
    }

    /// Returns the lane in which the job is stored, which is its wait lane while a rule blocks it.
    #[must_use]
    pub const fn entry_lane(&self) -> Lane {
        if let Phase::Limited(lane) = self.work.phase {
            lane
        } else {
            self.lane
        }
    }

    /// Returns whether the job's row in the queue table no longer matches the job's state.
    #[must_use]
    pub fn is_entry_stale(&self) -> bool {
        match &self.placement {
            Placement::Direct => false,
            Placement::Absent { .. } => true,
            Placement::Stored(entry) => {
                entry.work != self.work || entry.lane != self.entry_lane() || self.needs_position()
            }
        }
    }

    /// Returns the job's existing position in its lane, if it is waiting for a worker or a rule.
    #[must_use]
    pub fn position(&self) -> Option<i64> {
        let position = match &self.placement {
            Placement::Direct => None,
            Placement::Absent { position, .. } => *position,
            Placement::Stored(entry) if entry.lane == self.entry_lane() => entry.position,
            Placement::Stored(_) => None,
        };
        if self.is_in_line() { position } else { None }
    }

    /// Returns whether the job has begun to wait for a worker or a rule, and has no position yet.
    #[must_use]
    pub fn needs_position(&self) -> bool {
        self.is_in_line() && !self.is_direct() && self.position().is_none()
    }

    /// Discards the job's stored position, so that it gets a new position at the front of its lane.
    pub(crate) fn move_to_front(&mut self) {
        if let Placement::Stored(entry) = &mut self.placement
            && self.work.phase == Phase::Queued
        {
            entry.position = None;
            self.goes_first = true;
        }
    }

    /// Returns the key of the group that the job belongs to for fair queueing. Within a lane, the
    /// jobs of different groups are interleaved.
    #[must_use]
    pub fn party(&self) -> [u8; 16] {
        let queued_task = self.task().zip(self.record());
        let fair_tag = self.work.fair_tag.as_deref();
        let group = queued_task.map_or(self.lane, |(task, record)| {
            position::party_of(task, record.terms.audience, fair_tag)
        });
        if self.is_limited() {
            id_of(&[&self.entry_lane(), &group])
        } else {
            group
        }
    }

    /// Returns the cleanup task that starts when this cleanup task has ended.
    #[must_use]
    pub fn next_cleanup(&self) -> Option<TaskId> {
        self.task()?.cleanup()?.next
    }

    /// Iterates over the tasks that this job may send signals to: its ancestors, its open children
    /// and the next cleanup task.
    pub fn relatives(&self) -> impl Iterator<Item = TaskId> {
        self.record()
            .into_iter()
            .flat_map(|record| &record.links.ancestors)
            .chain(&self.work.children)
            .copied()
            .chain(self.next_cleanup())
    }

    #[must_use]
    pub fn priority(&self) -> Priority {
        self.record()
            .map_or(Priority::Normal, |record| record.terms.priority)
    }
}
