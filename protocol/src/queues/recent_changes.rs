//! A node's memory of the tasks that its batches have changed lately. After a database failover,
//! the node compares this memory with the store, to find the tasks that have lost commits. The
//! memory holds no content of any task.
//!
//! An *era* is a stretch of the database's history without a failover. A task's *version* is its
//! `updated_at`, which increases with each change. A *mark* is a point in the order of the node's
//! commits.

use std::collections::HashMap;

use super::batch::BatchResult;
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::events::inbox::EventArrival;
use crate::tasks::lifecycle::era::{LostCommit, TaskLoss};
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::questions::AnsweredBy;

/// The node remembers at least this many tasks, and at most twice as many.
const TASKS_PER_GENERATION: usize = 14_000;

/// What a node has committed for one task.
#[derive(Clone, Copy, Debug, Default)]
pub struct SeenChanges {
    pub attempt: u32,
    work_version: Option<Timestamp>,
    input_version: Option<Timestamp>,
    cancelled_version: Option<Timestamp>,
    /// The newest open child. Adding a child does not always change the parent's version.
    pub last_child: Option<TaskId>,
    /// The number of the newest event. Storing an event does not always change the version either.
    pub last_event: Option<u32>,
}

impl SeenChanges {
    /// Returns the commits that may be lost, the gravest first.
    pub fn possible_losses(self) -> impl Iterator<Item = TaskLoss> {
        let versions = [
            (LostCommit::Cancellation, self.cancelled_version),
            (LostCommit::Input, self.input_version),
            (LostCommit::Work, self.work_version),
        ];
        versions.into_iter().filter_map(move |(commit, version)| {
            Some(TaskLoss {
                commit,
                attempt: self.attempt,
                version: Some(version?),
            })
        })
    }

    fn add(&mut self, job: &Job, version: Timestamp) {
        self.attempt = job.state.attempt;
        self.last_child = job.state.open_children.last().copied();

        for effect in &job.effects {
            match effect {
                // The next progress report replaces a lost one.
                JobEffect::Reported(_) => {}
                JobEffect::Answered {
                    by: AnsweredBy::Client,
                    descendant: None,
                    ..
                }
                | JobEffect::MessageReceived(_) => self.input_version = Some(version),
                JobEffect::Ended(outcome, _) if outcome.status == TaskStatus::Cancelled => {
                    self.cancelled_version = Some(version);
                }
                _ => self.work_version = Some(version),
            }
        }
    }
}

/// The changes, by era and task. When the newer map is full, it replaces the older map.
#[derive(Debug, Default)]
pub struct RecentChanges {
    newer: HashMap<(u64, TaskId), SeenChanges>,
    older: HashMap<(u64, TaskId), SeenChanges>,
    /// Each map's changes were committed before its mark.
    newer_mark: u64,
    older_mark: u64,
    forgotten_mark: u64,
}

impl RecentChanges {
    /// Remembers a batch that was committed before `mark`.
    pub fn record(&mut self, era: u64, mark: u64, result: &BatchResult) {
        self.newer_mark = self.newer_mark.max(mark);
        for job in result.jobs.values() {
            let is_notable = !job.effects.is_empty() || !job.state.open_children.is_empty();
            if is_notable && let Some(task) = job.task() {
                self.entry(era, job.id).add(job, task.updated_at);
            }
        }

        for delivery in &result.deliveries {
            if let EventArrival::New(number) = delivery.arrival {
                self.entry(era, delivery.task).last_event = Some(number);
            }
        }
    }

    /// Returns the mark before which all forgotten changes were committed, or 0 if there are none.
    #[must_use]
    pub const fn forgotten_mark(&self) -> u64 {
        self.forgotten_mark
    }

    fn entry(&mut self, era: u64, task_id: TaskId) -> &mut SeenChanges {
        if self.newer.len() >= TASKS_PER_GENERATION {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
            self.forgotten_mark = self.older_mark;
            self.older_mark = self.newer_mark;
        }

        let key = (era, task_id);
        let older = &mut self.older;
        self.newer
            .entry(key)
            .or_insert_with(|| older.remove(&key).unwrap_or_default())
    }

    /// Removes and returns the changes that were committed before this era, roughly newest first.
    pub fn take_before(&mut self, era: u64) -> Vec<(TaskId, SeenChanges)> {
        let mut taken = Vec::new();
        for generation in [&mut self.newer, &mut self.older] {
            let earlier = generation.extract_if(|(seen_in, _), _| *seen_in < era);
            taken.extend(earlier.map(|((_, task_id), changes)| (task_id, changes)));
        }

        taken.sort_by_key(|(_, changes)| std::cmp::Reverse(changes.work_version));
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task_id(number: usize) -> TaskId {
        TaskId::from_bytes((number as u128).to_be_bytes())
    }

    #[test]
    fn the_memory_is_bounded_and_keeps_a_task_that_changes_again() {
        let mut recent = RecentChanges::default();
        recent.entry(0, task_id(0)).last_event = Some(7);
        for number in 1..3 * TASKS_PER_GENERATION {
            recent.entry(0, task_id(number));
            if number.is_multiple_of(1_000) {
                recent.entry(0, task_id(0));
            }
        }

        let taken: HashMap<_, _> = recent.take_before(1).into_iter().collect();
        assert!((TASKS_PER_GENERATION..=2 * TASKS_PER_GENERATION).contains(&taken.len()));
        assert_eq!(taken[&task_id(0)].last_event, Some(7));
        assert!(!taken.contains_key(&task_id(1)));
    }

    #[test]
    fn the_forgotten_mark_covers_only_the_forgotten_changes() {
        let mut recent = RecentChanges::default();
        let mut commit = |numbers: std::ops::Range<usize>| {
            for number in numbers {
                recent.newer_mark = number as u64;
                recent.entry(0, task_id(number));
            }
            recent.forgotten_mark()
        };

        let capacity = 2 * TASKS_PER_GENERATION;
        assert_eq!(commit(0..capacity), 0);
        assert_eq!(commit(capacity..capacity + 1), TASKS_PER_GENERATION as u64);
    }

    #[test]
    fn a_change_in_the_new_era_does_not_hide_an_earlier_one() {
        let mut recent = RecentChanges::default();
        recent.entry(0, task_id(1)).attempt = 1;
        recent.entry(5, task_id(1)).attempt = 2;

        let taken = recent.take_before(5);
        assert_eq!((taken.len(), taken[0].1.attempt), (1, 1));
        assert!(recent.take_before(5).is_empty());
    }
}
