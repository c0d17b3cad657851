//! The output of a task, which is stored as chunks with consecutive sequence numbers (`seq`).
//!
//! A `step` chunk marks a point in the output from which any worker can continue.

use std::sync::Arc;

use muster_platform::group_commit::CommitUrgency;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
pub use muster_protocol::cluster::stream_ownership::CREATED_EPOCH;
use muster_protocol::step_records::writes::StepWrites;
use muster_protocol::streams::chunk::{Chunk, NewCheckpoint};
use muster_protocol::tasks::record::Task;
use smol_str::SmolStr;

use crate::StoreResult;

/// A stream's stored state and latest chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamHead {
    /// The epoch of the latest claim, or 0 if the stream was never claimed or has ended.
    pub epoch: u64,
    /// The task, without its input.
    pub task: Task,
    /// The sequence number of the newest chunk, or 0 if no chunk was ever appended.
    pub last_seq: u64,
    /// The newest chunks, oldest first, up to the requested limits.
    pub newest_chunks: Vec<Chunk>,
    /// The first sequence number that the store still has, or `last_seq + 1` if it has no chunks.
    pub first_seq: u64,
    /// The node that should own the stream, because the worker that writes the stream is connected
    /// to it. Set only if the stream has been moved.
    pub producer_node: Option<SmolStr>,
}

/// Step records and log lines that an agent has sent.
#[derive(Clone, Debug)]
pub struct TaskSteps {
    pub task: TaskId,
    pub agent: AgentId,
    pub writes: Arc<StepWrites>,
    pub log_lines_max: usize,
}

/// The data that is committed in the same transaction as a `step` chunk. Such a chunk marks a point
/// in the task's output from which any worker can continue.
#[derive(Clone, Debug, Default)]
pub struct StepData {
    /// The attempt whose claim must still be valid.
    pub attempt: Option<u32>,
    /// The checkpoint of the last step.
    pub checkpoint: Option<NewCheckpoint>,
    pub steps: Vec<TaskSteps>,
}

/// Chunks to append to one stream.
#[derive(Clone, Debug)]
pub struct StreamAppend {
    pub task: TaskId,
    /// The epoch of the writer's claim. An outdated epoch is rejected.
    pub epoch: u64,
    /// The chunks, with consecutive sequence numbers that start right after the last stored chunk.
    pub chunks: Vec<Chunk>,
    pub step_data: Option<Box<StepData>>,
    pub urgency: CommitUrgency,
    pub now: Timestamp,
}

impl StreamAppend {
    /// Returns the size in bytes of the append's step records and chunks. Chunks are measured with
    /// [`Chunk::memory_bytes`].
    #[must_use]
    pub fn weight(&self) -> usize {
        let steps = self
            .step_data
            .iter()
            .flat_map(|saved| &saved.steps)
            .map(|steps| steps.writes.bytes());
        self.chunks
            .iter()
            .map(Chunk::memory_bytes)
            .chain(steps)
            .sum()
    }
}

/// Called once with the outcome of a [`StreamAppend`], when the append is durable or has failed.
pub type AppendDone = Box<dyn FnOnce(StoreResult<()>) + Send>;
