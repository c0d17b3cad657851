//! The owner of a stream serves the followers, and hands the stream over when another node should
//! own it. The parent module defines the terms.
//!
//! In a *handover*, the owner stops appending, waits for its pending appends, notifies its
//! followers and becomes a follower itself. An owner also starts a handover when it finds out that
//! another node has replaced it. In that case, the store rejects the pending appends.

use std::collections::BTreeMap;

use super::following::Follower;
use super::{OwnershipEffect, Role, StreamOwnership, StreamSituation, WriteFailure};
use crate::base::node_key::NodeKey;
use crate::cluster::stream::{StreamPeerMessage, WireChunk};
use crate::streams::chunk::Chunk;
use crate::streams::log::LogRead;

/// The approximate size of the chunks in one message.
const MESSAGE_BYTES: usize = 48 * 1024;

#[derive(Default)]
pub(super) struct Owner {
    pub phase: OwnerPhase,
    subscriptions: BTreeMap<NodeKey, Subscription>,
    /// The nodes that wait for this node's `Released` message, each with the number of its request.
    release_requests: BTreeMap<NodeKey, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum OwnerPhase {
    #[default]
    Serving,
    /// The store is recording that the stream moves to its producer node.
    RecordingMove,
    /// A handover is waiting for the pending appends. `successor` is set if the store has recorded
    /// a move to that node.
    Leaving { successor: Option<NodeKey> },
}

/// A follower's current subscription.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Subscription {
    number: u64,
    wants_chunks: bool,
}

impl Owner {
    pub fn has_followers(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    fn is_leaving(&self) -> bool {
        matches!(self.phase, OwnerPhase::Leaving { .. })
    }

    fn has_subscription(&self, node: &NodeKey, number: u64) -> bool {
        self.subscriptions
            .get(node)
            .is_some_and(|subscription| subscription.number == number)
    }
}

impl<R> StreamOwnership<R> {
    /// Returns whether the caller should perform a request that `node` has forwarded with this
    /// subscription number. If not, the caller passes the message to [`Self::handle`].
    #[must_use]
    pub fn accepts_requests_from(&self, node: &NodeKey, number: u64) -> bool {
        match &self.role {
            Role::Owner(owner) => !owner.is_leaving() && owner.has_subscription(node, number),
            Role::Follower(_) => false,
        }
    }

    pub(super) fn receive_as_owner(
        &mut self,
        from: NodeKey,
        number: u64,
        message: &StreamPeerMessage,
        situation: &StreamSituation<'_>,
    ) {
        let Role::Owner(owner) = &mut self.role else {
            return;
        };

        match *message {
            StreamPeerMessage::Release => {
                owner.release_requests.insert(from.clone(), number);
                self.placement.favour(from, situation.now_ms);
                self.start_handover(situation);
            }
            StreamPeerMessage::Unfollow => {
                if owner.has_subscription(&from, number) {
                    owner.subscriptions.remove(&from);
                }
            }
            // The follower knows a newer epoch, so another node has claimed the stream.
            StreamPeerMessage::Follow { epoch, .. }
                if epoch > self.epoch && !situation.has_ended =>
            {
                self.send(from, number, StreamPeerMessage::NotOwner);
                self.start_handover(situation);
            }
            StreamPeerMessage::Follow { after, chunks, .. } if !owner.is_leaving() => {
                let subscription = Subscription {
                    number,
                    wants_chunks: chunks,
                };
                // A follower repeats its request from time to time, which needs no reply.
                if owner.subscriptions.get(&from) != Some(&subscription) {
                    self.accept_follower(from, subscription, after, situation);
                }
            }
            StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. } => {
                self.send(from, number, StreamPeerMessage::NotOwner);
            }
            // These are late messages from the time when this node was a follower.
            StreamPeerMessage::Following { .. }
            | StreamPeerMessage::Chunks { .. }
            | StreamPeerMessage::Changed
            | StreamPeerMessage::NotOwner
            | StreamPeerMessage::Responses(_)
            | StreamPeerMessage::Moved { .. }
            | StreamPeerMessage::Released => {}
        }
    }

    /// Confirms a subscription with a `Following` message. If the follower wants chunks, also sends
    /// the chunks with a seq above `after` that are still in memory.
    fn accept_follower(
        &mut self,
        node: NodeKey,
        subscription: Subscription,
        after: u64,
        situation: &StreamSituation<'_>,
    ) {
        // The reply tells the follower the stream's last visible seq. That seq must include every
        // chunk that has been acknowledged, so the committed chunks are made visible first.
        self.reveal_committed();
        if let Role::Owner(owner) = &mut self.role {
            owner.subscriptions.insert(node.clone(), subscription);
        }

        let log = &self.replica.log;
        let last_seq = self.replica.visible_seq;
        let mut from = after.max(log.first_in_memory() - 1).min(last_seq);
        let confirmation = StreamPeerMessage::Following {
            epoch: self.epoch,
            first_seq: self.replica.first_stored_seq,
            from,
            last_seq,
            updated_at: situation.task_updated_at,
            from_checksum: log.checksum(from),
            last_checksum: log.checksum(last_seq),
            era: situation.era,
        };
        self.send(node.clone(), subscription.number, confirmation);

        if !subscription.wants_chunks {
            return;
        }
        while let LogRead::Chunks(part) = self.replica.log.read(from, last_seq, MESSAGE_BYTES) {
            let chunks: Vec<WireChunk> = part.into_iter().cloned().map(WireChunk::from).collect();
            from = chunks.last().map_or(last_seq, |chunk| chunk.seq);
            let message = StreamPeerMessage::Chunks { chunks };
            self.send(node.clone(), subscription.number, message);
        }
    }

    /// Makes the committed chunks visible, and sends them to the followers and the local readers.
    pub(super) fn reveal_committed(&mut self) {
        let durable_seq = self.replica.log.durable_seq();
        while self.replica.visible_seq < durable_seq {
            let visible_seq = self.replica.visible_seq;
            match self.replica.log.read(visible_seq, durable_seq, usize::MAX) {
                LogRead::Chunks(chunks) => {
                    let chunks: Vec<Chunk> = chunks.into_iter().cloned().collect();
                    self.replica.visible_seq = durable_seq;
                    self.send_to_followers(&chunks);
                    self.effects.push_back(OwnershipEffect::Deliver(chunks));
                }
                LogRead::Stored { upto } => {
                    self.replica.visible_seq = upto;
                    self.effects.push_back(OwnershipEffect::CatchUpReaders);
                }
                LogRead::End => return,
            }
        }
    }

    fn send_to_followers(&mut self, chunks: &[Chunk]) {
        let Role::Owner(owner) = &self.role else {
            return;
        };

        // Large chunks are sent separately, because a message between nodes can hold only one chunk
        // of the maximum size.
        let fit_together =
            |one: &Chunk, next: &Chunk| one.memory_bytes() + next.memory_bytes() <= MESSAGE_BYTES;
        for (node, subscription) in &owner.subscriptions {
            if !subscription.wants_chunks {
                continue;
            }
            for group in chunks.chunk_by(fit_together) {
                let chunks = group.iter().cloned().map(WireChunk::from).collect();
                self.effects.push_back(OwnershipEffect::Send {
                    to: node.clone(),
                    number: subscription.number,
                    message: StreamPeerMessage::Chunks { chunks },
                });
            }
        }
    }

    pub(super) fn tell_followers(&mut self, message: &StreamPeerMessage) {
        let Role::Owner(owner) = &self.role else {
            return;
        };
        for (node, subscription) in &owner.subscriptions {
            self.effects.push_back(OwnershipEffect::Send {
                to: node.clone(),
                number: subscription.number,
                message: message.clone(),
            });
        }
    }

    /// Forgets a node that has failed or may have lost messages. If the node is still alive, it
    /// subscribes again.
    pub(super) fn on_node_changed_as_owner(
        &mut self,
        node: &NodeKey,
        situation: &StreamSituation<'_>,
    ) {
        if let Role::Owner(owner) = &mut self.role {
            owner.subscriptions.remove(node);
            owner.release_requests.remove(node);
        }

        // That node may have claimed the stream without this node hearing of it. An owner normally
        // finds out when the store rejects a write, but this owner may never write again. It
        // therefore checks the store now.
        if !situation.has_ended {
            self.check_store();
        }
    }

    pub(super) fn on_write_failed(
        &mut self,
        failure: WriteFailure,
        situation: &StreamSituation<'_>,
    ) {
        // The store rejects all chunks of an ended task, so this failure does not mean that another
        // node owns the stream.
        if situation.has_ended {
            return;
        }

        match failure {
            WriteFailure::Fenced => self.start_handover(situation),
            WriteFailure::Uncertain => self.effects.push_back(OwnershipEffect::Close),
        }
    }

    pub(super) fn start_handover(&mut self, situation: &StreamSituation<'_>) {
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        // A node without a cluster has nobody to follow, so it reopens the stream instead.
        if self.setup.is_alone {
            self.effects.push_back(OwnershipEffect::Close);
            return;
        }

        if !owner.is_leaving() {
            owner.phase = OwnerPhase::Leaving { successor: None };
        }
        self.finish_handover(situation);
    }

    /// Turns a leaving owner into a follower, once no append is pending.
    pub(super) fn finish_handover(&mut self, situation: &StreamSituation<'_>) {
        let is_leaving = matches!(&self.role, Role::Owner(owner) if owner.is_leaving());
        if !is_leaving || self.pending_appends > 0 {
            return;
        }

        self.reveal_committed();
        self.replica.discard_uncommitted();
        let follower = Follower::new(situation.has_readers, situation.now_ms);
        if let Role::Owner(owner) = std::mem::replace(&mut self.role, Role::Follower(follower)) {
            self.effects.push_back(OwnershipEffect::SteppedDown);
            self.announce_handover(owner, situation);
        }

        self.effects.push_back(OwnershipEffect::RunDeferred);
        self.find_owner(situation);
    }

    fn announce_handover(&mut self, former_role: Owner, situation: &StreamSituation<'_>) {
        let OwnerPhase::Leaving { successor } = former_role.phase else {
            return;
        };
        let announcement = match &successor {
            Some(node) => StreamPeerMessage::Moved {
                producer_node: node.to_string().into(),
                epoch: self.epoch,
            },
            None => {
                self.read_producer_node(situation);
                StreamPeerMessage::NotOwner
            }
        };

        // The next owner is notified first, because the other nodes will send it their requests.
        let mut subscriptions = Vec::from_iter(former_role.subscriptions);
        subscriptions.sort_by_key(|(node, _)| Some(node) != successor.as_ref());
        for (node, subscription) in subscriptions {
            self.send(node, subscription.number, announcement.clone());
        }

        for (node, number) in former_role.release_requests {
            self.send(node, number, StreamPeerMessage::Released);
        }
    }
}
