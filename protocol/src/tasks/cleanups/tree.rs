//! Puts the cleanups of a failed or cancelled task in one order with the undos of its completed
//! descendants.
//!
//! The task *adopts* each such undo: it gets a copy among its own cleanups, as if the call to the
//! child had been a step with that undo. So does every task between the two. Prerequisites, retries and
//! deletions then treat an adopted undo like any other.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};

use super::PendingCleanup;
use crate::base::idempotency::derive_id;
use crate::base::ids::{TaskId, UserId};

/// Bounds the recursion, because forged records could chain any number of tasks.
const DEPTH_MAX: usize = 128;

/// What becomes of a cleanup if the outcome of its task calls for the cleanup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanupFate {
    Runs,
    Withdrawn,
    /// The registering agent is banned or erased, and no other agent may run the cleanup.
    HasNoAgent,
}

/// A cleanup that has not been submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsubmittedCleanup {
    pub task: TaskId,
    pub cleanup: PendingCleanup,
    /// The owner of the agent that registered the cleanup.
    pub owner: Option<UserId>,
    pub fate: CleanupFate,
    /// For an adopted undo, the original and the copies of the tasks in between.
    pub sources: Vec<(TaskId, PendingCleanup)>,
}

impl UnsubmittedCleanup {
    /// Iterates over the stored forms of this cleanup, each with its task.
    pub fn copies(&self) -> impl Iterator<Item = (TaskId, &PendingCleanup)> {
        let sources = self.sources.iter().map(|(task, copy)| (*task, copy));
        sources.chain([(self.task, &self.cleanup)])
    }

    #[must_use]
    pub const fn is_adopted(&self) -> bool {
        !self.sources.is_empty()
    }

    fn adopted_by(mut self, parent: TaskId, call_number: Option<u32>) -> Self {
        let child = self.task;
        self.sources.push((child, self.cleanup.clone()));
        self.task = parent;
        self.cleanup.id = derive_id(&[child.as_bytes(), &self.cleanup.id]);
        // No record has this hash, so no retry inherits the copy.
        self.cleanup.step = *child.as_bytes();
        if let Some(step) = &mut self.cleanup.undoes {
            step.move_to_call(child, call_number.unwrap_or(0));
        }
        self
    }
}

/// The place of one step record in its task.
#[derive(Clone, Copy, Debug)]
pub struct RecordPlace {
    pub number: u32,
    /// The number of the enclosing record.
    pub parent: Option<u32>,
    pub key_hash: [u8; 16],
    /// The child that the record names, or that child's newest retry.
    pub child: Option<TaskId>,
}

/// The completed descendants that are on the side of the ended task's worker.
#[derive(Debug, Default)]
pub struct CompletedDescendants {
    /// The parent of each descendant.
    pub parents: BTreeMap<TaskId, TaskId>,
    /// The records of the ended task and of the descendants, in order. Tasks without calls are absent.
    pub records: HashMap<TaskId, Vec<RecordPlace>>,
    /// The pending undos of each descendant, oldest first.
    pub undos: HashMap<TaskId, Vec<UnsubmittedCleanup>>,
}

/// A completed child, and the number of the record that has called it.
struct CalledChild {
    id: TaskId,
    call_number: Option<u32>,
}

impl CompletedDescendants {
    /// Returns the `own` cleanups of the ended task together with the undos that it adopts. Both
    /// lists are oldest first.
    #[must_use]
    pub fn merge_into(
        mut self,
        ended_task: TaskId,
        own: Vec<UnsubmittedCleanup>,
    ) -> Vec<UnsubmittedCleanup> {
        let mut children_by_parent: HashMap<TaskId, Vec<TaskId>> = HashMap::new();
        for (child, parent) in &self.parents {
            children_by_parent.entry(*parent).or_default().push(*child);
        }

        self.merge(ended_task, own, &children_by_parent, 0)
    }

    fn merge(
        &mut self,
        task: TaskId,
        own: Vec<UnsubmittedCleanup>,
        children_by_parent: &HashMap<TaskId, Vec<TaskId>>,
        depth: usize,
    ) -> Vec<UnsubmittedCleanup> {
        if depth > DEPTH_MAX {
            return own;
        }

        let records = self.records.remove(&task).unwrap_or_default();
        let created_children = children_by_parent.get(&task).map_or(&[][..], Vec::as_slice);
        let children = self.take_children(&records, &own, created_children);

        let numbers: HashMap<[u8; 16], u32> = records
            .iter()
            .map(|record| (record.key_hash, record.number))
            .collect();
        let mut own = own.into_iter().peekable();
        let mut merged = Vec::new();
        for child in children {
            let is_before_call = |other: &UnsubmittedCleanup| {
                let numbers = numbers.get(&other.cleanup.step).zip(child.call_number);
                numbers.is_none_or(|(step, call)| *step < call)
            };
            merged.extend(std::iter::from_fn(|| own.next_if(is_before_call)));

            let undos = self.undos.remove(&child.id).unwrap_or_default();
            for undo in self.merge(child.id, undos, children_by_parent, depth + 1) {
                merged.push(undo.adopted_by(task, child.call_number));
            }
        }

        merged.extend(own);
        merged
    }

    /// Returns the children whose undos a task adopts, in the order of their calls. A call inside a
    /// step that has an undo is left to that undo. The records of a retry also name the children
    /// of earlier tasks. A worker can write any id into a record, so each child is taken only once.
    fn take_children(
        &mut self,
        records: &[RecordPlace],
        own: &[UnsubmittedCleanup],
        created_children: &[TaskId],
    ) -> Vec<CalledChild> {
        let mut covered_numbers: HashSet<u32> = own
            .iter()
            .filter(|other| other.fate != CleanupFate::Withdrawn)
            .filter_map(|other| Some(other.cleanup.undoes.as_ref()?.number))
            .collect();

        // A record always comes after the record that encloses it.
        let mut children = Vec::new();
        for record in records {
            let is_covered = record
                .parent
                .is_some_and(|parent| covered_numbers.contains(&parent));
            if is_covered {
                covered_numbers.insert(record.number);
            }

            if let Some(id) = record.child
                && self.parents.remove(&id).is_some()
                && !is_covered
            {
                let call_number = Some(record.number);
                children.push(CalledChild { id, call_number });
            }
        }

        for &id in created_children {
            if self.parents.remove(&id).is_some() {
                let call_number = None;
                children.push(CalledChild { id, call_number });
            }
        }
        children
    }
}
