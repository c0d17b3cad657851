//! A follower takes over the stream by claiming it in the store. The parent module defines the
//! terms.
//!
//! Once the follower has claimed the stream, the store rejects the old owner's writes. The follower
//! therefore first asks the other nodes to *release* the stream, which lets the old owner commit
//! its pending chunks. The follower waits only briefly for their replies.

use super::following::FollowerPhase;
use super::owning::Owner;
use super::{OwnershipEffect, Role, StoredStream, StreamOwnership, StreamSituation};
use crate::base::node_key::NodeKey;
use crate::cluster::stream::StreamPeerMessage;

impl<R> StreamOwnership<R> {
    pub(super) fn start_takeover(&mut self, is_released: bool, situation: &StreamSituation<'_>) {
        let Role::Follower(follower) = &mut self.role else {
            return;
        };

        // A node that is silent or cannot work would not commit anything, so it is not waited for.
        let mut possible_owners = Vec::new();
        for member in &situation.members.nodes {
            if !is_released && member.key != self.setup.me && member.can_work && !member.suspect {
                possible_owners.push(member.key.clone());
            }
        }
        if possible_owners.is_empty() {
            return self.claim(situation);
        }

        let number = follower.number;
        let phase = FollowerPhase::AwaitingRelease(possible_owners.clone());
        follower.enter(phase, situation.now_ms);
        for node in possible_owners {
            self.send(node, number, StreamPeerMessage::Release);
        }
    }

    pub(super) fn stop_awaiting_release_from(
        &mut self,
        node: &NodeKey,
        situation: &StreamSituation<'_>,
    ) {
        if let Role::Follower(follower) = &mut self.role
            && let FollowerPhase::AwaitingRelease(nodes) = &mut follower.phase
        {
            nodes.retain(|awaited| awaited != node);
            if nodes.is_empty() {
                self.claim(situation);
            }
        }
    }

    pub(super) fn claim(&mut self, situation: &StreamSituation<'_>) {
        let witness = self.witness();
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        // This node may have become unable to work while it waited for the release.
        if !situation.members.can_work(&self.setup.me) {
            return follower.enter(FollowerPhase::Searching, situation.now_ms);
        }

        let era = situation.era;
        follower.enter(FollowerPhase::Claiming { era }, situation.now_ms);
        self.effects.push_back(OwnershipEffect::Claim(witness));
    }

    pub(super) fn on_claimed(
        &mut self,
        stored: Option<StoredStream>,
        situation: &StreamSituation<'_>,
    ) {
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        let FollowerPhase::Claiming { era } = follower.phase else {
            return;
        };
        // The claim has failed. A timer runs while the stream has no owner, and will repeat the
        // claim.
        let Some(stored) = stored else {
            return follower.enter(FollowerPhase::Searching, situation.now_ms);
        };
        if stored.has_lost_chunks {
            return self.effects.push_back(OwnershipEffect::ChunksLost);
        }

        let requests = follower.requests.take_all();
        self.role = Role::Owner(Owner::default());
        self.epoch = stored.epoch;
        self.placement.producer_node = stored.producer_node;
        self.replica
            .catch_up(stored.first_seq, stored.last_seq, stored.newest_chunks);
        self.effects.push_back(OwnershipEffect::TookOver(requests));
        self.effects.push_back(OwnershipEffect::CatchUpReaders);
        self.effects.push_back(OwnershipEffect::RunDeferred);

        // A different era means that the database failed over during the claim. The failover may
        // have lost the claim itself, or chunks that the claim has read. The stream therefore
        // pauses until it has been compared with the store again.
        if era != situation.era {
            self.start_doubting();
        }
        // The cluster's members may have changed during the claim.
        self.reconsider_owner(situation);
    }
}
