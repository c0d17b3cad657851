//! Groups: subscribers that share a channel's messages. Each message goes to one member of each
//! group, at most once.
//!
//! Members are tracked in presence on a topic of their channel, so every node knows them all. The
//! publisher picks one round-robin; if that member has left, its node picks another.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Message;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::node_requests::{ROUTED, node_topic};
use super::room::shown;
use super::rooms::Rooms;
use crate::context::Context;
use crate::presence::{Presence, Tracked};
use crate::runtime::cache::Cache;

/// Maximum times a message is rerouted because its member has left.
const TRIES_MAX: u8 = 3;
/// Maximum round-robin counters.
const ROUND_ROBINS_MAX: usize = 65_536;

/// A member of a group, as all nodes know it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GroupMember {
    /// Member id, unique within the channel.
    id: u64,
    by: u64,
    node: SmolStr,
    group: SmolStr,
}

impl GroupMember {
    /// The member's presence key.
    fn key(&self) -> SmolStr {
        let Self {
            id,
            by,
            node,
            group,
        } = self;
        smol_str::format_smolstr!("{id:016x}{by:016x}{node}/{group}")
    }

    fn read(key: &str) -> Option<Self> {
        let number = |at: usize| u64::from_str_radix(key.get(at..at + 16)?, 16).ok();
        let (node, group) = key.get(32..)?.split_once('/')?;
        Some(Self {
            id: number(0)?,
            by: number(16)?,
            node: node.into(),
            group: group.into(),
        })
    }
}

/// A message on its way to a member.
#[derive(Deserialize, Serialize)]
pub(super) struct Routed {
    topic: SmolStr,
    group: SmolStr,
    to: u64,
    tries: u8,
    message: Json,
}

/// The presence topic that tracks a channel's group members.
fn groups_topic(topic: &str) -> SmolStr {
    smol_str::format_smolstr!("groups:{topic}")
}

pub(super) struct Groups {
    context: Arc<Context>,
    presence: Arc<Presence>,
    rooms: Arc<Rooms>,
    /// Round-robin counter per group.
    round_robins: Cache<SmolStr, usize>,
}

impl Groups {
    pub fn new(context: Arc<Context>, presence: Arc<Presence>, rooms: Arc<Rooms>) -> Self {
        Self {
            context,
            presence,
            rooms,
            round_robins: Cache::new(ROUND_ROBINS_MAX),
        }
    }

    /// Tracks connection `by` in presence as the group member `id`.
    pub fn join(&self, topic: &str, group: &str, id: u64, by: u64) -> Tracked {
        let node = self.context.cluster.me().name.clone();
        let member = GroupMember {
            id,
            by,
            node,
            group: group.into(),
        };
        self.presence.track(
            groups_topic(topic),
            member.key(),
            shown(Json::empty_object()),
        )
    }

    /// The members of a channel's groups, except the connection that published `message`.
    fn recipients(&self, topic: &str, message: &Json) -> impl Iterator<Item = GroupMember> + use<> {
        let by = Message::read(message).map_or(0, |message| message.by);
        let entries = self.presence.entries(&groups_topic(topic)).into_iter();
        entries
            .filter_map(|(key, _)| GroupMember::read(&key))
            .filter(move |member| member.by != by)
    }

    /// Delivers a message to one member of each group.
    pub fn publish(&self, topic: &SmolStr, message: &Json) {
        let mut groups: BTreeMap<SmolStr, Vec<GroupMember>> = BTreeMap::new();
        for member in self.recipients(topic, message) {
            groups.entry(member.group.clone()).or_default().push(member);
        }

        for (group, members) in groups {
            let routed = Routed {
                topic: topic.clone(),
                group,
                to: 0,
                tries: 0,
                message: message.clone(),
            };
            self.route(routed, &members);
        }
    }

    /// Delivers a message to one of `members`, round-robin.
    fn route(&self, mut routed: Routed, members: &[GroupMember]) {
        let next = self.round_robins.upsert(
            smol_str::format_smolstr!("{}/{}", routed.topic, routed.group),
            |next| {
                *next = next.wrapping_add(1);
                *next
            },
        );

        for at in 0..members.len() {
            let member = &members[next.wrapping_add(at) % members.len()];
            routed.to = member.id;
            let is_taken = if member.node == self.context.cluster.me().name {
                self.deliver_here(&routed)
            } else {
                let topic = node_topic(&member.node);
                self.context
                    .pubsub
                    .publish_elsewhere(&topic, ROUTED, &Json::of(&routed))
                    > 0
            };
            if is_taken {
                return;
            }
        }

        self.context.metrics.publications_dropped.inc();
    }

    fn deliver_here(&self, routed: &Routed) -> bool {
        self.rooms
            .get(&routed.topic)
            .is_some_and(|room| room.offer(routed.to, &routed.message))
    }

    /// Delivers a message routed here by another node, or reroutes it if the member cannot take it.
    pub fn handle_routed(&self, routed: Routed) {
        if self.deliver_here(&routed) {
            return;
        }
        if routed.tries >= TRIES_MAX {
            self.context.metrics.publications_dropped.inc();
            return;
        }

        let mut others: Vec<_> = self.recipients(&routed.topic, &routed.message).collect();
        others.retain(|member| member.group == routed.group && member.id != routed.to);
        self.route(
            Routed {
                tries: routed.tries + 1,
                ..routed
            },
            &others,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_known_by_its_key() {
        let member = GroupMember {
            id: 7,
            by: u64::MAX,
            node: "a.b-1".into(),
            group: "R & D/é".into(),
        };
        assert_eq!(GroupMember::read(&member.key()), Some(member));

        for nothing in [
            "",
            "a",
            "00000000000000070000000000000007",
            "é000000000000007000000000000000é/a",
        ] {
            assert_eq!(GroupMember::read(nothing), None, "{nothing}");
        }
    }
}
