//! Groups: subscribers that share a channel's messages. Each message goes to one member of each group, at most once.
//!
//! Members are tracked in presence on a topic of their channel, so every node knows them all. The publisher picks one
//! round-robin; if that member has left, its node picks another.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Said;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::Realtime;
use super::node_requests::{GIVE, answers_to};

/// Maximum times a message is rerouted because its member has left.
const TRIES_MAX: u8 = 3;
/// Maximum round-robin counters; all are reset when it is reached.
const TURNS_MAX: usize = 65_536;

/// Round-robin counter per group.
pub(super) type Turns = HashMap<SmolStr, usize>;

/// A member of a group, as all nodes know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    /// Member id, unique within the channel.
    pub id: u64,
    pub by: u64,
    pub node: SmolStr,
    pub group: SmolStr,
}

impl Place {
    /// The member's presence key.
    pub fn key(&self) -> SmolStr {
        let Self { id, by, node, group } = self;
        smol_str::format_smolstr!("{id:016x}{by:016x}{node}/{group}")
    }

    fn read(key: &str) -> Option<Self> {
        let number = |at: usize| u64::from_str_radix(key.get(at..at + 16)?, 16).ok();
        let (node, group) = key.get(32..)?.split_once('/')?;
        Some(Self { id: number(0)?, by: number(16)?, node: node.into(), group: group.into() })
    }
}

/// A message on its way to a member.
#[derive(Deserialize, Serialize)]
pub(super) struct Given {
    topic: SmolStr,
    group: SmolStr,
    to: u64,
    tries: u8,
    message: Json,
}

/// The presence topic that tracks a channel's group members.
pub(super) fn groups_topic(topic: &str) -> SmolStr {
    smol_str::format_smolstr!("groups:{topic}")
}

impl Realtime {
    fn members(&self, topic: &str) -> impl Iterator<Item = Place> + use<> {
        self.presence.entries(&groups_topic(topic)).into_iter().filter_map(|(key, _)| Place::read(&key))
    }

    /// Delivers a message to one member of each group, excluding the publishing connection.
    pub(super) fn share(&self, topic: &SmolStr, message: &Json) {
        let by = Said::read(message).map_or(0, |said| said.by);
        let mut groups: BTreeMap<SmolStr, Vec<Place>> = BTreeMap::new();
        for place in self.members(topic).filter(|place| place.by != by) {
            groups.entry(place.group.clone()).or_default().push(place);
        }
        for (group, members) in groups {
            let given = Given { topic: topic.clone(), group, to: 0, tries: 0, message: message.clone() };
            self.give(given, &members);
        }
    }

    /// Delivers a message to one of `members`, round-robin.
    fn give(&self, mut given: Given, members: &[Place]) {
        let turn = {
            let mut turns = self.turns.lock();
            if turns.len() >= TURNS_MAX {
                turns.clear();
            }
            let turn = turns.entry(smol_str::format_smolstr!("{}/{}", given.topic, given.group)).or_default();
            *turn = turn.wrapping_add(1);
            *turn
        };
        for at in 0..members.len() {
            let member = &members[turn.wrapping_add(at) % members.len()];
            given.to = member.id;
            let is_given = if member.node == self.context.cluster.me().name {
                self.give_here(&given)
            } else {
                self.context.pubsub.publish_elsewhere(&answers_to(&member.node), GIVE, &Json::of(&given)) > 0
            };
            if is_given {
                return;
            }
        }
        self.context.metrics.publications_dropped.inc();
    }

    fn give_here(&self, given: &Given) -> bool {
        let room = self.rooms.lock().get(&given.topic).and_then(std::sync::Weak::upgrade);
        room.is_some_and(|room| room.give(given.to, &given.message))
    }

    /// Delivers a message routed here by another node, or reroutes it if the member cannot take it.
    pub(super) fn given(&self, given: Given) {
        if self.give_here(&given) {
            return;
        }
        if given.tries >= TRIES_MAX {
            self.context.metrics.publications_dropped.inc();
            return;
        }
        let by = Said::read(&given.message).map_or(0, |said| said.by);
        let others = self.members(&given.topic);
        let others =
            others.filter(|place| place.group == given.group && place.by != by && place.id != given.to);
        let others: Vec<Place> = others.collect();
        self.give(Given { tries: given.tries + 1, ..given }, &others);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_known_by_its_key() {
        let place = Place { id: 7, by: u64::MAX, node: "a.b-1".into(), group: "R & D/é".into() };
        assert_eq!(Place::read(&place.key()), Some(place));
        for nothing in ["", "a", "00000000000000070000000000000007", "é000000000000007000000000000000é/a"] {
            assert_eq!(Place::read(nothing), None, "{nothing}");
        }
    }
}
