//! The behaviour of a stream's actor on the *owner*, the one node of a cluster that writes the
//! stream. The owner serves the *followers*, which are the other nodes that use the stream, and
//! hands the stream over when another node should own it.
//!
//! Each change of owner increments the stream's *epoch*, and the store rejects ("fences") writes
//! with an old epoch. That alone keeps the stream correct.
//!
//! To spare clients the errors that fencing causes, nodes also perform an orderly *handover*. A
//! node that is about to take over asks the other nodes to release the stream, and waits for at
//! most a second. The owner stops appending, waits for its pending commits, notifies its followers
//! and becomes a follower itself. Requests that arrive in the meantime are deferred and then
//! forwarded.
//!
//! Followers report the newest epoch that they know. The owner also rereads the stored epoch when
//! the cluster's membership changes or a connection between nodes is reset. An owner that was
//! replaced therefore finds out even if it never writes.
//!
//! Terms used here:
//!
//! * A `seq` is the sequence number of a chunk of the task's output.
//! * `follow` is the number of one subscription of a follower to the owner.
//! * `log` holds the stream's newest chunks in memory, and `fresh` those that were not yet
//!   submitted to the store.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::stream::{
    StreamPeerMessage, StreamRequest, StreamResponse, WireChunk, WireRefusal,
};
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::log::LogRead;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use ractor::ActorRef;

use super::following::Following;
use super::{Role, State};
use crate::ports::store::StoreError;
use crate::runtime::inbox::Wake;
use crate::streams::ack::{ChunkAck, StreamPeer};
use crate::streams::command::StreamCommand;

/// The owner's followers and handover state.
#[derive(Default)]
pub(super) struct Owning {
    /// The current subscription of each follower.
    followers: BTreeMap<NodeKey, Follower>,
    /// Whether to hand over the stream once pending appends are committed.
    pub leaving: bool,
    /// The next owner, if the stream is being moved to its producer's node.
    pub successor: Option<NodeKey>,
    /// The nodes that are waiting for this node's `Released` message, each with the number of its
    /// request.
    awaiting_release: Vec<(NodeKey, u64)>,
}

struct Follower {
    follow: u64,
    chunks: bool,
}

/// Approximate bytes of chunks per catch-up message.
const CATCH_UP_BYTES: usize = 48 * 1024;

impl Owning {
    /// Returns whether `follow` is the number of the node's current subscription.
    fn has(&self, node: &NodeKey, follow: u64) -> bool {
        self.followers
            .get(node)
            .is_some_and(|known| known.follow == follow)
    }

    pub fn is_followed(&self) -> bool {
        !self.followers.is_empty()
    }

    /// Removes a follower that has failed or may have lost messages. If that node is still alive,
    /// it will subscribe again.
    pub fn forget(&mut self, node: &NodeKey) {
        self.followers.remove(node);
        self.awaiting_release.retain(|(waiting, _)| waiting != node);
    }
}

impl State {
    /// Handles a peer's message according to this node's role.
    pub(super) async fn handle_peer_message(
        &mut self,
        myself: &ActorRef<Wake>,
        node: NodeKey,
        follow: u64,
        message: StreamPeerMessage,
    ) {
        let Role::Owner(owning) = &mut self.role else {
            self.hear_owner(myself, node, follow, message);
            return;
        };

        match message {
            StreamPeerMessage::Release => {
                owning.awaiting_release.push((node.clone(), follow));
                self.favoured = Some((node, self.active_at_ms));
                self.leave(myself);
            }
            StreamPeerMessage::Unfollow => {
                if owning.has(&node, follow) {
                    owning.followers.remove(&node);
                }
            }
            StreamPeerMessage::Follow { epoch, .. }
                if epoch > self.epoch && self.ending.is_none() =>
            {
                // The peer knows a newer epoch, so this owner is stale.
                self.tell(node, follow, StreamPeerMessage::NotOwner);
                self.lose(myself);
            }
            StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. }
                if owning.leaving =>
            {
                self.tell(node, follow, StreamPeerMessage::NotOwner);
            }
            // A repeat of the current follow request.
            StreamPeerMessage::Follow { chunks, .. }
                if owning
                    .followers
                    .get(&node)
                    .is_some_and(|known| known.follow == follow && known.chunks == chunks) => {}
            StreamPeerMessage::Follow { after, chunks, .. } => {
                owning
                    .followers
                    .insert(node.clone(), Follower { follow, chunks });
                self.show_where_it_stands(node, follow, after, chunks);
            }
            StreamPeerMessage::Request {
                number,
                again,
                request,
            } => {
                if owning.has(&node, follow) {
                    let peer = self.peer(node, follow);
                    self.do_request(myself, peer, number, again, request).await;
                } else {
                    self.tell(node, follow, StreamPeerMessage::NotOwner);
                }
            }
            // Late messages from a former owner.
            StreamPeerMessage::Following { .. }
            | StreamPeerMessage::Chunks { .. }
            | StreamPeerMessage::Changed
            | StreamPeerMessage::NotOwner
            | StreamPeerMessage::Responses(_)
            | StreamPeerMessage::Moved { .. }
            | StreamPeerMessage::Released => {}
        }
    }

    /// Returns whether to accept the chunks that `node` forwards under the subscription `follow`.
    pub(super) fn is_follower(&self, node: &NodeKey, follow: u64) -> bool {
        match &self.role {
            Role::Owner(owning) => !owning.leaving && owning.has(node, follow),
            Role::Follower(_) => false,
        }
    }

    pub(super) fn peer(&self, node: NodeKey, follow: u64) -> StreamPeer {
        self.registry.peer(node, self.task.id, follow)
    }

    /// Sends a message about this stream to another node. Returns whether the message was queued.
    pub(super) fn tell(&self, node: NodeKey, follow: u64, message: StreamPeerMessage) -> bool {
        self.peer(node, follow).send(message)
    }

    /// Accepts a new follower by sending it the stream's current state. If `chunks` is set, also
    /// sends the chunks that follow the seq `after`, as far as they are still in memory.
    fn show_where_it_stands(&self, node: NodeKey, follow: u64, after: u64, chunks: bool) {
        let peer = self.peer(node, follow);
        let last_seq = self.shown_seq;
        let mut from = after.max(self.log.first_in_memory() - 1).min(last_seq);
        let epoch = self.epoch;
        let first_seq = self.stored_from;
        let updated_at = self.task.updated_at;
        peer.send(StreamPeerMessage::Following {
            epoch,
            first_seq,
            from,
            last_seq,
            updated_at,
        });

        if !chunks {
            return;
        }

        while let LogRead::Chunks(part) = self.log.read(from, last_seq, CATCH_UP_BYTES) {
            let chunks: Vec<WireChunk> = part.into_iter().cloned().map(WireChunk::from).collect();
            from = chunks.last().map_or(last_seq, |chunk| chunk.seq);
            if !peer.send(StreamPeerMessage::Chunks { chunks }) {
                break;
            }
        }
    }

    /// Sends new chunks to the nodes that want them.
    pub(super) fn tell_followers(&mut self, fresh: &[Chunk]) {
        let Role::Owner(owning) = &self.role else {
            return;
        };

        for (node, follower) in owning
            .followers
            .iter()
            .filter(|(_, follower)| follower.chunks)
        {
            // Send large chunks separately, because a message between nodes can hold only one chunk
            // of the maximum size.
            for batch in fresh
                .chunk_by(|one, next| one.memory_bytes() + next.memory_bytes() <= CATCH_UP_BYTES)
            {
                let chunks = batch.iter().cloned().map(WireChunk::from).collect();
                // A failure can be ignored, because the node subscribes again once it is reachable.
                let _gone = self.tell(
                    node.clone(),
                    follower.follow,
                    StreamPeerMessage::Chunks { chunks },
                );
            }
        }
    }

    /// Notifies followers that the task's record has changed.
    pub(super) fn tell_changed(&self) {
        let Role::Owner(owning) = &self.role else {
            return;
        };
        for (node, follower) in &owning.followers {
            let _gone = self.tell(node.clone(), follower.follow, StreamPeerMessage::Changed);
        }
    }

    /// Handles another node's request to end or reassign the task. Chunks from other nodes are
    /// handled by [`State::as_chunk`] instead.
    async fn do_request(
        &mut self,
        myself: &ActorRef<Wake>,
        peer: StreamPeer,
        number: u64,
        again: bool,
        request: StreamRequest,
    ) {
        let done: Result<Task, Refusal> = match request {
            StreamRequest::Emit { .. } => Err(ErrorCode::Internal.into()),
            StreamRequest::Finish {
                status,
                document,
                by,
                provider,
            } => {
                self.finish(
                    myself,
                    TaskOutcome { status, document },
                    again,
                    by,
                    provider,
                )
                .await
            }
            StreamRequest::Reassign { provider, by } => {
                self.reassign(myself, provider, by, again).await
            }
        };

        if matches!(self.role, Role::Follower(_)) {
            // This node has lost ownership in the meantime. The other node retries with the new
            // owner.
            return;
        }

        let answer = match done {
            Ok(_) => StreamResponse::Done,
            Err(refusal) => StreamResponse::Refused(WireRefusal::from(&refusal)),
        };
        peer.send(StreamPeerMessage::Responses(vec![(number, answer)]));
    }

    /// Converts a forwarded chunk to a local `Emit`. Other commands pass through.
    pub(super) fn as_chunk(&self, command: StreamCommand) -> StreamCommand {
        match command {
            StreamCommand::Peer {
                node,
                follow,
                what:
                    StreamPeerMessage::Request {
                        number,
                        request: StreamRequest::Emit { by, chunk },
                        ..
                    },
            } if self.is_follower(&node, follow) => {
                let ack = ChunkAck::for_peer(self.peer(node, follow), number, self.active_at_ms);
                StreamCommand::Emit {
                    by,
                    chunk: chunk.into_chunk(),
                    ack,
                }
            }
            other => other,
        }
    }

    /// Starts a handover, which completes once pending appends are committed.
    pub(super) fn leave(&mut self, myself: &ActorRef<Wake>) {
        if let Role::Owner(owning) = &mut self.role {
            owning.leaving = true;
        }
        self.let_go_when_stored(myself);
    }

    /// Whether a handover is in progress.
    pub(super) fn is_leaving(&self) -> bool {
        matches!(&self.role, Role::Owner(owning) if owning.leaving)
    }

    /// Completes a handover if no appends are pending.
    pub(super) fn let_go_when_stored(&mut self, myself: &ActorRef<Wake>) {
        if self.is_leaving() && self.appends_pending == 0 && self.fresh.is_empty() {
            self.follow_another(myself);
        }
    }

    /// Steps down after another node has claimed the stream, discarding uncommitted chunks.
    pub(super) fn lose(&mut self, myself: &ActorRef<Wake>) {
        tracing::info!(task = %self.task.id, epoch = self.epoch, "another node owns the stream now");
        let refusal = Refusal::new(ErrorCode::OwnerUnreachable);
        for (_, ack) in self.acks.drain(..) {
            ack.reject_as_former_owner(&refusal);
        }
        self.fresh.clear();
        self.saved = None;
        self.log.truncate(self.log.durable_seq());
        self.follow_another(myself);
    }

    /// Turns this owner into a follower. This notifies the former followers and the nodes that
    /// asked for a release, and then looks for the new owner.
    fn follow_another(&mut self, myself: &ActorRef<Wake>) {
        self.deliver_committed();
        let following = Following::new(
            self.wants_chunks(),
            self.registry.context.environment.monotonic_ms(),
        );
        let Role::Owner(owning) = std::mem::replace(&mut self.role, Role::Follower(following))
        else {
            return;
        };

        self.handle.is_owned_here.store(false, Ordering::Relaxed);
        self.registry.context.metrics.streams_moved.inc();
        let notification = match &owning.successor {
            Some(node) => StreamPeerMessage::Moved {
                producer_node: node.to_string().into(),
                epoch: self.epoch,
            },
            None => {
                self.read_producer_node();
                StreamPeerMessage::NotOwner
            }
        };

        let mut followers = Vec::from_iter(owning.followers);
        // Notify the next owner first, because the other nodes will send it their requests.
        followers.sort_by_key(|(node, _)| Some(node) != owning.successor.as_ref());
        for (node, follower) in followers {
            let _gone = self.tell(node, follower.follow, notification.clone());
        }

        for (node, number) in owning.awaiting_release {
            let _gone = self.tell(node, number, StreamPeerMessage::Released);
        }

        self.run_held_again = true;
        self.settle(myself);
    }

    /// Handles a failed write. If the store rejected the write because another node now owns the
    /// stream, this node becomes a follower. After any other error, the actor stops.
    pub(super) fn fenced(&mut self, myself: &ActorRef<Wake>, error: &StoreError) {
        if self.registry.context.cluster.is_alone() || *error != StoreError::Fenced {
            self.give_up(myself, error);
        } else {
            self.lose(myself);
        }
    }
}
