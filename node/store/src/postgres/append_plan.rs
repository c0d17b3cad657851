//! Decides which of a batch's chunk appends are accepted. An append must come from the stream's
//! current owner, continue the stream without a gap, and use new idempotency keys. Otherwise, it
//! fails with `Fenced`.
//!
//! A stream's *head* is its last sequence number and its epoch.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::TaskStatus;

use crate::append::head::StoredStreamHead;
use crate::types::StreamAppend;
use crate::{StoreError, StoreResult};

pub(super) struct AppendPlan {
    pub results: Vec<StoreResult<()>>,
    /// The indexes of the accepted appends that also start their task.
    pub task_starts: Vec<usize>,
    /// The new last sequence number of each stream that grows.
    last_seqs: HashMap<TaskId, u64>,
}

impl AppendPlan {
    pub fn new(
        appends: &[StreamAppend],
        heads: &HashMap<TaskId, StoredStreamHead>,
        stored_keys: &HashSet<(TaskId, String)>,
        unstartable_tasks: &HashMap<TaskId, TaskStatus>,
    ) -> Self {
        let mut plan = Self {
            results: Vec::new(),
            task_starts: Vec::new(),
            last_seqs: HashMap::new(),
        };
        let mut keys_in_batch: HashSet<(TaskId, &str)> = HashSet::new();
        for (index, append) in appends.iter().enumerate() {
            let result = match (heads.get(&append.task), unstartable_tasks.get(&append.task)) {
                _ if append.chunks.is_empty() => Ok(()),
                (Some(_), Some(status)) if append.begins_task => {
                    Err(StoreError::WrongStatus(*status))
                }
                (Some(head), _) => plan.admit(index, append, head, stored_keys, &mut keys_in_batch),
                (None, _) => Err(StoreError::Fenced),
            };
            plan.results.push(result);
        }

        plan
    }

    fn admit<'a>(
        &mut self,
        index: usize,
        append: &'a StreamAppend,
        head: &StoredStreamHead,
        stored_keys: &HashSet<(TaskId, String)>,
        keys_in_batch: &mut HashSet<(TaskId, &'a str)>,
    ) -> StoreResult<()> {
        let last_seq = self
            .last_seqs
            .get(&append.task)
            .copied()
            .unwrap_or(head.last_seq);
        // The epoch identifies the stream's current owner. A new owner stores its epoch before it
        // writes any chunk, so a valid append always has exactly the stored epoch.
        if append.epoch != head.epoch || !(StoredStreamHead { last_seq, ..*head }).admits(append) {
            return Err(StoreError::Fenced);
        }

        let mut keys_in_append = HashSet::new();
        for key in append
            .chunks
            .iter()
            .filter_map(|chunk| chunk.idempotency_key.as_deref())
        {
            let is_duplicate = keys_in_batch.contains(&(append.task, key))
                || stored_keys.contains(&(append.task, key.to_owned()));
            // A duplicate key means that another node has written to the stream, so this node is no
            // longer the stream's owner.
            if is_duplicate || !keys_in_append.insert((append.task, key)) {
                return Err(StoreError::Fenced);
            }
        }
        keys_in_batch.extend(keys_in_append);

        if append.begins_task {
            self.task_starts.push(index);
        }

        self.last_seqs
            .insert(append.task, last_seq + append.chunks.len() as u64);
        Ok(())
    }
}
