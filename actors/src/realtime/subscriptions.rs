//! The table of one realtime connection's subscriptions.

use std::sync::Arc;

use muster_protocol::realtime::namespace::SubscribeOptions;
use muster_protocol::realtime::problem::Problem;
use muster_store::types::SubscriptionKey;
use smol_str::SmolStr;
use tokio::sync::OnceCell;

use super::group_workers::{GroupWorker, GroupWorkerIdentity};
use super::patterns::{AppWideSubscription, PatternSubscription};
use super::resume_point::{ResumePoint, SentPosition};
use super::room::Room;
use crate::presence::TrackedMeta;

/// How many subscriptions one connection may have.
const SUBSCRIPTIONS_MAX: usize = 100;
/// How many late acknowledgements are exempt from the rate limit. An acknowledgement is late if
/// this connection did not deliver the message. That happens after a reconnect, when the peer
/// acknowledges messages from its previous connection.
const LATE_ACKS_MAX: u16 = 1_000;

#[derive(Default)]
pub(super) struct SubscriptionTable {
    entries: Vec<SubscriptionEntry>,
    last_generation: u32,
    /// The subscription to all of the app's messages, which the patterns filter. It exists from the
    /// first pattern subscription until the connection ends.
    pattern_feed: Option<Arc<OnceCell<AppWideSubscription>>>,
    /// How many times the peer has acknowledged a message that was not delivered on this
    /// connection.
    late_acks: u16,
}

pub(super) struct SubscriptionEntry {
    /// The name as the client sent it, including any options.
    name: SmolStr,
    /// The number of the latest subscription request for this name. If an older request is still in
    /// progress, it sees that the number has changed and does not modify the entry.
    generation: u32,
    pub target: SubscriptionTarget,
}

pub(super) enum SubscriptionTarget {
    /// The subscription is still being set up.
    Pending,
    Room(RoomMembership),
    Pattern(PatternSubscription),
}

/// A connection's membership in a room, which is this node's set of subscribers to one channel.
/// Dropping it leaves the room.
pub(super) struct RoomMembership {
    pub room: Arc<Room>,
    pub member_id: u64,
    pub group: Option<Box<GroupMembership>>,
    /// Set if the subscription can resume on a new connection.
    pub resume_point: Option<Arc<ResumePoint>>,
}

impl Drop for RoomMembership {
    fn drop(&mut self) {
        self.room.leave(self.member_id);
    }
}

/// Membership in a group of subscribers that divide a channel's messages among themselves.
pub(super) struct GroupMembership {
    pub name: String,
    pub delivery: GroupDeliveryMode,
}

pub(super) enum GroupDeliveryMode {
    /// Publishers pick a member from presence, and expect no acknowledgement.
    RoundRobin { _presence_entry: TrackedMeta },
    /// The member claims messages from the group's work queue.
    WorkQueue(GroupWorker),
}

/// How a subscription request relates to the connection's existing subscriptions.
pub(super) enum SubscribeKind {
    New {
        generation: u32,
    },
    /// The connection is already in the room under this name, and stays there.
    Repeated {
        room: Arc<Room>,
        member_id: u64,
        /// The generation of the request that joined the room.
        generation: u32,
    },
}

impl SubscriptionEntry {
    fn membership(&self) -> Option<&RoomMembership> {
        match &self.target {
            SubscriptionTarget::Room(membership) => Some(membership),
            SubscriptionTarget::Pending | SubscriptionTarget::Pattern(_) => None,
        }
    }

    fn group_worker(&self) -> Option<&GroupWorker> {
        match &self.membership()?.group.as_ref()?.delivery {
            GroupDeliveryMode::WorkQueue(worker) => Some(worker),
            GroupDeliveryMode::RoundRobin { .. } => None,
        }
    }
}

impl SubscriptionTable {
    pub fn names(&self) -> Vec<String> {
        self.entries
            .iter()
            .map(|entry| entry.name.to_string())
            .collect()
    }

    /// Returns the names of the subscriptions that cannot fetch a lost message from the store.
    pub fn names_without_recovery(&self, has_history: impl Fn(&str) -> bool) -> Vec<String> {
        let mut names = Vec::new();
        for entry in &self.entries {
            let can_recover = match &entry.target {
                SubscriptionTarget::Pending => continue,
                SubscriptionTarget::Pattern(_) => false,
                SubscriptionTarget::Room(membership) if membership.group.is_some() => {
                    entry.group_worker().is_some()
                }
                SubscriptionTarget::Room(membership) => has_history(&membership.room.channel),
            };
            if !can_recover {
                names.push(entry.name.to_string());
            }
        }
        names
    }

    /// Decides whether a message on `channel` should be delivered through a pattern subscription.
    /// Returns `None` if no pattern matches, or if an ordinary subscription already delivers the
    /// message. Otherwise, the returned flag says whether to include the sender's metadata.
    pub fn match_patterns(&self, channel: &str) -> Option<bool> {
        let mut with_metadata = None;
        for entry in &self.entries {
            match &entry.target {
                SubscriptionTarget::Pattern(subscription)
                    if subscription.pattern.matches(channel) =>
                {
                    with_metadata =
                        Some(with_metadata.unwrap_or(false) || subscription.with_metadata);
                }
                SubscriptionTarget::Room(membership)
                    if membership.group.is_none() && membership.room.channel == channel =>
                {
                    return None;
                }
                _ => {}
            }
        }

        with_metadata
    }

    /// Returns the cell for the app-wide subscription that all of the connection's patterns share.
    pub fn pattern_feed(&mut self) -> Arc<OnceCell<AppWideSubscription>> {
        self.pattern_feed.get_or_insert_default().clone()
    }

    pub fn group_workers(&self) -> Vec<GroupWorkerIdentity> {
        self.entries
            .iter()
            .filter_map(SubscriptionEntry::group_worker)
            .map(GroupWorker::identity)
            .collect()
    }

    /// Counts an acknowledgement of a message that was not delivered on this connection. The first
    /// `LATE_ACKS_MAX` of these are exempt from the rate limit. Returns whether this one is exempt.
    pub fn count_late_ack(&mut self) -> bool {
        self.late_acks = self.late_acks.saturating_add(1);
        self.late_acks <= LATE_ACKS_MAX
    }

    /// Sets how many messages a group member may process at once.
    pub fn set_slots(&mut self, name: &str, slots: Option<usize>) {
        if let Some(slots) = slots
            && let Some(entry) = self.find(name)
            && let Some(worker) = entry.group_worker()
        {
            worker.set_slots(slots);
        }
    }

    fn find(&mut self, name: &str) -> Option<&mut SubscriptionEntry> {
        self.entries.iter_mut().find(|entry| entry.name == name)
    }

    /// Records a subscription request. A request can replace an existing membership, for example
    /// when it names a different group. The old membership is then returned, so that the caller can
    /// drop it outside the lock.
    pub fn begin(
        &mut self,
        name: &SmolStr,
        options: &SubscribeOptions,
    ) -> Result<(SubscribeKind, Option<SubscriptionTarget>), Problem> {
        self.last_generation = self.last_generation.wrapping_add(1);
        let generation = self.last_generation;

        if let Some(entry) = self.find(name) {
            let mut replaced = None;
            if let Some(membership) = entry.membership() {
                let group_name = membership.group.as_ref().map(|group| group.name.as_str());
                // A request with `slots` (a number of messages to process at once) asks for
                // delivery through the group's work queue.
                let is_same_mode = entry.group_worker().is_some() == options.slots.is_some();
                if group_name == options.group.as_deref() && is_same_mode {
                    let kind = SubscribeKind::Repeated {
                        room: membership.room.clone(),
                        member_id: membership.member_id,
                        generation: entry.generation,
                    };
                    return Ok((kind, None));
                }

                replaced = Some(std::mem::replace(
                    &mut entry.target,
                    SubscriptionTarget::Pending,
                ));
            }

            entry.generation = generation;
            return Ok((SubscribeKind::New { generation }, replaced));
        }

        if self.entries.len() >= SUBSCRIPTIONS_MAX {
            return Err(Problem::ChannelLimitExceeded);
        }
        if self.entries.is_empty() {
            // Most connections have only one subscription.
            self.entries.reserve_exact(1);
        }

        self.entries.push(SubscriptionEntry {
            name: name.clone(),
            generation,
            target: SubscriptionTarget::Pending,
        });
        Ok((SubscribeKind::New { generation }, None))
    }

    /// Returns the entry of a request, unless the client has since unsubscribed or sent a newer
    /// request for the same name.
    pub fn current_entry(&mut self, name: &str, generation: u32) -> Option<&mut SubscriptionEntry> {
        self.find(name)
            .filter(|entry| entry.generation == generation)
    }

    /// Removes a subscription. The caller must drop the result outside the lock.
    pub fn remove(&mut self, name: &str) -> Option<SubscriptionEntry> {
        let index = self.entries.iter().position(|entry| entry.name == name)?;
        Some(self.entries.swap_remove(index))
    }

    /// Removes a subscription that is still pending, and keeps the order of the others.
    pub fn remove_pending(&mut self, name: &str) {
        self.entries.retain(|entry| entry.name != name);
    }

    /// Returns how far each subscription that can resume has been sent.
    pub fn sent_positions(&self) -> Vec<SentPosition> {
        self.collect_positions(Room::last_sent)
    }

    /// Like [`Self::sent_positions`], but also stops the delivery of those subscriptions.
    pub fn leave_resumable_rooms(&self) -> Vec<SentPosition> {
        self.collect_positions(Room::leave_and_get_last_sent)
    }

    /// Returns how far the subscription with this key has been sent.
    pub fn find_sent_position(&self, key: SubscriptionKey) -> Option<SentPosition> {
        for entry in &self.entries {
            if let Some(membership) = entry.membership()
                && let Some(point) = &membership.resume_point
                && point.key == key
            {
                let seq = membership.room.last_sent(membership.member_id);
                return Some(SentPosition::new(point, seq));
            }
        }
        None
    }

    fn collect_positions(&self, last_sent: fn(&Room, u64) -> Option<u64>) -> Vec<SentPosition> {
        let mut positions = Vec::new();
        for membership in self
            .entries
            .iter()
            .filter_map(SubscriptionEntry::membership)
        {
            if let Some(point) = &membership.resume_point {
                let seq = last_sent(&membership.room, membership.member_id);
                positions.push(SentPosition::new(point, seq));
            }
        }
        positions
    }

    /// Removes all subscriptions, which also cancels the pending ones. The caller must drop the
    /// result outside the lock.
    pub fn take_all(&mut self) -> impl Sized + use<> {
        (std::mem::take(&mut self.entries), self.pattern_feed.take())
    }
}
