//! The logs of task streams.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::step_records::writes::StepWrites;
use muster_protocol::streams::chunk::{Chunk, NewCheckpoint};
use muster_protocol::tasks::record::Task;
use smol_str::SmolStr;

use super::StoreResult;

/// The epoch of a stream that a node of a cluster has stored with its task, and has owned since.
pub const CREATED_EPOCH: u64 = 1;

/// How soon a write needs its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Nobody waits for the commit.
    Unawaited,
    /// Somebody waits, but would not write again sooner if the commit came sooner.
    Paced,
    Urgent,
}

/// A stream's stored state and latest chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamHead {
    /// The fencing token of the latest claim; 0 if the stream was never claimed or has ended.
    pub epoch: u64,
    /// The task, without its input.
    pub task: Task,
    /// Seq of the newest chunk; 0 if none was ever appended.
    pub last_seq: u64,
    /// The newest chunks, oldest first, up to the requested limits.
    pub newest: Vec<Chunk>,
    /// First seq the store still has; `last_seq + 1` when it has none.
    pub first_seq: u64,
    /// The node that the stream was moved to because its producer is there.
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

/// What commits with the `step` parts of an append.
#[derive(Clone, Debug, Default)]
pub struct Saved {
    /// For a queued task, the attempt that must still hold it.
    pub attempt: Option<u32>,
    /// That of the last step.
    pub checkpoint: Option<NewCheckpoint>,
    pub steps: Vec<TaskSteps>,
}

/// Chunks to append to one stream.
#[derive(Clone, Debug)]
pub struct Append {
    pub task: TaskId,
    /// From the writer's claim. A stale epoch is fenced off.
    pub epoch: u64,
    /// Contiguous, starting right after the last stored seq.
    pub chunks: Vec<Chunk>,
    /// Whether this moves the task from pending to in progress.
    pub begins_task: bool,
    pub saved: Option<Box<Saved>>,
    pub urgency: Urgency,
    pub now: Timestamp,
}

impl Append {
    /// Bytes of the append's chunks, as [`Chunk::weight`] counts them, and of its records.
    #[must_use]
    pub fn weight(&self) -> usize {
        let steps = self
            .saved
            .iter()
            .flat_map(|saved| &saved.steps)
            .map(|steps| steps.writes.bytes());
        self.chunks.iter().map(Chunk::weight).chain(steps).sum()
    }
}

/// Called once with the outcome of an [`Append`], when it is durable or has failed.
pub type AppendDone = Box<dyn FnOnce(StoreResult<()>) + Send>;

/// The logs of task streams.
#[async_trait]
pub trait StreamStore: Send + Sync + 'static {
    /// Claims a stream, after all appends already submitted to this store. Returns its head with
    /// the newest chunks that fit the limits. The new epoch exceeds all earlier ones in the
    /// database, and older epochs are fenced off even if the new owner never writes. An ended
    /// task's stream is read-only: it is not claimed, and the epoch is 0.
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
    /// Records which node should own a stream, after the owner's appends. Returns `false` and does
    /// not, if the epoch is stale or a node runs that knows no such rule.
    async fn set_producer_node(&self, task: TaskId, epoch: u64, node: SmolStr)
    -> StoreResult<bool>;
    async fn producer_node(&self, task: TaskId) -> StoreResult<Option<SmolStr>>;
    /// Queues an append, waiting only for queue capacity. `done` is called once the chunks are
    /// durable, for each task in submission order.
    async fn append_chunks(&self, append: Append, done: AppendDone);
    /// Chunks with `after < seq <= upto`, oldest first, up to about `bytes_max`. Returns at least
    /// one if any exists.
    async fn read_chunks(
        &self,
        task: TaskId,
        after: u64,
        upto: u64,
        bytes_max: usize,
    ) -> StoreResult<Vec<Chunk>>;
    /// Looks up chunk seqs by idempotency key. Unknown keys are omitted.
    async fn seqs_of_keys(
        &self,
        task: TaskId,
        keys: &[SmolStr],
    ) -> StoreResult<Vec<(SmolStr, u64)>>;
    /// Deletes about `rows_max` chunks of tasks that ended before `ended_before`, each task's
    /// oldest first. Returns the number deleted, 0 once none are left.
    async fn purge_streams(&self, ended_before: Timestamp, rows_max: usize) -> StoreResult<usize>;
}
