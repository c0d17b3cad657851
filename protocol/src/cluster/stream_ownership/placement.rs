//! Chooses the node that should own a stream. The parent module defines the terms.
//!
//! At first, a stream is owned by the node that stored its task, or else by the node to which the
//! task's id hashes. The stream then *moves* to its producer node, so that a chunk travels between
//! nodes at most once on its way to a reader.
//!
//! Only the owner decides on a move, and it stores that decision before it gives up the stream. A
//! node that does not hear of the move can therefore read the decision from the store.

use smol_str::{SmolStr, ToSmolStr};

use super::owning::OwnerPhase;
use super::{CREATED_EPOCH, OwnershipEffect, Role, StreamOwnership, StreamSituation};
use crate::base::node_key::NodeKey;
use crate::cluster::owner::owner_with_producer;

/// How many chunks in a row another node must forward before the stream makes its first move to
/// that node. A move costs several commits. That is not worthwhile for a response of a single
/// chunk, or for chunks that a load balancer spreads over several nodes.
const FIRST_MOVE_CHUNKS: u64 = 3;
const LATER_MOVE_CHUNKS: u64 = 64;
/// The minimum time between two reads of the stored producer node.
const READ_INTERVAL_MS: u64 = 500;
/// A node that has announced a takeover is treated as the owner for this long, even if the list of
/// cluster members suggests another node.
const FAVOUR_MS: u64 = 3_000;

#[derive(Default)]
pub(super) struct Placement {
    /// The node that the stream was last moved to.
    pub producer_node: Option<SmolStr>,
    /// The node that has announced a takeover, and the time of the announcement.
    favoured: Option<(NodeKey, u64)>,
    /// The node that forwarded the latest chunks, and the number of consecutive chunks from it.
    streak: Option<(NodeKey, u64)>,
    is_move_due: bool,
    /// The node of the move that the store is recording.
    pending_move: Option<NodeKey>,
    /// Set while the producer node is being read from the store. Holds the value that
    /// `producer_node` had when the read started.
    known_before_read: Option<Option<SmolStr>>,
    next_read_ms: u64,
}

impl Placement {
    pub fn new(producer_node: Option<SmolStr>) -> Self {
        Self {
            producer_node,
            ..Self::default()
        }
    }

    pub fn favour(&mut self, node: NodeKey, now_ms: u64) {
        self.favoured = Some((node, now_ms));
    }

    fn set_producer_node(&mut self, node: Option<SmolStr>) {
        self.producer_node = node;
        self.favoured = None;
        self.streak = None;
    }

    /// Ends a read of the stored producer node, and returns whether the result may be used. The
    /// result is out of date if `producer_node` has changed during the read.
    pub fn finish_read(&mut self, now_ms: u64) -> bool {
        self.next_read_ms = now_ms + READ_INTERVAL_MS;
        self.known_before_read.take().as_ref() == Some(&self.producer_node)
    }
}

impl<R> StreamOwnership<R> {
    /// Records that a chunk has arrived from a worker on this node.
    pub fn record_local_chunk(&mut self) {
        self.placement.streak = None;
    }

    /// Records that `node` has forwarded a chunk. Enough chunks in a row make a move due.
    pub fn record_forwarded_chunk(&mut self, node: &NodeKey) {
        let placement = &mut self.placement;
        let count = match &mut placement.streak {
            Some((last_node, count)) if last_node == node => {
                *count += 1;
                *count
            }
            _ => {
                placement.streak = Some((node.clone(), 1));
                placement.is_move_due = false;
                1
            }
        };

        let has_moved = placement.producer_node.is_some() && self.epoch != CREATED_EPOCH;
        let is_first_move_due = !has_moved && count == FIRST_MOVE_CHUNKS;
        placement.is_move_due |= is_first_move_due || count.is_multiple_of(LATER_MOVE_CHUNKS);
    }

    /// Returns the node that should own the stream, according to this node's list of members.
    /// Returns `None` if this node is isolated and cannot tell, or if no node can work.
    pub(super) fn wanted_owner(&self, situation: &StreamSituation<'_>) -> Option<NodeKey> {
        let members = situation.members;
        if let Some((favoured, since_ms)) = &self.placement.favoured
            && situation.now_ms.saturating_sub(*since_ms) < FAVOUR_MS
            && members.can_work(favoured)
        {
            return Some(favoured.clone());
        }

        if members.isolated {
            return None;
        }
        let producer_node = self.placement.producer_node.as_deref();
        owner_with_producer(self.setup.task, producer_node, &members.nodes).cloned()
    }

    /// Starts a handover or a new search if another node should now own the stream.
    pub(super) fn reconsider_owner(&mut self, situation: &StreamSituation<'_>) {
        let wanted_owner = self.wanted_owner(situation);
        match &self.role {
            // An ended stream never changes, so any node can serve it.
            Role::Owner(_) if situation.has_ended => {}
            // An isolated owner keeps the stream for as long as the store accepts its writes.
            Role::Owner(_) => {
                let is_other_wanted = wanted_owner.is_some_and(|node| node != self.setup.me);
                if is_other_wanted || !situation.members.can_work(&self.setup.me) {
                    self.start_handover(situation);
                }
            }
            Role::Follower(follower) => {
                if wanted_owner.is_none() || follower.owner() != wanted_owner.as_ref() {
                    self.find_owner_if_used(situation);
                }
            }
        }
    }

    /// Starts to move the stream to the node that has been forwarding its chunks.
    ///
    /// The store records the move after this node's pending appends, and the stream accepts no
    /// chunks meanwhile. The next owner therefore need not recover chunks from this node's journal.
    pub(super) fn start_due_move(&mut self, may_move: bool, situation: &StreamSituation<'_>) {
        let is_due = std::mem::take(&mut self.placement.is_move_due);
        if !is_due || !may_move || situation.has_ended || !self.may_write() {
            return;
        }
        let (Role::Owner(owner), Some((node, _))) = (&mut self.role, &self.placement.streak) else {
            return;
        };

        let producer_node = node.to_smolstr();
        let nodes = &situation.members.nodes;
        if owner_with_producer(self.setup.task, Some(&producer_node), nodes) != Some(node) {
            return;
        }

        owner.phase = OwnerPhase::RecordingMove;
        self.placement.pending_move = Some(node.clone());
        self.effects.push_back(OwnershipEffect::RecordMove {
            epoch: self.epoch,
            producer_node,
        });
    }

    pub(super) fn on_move_recorded(&mut self, is_recorded: bool, situation: &StreamSituation<'_>) {
        let Some(node) = self.placement.pending_move.take() else {
            return;
        };
        if is_recorded {
            self.placement.set_producer_node(Some(node.to_smolstr()));
        }

        match &mut self.role {
            Role::Owner(owner) if owner.phase == OwnerPhase::RecordingMove && is_recorded => {
                owner.phase = OwnerPhase::Leaving {
                    successor: Some(node),
                };
                self.finish_handover(situation);
            }
            Role::Owner(owner) if owner.phase == OwnerPhase::RecordingMove => {
                owner.phase = OwnerPhase::Serving;
                self.effects.push_back(OwnershipEffect::RunDeferred);
            }
            // A handover started while the store was recording the move.
            _ => self.reconsider_owner(situation),
        }
    }

    /// Handles the former owner's message that it has moved the stream to `producer_node`.
    pub(super) fn on_moved(
        &mut self,
        producer_node: SmolStr,
        epoch: u64,
        situation: &StreamSituation<'_>,
    ) {
        if epoch >= self.epoch {
            self.placement.set_producer_node(Some(producer_node));
            self.find_owner_after_release(true, situation);
        }
    }

    /// Reads from the store where the stream was last moved. Nodes that disagree about the owner do
    /// this, because one of them may have missed a move.
    pub(super) fn read_producer_node(&mut self, situation: &StreamSituation<'_>) {
        let placement = &mut self.placement;
        if placement.known_before_read.is_none() && situation.now_ms >= placement.next_read_ms {
            placement.known_before_read = Some(placement.producer_node.clone());
            self.effects.push_back(OwnershipEffect::ReadProducerNode);
        }
    }

    /// Adopts the producer node that was read from the store. A failover of the database can lose a
    /// move, so `stored` may be `None` even if this node knows of a move.
    pub(super) fn on_producer_node_read(
        &mut self,
        stored: Option<SmolStr>,
        situation: &StreamSituation<'_>,
    ) {
        if self.placement.finish_read(situation.now_ms) && stored != self.placement.producer_node {
            self.placement.set_producer_node(stored);
            self.reconsider_owner(situation);
        }
    }
}
