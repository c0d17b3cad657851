//! Decides which appends of a batch their streams accept.

use std::collections::{HashMap, HashSet};

use muster_actors::ports::store::{Append, StoreError, StoreResult};
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::TaskStatus;

use crate::append::head::Head;

pub(super) struct AppendPlan {
    pub results: Vec<StoreResult<()>>,
    /// Indexes of the appends that start their task.
    pub begun: Vec<usize>,
    /// The new last seq of each stream that grows.
    ends: HashMap<TaskId, u64>,
}

impl AppendPlan {
    pub fn of(
        appends: &[Append],
        heads: &HashMap<TaskId, Head>,
        taken: &HashSet<(TaskId, String)>,
        wrong: &HashMap<TaskId, TaskStatus>,
    ) -> Self {
        let mut verdict = Self {
            results: Vec::new(),
            begun: Vec::new(),
            ends: HashMap::new(),
        };
        let mut keys: HashSet<(TaskId, &str)> = HashSet::new();
        for (place, append) in appends.iter().enumerate() {
            let result = match (heads.get(&append.task), wrong.get(&append.task)) {
                _ if append.chunks.is_empty() => Ok(()),
                (Some(_), Some(status)) if append.begins_task => {
                    Err(StoreError::WrongStatus(*status))
                }
                (Some(head), _) => verdict.admit(place, append, head, taken, &mut keys),
                (None, _) => Err(StoreError::Fenced),
            };
            verdict.results.push(result);
        }

        verdict
    }

    fn admit<'a>(
        &mut self,
        place: usize,
        append: &'a Append,
        head: &Head,
        taken: &HashSet<(TaskId, String)>,
        keys: &mut HashSet<(TaskId, &'a str)>,
    ) -> StoreResult<()> {
        let last_seq = self
            .ends
            .get(&append.task)
            .copied()
            .unwrap_or(head.last_seq);
        // A claim is stored before any write under it, so any other epoch is invalid.
        if append.epoch != head.epoch || !(Head { last_seq, ..*head }).admits(append) {
            return Err(StoreError::Fenced);
        }
        let mut own = HashSet::new();
        for key in append
            .chunks
            .iter()
            .filter_map(|chunk| chunk.idempotency_key.as_deref())
        {
            let known = keys.contains(&(append.task, key))
                || taken.contains(&(append.task, key.to_owned()));
            // Another writer used the key, so this writer has lost ownership.
            if known || !own.insert((append.task, key)) {
                return Err(StoreError::Fenced);
            }
        }
        keys.extend(own);
        if append.begins_task {
            self.begun.push(place);
        }

        self.ends
            .insert(append.task, last_seq + append.chunks.len() as u64);
        Ok(())
    }
}
