//! Task channels. A task channel has two streams of chunks: input from the client to the provider,
//! and output in the other direction. It also carries the provider's progress and checkpoints.
//!
//! The sender chooses each chunk's sequence number (`seq`), and chunks may arrive out of order. The
//! store therefore also numbers the chunks in the order of their arrival.

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::channel::{
    ChannelChunk, ChannelDirection, ChannelStreamState, StreamTrailer,
};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::progress::Checkpoint;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelState {
    pub task: Task,
    pub input: ChannelStreamState,
    pub output: ChannelStreamState,
    pub checkpoint: Option<Checkpoint>,
    /// When the input or output stream begins, an agent is notified. This records that agent for
    /// each stream, as `[input, output]`. An entry is `None` if the stream was started by an older
    /// release, which did not record notifications.
    pub notified_agents: [Option<AgentId>; 2],
}

/// The value in [`ChannelState::notified_agents`] that means that no agent has been notified of the
/// stream yet.
pub const NOBODY_NOTIFIED: AgentId = AgentId::from_bytes([0; 16]);

impl ChannelState {
    #[must_use]
    pub const fn stream(&self, direction: ChannelDirection) -> &ChannelStreamState {
        match direction {
            ChannelDirection::Input => &self.input,
            ChannelDirection::Output => &self.output,
        }
    }

    /// Returns whether `agent` still needs to be notified of a stream. Returns `false` if there is
    /// no record of who was notified.
    #[must_use]
    pub fn needs_notification(&self, agent: AgentId, direction: ChannelDirection) -> bool {
        let [input, output] = self.notified_agents;
        let notified_agent = if direction == ChannelDirection::Input {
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
    pub arrival_number: u64,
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
        arrival_number_max: u64,
    },
    /// The chunks that arrived out of order. Such a chunk has a lower sequence number than
    /// `before_seq`, but arrived later than the chunk with the number `before_seq`. Only sequence
    /// numbers above `after` are included.
    Late {
        before_seq: u64,
        after: Option<u64>,
        /// Chunks with a higher arrival number are excluded.
        arrival_number_max: u64,
    },
    /// The chunks with an arrival number above `after`, in arrival order.
    ByArrival { after: u64 },
}

impl ChunkRange {
    /// Returns the rest of the range after the chunk `last`.
    #[must_use]
    pub fn remaining_after(self, last: &StoredChunk) -> Self {
        let seq = Some(last.chunk.seq);
        match self {
            Self::BySeq {
                arrival_number_max, ..
            } => Self::BySeq {
                after: seq,
                arrival_number_max,
            },
            Self::Late {
                before_seq,
                arrival_number_max,
                ..
            } => Self::Late {
                before_seq,
                after: seq,
                arrival_number_max,
            },
            Self::ByArrival { .. } => Self::ByArrival {
                after: last.arrival_number,
            },
        }
    }
}

/// A request to close one direction of a task channel.
#[derive(Clone, Copy, Debug)]
pub struct CloseStream {
    pub task: TaskId,
    pub direction: ChannelDirection,
    pub by: AgentId,
    /// The stream's state when the request was validated.
    pub validated_state: ChannelStreamState,
    /// The result of that validation.
    pub closing: StreamTrailer,
}
