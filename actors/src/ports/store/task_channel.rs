//! Storage of task channels: the chunks of both directions, progress and checkpoints.

use async_trait::async_trait;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::batch::PutChunk;
use muster_protocol::tasks::channel::{
    ChannelChunk, Closing, Direction, StreamBounds, StreamState, Taken,
};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::progress::{Checkpoint, Progress};

use super::StoreResult;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelState {
    pub task: Task,
    pub input: StreamState,
    pub output: StreamState,
    pub checkpoint: Option<Checkpoint>,
    /// The agents notified of the client's stream and of the provider's. `None`: the stream began
    /// before this was recorded.
    pub heard_by: [Option<AgentId>; 2],
}

/// In `heard_by`: no agent has been notified of the stream yet.
pub const NOBODY: AgentId = AgentId::from_bytes([0; 16]);

impl ChannelState {
    #[must_use]
    pub const fn stream(&self, direction: Direction) -> &StreamState {
        match direction {
            Direction::Input => &self.input,
            Direction::Output => &self.output,
        }
    }

    /// Whether `agent` has yet to be notified of a stream; `false` if unknown.
    #[must_use]
    pub fn is_new_to(&self, agent: AgentId, direction: Direction) -> bool {
        let [input, output] = self.heard_by;
        let heard_by = if direction == Direction::Input {
            input
        } else {
            output
        };
        heard_by.is_some_and(|heard_by| heard_by != agent)
    }
}

/// A stored chunk, with its number in the order of arrival, from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredChunk {
    pub nth: u64,
    pub chunk: ChannelChunk,
}

/// Which chunks, and in which order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkRange {
    /// In seq order, after `after` (all if `None`).
    BySeq {
        after: Option<u64>,
        /// Chunks with a higher arrival number are excluded.
        nth_max: u64,
    },
    /// Out-of-order chunks: those with a seq between `after` and `than` that arrived after chunk
    /// `than`.
    Late {
        than: u64,
        after: Option<u64>,
        /// Chunks with a higher arrival number are excluded.
        nth_max: u64,
    },
    /// In arrival order, after arrival number `after`.
    ByArrival { after: u64 },
}

impl ChunkRange {
    /// The rest of the range after `last`.
    #[must_use]
    pub fn behind(self, last: &StoredChunk) -> Self {
        let seq = Some(last.chunk.seq);
        match self {
            Self::BySeq { nth_max, .. } => Self::BySeq {
                after: seq,
                nth_max,
            },
            Self::Late { than, nth_max, .. } => Self::Late {
                than,
                after: seq,
                nth_max,
            },
            Self::ByArrival { .. } => Self::ByArrival { after: last.nth },
        }
    }
}

/// A request to close one direction of a task channel.
#[derive(Clone, Copy, Debug)]
pub struct CloseStream {
    pub task: TaskId,
    pub direction: Direction,
    pub by: AgentId,
    /// The stream's state at validation.
    pub checked: StreamState,
    /// The result of validation.
    pub closing: Closing,
}

/// An inner `Err` is a rejection that changed nothing.
#[async_trait]
pub trait TaskChannelStore: Send + Sync + 'static {
    async fn task_channel(&self, task: TaskId) -> StoreResult<ChannelState>;
    /// The newest checkpoint of a task.
    async fn checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>>;
    /// Adds chunks of any tasks in order, in one transaction, following
    /// [`muster_protocol::tasks::channel::batch::Batch`]. A provider's chunk starts its task.
    async fn put_channel_chunks(
        &self,
        puts: Vec<PutChunk>,
        bounds: StreamBounds,
    ) -> StoreResult<Vec<Result<Taken, Refusal>>>;
    /// Returns chunks up to about `bytes_max`, but at least one if any exists.
    async fn read_channel_chunks(
        &self,
        task: TaskId,
        direction: Direction,
        range: ChunkRange,
        bytes_max: usize,
    ) -> StoreResult<Vec<StoredChunk>>;
    /// Records that an agent was notified of a stream.
    async fn note_heard(&self, task: TaskId, direction: Direction, by: AgentId) -> StoreResult<()>;
    /// `Conflict`: the stream has changed since `close.checked`.
    async fn close_channel_stream(
        &self,
        close: CloseStream,
        now: Timestamp,
    ) -> StoreResult<Result<(), Refusal>>;
    /// Records progress reported by the provider.
    async fn set_progress(
        &self,
        task: TaskId,
        by: AgentId,
        progress: Progress,
        now: Timestamp,
    ) -> StoreResult<Result<(), Refusal>>;
    /// Stores the provider's checkpoint, unless a newer one exists. Returns whether it is new.
    async fn set_checkpoint(
        &self,
        task: TaskId,
        by: AgentId,
        checkpoint: Checkpoint,
        now: Timestamp,
    ) -> StoreResult<Result<bool, Refusal>>;
}
