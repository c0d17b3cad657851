//! Storage of task streams. A stream is the output of a task, stored as chunks with consecutive
//! sequence numbers (`seq`).
//!
//! Only one node writes to a stream. That node first claims the stream and gets a new *epoch*
//! (ownership number), and the store rejects writes that have an older epoch.
//!
//! A *checkpoint* is state that a worker saves, so that a later run of the task can continue from
//! it. A `step` chunk marks a point in the output from which any worker can continue.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::step_records::writes::StepWrites;
use muster_protocol::streams::chunk::{Chunk, NewCheckpoint};
use muster_protocol::tasks::record::Task;
use smol_str::SmolStr;

use super::StoreResult;

pub use muster_protocol::cluster::stream_ownership::CREATED_EPOCH;

/// How soon a write needs to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommitUrgency {
    /// Nobody waits for the commit.
    Unawaited,
    /// A writer is waiting for the commit, but the commit is not what limits the writer's speed.
    /// For example, the writer may be waiting for a language model's next token. A faster commit
    /// would not make the next write arrive sooner.
    Paced,
    Urgent,
}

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
    /// For a queued task, the attempt whose claim must still be valid.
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
    /// Whether this moves the task from pending to in progress.
    pub begins_task: bool,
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

#[async_trait]
pub trait StreamStore: Send + Sync + 'static {
    /// Makes the caller the stream's owner. The claim takes effect after all appends that were
    /// already submitted to this store. Returns the stream's head, with the newest chunks that fit
    /// the limits.
    ///
    /// The new epoch is higher than all earlier epochs in the database. From now on, writes with
    /// older epochs are rejected, even if the new owner never writes. The stream of an ended task
    /// is read-only, so it is not claimed and its epoch is 0.
    async fn claim_stream(
        &self,
        task: TaskId,
        chunks_max: usize,
        bytes_max: usize,
    ) -> StoreResult<StreamHead>;
    /// Reads a stream's head without claiming it.
    async fn stream_head(
        &self,
        task: TaskId,
        chunks_max: usize,
        bytes_max: usize,
    ) -> StoreResult<StreamHead>;
    /// Records which node should own a stream. The record is written after the current owner's
    /// pending appends. Returns `false` and changes nothing if the epoch is outdated or the stream
    /// is closed.
    async fn set_producer_node(&self, task: TaskId, epoch: u64, node: SmolStr)
    -> StoreResult<bool>;
    async fn producer_node(&self, task: TaskId) -> StoreResult<Option<SmolStr>>;
    /// Queues an append, and waits only for capacity in the queue. `done` is called once the chunks
    /// are durable. For each task, the `done` callbacks run in the order in which the appends were
    /// submitted.
    async fn append_chunks(&self, append: StreamAppend, done: AppendDone);
    /// Returns the chunks with `after < seq <= upto`, oldest first, up to about `bytes_max` bytes.
    /// Returns at least one chunk if any exists.
    async fn read_chunks(
        &self,
        task: TaskId,
        after: u64,
        upto: u64,
        bytes_max: usize,
    ) -> StoreResult<Vec<Chunk>>;
    /// Looks up the sequence numbers of chunks by idempotency key. Unknown keys are omitted.
    async fn seqs_of_keys(
        &self,
        task: TaskId,
        keys: &[SmolStr],
    ) -> StoreResult<Vec<(SmolStr, u64)>>;
    /// Deletes about `rows_max` chunks of tasks that ended before `ended_before`, starting with
    /// each task's oldest chunks. Returns the number deleted, which is 0 when none is left.
    ///
    /// If a task has completed without a result, up to `answer_bytes_max` of its text becomes its
    /// result.
    async fn purge_streams(
        &self,
        ended_before: Timestamp,
        rows_max: usize,
        answer_bytes_max: usize,
    ) -> StoreResult<usize>;
}
