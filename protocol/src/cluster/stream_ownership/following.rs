//! A follower finds the stream's owner, subscribes to it, and adds the owner's chunks to its own
//! replica. The parent module defines the terms.
//!
//! Each attempt to find or become the owner has a new number. Messages carry that number, so that
//! the follower can ignore late messages from an earlier attempt.

use super::forwarding::ForwardedRequests;
use super::{OwnershipEffect, Role, StreamOwnership, StreamSituation};
use crate::base::error_code::ErrorCode;
use crate::base::node_key::NodeKey;
use crate::cluster::stream::{StreamPeerMessage, WireChunk};
use crate::streams::chunk::Chunk;
use crate::streams::replica::StreamReplica;
use crate::streams::witness::ChunkMark;

/// How long to wait for the reply to a follow request.
const FOLLOW_TIMEOUT_MS: u64 = 1_500;
/// How long to wait for the other nodes to release the stream before claiming it anyway.
const RELEASE_TIMEOUT_MS: u64 = 1_000;
/// The delay between attempts to find the owner, which is also the interval of the timer.
const RETRY_DELAY_MS: u64 = 100;
/// How long clients wait for the stream to get an owner. This is longer than it takes to detect a
/// node's failure.
const OWNER_WAIT_MS: u64 = 9_000;

pub(super) struct Follower<R> {
    /// The number of the current attempt to find or become the owner.
    pub number: u64,
    pub phase: FollowerPhase,
    phase_since_ms: u64,
    /// The time since which the stream has had no confirmed owner.
    ownerless_since_ms: u64,
    /// Whether this node asks the owner for chunks. A node without readers only forwards requests.
    wants_chunks: bool,
    /// The owner's last seq when it confirmed the subscription. Reads wait until the replica has
    /// this chunk, so that a partial copy is not mistaken for the complete stream.
    confirmed_seq: u64,
    /// Whether the task is being reloaded, because the owner has another record of it.
    awaits_task: bool,
    pub requests: ForwardedRequests<R>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FollowerPhase {
    /// No owner is known.
    Searching,
    /// A follow request was sent to this node.
    Asked(NodeKey),
    /// This node has confirmed that it is the owner.
    Subscribed(NodeKey),
    /// The local node is about to claim the stream, and waits for these nodes to release it.
    AwaitingRelease(Vec<NodeKey>),
    /// The local node's claim is in flight, and began in this era.
    Claiming { era: u64 },
}

/// The fields of [`StreamPeerMessage::Following`].
struct Confirmation {
    epoch: u64,
    era: u64,
    first_seq: u64,
    /// The chunk after which the owner starts to send.
    start: ChunkMark,
    /// The owner's newest chunk.
    newest: ChunkMark,
    has_other_task_record: bool,
}

impl<R> Follower<R> {
    pub fn new(wants_chunks: bool, now_ms: u64) -> Self {
        Self {
            number: 0,
            phase: FollowerPhase::Searching,
            phase_since_ms: now_ms,
            ownerless_since_ms: now_ms,
            wants_chunks,
            confirmed_seq: 0,
            awaits_task: false,
            requests: ForwardedRequests::default(),
        }
    }

    /// Returns the node that is known or presumed to be the owner.
    pub fn owner(&self) -> Option<&NodeKey> {
        match &self.phase {
            FollowerPhase::Asked(owner) | FollowerPhase::Subscribed(owner) => Some(owner),
            _ => None,
        }
    }

    pub fn is_subscribed(&self) -> bool {
        matches!(self.phase, FollowerPhase::Subscribed(_))
    }

    pub fn is_taking_over(&self) -> bool {
        matches!(
            self.phase,
            FollowerPhase::AwaitingRelease(_) | FollowerPhase::Claiming { .. }
        )
    }

    /// Returns whether local readers can be served from the replica.
    pub fn is_up_to_date(&self, replica: &StreamReplica) -> bool {
        self.is_subscribed()
            && self.wants_chunks
            && !self.awaits_task
            && replica.log.last_seq() >= self.confirmed_seq
    }

    pub fn enter(&mut self, phase: FollowerPhase, now_ms: u64) {
        if self.is_subscribed() {
            self.ownerless_since_ms = now_ms;
        }
        self.phase = phase;
        self.phase_since_ms = now_ms;
    }
}

impl<R> StreamOwnership<R> {
    /// Subscribes to the node that should own the stream, or takes over if that is this node.
    pub(super) fn find_owner(&mut self, situation: &StreamSituation<'_>) {
        self.find_owner_after_release(self.epoch == 0, situation);
    }

    /// Like [`Self::find_owner`]. If `is_released` is set, no other node owns the stream, so a
    /// takeover need not ask the other nodes first.
    pub(super) fn find_owner_after_release(
        &mut self,
        is_released: bool,
        situation: &StreamSituation<'_>,
    ) {
        let wanted_owner = self.wanted_owner(situation);
        let number = self.take_number();
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        // With two claims in flight, the older one could commit last. The store would then reject
        // this node's own chunks.
        if follower.is_taking_over() {
            return;
        }

        follower.number = number;
        match wanted_owner {
            Some(owner) if owner == self.setup.me => self.start_takeover(is_released, situation),
            Some(owner) => {
                follower.enter(FollowerPhase::Asked(owner), situation.now_ms);
                self.send_follow_request();
            }
            None => follower.enter(FollowerPhase::Searching, situation.now_ms),
        }
        self.start_timer(situation);
    }

    /// Like [`Self::find_owner`], but unloads the stream instead if nobody on this node uses it. The
    /// owner may be unreachable only from this node, and may still be serving its own clients.
    pub(super) fn find_owner_if_used(&mut self, situation: &StreamSituation<'_>) {
        if situation.is_idle && !self.is_busy() {
            self.effects.push_back(OwnershipEffect::Unload);
            // The timer continues the search if the stream is not unloaded after all.
            self.say_goodbye();
            self.retry_search_later(situation);
        } else {
            self.find_owner(situation);
        }
    }

    /// Forgets the presumed owner, and schedules another attempt to find the owner.
    pub(super) fn retry_search_later(&mut self, situation: &StreamSituation<'_>) {
        if let Role::Follower(follower) = &mut self.role
            && !follower.is_taking_over()
        {
            follower.enter(FollowerPhase::Searching, situation.now_ms);
        }
        self.start_timer(situation);
    }

    fn send_follow_request(&mut self) {
        let Role::Follower(follower) = &self.role else {
            return;
        };
        let Some(owner) = follower.owner() else {
            return;
        };

        let request = StreamPeerMessage::Follow {
            after: self.replica.log.last_seq(),
            epoch: self.epoch,
            chunks: follower.wants_chunks,
        };
        self.send(owner.clone(), follower.number, request);
    }

    fn start_timer(&mut self, situation: &StreamSituation<'_>) {
        if self.timer_due_ms.is_none() {
            self.timer_due_ms = Some(situation.now_ms + RETRY_DELAY_MS);
            self.effects
                .push_back(OwnershipEffect::WakeIn(RETRY_DELAY_MS));
        }
    }

    /// Retries what has timed out, and rejects the work that has waited too long for an owner.
    pub(super) fn check_timeouts(&mut self, situation: &StreamSituation<'_>) {
        let now_ms = situation.now_ms;
        if self
            .timer_due_ms
            .take_if(|due_ms| *due_ms <= now_ms)
            .is_none()
        {
            return;
        }
        let Role::Follower(follower) = &self.role else {
            return;
        };

        let phase_ms = now_ms.saturating_sub(follower.phase_since_ms);
        let ownerless_ms = now_ms.saturating_sub(follower.ownerless_since_ms);
        let is_taking_over = follower.is_taking_over();
        let has_timed_out = match follower.phase {
            FollowerPhase::Subscribed(_) => return,
            FollowerPhase::Searching => phase_ms >= RETRY_DELAY_MS,
            FollowerPhase::Asked(_) => phase_ms >= FOLLOW_TIMEOUT_MS,
            FollowerPhase::AwaitingRelease(_) => phase_ms >= RELEASE_TIMEOUT_MS,
            // Every store call has its own timeout.
            FollowerPhase::Claiming { .. } => false,
        };

        if ownerless_ms >= OWNER_WAIT_MS {
            self.refuse_requests(ErrorCode::OwnerUnreachable);
            self.effects.push_back(OwnershipEffect::RefuseDeferred);
        }

        if has_timed_out && is_taking_over {
            self.claim(situation);
        } else if has_timed_out {
            self.read_producer_node(situation);
            self.find_owner_if_used(situation);
        }
        self.start_timer(situation);
    }

    /// Asks the owner for chunks, unless this node receives them already.
    pub(super) fn subscribe_to_chunks(&mut self, situation: &StreamSituation<'_>) {
        if let Role::Follower(follower) = &mut self.role
            && !follower.wants_chunks
        {
            follower.wants_chunks = true;
            self.find_owner(situation);
        }
    }

    /// Stops receiving chunks if no reader is left. Otherwise, repeats the follow request in case
    /// the owner has dropped this follower unnoticed.
    pub(super) fn renew_subscription(&mut self, situation: &StreamSituation<'_>) {
        let Role::Follower(follower) = &mut self.role else {
            return;
        };

        if follower.wants_chunks && !situation.has_readers {
            follower.wants_chunks = false;
            self.find_owner(situation);
        } else if follower.is_subscribed() {
            self.send_follow_request();
        } else {
            self.start_timer(situation);
        }
    }

    pub(super) fn on_node_changed_as_follower(
        &mut self,
        node: &NodeKey,
        situation: &StreamSituation<'_>,
    ) {
        self.stop_awaiting_release_from(node, situation);
        if matches!(&self.role, Role::Follower(follower) if follower.owner() == Some(node)) {
            self.find_owner_if_used(situation);
        }
    }

    pub(super) fn on_send_failed(
        &mut self,
        node: &NodeKey,
        number: u64,
        situation: &StreamSituation<'_>,
    ) {
        // An owner need not act, because a follower subscribes again once it is reachable.
        let Role::Follower(follower) = &self.role else {
            return;
        };
        if follower.number != number {
            return;
        }

        if follower.owner() == Some(node) {
            self.retry_search_later(situation);
        } else {
            self.stop_awaiting_release_from(node, situation);
        }
    }

    /// Handles a message from the owner, or from a node that takes this node for the owner.
    pub(super) fn receive_as_follower(
        &mut self,
        from: NodeKey,
        number: u64,
        message: StreamPeerMessage,
        situation: &StreamSituation<'_>,
    ) {
        let Role::Follower(follower) = &self.role else {
            return;
        };
        let is_current = follower.number == number;
        let is_from_owner = is_current && follower.owner() == Some(&from);
        // Chunks and responses count only after the owner's confirmation has been accepted.
        let is_from_confirmed_owner = is_from_owner && follower.is_subscribed();

        match message {
            StreamPeerMessage::Release => self.send(from, number, StreamPeerMessage::Released),
            StreamPeerMessage::Released if is_current => {
                self.stop_awaiting_release_from(&from, situation);
            }
            StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. } => {
                self.send(from, number, StreamPeerMessage::NotOwner);
                self.read_producer_node(situation);
            }
            StreamPeerMessage::Moved {
                producer_node,
                epoch,
            } => self.on_moved(producer_node, epoch, situation),
            StreamPeerMessage::Following {
                epoch,
                first_seq,
                from: start_seq,
                last_seq,
                updated_at,
                from_checksum,
                last_checksum,
                era,
            } if is_from_owner => {
                let confirmation = Confirmation {
                    epoch,
                    era,
                    first_seq,
                    start: ChunkMark::with_body(start_seq, from_checksum),
                    newest: ChunkMark::with_body(last_seq, last_checksum),
                    has_other_task_record: updated_at != situation.task_updated_at,
                };
                self.on_confirmation(from, &confirmation, situation);
            }
            StreamPeerMessage::NotOwner if is_from_owner => self.retry_search_later(situation),
            StreamPeerMessage::Changed if is_from_owner => {
                self.effects.push_back(OwnershipEffect::ReadTask);
            }
            StreamPeerMessage::Chunks { chunks } if is_from_confirmed_owner => {
                self.receive_chunks(chunks, situation);
            }
            StreamPeerMessage::Responses(responses) if is_from_confirmed_owner => {
                self.receive_responses(responses);
            }
            _ => {}
        }
    }

    fn on_confirmation(
        &mut self,
        owner: NodeKey,
        confirmation: &Confirmation,
        situation: &StreamSituation<'_>,
    ) {
        // The sender has been replaced. It learns that from the epoch in the follow request.
        let is_former_owner = confirmation.epoch != 0 && confirmation.epoch < self.epoch;
        if is_former_owner && !situation.has_ended {
            return self.retry_search_later(situation);
        }
        // The owner has not noticed a failover yet, and may offer chunks that the store has lost.
        if confirmation.era < situation.era {
            return self.retry_search_later(situation);
        }
        if !situation.has_ended && !self.is_continued_by(confirmation, situation.era) {
            self.check_store_unless_checking();
            return self.retry_search_later(situation);
        }

        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        // The replica of an ended task is complete, and takes nothing from the owner.
        let receives_chunks = follower.wants_chunks && !situation.has_ended;
        follower.enter(FollowerPhase::Subscribed(owner), situation.now_ms);
        follower.awaits_task = confirmation.has_other_task_record;
        follower.confirmed_seq = if receives_chunks {
            confirmation.newest.seq
        } else {
            0
        };
        self.epoch = self.epoch.max(confirmation.epoch);
        self.replica.first_stored_seq = confirmation.first_seq;

        // The owner no longer has the earlier chunks in memory, so readers get those from the store.
        if receives_chunks && confirmation.start.seq > self.replica.log.last_seq() {
            self.replica.log.skip_to(confirmation.start.seq);
            self.replica.visible_seq = confirmation.start.seq;
            self.hear_of(confirmation.newest);
            self.effects.push_back(OwnershipEffect::CatchUpReaders);
        }

        if confirmation.has_other_task_record {
            self.effects.push_back(OwnershipEffect::ReadTask);
        }
        self.effects.push_back(OwnershipEffect::RunDeferred);
        self.send_all_requests();
    }

    /// Returns whether the owner certainly has every chunk that this node knows of. A new owner
    /// lacks some of them if the store lost commits before that owner's claim.
    fn is_continued_by(&self, confirmation: &Confirmation, era: u64) -> bool {
        // An epoch identifies an owner only within one era, because a failover can lose a claim and
        // issue its epoch again.
        if confirmation.epoch == self.epoch && confirmation.era == era {
            return true;
        }

        let held_seq = self.replica.log.last_seq();
        let has_held_chunks = held_seq == 0
            || self.replica.log.checksum(held_seq).is_some_and(|checksum| {
                confirmation.start == ChunkMark::with_body(held_seq, Some(checksum))
            });
        has_held_chunks && self.heard_mark.is_none_or(|mark| mark.seq <= held_seq)
    }

    /// Remembers a committed chunk that this node has not received.
    pub(super) fn hear_of(&mut self, mark: ChunkMark) {
        if self.heard_mark.is_none_or(|known| known.seq < mark.seq) {
            self.heard_mark = Some(mark);
        }
    }

    /// Adds the owner's chunks to the replica. If there is a gap, subscribes again.
    fn receive_chunks(&mut self, chunks: Vec<WireChunk>, situation: &StreamSituation<'_>) {
        if situation.has_ended {
            return;
        }

        let previous_seq = self.replica.log.last_seq();
        let mut new_chunks = Vec::with_capacity(chunks.len());
        let mut has_gap = false;
        for chunk in chunks.into_iter().map(Chunk::from) {
            if chunk.seq <= self.replica.log.last_seq() {
                continue;
            }
            has_gap = !self.replica.log.append_durable(chunk.clone());
            if has_gap {
                break;
            }
            new_chunks.push(chunk);
        }

        let last_seq = self.replica.log.last_seq();
        if !new_chunks.is_empty() {
            self.replica.visible_seq = last_seq;
            self.effects.push_back(OwnershipEffect::Deliver(new_chunks));
        }

        if has_gap {
            self.find_owner(situation);
        } else if let Role::Follower(follower) = &self.role
            && (previous_seq + 1..=last_seq).contains(&follower.confirmed_seq)
        {
            self.effects.push_back(OwnershipEffect::RunDeferred);
        }
    }

    /// Lets the waiting readers proceed. If the read failed, they see the cached task.
    pub(super) fn on_task_read(&mut self) {
        if let Role::Follower(follower) = &mut self.role
            && std::mem::take(&mut follower.awaits_task)
        {
            self.effects.push_back(OwnershipEffect::RunDeferred);
        }
    }
}
