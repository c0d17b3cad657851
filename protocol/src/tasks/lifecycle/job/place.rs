//! A job's place in its lane, or in a wait lane.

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

    /// Whether it has moved to or from a wait lane and nothing else, so that nobody is sent its
    /// task.
    #[must_use]
    pub fn has_only_changed_lanes(&self) -> bool {
        let is_move = |effect: &Effect| matches!(effect, Effect::Limited(_) | Effect::Admitted);
        !self.effects.is_empty() && self.effects.iter().all(is_move) && !self.work.policy.is_named
    }

    const fn is_in_line(&self) -> bool {
        matches!(self.work.phase, Phase::Queued | Phase::Limited(_))
    }

    /// The lane of its entry: its wait lane while it is limited.
    #[must_use]
    pub const fn entry_lane(&self) -> Lane {
        if let Phase::Limited(lane) = self.work.phase {
            lane
        } else {
            self.lane
        }
    }

    /// Whether the job's entry in the queue no longer matches the job's state.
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

    /// The position that the job keeps in its lane, if it waits for a worker or a rule.
    #[must_use]
    pub fn position(&self) -> Option<i64> {
        let position = match &self.placement {
            Placement::Direct => None,
            Placement::Absent { position, .. } => *position,
            Placement::Stored(entry) => entry.position.filter(|_| entry.lane == self.entry_lane()),
        };
        position.filter(|_| self.is_in_line())
    }

    /// Whether the job has begun to wait for a worker or a rule, and has no position yet.
    #[must_use]
    pub fn needs_position(&self) -> bool {
        self.is_in_line() && !self.is_direct() && self.position().is_none()
    }

    /// Gives up a stored position in its lane for one at the front.
    pub(crate) fn move_to_front(&mut self) {
        if let Placement::Stored(entry) = &mut self.placement
            && self.work.phase == Phase::Queued
        {
            entry.position = None;
            self.goes_first = true;
        }
    }

    /// The job's unit of fairness: within a lane, parties alternate.
    #[must_use]
    pub fn party(&self) -> [u8; 16] {
        let queued = self.task().zip(self.record());
        let fair_tag = self.work.fair_tag.as_deref();
        let party = queued.map_or(self.lane, |(task, record)| {
            position::party_of(task, record.terms.audience, fair_tag)
        });
        if self.is_limited() {
            id_of(&[&self.entry_lane(), &party])
        } else {
            party
        }
    }

    /// The cleanup that begins when this one has ended.
    #[must_use]
    pub fn next_cleanup(&self) -> Option<TaskId> {
        self.task()?.cleanup()?.next
    }

    /// Its ancestors, its open children and the next cleanup.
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
