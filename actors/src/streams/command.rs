//! The commands for the actor of a task's output stream. A `seq` is a chunk's sequence number. In a
//! cluster, one node *owns* the stream and writes it, and the `epoch` increases whenever the owner
//! changes.
//!
//! A task's *provider* is the agent that runs it. Each time a node tries to subscribe to the owner
//! or to become the owner, it uses a new `follow` number.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::stream::StreamPeerMessage;
use muster_protocol::streams::chunk::NewChunk;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::ack::ChunkAck;
use super::reader::PendingStreamJoin;
use crate::egress::SubscriberId;
use crate::ports::store::{StoreError, StreamHead};

/// A command for a stream's actor. The large, rare variants are boxed to keep this enum small,
/// because every chunk is moved several times as a command.
pub(super) enum StreamCommand {
    Emit {
        by: AgentId,
        chunk: NewChunk,
        ack: ChunkAck,
    },
    /// Subscribe a reader, and send it the chunks that follow `after`.
    Attach {
        joining: Box<PendingStreamJoin>,
        after: Option<u64>,
    },
    /// A reader has left.
    Detach(SubscriberId),
    /// A reader's connection can take more data again.
    Drained(SubscriberId),
    /// The result of a store read for a reader.
    Fetched(SubscriberId, Result<Vec<(u64, Json)>, StoreError>),
    Read {
        after: Option<u64>,
        bytes_max: usize,
        reply: oneshot::Sender<Result<StreamReadResult, Refusal>>,
    },
    /// The result of storing the chunks up to the seq `upto`. `epoch` is the stream's epoch at the
    /// time of the write.
    Stored {
        upto: u64,
        epoch: u64,
        result: Result<(), StoreError>,
    },
    /// End the task. If `provider` is set, it must still be the task's provider.
    Finish {
        ending: TaskOutcome,
        by: Option<AgentId>,
        provider: Option<AgentId>,
        /// Whether this is a retry that may already have been applied.
        again: bool,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    },
    /// Give the task to another provider.
    Reassign {
        provider: AgentId,
        by: AgentId,
        /// Whether this is a retry that may already have been applied.
        again: bool,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    },
    /// Crash on purpose, to test recovery.
    Panic,
    /// A message from another node.
    Peer {
        node: NodeKey,
        follow: u64,
        what: StreamPeerMessage,
    },
    /// Cluster membership has changed.
    MembersChanged,
    /// A node has joined or left, or messages to or from it may have been lost.
    NodeChanged(NodeKey),
    /// The result of this node's attempt to take ownership.
    Claimed {
        follow: u64,
        result: Result<Box<StreamHead>, StoreError>,
    },
    /// The stream's current epoch, read from the store.
    Verified(u64),
    /// The result of looking up which node the stream was moved to. `stored` is the node in the
    /// store, and `known` is the node that the actor knew of when the lookup began.
    ProducerRead {
        known: Option<SmolStr>,
        stored: Option<SmolStr>,
    },
    /// When the provider went offline, or `None` if it has returned.
    Stalled(Option<Timestamp>),
    /// The work queue may have changed the task's record.
    TaskChanged,
    /// The task has ended, and its content may have been erased.
    Erased,
    /// A task record that this node's queues have just committed, and the stream's last stored seq
    /// at that moment.
    TaskUpdated {
        task: Box<Task>,
        last_seq: Option<u64>,
    },
    /// The task's record, read from the store.
    TaskRead(Result<Box<Task>, StoreError>),
    /// An ended task's record and last chunks, read from the store.
    EndedTaskRead(Box<StreamHead>),
}

impl StreamCommand {
    /// Whether the command is a chunk from a producer on this node.
    pub fn is_emit(&self) -> bool {
        matches!(self, Self::Emit { .. })
    }

    /// Sends `refusal` to the command's caller, if it has one.
    pub fn refuse(self, refusal: &Refusal) {
        match self {
            Self::Emit { ack, .. } => ack.refuse(refusal),
            Self::Finish { reply, .. } | Self::Reassign { reply, .. } => {
                let _ = reply.send(Err(refusal.clone()));
            }
            Self::Read { reply, .. } => {
                let _ = reply.send(Err(refusal.clone()));
            }
            Self::Attach { joining, .. } => joining.refuse(refusal),
            _ => {}
        }
    }
}

/// What a [`StreamCommand::Read`] found.
#[derive(Clone, Debug)]
pub struct StreamReadResult {
    /// Chunks after the cursor, with their seqs.
    pub chunks: Vec<(u64, Json)>,
    /// Seq of the newest available chunk; 0 if there is none.
    pub seq: u64,
    /// The last seq visible to readers, even if its chunk has been purged.
    pub last_seq: u64,
    /// The first seq that this read could return, or 0 if there are no chunks.
    pub first_seq: u64,
    /// The stream's generation, which changes whenever the task continues after a database restore.
    /// It is 0 if that has never happened.
    pub generation: u64,
    /// Whether requested chunks before `first_seq` are missing.
    pub truncated: bool,
    pub status: &'static str,
    /// How the task ended. Set only if no chunks follow these.
    pub outcome: Option<TaskOutcome>,
}
