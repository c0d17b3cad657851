//! Decides which of a batch's chunk appends are accepted. An append must come from the stream's
//! current owner, continue the stream without a gap, and use new idempotency keys. Otherwise, it
//! fails with `Fenced`.
//!
//! A stream's *head* is its last sequence number and its epoch.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::TaskId;

use crate::append::head::StoredStreamHead;
use crate::types::StreamAppend;
use crate::{StoreError, StoreResult};

/// Returns the result of each append.
pub(super) fn plan_appends(
    appends: &[StreamAppend],
    heads: &HashMap<TaskId, StoredStreamHead>,
    stored_keys: &HashSet<(TaskId, String)>,
) -> Vec<StoreResult<()>> {
    let mut accepted = AcceptedAppends::default();
    appends
        .iter()
        .map(|append| match heads.get(&append.task) {
            _ if append.chunks.is_empty() => Ok(()),
            Some(head) => accepted.admit(append, head, stored_keys),
            None => Err(StoreError::Fenced),
        })
        .collect()
}

/// What the batch's accepted appends have added so far.
#[derive(Default)]
struct AcceptedAppends<'a> {
    /// The new last sequence number of each stream that grows.
    last_seqs: HashMap<TaskId, u64>,
    keys: HashSet<(TaskId, &'a str)>,
}

impl<'a> AcceptedAppends<'a> {
    fn admit(
        &mut self,
        append: &'a StreamAppend,
        head: &StoredStreamHead,
        stored_keys: &HashSet<(TaskId, String)>,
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
            let is_duplicate = self.keys.contains(&(append.task, key))
                || stored_keys.contains(&(append.task, key.to_owned()));
            // A duplicate key means that another node has written to the stream, so this node is no
            // longer the stream's owner.
            if is_duplicate || !keys_in_append.insert((append.task, key)) {
                return Err(StoreError::Fenced);
            }
        }
        self.keys.extend(keys_in_append);

        self.last_seqs
            .insert(append.task, last_seq + append.chunks.len() as u64);
        Ok(())
    }
}
