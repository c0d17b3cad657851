//! The inputs and outputs of [`super::StreamOwnership`]. The parent module defines the terms.
//!
//! The type parameter `R` is the recipient of the reply to a forwarded request. The state machine
//! only keeps a recipient and hands it back.

use smol_str::SmolStr;

use crate::base::error_code::ErrorCode;
use crate::base::node_key::NodeKey;
use crate::base::time::Timestamp;
use crate::cluster::ClusterMembers;
use crate::cluster::stream::{StreamPeerMessage, StreamRequest, StreamResponse};
use crate::streams::chunk::Chunk;
use crate::streams::witness::StreamWitness;

/// The facts outside the state machine at the moment of an event.
#[derive(Clone, Copy, Debug)]
pub struct StreamSituation<'a> {
    /// Monotonic time.
    pub now_ms: u64,
    pub members: &'a ClusterMembers,
    /// The database's era, a number that rises with each failover. If the event carries a result
    /// from the store, this era must be at least as new as that result.
    pub era: u64,
    /// Whether the task has ended, according to this node's copy of the task.
    pub has_ended: bool,
    /// When this node's copy of the task last changed.
    pub task_updated_at: Timestamp,
    /// Whether anyone on this node reads the stream, or waits to do so.
    pub has_readers: bool,
    /// Whether nobody on this node has used the stream for a while.
    pub is_idle: bool,
}

/// A stream's state in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredStream {
    /// The epoch of the latest claim. It is 0 if there was no claim, or if the task has ended.
    pub epoch: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    /// The newest chunks, oldest first.
    pub newest_chunks: Vec<Chunk>,
    pub producer_node: Option<SmolStr>,
    pub has_ended: bool,
    /// Whether the store has lost chunks. This is found by comparing the stored stream with the
    /// witness, which is the newest chunk that this node knows to be committed.
    pub has_lost_chunks: bool,
}

/// Why the store did not accept a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteFailure {
    /// The write does not continue the stored stream, or has an old epoch.
    Fenced,
    /// The write may or may not have been committed.
    Uncertain,
}

#[derive(Debug)]
pub enum OwnershipEvent<R> {
    /// The stream was loaded on this node.
    Opened,
    /// A batch of events begins. This is when timeouts and a new era are noticed.
    BatchStarted,
    /// A batch of events is over, and its new chunks were submitted to the store. `may_move` says
    /// whether the stream may now move to the node of its producer.
    BatchEnded {
        may_move: bool,
    },
    /// A few seconds have passed.
    Tick,
    /// The stream is being removed from this node's memory.
    Unloading,
    MembersChanged,
    /// A node has left, or messages to or from the node may have been lost.
    NodeChanged(NodeKey),
    /// A message from another node, with the number that the message carries.
    Received {
        from: NodeKey,
        number: u64,
        message: StreamPeerMessage,
    },
    /// An [`OwnershipEffect::Send`] could not be queued.
    SendFailed {
        to: NodeKey,
        number: u64,
    },
    /// A local client's request, which only the owner can perform.
    Forward {
        request: StreamRequest,
        recipient: R,
    },
    /// A read was deferred, so this node needs the stream's chunks.
    ReadDeferred,
    /// The committed chunks must become visible before the batch ends.
    RevealCommitted,
    /// The store has finished the append that ended with the chunk `last_seq`.
    AppendFinished {
        last_seq: u64,
        result: Result<(), WriteFailure>,
    },
    /// This node has a new record of the task, which the followers must read too.
    TaskChanged,
    /// A read of the task has finished, whether or not it succeeded.
    TaskRead,
    /// The task has ended, and this is its complete stream.
    Ended(StoredStream),
    /// The task's content was erased, and this is what remains of its stream.
    Erased(StoredStream),
    /// The result of [`OwnershipEffect::Claim`], or `None` if the claim failed.
    Claimed(Option<StoredStream>),
    /// The result of [`OwnershipEffect::CheckStore`], or `None` if the read failed.
    StoreChecked {
        number: u64,
        stored: Option<StoredStream>,
    },
    /// A reader has found that the store lacks chunks which should be there.
    StoredChunksMissing,
    /// The result of [`OwnershipEffect::RecordMove`].
    MoveRecorded {
        is_recorded: bool,
    },
    /// The store names this producer node, in reply to [`OwnershipEffect::ReadProducerNode`].
    ProducerNodeRead(Option<SmolStr>),
    ProducerNodeUnreadable,
}

/// Something that the caller must do. Effects must be performed in order.
#[derive(Debug, PartialEq)]
pub enum OwnershipEffect<R> {
    Send {
        to: NodeKey,
        number: u64,
        message: StreamPeerMessage,
    },
    /// Start a batch after this many milliseconds.
    WakeIn(u64),
    /// Send these new chunks to the local readers.
    Deliver(Vec<Chunk>),
    /// The visible part of the stream has jumped ahead, so each reader must catch up by itself.
    CatchUpReaders,
    /// Pass the owner's response to the client whose request was forwarded.
    Respond {
        recipient: R,
        response: StreamResponse,
    },
    /// Reject a request that was to be forwarded.
    Refuse {
        recipient: R,
        code: ErrorCode,
    },
    /// Try the deferred work again, before any newer work.
    RunDeferred,
    /// Reject the deferred work, because the stream has had no owner for too long.
    RefuseDeferred,
    /// Claim the stream in the store, and compare the stored stream with the witness.
    Claim(StreamWitness),
    /// Read the stored stream, and compare it with the witness.
    CheckStore {
        number: u64,
        witness: StreamWitness,
    },
    /// Store the stream's new producer node, after the pending appends.
    RecordMove {
        epoch: u64,
        producer_node: SmolStr,
    },
    ReadProducerNode,
    /// Reload the task from the store.
    ReadTask,
    /// This node is now the owner. Perform these requests here, before the deferred work.
    TookOver(Vec<ForwardedRequest<R>>),
    /// This node is no longer the owner. Its uncommitted chunks were discarded.
    SteppedDown,
    /// Unload the stream, unless new work has arrived.
    Unload,
    /// Unload the stream and fail its clients, because memory may no longer match the store.
    Close,
    /// The store has lost chunks that this node has delivered or acknowledged. Report the loss,
    /// tell the readers to start over, and unload the stream.
    ChunksLost,
}

/// A local client's request that the owner has not answered yet.
#[derive(Debug, PartialEq)]
pub struct ForwardedRequest<R> {
    /// Matches the owner's response to the request.
    pub(super) number: u64,
    pub request: StreamRequest,
    pub recipient: R,
}
