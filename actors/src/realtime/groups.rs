//! Delivers a channel's messages to groups. A group is a set of subscribers that divide the
//! messages among themselves: each message goes to one member of each group, at most once.
//!
//! Members are tracked in presence, so every node knows all members. The publishing node picks a
//! member round-robin. If that member has left in the meantime, the member's node picks another.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::realtime::frame::MessageEnvelope;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::node_requests::{GROUP_MESSAGE_EVENT, node_topic};
use super::room::presence_meta;
use super::rooms::ChannelRooms;
use crate::context::Context;
use crate::presence::{Presence, TrackedMeta};
use crate::runtime::rate_limits::RateLimitBuckets;

/// How many times a message may be rerouted because the chosen member has left.
const REROUTES_MAX: u8 = 3;
/// The number of groups for which a round-robin counter is cached.
const ROUND_ROBIN_COUNTERS_MAX: usize = 65_536;
/// How often the log may warn that one app has two kinds of group with the same name.
const SHARED_NAME_LOG_RATE: Rate = Rate {
    tokens: 1,
    period_ms: 60_000,
    burst: 5,
};

/// A member of a group. All of its fields are encoded in its presence key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GroupMember {
    /// Member id, unique within the channel.
    id: u64,
    connection_id: u64,
    node: SmolStr,
    group: SmolStr,
}

impl GroupMember {
    /// The member's presence key.
    fn presence_key(&self) -> SmolStr {
        let Self {
            id,
            connection_id,
            node,
            group,
        } = self;
        smol_str::format_smolstr!("{id:016x}{connection_id:016x}{node}/{group}")
    }

    fn from_presence_key(key: &str) -> Option<Self> {
        let parse_hex = |offset: usize| u64::from_str_radix(key.get(offset..offset + 16)?, 16).ok();
        let (node, group) = key.get(32..)?.split_once('/')?;
        Some(Self {
            id: parse_hex(0)?,
            connection_id: parse_hex(16)?,
            node: node.into(),
            group: group.into(),
        })
    }
}

/// A message that is being sent to one member of a group, possibly on another node.
#[derive(Deserialize, Serialize)]
pub(super) struct RoutedGroupMessage {
    topic: SmolStr,
    group: SmolStr,
    /// The id of the chosen member.
    to: u64,
    /// How many times the message has been rerouted.
    tries: u8,
    message: Json,
}

/// The presence topic that tracks a channel's group members.
fn groups_topic(topic: &str) -> SmolStr {
    smol_str::format_smolstr!("groups:{topic}")
}

pub(super) struct GroupRouter {
    context: Arc<Context>,
    presence: Arc<Presence>,
    rooms: Arc<ChannelRooms>,
    /// Round-robin counter per group.
    round_robin_counters: Cache<SmolStr, usize>,
    shared_name_logs: RateLimitBuckets<AppId>,
}

impl GroupRouter {
    pub fn new(context: Arc<Context>, presence: Arc<Presence>, rooms: Arc<ChannelRooms>) -> Self {
        Self {
            context,
            presence,
            rooms,
            round_robin_counters: Cache::new(ROUND_ROBIN_COUNTERS_MAX),
            shared_name_logs: RateLimitBuckets::new(SHARED_NAME_LOG_RATE),
        }
    }

    /// Adds a member to a group. The member leaves when the returned value is dropped.
    pub fn join(
        &self,
        topic: &str,
        group: &str,
        member_id: u64,
        connection_id: u64,
    ) -> TrackedMeta {
        let node = self.context.cluster.me().name.clone();
        let member = GroupMember {
            id: member_id,
            connection_id,
            node,
            group: group.into(),
        };
        self.presence.track(
            groups_topic(topic),
            member.presence_key(),
            presence_meta(Json::empty_object()),
        )
    }

    /// Warns if a non-durable group has members. The caller knows of a durable group with that name.
    pub fn warn_if_name_is_shared(&self, app: AppId, topic: &str, channel: &str, group: &str) {
        let entries = self.presence.entries(&groups_topic(topic)).into_iter();
        let has_members = entries
            .filter_map(|(key, _)| GroupMember::from_presence_key(&key))
            .any(|member| member.group == group);

        let now_ms = self.context.environment.monotonic_ms();
        if has_members && self.shared_name_logs.take(app, now_ms).is_ok() {
            tracing::warn!(%app, channel, group, "a durable and a non-durable group have the same \
                name, and each receives every message. Set `slots` for all members, or for none");
        }
    }

    /// Returns the members of all of a channel's groups, except the connection that published
    /// `message`.
    fn recipients(&self, topic: &str, message: &Json) -> impl Iterator<Item = GroupMember> + use<> {
        let publisher_id =
            MessageEnvelope::parse(message).map_or(0, |message| message.connection_id);
        let entries = self.presence.entries(&groups_topic(topic)).into_iter();
        entries
            .filter_map(|(key, _)| GroupMember::from_presence_key(&key))
            .filter(move |member| member.connection_id != publisher_id)
    }

    /// Delivers a message to one member of each group.
    pub fn publish(&self, topic: &SmolStr, message: &Json) {
        let mut groups: BTreeMap<SmolStr, Vec<GroupMember>> = BTreeMap::new();
        for member in self.recipients(topic, message) {
            groups.entry(member.group.clone()).or_default().push(member);
        }

        for (group, members) in groups {
            let routed = RoutedGroupMessage {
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
    fn route(&self, mut routed: RoutedGroupMessage, members: &[GroupMember]) {
        let counter = self.round_robin_counters.upsert(
            smol_str::format_smolstr!("{}/{}", routed.topic, routed.group),
            |counter| {
                *counter = counter.wrapping_add(1);
                *counter
            },
        );

        for offset in 0..members.len() {
            let member = &members[counter.wrapping_add(offset) % members.len()];
            routed.to = member.id;
            let is_accepted = if member.node == self.context.cluster.me().name {
                self.deliver_locally(&routed)
            } else {
                let topic = node_topic(&member.node);
                let receiving_nodes = self.context.pubsub.publish_to_other_nodes(
                    &topic,
                    GROUP_MESSAGE_EVENT,
                    &Json::from_value(&routed),
                );
                receiving_nodes > 0
            };
            if is_accepted {
                return;
            }
        }

        self.context.metrics.publications_dropped.inc();
    }

    fn deliver_locally(&self, routed: &RoutedGroupMessage) -> bool {
        self.rooms
            .get(&routed.topic)
            .is_some_and(|room| room.offer_to_group_member(routed.to, &routed.message))
    }

    /// Delivers a message that another node has routed here. If the chosen member cannot accept the
    /// message, the message goes to another member of the group.
    pub fn handle_routed(&self, routed: RoutedGroupMessage) {
        if self.deliver_locally(&routed) {
            return;
        }
        if routed.tries >= REROUTES_MAX {
            self.context.metrics.publications_dropped.inc();
            return;
        }

        let mut others: Vec<_> = self.recipients(&routed.topic, &routed.message).collect();
        others.retain(|member| member.group == routed.group && member.id != routed.to);
        self.route(
            RoutedGroupMessage {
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
            connection_id: u64::MAX,
            node: "a.b-1".into(),
            group: "R & D/é".into(),
        };
        assert_eq!(
            GroupMember::from_presence_key(&member.presence_key()),
            Some(member)
        );

        for nothing in [
            "",
            "a",
            "00000000000000070000000000000007",
            "é000000000000007000000000000000é/a",
        ] {
            assert_eq!(GroupMember::from_presence_key(nothing), None, "{nothing}");
        }
    }
}
