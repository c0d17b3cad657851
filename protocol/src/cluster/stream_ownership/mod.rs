//! Decides which node writes a task's stream, and keeps the other nodes' copies up to date. Each
//! node that uses a stream runs one [`StreamOwnership`] for it. The state machine takes an
//! [`OwnershipEvent`], and queues the [`OwnershipEffect`]s that its caller must perform.
//!
//! One node is the stream's *owner*. It gives each chunk a sequence number (`seq`) and writes the
//! chunk to the store. Every other node is a *follower*. A follower receives each chunk once for
//! all of its readers, and forwards its clients' requests to the owner.
//!
//! A node becomes the owner by *claiming* the stream in the store, which raises the stream's epoch.
//! The store rejects ("fences") writes with another epoch. That alone prevents two writers. The
//! messages between nodes only spare clients the errors that fencing causes.
//!
//! An owner may have been replaced without knowing it, so only committed chunks become visible.
//! Otherwise, the next owner could give the same seqs to other chunks, and readers would not
//! notice.
//!
//! A failover of the database starts a new *era*, and may lose committed chunks. Each node
//! therefore compares the store with its own *witness*, the newest chunk that it knows to be
//! committed.
//!
//! The *producer node* is the node that receives the worker's chunks, and is the preferred owner. A
//! node's *replica* is its copy of the stream in memory.
//!
//! # Layout
//! * `owning` serves the followers, and hands the stream over.
//! * `following` finds the owner, and receives its chunks.
//! * `forwarding` sends local requests to the owner.
//! * `taking_over` claims the stream.
//! * `placement` chooses the node that should be the owner.
//! * `checking` compares memory with the store.

mod checking;
mod event;
mod following;
mod forwarding;
mod owning;
mod placement;
mod taking_over;

use std::collections::VecDeque;

use self::checking::StoreChecks;
use self::following::{Follower, FollowerPhase};
use self::owning::{Owner, OwnerPhase};
use self::placement::Placement;
use crate::base::error_code::ErrorCode;
use crate::base::ids::TaskId;
use crate::base::node_key::NodeKey;
use crate::cluster::stream::StreamPeerMessage;
use crate::streams::replica::StreamReplica;
use crate::streams::witness::{ChunkMark, StreamWitness};

pub use self::event::{
    ForwardedRequest, OwnershipEffect, OwnershipEvent, StoredStream, StreamSituation, WriteFailure,
};

/// The epoch that a stream gets when a cluster node creates it together with its task. The stream
/// keeps this epoch until it is claimed again.
pub const CREATED_EPOCH: u64 = 1;

/// The facts about a stream that do not change while it is loaded.
#[derive(Clone, Debug)]
pub struct OwnershipSetup {
    pub task: TaskId,
    pub me: NodeKey,
    /// Whether this node runs without a cluster.
    pub is_alone: bool,
    /// Whether an owner acknowledges a chunk only after its commit.
    pub are_acks_durable: bool,
    /// The first number for subscriptions and store checks. The numbers from here on must not have
    /// been used by this process for the same stream.
    pub first_number: u64,
}

/// A kind of work that may have to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamAccess {
    /// A local reader joins or reads.
    Read,
    /// A chunk is appended.
    Write,
    /// Another node asks to follow the stream, or has forwarded a request.
    Peer,
}

enum Role<R> {
    Owner(Owner),
    /// Another node is the owner, or the owner is not known yet.
    Follower(Follower<R>),
}

/// One node's part in one stream. `R` is the recipient of the reply to a forwarded request.
pub struct StreamOwnership<R> {
    setup: OwnershipSetup,
    role: Role<R>,
    /// The epoch of the owner whose chunks the replica continues.
    epoch: u64,
    replica: StreamReplica,
    /// The newest committed chunk that this node has heard of without receiving it.
    heard_mark: Option<ChunkMark>,
    /// The latest attempt whose forwarded chunk was acknowledged.
    heard_attempt: u32,
    placement: Placement,
    checks: StoreChecks,
    /// The number of appends that the store has not finished yet.
    pending_appends: usize,
    timer_due_ms: Option<u64>,
    next_number: u64,
    /// The queue keeps its capacity, so a chunk's effects need no allocation.
    effects: VecDeque<OwnershipEffect<R>>,
}

impl<R> StreamOwnership<R> {
    /// Starts from a stream that was read from the store. `era` is the database's era before that
    /// read. Unless `is_owner` is set, [`OwnershipEvent::Opened`] starts the search for the owner.
    #[must_use]
    pub fn new(
        setup: OwnershipSetup,
        stored: StoredStream,
        is_owner: bool,
        era: u64,
        now_ms: u64,
    ) -> Self {
        let role = if is_owner {
            Role::Owner(Owner::default())
        } else {
            Role::Follower(Follower::new(false, now_ms))
        };

        Self {
            role,
            epoch: stored.epoch,
            replica: StreamReplica::new(stored.first_seq, stored.last_seq, stored.newest_chunks),
            heard_mark: None,
            heard_attempt: 0,
            placement: Placement::new(stored.producer_node),
            checks: StoreChecks::new(era),
            pending_appends: 0,
            timer_due_ms: None,
            next_number: setup.first_number,
            effects: VecDeque::new(),
            setup,
        }
    }

    /// Applies an event. The caller then takes the effects with [`Self::next_effect`].
    ///
    /// An owner must first submit the chunks that it has appended to the log, unless the event is a
    /// successful [`OwnershipEvent::AppendFinished`] or [`OwnershipEvent::RevealCommitted`].
    pub fn handle(&mut self, event: OwnershipEvent<R>, situation: &StreamSituation<'_>) {
        self.notice_era(situation);
        match event {
            OwnershipEvent::Opened => self.find_owner(situation),
            OwnershipEvent::BatchStarted => {
                self.check_timeouts(situation);
                self.start_era_check();
            }
            OwnershipEvent::BatchEnded { may_move } => {
                self.reveal_committed();
                self.start_era_check();
                self.start_due_move(may_move, situation);
                self.finish_handover(situation);
            }
            OwnershipEvent::Tick => {
                self.effects.shrink_to(4);
                self.renew_subscription(situation);
            }
            OwnershipEvent::Unloading => self.say_goodbye(),
            OwnershipEvent::MembersChanged => self.reconsider_owner(situation),
            OwnershipEvent::NodeChanged(node) => match self.role {
                Role::Owner(_) => self.on_node_changed_as_owner(&node, situation),
                Role::Follower(_) => self.on_node_changed_as_follower(&node, situation),
            },
            OwnershipEvent::Received {
                from,
                number,
                message,
            } => match self.role {
                Role::Owner(_) => self.receive_as_owner(from, number, &message, situation),
                Role::Follower(_) => self.receive_as_follower(from, number, message, situation),
            },
            OwnershipEvent::SendFailed { to, number } => {
                self.on_send_failed(&to, number, situation);
            }
            OwnershipEvent::Forward { request, recipient } => self.forward(request, recipient),
            OwnershipEvent::ReadDeferred => self.subscribe_to_chunks(situation),
            OwnershipEvent::RevealCommitted => self.reveal_committed(),
            OwnershipEvent::AppendFinished { last_seq, result } => {
                self.pending_appends -= 1;
                match result {
                    Ok(()) => self.replica.log.confirm(last_seq),
                    Err(failure) => self.on_write_failed(failure, situation),
                }
            }
            OwnershipEvent::TaskChanged => self.tell_followers(&StreamPeerMessage::Changed),
            OwnershipEvent::TaskRead => self.on_task_read(),
            OwnershipEvent::Ended(stored) => self.on_ended(stored, situation),
            OwnershipEvent::Erased(stored) => {
                self.replica =
                    StreamReplica::new(stored.first_seq, stored.last_seq, stored.newest_chunks);
                self.heard_mark = None;
            }
            OwnershipEvent::Claimed(stored) => self.on_claimed(stored, situation),
            OwnershipEvent::StoreChecked { number, stored } => {
                self.on_store_checked(number, stored, situation);
            }
            OwnershipEvent::StoredChunksMissing => self.check_store(),
            OwnershipEvent::MoveRecorded { is_recorded } => {
                self.on_move_recorded(is_recorded, situation);
            }
            OwnershipEvent::ProducerNodeRead(stored) => {
                self.on_producer_node_read(stored, situation);
            }
            OwnershipEvent::ProducerNodeUnreadable => {
                self.placement.finish_read(situation.now_ms);
            }
        }
    }

    /// Takes the oldest effect that has not been performed yet.
    pub fn next_effect(&mut self) -> Option<OwnershipEffect<R>> {
        self.effects.pop_front()
    }

    /// Returns whether work of this kind must wait for [`OwnershipEffect::RunDeferred`].
    #[must_use]
    pub fn must_defer(&self, access: StreamAccess) -> bool {
        if self.is_in_doubt() {
            return true;
        }

        match (&self.role, access) {
            (Role::Owner(_), StreamAccess::Read) | (Role::Follower(_), StreamAccess::Write) => {
                false
            }
            (Role::Owner(owner), StreamAccess::Write) => owner.phase != OwnerPhase::Serving,
            (Role::Owner(owner), StreamAccess::Peer) => owner.phase == OwnerPhase::RecordingMove,
            (Role::Follower(follower), StreamAccess::Read) => {
                !follower.is_up_to_date(&self.replica)
            }
            // This node may be about to become the owner.
            (Role::Follower(follower), StreamAccess::Peer) => follower.is_taking_over(),
        }
    }

    #[must_use]
    pub fn is_owner(&self) -> bool {
        matches!(self.role, Role::Owner(_))
    }

    /// Returns whether this node may append chunks right now.
    #[must_use]
    pub fn may_write(&self) -> bool {
        self.is_owner() && !self.must_defer(StreamAccess::Write)
    }

    /// Returns whether unloading the stream would interrupt a write, a check or another node.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let has_waiters = match &self.role {
            Role::Owner(owner) => owner.has_followers(),
            Role::Follower(follower) => !follower.requests.is_empty(),
        };
        has_waiters || self.pending_appends > 0 || self.is_in_doubt()
    }

    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    #[must_use]
    pub fn pending_appends(&self) -> usize {
        self.pending_appends
    }

    #[must_use]
    pub fn replica(&self) -> &StreamReplica {
        &self.replica
    }

    /// Gives access to the replica. The caller may always evict chunks, but may append chunks only
    /// if [`Self::may_write`] is true.
    pub fn replica_mut(&mut self) -> &mut StreamReplica {
        &mut self.replica
    }

    /// Records that the caller has submitted an append. [`OwnershipEvent::AppendFinished`] must
    /// follow.
    pub fn record_append(&mut self) {
        self.pending_appends += 1;
    }

    /// Returns what this node knows to be committed.
    #[must_use]
    pub fn witness(&self) -> StreamWitness {
        let log = &self.replica.log;
        let seq = log.durable_seq();
        StreamWitness {
            held: (seq > 0).then(|| ChunkMark::with_body(seq, log.checksum(seq))),
            heard: self.heard_mark,
            attempt: log.attempt().max(self.heard_attempt),
        }
    }

    /// Tells the nodes that depend on this one to stop doing so.
    fn say_goodbye(&mut self) {
        self.tell_followers(&StreamPeerMessage::NotOwner);
        self.refuse_requests(ErrorCode::StoreUnavailable);
        if let Role::Follower(follower) = &self.role
            && let FollowerPhase::Asked(owner) | FollowerPhase::Subscribed(owner) = &follower.phase
        {
            self.send(owner.clone(), follower.number, StreamPeerMessage::Unfollow);
        }
    }

    fn send(&mut self, to: NodeKey, number: u64, message: StreamPeerMessage) {
        self.effects.push_back(OwnershipEffect::Send {
            to,
            number,
            message,
        });
    }

    fn take_number(&mut self) -> u64 {
        self.next_number = self.next_number.wrapping_add(1);
        self.next_number
    }
}

/// Returns whether a node that has not loaded a stream must load it to handle this message.
#[must_use]
pub fn needs_loaded_stream(message: &StreamPeerMessage) -> bool {
    matches!(
        message,
        StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. }
    )
}

/// Returns the reply of a node that has not loaded the stream, or cannot load it.
#[must_use]
pub fn reply_without_stream(message: &StreamPeerMessage) -> Option<StreamPeerMessage> {
    match message {
        StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. } => {
            Some(StreamPeerMessage::NotOwner)
        }
        StreamPeerMessage::Release => Some(StreamPeerMessage::Released),
        StreamPeerMessage::Following { .. } | StreamPeerMessage::Chunks { .. } => {
            Some(StreamPeerMessage::Unfollow)
        }
        StreamPeerMessage::Unfollow
        | StreamPeerMessage::Changed
        | StreamPeerMessage::NotOwner
        | StreamPeerMessage::Responses(_)
        | StreamPeerMessage::Moved { .. }
        | StreamPeerMessage::Released => None,
    }
}

#[cfg(test)]
mod tests;
