//! Moves the ownership of a stream to the *producer node*, which is the node that receives the
//! chunks from the worker. A chunk then travels between nodes at most once on its way to a reader.
//!
//! At first, a stream is owned by the node that stored its task, or else by the node to which the
//! task's id hashes. Only the owner decides on a move, and it stores that decision before it gives
//! up the stream. A node that does not hear of the move can therefore read the decision from the
//! store.
//!
//! The stream's *epoch* increases with each change of owner, and starts at `CREATED_EPOCH`.
//! `favoured` is a node that has announced a takeover, and is briefly treated as the owner.

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::owner::owner_with_producer;
use muster_protocol::cluster::stream::{StreamPeerMessage, StreamRequest};
use muster_protocol::streams::chunk::ChunkClaim;
use ractor::ActorRef;
use smol_str::{SmolStr, ToSmolStr};

use super::{Role, State};
use crate::context::settings::StreamOwner;
use crate::ports::store::CREATED_EPOCH;
use crate::runtime::inbox::Wake;
use crate::runtime::span;
use crate::streams::command::StreamCommand;

/// How many chunks in a row another node must forward before the stream makes its first move to
/// that node. A move costs several commits. That is not worthwhile for a response of a single
/// chunk, or for chunks that a load balancer spreads over several nodes.
const FIRST_MOVE_AFTER: u64 = 3;
const MOVE_AGAIN_AFTER: u64 = 64;
const READ_EVERY_MS: u64 = 500;

#[derive(Default)]
pub(super) struct Producer {
    /// The node that the stream was last moved to.
    pub node: Option<SmolStr>,
    /// The node that forwarded the latest chunks, and the number of consecutive chunks from it.
    streak: Option<(NodeKey, u64)>,
    is_move_due: bool,
    next_read_ms: u64,
}

impl Producer {
    pub fn at(node: Option<SmolStr>) -> Self {
        Self {
            node,
            ..Self::default()
        }
    }

    /// Counts consecutive chunks from the same other node, and marks a move as due once there are
    /// enough. A chunk from a local producer resets the count.
    pub fn count(&mut self, command: &StreamCommand, epoch: u64) {
        let has_moved = self.node.is_some() && epoch != CREATED_EPOCH;
        // A flush request has no content, so it does not count as a chunk.
        let is_flush = |claim: Option<ChunkClaim>| claim.is_some_and(|claim| claim.is_last);
        match command {
            StreamCommand::Emit { chunk, .. } if !is_flush(chunk.claim) => self.streak = None,
            StreamCommand::Peer {
                node,
                what:
                    StreamPeerMessage::Request {
                        request: StreamRequest::Emit { chunk, .. },
                        ..
                    },
                ..
            } if !is_flush(chunk.claim) => {
                let before = self.streak.take().filter(|(last, _)| last == node);
                self.is_move_due &= before.is_some();
                let count: u64 = before.map_or(1, |(_, count)| count + 1);
                // The first move is due after a few chunks. Later moves need many more.
                self.is_move_due |= count == FIRST_MOVE_AFTER && !has_moved
                    || count.is_multiple_of(MOVE_AGAIN_AFTER);
                self.streak = Some((node.clone(), count));
            }
            _ => {}
        }
    }

    pub fn take_due_move(&mut self) -> Option<NodeKey> {
        let is_due = std::mem::take(&mut self.is_move_due);
        self.streak
            .as_ref()
            .filter(|_| is_due)
            .map(|(node, _)| node.clone())
    }
}

impl State {
    /// Starts to hand the stream over to `node`.
    ///
    /// The store records the move after this node's pending appends, and the stream accepts no new
    /// chunks while this function waits for that. The next owner therefore does not have to recover
    /// any chunks from this node's journal (the temporary storage for new chunks).
    pub(super) async fn move_to(&mut self, node: NodeKey) {
        let name = node.to_smolstr();
        let may_move = self.registry.settings.owner == StreamOwner::Producer
            && self.ending.is_none()
            // A new attempt of the task may have asked to continue the earlier output. Until that
            // attempt writes a chunk, the request exists only in this actor's memory. Moving the
            // stream to another node would lose the request, so wait.
            && self.resuming <= self.log.attempt()
            && owner_with_producer(self.task.id, Some(&name), &self.registry.members.borrow().nodes) == Some(&node);

        let Role::Owner(owning) = &mut self.role else {
            return;
        };
        if !may_move || owning.leaving {
            return;
        }

        match self
            .registry
            .context
            .store
            .set_producer_node(self.task.id, self.epoch, name.clone())
            .await
        {
            Ok(true) => {
                owning.leaving = true;
                owning.successor = Some(node);
                self.producer = Producer::at(Some(name));
                self.favoured = None;
            }
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "cannot move a stream to its producer"),
        }
    }

    /// Handles the former owner's message that it has moved the stream to `producer_node`.
    pub(super) fn moved(&mut self, myself: &ActorRef<Wake>, producer_node: SmolStr, epoch: u64) {
        if epoch >= self.epoch {
            self.epoch = epoch;
            self.producer = Producer::at(Some(producer_node));
            self.favoured = None;
            // `true` says that the former owner has already released the stream.
            self.settle_released(myself, true);
        }
    }

    /// Reads from the store which node the stream was last moved to. This is needed when nodes
    /// disagree about the owner, because this node may have missed a move.
    pub(super) fn read_producer_node(&mut self) {
        if self.registry.context.environment.monotonic_ms() < self.producer.next_read_ms {
            return;
        }

        self.producer.next_read_ms = u64::MAX;
        let registry = self.registry.clone();
        let handle = self.handle.clone();
        let known = self.producer.node.clone();
        span::spawn(async move {
            let _permit = registry.verifying.acquire().await;
            let stored = registry
                .context
                .store
                .producer_node(handle.task)
                .await
                .ok()
                .flatten();

            let _stream_gone = handle
                .inbox
                .push_always(StreamCommand::ProducerRead { known, stored });
        });
    }

    /// Applies the result of [`Self::read_producer_node`]. `stored` is the node that should own the
    /// stream, according to the store. `known` is the value that was in memory when the read began.
    ///
    /// If the value in memory no longer equals `known`, it changed during the read and may be newer
    /// than `stored`. In that case, `stored` is ignored.
    pub(super) fn producer_read(
        &mut self,
        myself: &ActorRef<Wake>,
        known: Option<&SmolStr>,
        stored: Option<SmolStr>,
    ) {
        self.producer.next_read_ms =
            self.registry.context.environment.monotonic_ms() + READ_EVERY_MS;
        if stored.is_some() && stored.as_ref() != known && self.producer.node.as_ref() == known {
            self.producer.node = stored;
            self.favoured = None;
            // Check again which node should own the stream.
            self.examine(myself);
        }
    }
}
