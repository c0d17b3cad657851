//! The commands for the actor of a task's output stream.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::stream::StreamPeerMessage;
use muster_protocol::cluster::stream_ownership::StreamAccess;
use muster_protocol::streams::chunk::NewChunk;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use muster_store::StoreResult;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::ack::ChunkAck;
use super::losses::CheckedHead;
use super::reader::PendingStreamJoin;
use crate::egress::SubscriberId;

/// The sender of a chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ChunkSender {
    pub agent: AgentId,
    /// Identifies the connection if it is a queue worker.
    pub worker: Option<u64>,
}

/// A chunk for a task that has not begun. Its sender must get a claim first.
pub(super) struct UnclaimedChunk {
    pub sender: ChunkSender,
    pub chunk: NewChunk,
    /// Whether the chunk continues the output of earlier attempts.
    pub resume: bool,
    pub ack: ChunkAck,
}

/// A command for a stream's actor. The large, rare variants are boxed to keep this enum small,
/// because every chunk is moved several times as a command.
pub(super) enum StreamCommand {
    Emit {
        by: AgentId,
        chunk: NewChunk,
        ack: ChunkAck,
    },
    /// Claim the task for the chunk's sender, and then emit the chunk.
    Begin(Box<UnclaimedChunk>),
    /// The attempt that the sender of a [`Self::Begin`] has got, or the queue's error.
    Begun(ChunkSender, Box<Result<u32, Refusal>>),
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
    Fetched(SubscriberId, StoreResult<Vec<(u64, Json)>>),
    Read {
        after: Option<u64>,
        bytes_max: usize,
        reply: oneshot::Sender<Result<StreamReadResult, Refusal>>,
    },
    /// The result of the append that ended with the chunk `last_seq`.
    Stored {
        last_seq: u64,
        result: StoreResult<()>,
    },
    /// The local producers whose chunks the store has fenced, each with its chunk's seq. This follows
    /// the append's [`Self::Stored`], after which the stream knows whether the task has ended.
    Fenced(Vec<(u64, ChunkAck)>),
    /// Crash on purpose, to test recovery.
    Panic,
    /// A message from another node, with the number of the subscription or takeover that it belongs
    /// to.
    Peer {
        node: NodeKey,
        number: u64,
        message: StreamPeerMessage,
    },
    /// Cluster membership has changed.
    MembersChanged,
    /// A node has joined or left, or messages to or from it may have been lost.
    NodeChanged(NodeKey),
    /// The database has entered a new era.
    EraChanged,
    /// The result of this node's attempt to take ownership.
    Claimed(StoreResult<Box<CheckedHead>>),
    /// The result of comparing the stored stream with this node's memory.
    StoreChecked {
        number: u64,
        result: StoreResult<Box<CheckedHead>>,
    },
    /// The result of storing that the stream moves to another node.
    MoveRecorded { is_recorded: bool },
    /// The node that the stream was last moved to, according to the store.
    ProducerNodeRead(StoreResult<Option<SmolStr>>),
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
    TaskRead(StoreResult<Box<Task>>),
    /// An ended task's record and last chunks, read from the store.
    EndedTaskRead(Box<CheckedHead>),
}

impl StreamCommand {
    /// Whether the command is a chunk from a producer on this node.
    pub fn is_emit(&self) -> bool {
        matches!(self, Self::Emit { .. } | Self::Begin(_))
    }

    /// Whether the command only asks for the earlier chunks to be committed.
    pub fn is_flush(&self) -> bool {
        matches!(self, Self::Emit { chunk, .. } if chunk.claim.is_some_and(|claim| claim.is_last))
    }

    /// Whether the command counts as a use of the stream, which delays its unloading.
    pub fn is_activity(&self) -> bool {
        !matches!(
            self,
            Self::MembersChanged
                | Self::NodeChanged(_)
                | Self::EraChanged
                | Self::Stalled(_)
                | Self::StoreChecked { .. }
                | Self::ProducerNodeRead(_)
        )
    }

    /// Returns what the command needs from the stream, or `None` if it can run at any time.
    pub fn access(&self) -> Option<StreamAccess> {
        match self {
            Self::Attach { .. } | Self::Read { .. } => Some(StreamAccess::Read),
            Self::Emit { .. } | Self::Begin(_) => Some(StreamAccess::Write),
            Self::Peer {
                message: StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. },
                ..
            } => Some(StreamAccess::Peer),
            _ => None,
        }
    }

    /// Merges this command into the previous one if possible, and returns whether it did. Chunks
    /// that the owner sent in several messages then reach each local reader in one write.
    pub fn merge_into(&mut self, previous: &mut Self) -> bool {
        match (previous, self) {
            (
                Self::Peer {
                    node,
                    number,
                    message: StreamPeerMessage::Chunks { chunks },
                },
                Self::Peer {
                    node: next_node,
                    number: next_number,
                    message:
                        StreamPeerMessage::Chunks {
                            chunks: next_chunks,
                        },
                },
            ) if node == next_node && number == next_number => {
                chunks.append(next_chunks);
                true
            }
            (Self::TaskChanged, Self::TaskChanged) => true,
            _ => false,
        }
    }

    /// Sends `refusal` to the command's caller, if it has one.
    pub fn refuse(self, refusal: &Refusal) {
        match self {
            Self::Emit { ack, .. } => ack.refuse(refusal),
            Self::Begin(unclaimed) => unclaimed.ack.refuse(refusal),
            // This error is true whatever has kept the stream from running the command.
            Self::Fenced(acks) => {
                for (_, ack) in acks {
                    ack.refuse(&ErrorCode::OwnerUnreachable.into());
                }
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
    /// The stream's generation, which changes whenever the task continues after the store has lost
    /// commits. It is 0 if that has never happened.
    pub generation: u64,
    /// When the task was created.
    pub created_at: Timestamp,
    /// Whether requested chunks before `first_seq` are missing.
    pub truncated: bool,
    pub status: &'static str,
    /// How the task ended. Set only if no chunks follow these.
    pub outcome: Option<TaskOutcome>,
    pub is_held: bool,
}
