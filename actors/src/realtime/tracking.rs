//! Tracks a room's members in presence, once anybody could see them there.
//!
//! In a cluster that is at once: a subscriber on any node may ask for the member list. A lone node knows from its rooms
//! who is in a channel, and tracks nobody until a member with the `presence` action enters. That spares the
//! audience of a broadcast the memory of an entry each.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Weak};

use muster_protocol::agents::presence::Facts;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use smol_str::SmolStr;

use super::member::Member;
use super::room::{Inner, Room, TopicListener};
use super::{Realtime, channel_topic};
use crate::presence::Shown;

/// A presence entry without facts: no view filters peers.
pub(super) fn shown(fields: Json) -> Shown {
    static NO_FACTS: LazyLock<Arc<Facts>> = LazyLock::new(Arc::default);
    Shown { fields, facts: NO_FACTS.clone() }
}

impl Room {
    /// Adds a member. It is tracked under the room's lock, so that a message published on seeing the peer reaches it.
    pub(super) fn admit(&self, realtime: &Realtime, inner: &mut Inner, mut member: Member) {
        let track = |member: &mut Member| {
            let (key, entry) = (member.peer_id().clone(), member.peer.grant.entry());
            member.tracked = Some(Box::new(realtime.presence.track(self.topic().clone(), key, shown(entry))));
        };
        if member.sees_others && inner.observing.is_none() {
            let mut untracked: Vec<_> =
                inner.members.iter_mut().filter(|member| member.tracked.is_none()).collect();
            // Presence shows a peer as its oldest subscription describes it.
            untracked.sort_unstable_by_key(|member| member.number);
            untracked.into_iter().for_each(track);
            let observer = Arc::new(TopicListener(self.myself.clone()));
            inner.observing = Some(realtime.presence.observe(self.topic().clone(), observer));
        }
        if inner.observing.is_some() || !realtime.context.cluster.is_alone() {
            track(&mut member);
        }
        inner.entered = inner.entered.wrapping_add(1);
        member.number = inner.entered;
        inner.members.insert(member);
    }
}

impl Realtime {
    /// The distinct peers in a channel, on all nodes. A peer's oldest subscription describes it.
    #[must_use]
    pub fn peers_in(&self, app: AppId, channel: &str) -> BTreeMap<SmolStr, Json> {
        let topic = channel_topic(app, channel);
        if !self.context.cluster.is_alone() {
            return self.presence.entries(&topic).into_iter().rev().collect();
        }
        let Some(room) = self.open_room(&topic) else { return BTreeMap::new() };
        let mut members: Vec<_> =
            room.inner.lock().members.iter().map(|member| (member.number, member.peer.clone())).collect();
        members.sort_unstable_by_key(|(number, _)| *number);
        members.iter().rev().map(|(_, peer)| (peer.grant.peer.clone(), peer.grant.entry())).collect()
    }

    /// How many connections subscribe to a channel, on all nodes.
    #[must_use]
    pub fn subscriptions(&self, app: AppId, channel: &str) -> usize {
        let topic = channel_topic(app, channel);
        if !self.context.cluster.is_alone() {
            return self.presence.count(&topic);
        }
        self.open_room(&topic).map_or(0, |room| room.inner.lock().members.len())
    }

    fn open_room(&self, topic: &str) -> Option<Arc<Room>> {
        self.rooms.lock().get(topic).and_then(Weak::upgrade)
    }
}
