//! Tracks an attempt's child tasks, and queues the children that are still to be created. This
//! module does no I/O.
//!
//! A child may have to wait in the queue, because the server limits how many unfinished children a
//! task can have.

use std::collections::{HashSet, VecDeque};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::json::or_default;
use crate::worker::replay::call_records::CallRecord;
use crate::worker::replay::digests::digest;

/// The fields of a child task that its parent needs.
#[derive(Clone, Deserialize)]
pub struct ChildTask {
    pub id: String,
    pub status: String,
    #[serde(default, deserialize_with = "or_default")]
    pub capability: String,
    #[serde(default, deserialize_with = "or_default")]
    pub parent_task_id: String,
    #[serde(default, deserialize_with = "or_default")]
    pub completed_at: String,
    #[serde(default)]
    pub output: Value,
    /// True if the output was too large for this message, so that it must be fetched.
    #[serde(default, deserialize_with = "or_default")]
    pub output_omitted: bool,
    #[serde(default)]
    pub error: Value,
    /// True if the child is part of this worker's work for another owner.
    #[serde(default, deserialize_with = "or_default")]
    pub is_private: bool,
    /// The things that the child is waiting for.
    #[serde(default, deserialize_with = "or_default")]
    pub waiting_for: Vec<IgnoredAny>,
}

impl ChildTask {
    pub fn has_ended(&self) -> bool {
        !matches!(self.status.as_str(), "pending" | "in_progress")
    }

    /// Returns the part that shows this child in its parent's stream. Naming a child lets another owner
    /// read the child's stream, so only a streamed child is named to a buyer.
    pub fn part(&self, is_streamed: bool) -> Value {
        if self.is_private && !is_streamed {
            let id = digest(json!(self.id));
            return json!({ "type": "task", "id": id, "name": "private", "status": self.status });
        }
        json!({ "type": "task", "id": self.id, "task_id": self.id, "name": self.capability, "status": self.status })
    }
}

/// One item of a request to create children.
#[derive(Serialize)]
pub struct ChildRequest {
    pub task: Value,
    /// If the new child continues the work of an earlier child, this is the number of the earlier
    /// child's step record.
    pub record: Option<u32>,
}

/// A child that is still to be created.
pub struct PendingChild {
    pub request: ChildRequest,
    pub record: CallRecord,
    /// The key of the `task.call` or `task.map` that waits for the child. If the handler drops that
    /// call or map, the key is removed from `Outcomes::inboxes`, and the child is no longer needed.
    pub listener: String,
    /// The index of the child's input in a map.
    pub index: usize,
}

#[derive(Default)]
pub struct ChildTracker {
    pub queue: VecDeque<PendingChild>,
    /// The ids of the children that could not start at the last check. This task may occupy the
    /// worker slot that they need, so suspending (parking) this task might let them start.
    pub blocked: HashSet<String>,
    /// The children that the server rejected because their price exceeded a spending limit. Each
    /// comes with the number of milliseconds to wait before trying again.
    pub over_budget: Vec<(PendingChild, u64)>,
    pub is_sending: bool,
    /// Whether the child whose output is being copied live has been silent for a while.
    pub has_silent_stream: bool,
    /// How many more children the server will accept before this task reaches its limit of
    /// unfinished children. It is `None` until the server first rejects a child for that reason.
    pub capacity: Option<usize>,
    /// The number of children that have ended.
    pub ended_count: usize,
}

impl ChildTracker {
    /// Returns whether a request is in flight or about to be sent.
    pub fn is_busy(&self) -> bool {
        self.is_sending || (!self.queue.is_empty() && self.capacity != Some(0))
    }

    /// Returns how long the task may sleep while children wait for budget. The server may wake it
    /// sooner.
    pub fn budget_wait_ms(&self) -> Option<u64> {
        self.over_budget.iter().map(|(_, ms)| *ms).min()
    }

    /// Returns whether children are queued because the task has too many open children.
    pub fn awaits_capacity(&self) -> bool {
        !self.queue.is_empty() && self.capacity == Some(0)
    }

    /// Puts the children whose price exceeded the budget back into the queue.
    pub fn requeue_over_budget(&mut self) {
        for (creation, _) in self.over_budget.drain(..).rev() {
            self.queue.push_front(creation);
        }
    }

    /// Forgets what the server has said about blocked children and about its limits.
    pub fn ask_again(&mut self) {
        self.blocked.clear();
        self.capacity = None;
        self.requeue_over_budget();
    }

    pub fn record_end(&mut self) {
        self.ended_count += 1;
        self.release_capacity();
    }

    pub fn release_capacity(&mut self) {
        if let Some(capacity) = &mut self.capacity {
            *capacity += 1;
        }
    }
}
