//! Storage of task channels. A task channel has two streams of chunks: input from the client to the
//! provider, and output in the other direction. It also carries the provider's progress and
//! checkpoints.
//!
//! The sender chooses each chunk's sequence number (`seq`), and chunks may arrive out of order. The
//! store therefore also numbers the chunks in the order of their arrival.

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
    /// The agents that have been notified of the input stream and of the output stream. An entry is
    /// `None` if the stream began before notifications were recorded.
    pub heard_by: [Option<AgentId>; 2],
}

/// The placeholder in [`ChannelState::heard_by`] for a stream of which no agent has been notified
/// yet.
pub const NOBODY: AgentId = AgentId::from_bytes([0; 16]);

impl ChannelState {
    #[must_use]
    pub const fn stream(&self, direction: Direction) -> &StreamState {
        match direction {
            Direction::Input => &self.input,
            Direction::Output => &self.output,
        }
    }

    /// Returns whether `agent` has yet to be notified of a stream. Returns `false` if this is
    /// unknown.
    #[must_use]
    pub fn is_new_to(&self, agent: AgentId, direction: Direction) -> bool {
        let [input, output] = self.heard_by;
        let notified_agent = if direction == Direction::Input {
            input
        } else {
            output
        };
        notified_agent.is_some_and(|notified_agent| notified_agent != agent)
    }
}

/// A stored chunk with its arrival number. Arrival numbers start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredChunk {
    pub nth: u64,
    pub chunk: ChannelChunk,
}

/// Selects chunks, and the order in which they are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkRange {
    /// The chunks with a sequence number above `after`, or all chunks if it is `None`, in sequence
    /// order.
    BySeq {
        after: Option<u64>,
        /// Chunks with a higher arrival number are excluded.
        nth_max: u64,
    },
    /// The chunks that arrived out of order: their sequence number is between `after` and
    /// `before_seq`, but they arrived later than the chunk with the sequence number `before_seq`.
    Late {
        than: u64,
        after: Option<u64>,
        /// Chunks with a higher arrival number are excluded.
        nth_max: u64,
    },
    /// The chunks with an arrival number above `after`, in arrival order.
    ByArrival { after: u64 },
}

impl ChunkRange {
    /// Returns the rest of the range after the chunk `last`.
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
    /// The stream's state when the request was validated.
    pub checked: StreamState,
    /// The result of that validation.
    pub closing: Closing,
}

/// In these methods, an inner `Err` is a rejected request, which has changed nothing.
#[async_trait]
pub trait TaskChannelStore: Send + Sync + 'static {
    async fn task_channel(&self, task: TaskId) -> StoreResult<ChannelState>;
    /// The newest checkpoint of a task.
    async fn checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>>;
    /// Adds the chunks of any number of tasks in order, in one transaction, following
    /// [`muster_protocol::tasks::channel::batch::Batch`]. A chunk from the provider also starts its
    /// task.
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
    /// Closes one stream of a channel. Fails with `Conflict` if the stream has changed since the
    /// request was validated.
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
