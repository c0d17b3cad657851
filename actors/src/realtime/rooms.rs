//! The channels that have subscribers on this node.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::admin::live::ChannelRow;
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::node_requests::PresenceBarrier;
use super::replay::{GAP_WAIT, RETRY_DELAY};
use super::room::Room;
use super::usage::Meters;
use crate::context::Context;
use crate::ports::store::StoreResult;
use crate::presence::Presence;
use crate::runtime;

/// Longest channel name used verbatim in a topic. Longer names are hashed, because other nodes
/// reject long topics.
const NAME_BYTES_MAX: usize = 128;
const LISTED_MAX: usize = 1_000;
const LISTED_FOR: Duration = Duration::from_secs(30);
/// Round trips that a list waits for missing entries. A node that stays silent is left out.
const LIST_WAITS_MAX: usize = 3;

pub(super) fn channel_topic(app: AppId, channel: &str) -> SmolStr {
    if channel.len() <= NAME_BYTES_MAX {
        return smol_str::format_smolstr!("v1:{app}/{channel}");
    }
    let hash = hash(&[channel.as_bytes()])
        .iter()
        .fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
    smol_str::format_smolstr!("v1-long:{app}/{hash}")
}

pub struct Rooms {
    pub(super) context: Arc<Context>,
    pub(super) presence: Arc<Presence>,
    meters: Arc<Meters>,
    by_topic: Mutex<HashMap<SmolStr, Weak<Room>>>,
    /// Channels that stay observed after their peers were listed, so that the next page finds the
    /// entries here.
    listed: Mutex<HashSet<SmolStr>>,
    /// Whether a check for missed messages is scheduled.
    is_check_due: AtomicBool,
}

impl Rooms {
    pub(super) fn new(context: Arc<Context>, presence: Arc<Presence>, meters: Arc<Meters>) -> Self {
        Self {
            context,
            presence,
            meters,
            by_topic: Mutex::default(),
            listed: Mutex::default(),
            is_check_due: AtomicBool::new(false),
        }
    }

    pub(super) fn get(&self, topic: &str) -> Option<Arc<Room>> {
        self.by_topic.lock().get(topic).and_then(Weak::upgrade)
    }

    /// Returns or creates a channel's room, which lives as long as it has members.
    pub(super) fn get_or_create(self: &Arc<Self>, app: AppId, channel: &SmolStr) -> Arc<Room> {
        let topic = channel_topic(app, channel);
        let mut rooms = self.by_topic.lock();
        if let Some(room) = rooms.get(&topic).and_then(Weak::upgrade) {
            return room;
        }
        let room = Room::new(topic.clone(), app, channel.clone(), self.clone());
        rooms.insert(topic, Arc::downgrade(&room));
        room
    }

    /// Removes a dropped room from the map.
    pub(super) fn forget(&self, topic: &SmolStr) {
        let mut rooms = self.by_topic.lock();
        // A new room may have replaced it.
        if rooms
            .get(topic)
            .is_some_and(|room| room.strong_count() == 0)
        {
            rooms.remove(topic);
        }
    }

    fn all(&self) -> impl Iterator<Item = Arc<Room>> + use<> {
        // Upgraded outside the lock, because dropping a room takes it.
        let rooms: Vec<_> = self.by_topic.lock().values().cloned().collect();
        rooms.into_iter().filter_map(|room| room.upgrade())
    }

    /// The channels that have subscribers on this node.
    pub(crate) fn channels_here(&self, wanted: impl Fn(AppId) -> bool) -> Vec<ChannelRow> {
        let rows = self.all().filter(|room| wanted(room.app)).map(|room| {
            let subscribers = room.inner.lock().members.len();
            ChannelRow {
                app_id: room.app,
                name: room.channel.to_string(),
                subscribers,
            }
        });
        rows.filter(|row| row.subscribers > 0).collect()
    }

    /// The distinct peers in a channel, on all nodes. A peer's oldest subscription describes it.
    pub(super) async fn peers_in(
        self: &Arc<Self>,
        app: AppId,
        channel: &str,
        barrier: &PresenceBarrier,
    ) -> BTreeMap<SmolStr, Json> {
        let topic = channel_topic(app, channel);
        if !self.context.cluster.is_alone() {
            return self
                .entries_of_all_nodes(topic, barrier)
                .await
                .into_iter()
                .rev()
                .collect();
        }

        let Some(room) = self.get(&topic) else {
            return BTreeMap::new();
        };

        let mut members: Vec<_> = room
            .inner
            .lock()
            .members
            .iter()
            .map(|member| (member.number, member.peer.clone()))
            .collect();
        members.sort_unstable_by_key(|(number, _)| *number);
        members
            .iter()
            .rev()
            .map(|(_, peer)| (peer.grant.peer.clone(), peer.grant.entry()))
            .collect()
    }

    async fn entries_of_all_nodes(
        self: &Arc<Self>,
        topic: SmolStr,
        barrier: &PresenceBarrier,
    ) -> Vec<(SmolStr, Json)> {
        let is_listed = self.listed.lock().contains(&topic);
        let observing = (!is_listed).then(|| self.presence.observe(topic.clone(), Arc::new(())));
        let mut entries = self.presence.entries(&topic);
        for _ in 0..LIST_WAITS_MAX {
            if entries.len() >= self.presence.count(&topic) {
                break;
            }
            barrier.wait().await;
            entries = self.presence.entries(&topic);
        }

        let mut listed = self.listed.lock();
        if observing.is_some() && listed.len() < LISTED_MAX && listed.insert(topic.clone()) {
            let rooms = self.clone();
            runtime::spawn(async move {
                tokio::time::sleep(LISTED_FOR).await;
                rooms.listed.lock().remove(&topic);
                drop(observing);
            });
        }

        entries
    }

    /// How many connections subscribe to a channel, on all nodes.
    #[must_use]
    pub fn count_subscribers(&self, app: AppId, channel: &str) -> usize {
        let topic = channel_topic(app, channel);
        if !self.context.cluster.is_alone() {
            return self.presence.count(&topic);
        }
        self.get(&topic)
            .map_or(0, |room| room.inner.lock().members.len())
    }

    /// Called when publications between nodes may have been lost: rooms with history catch up from
    /// the store.
    pub(crate) fn handle_loss(self: &Arc<Self>) {
        self.meters.forget_questions();
        if self.is_check_due.swap(true, Ordering::AcqRel) {
            return;
        }

        let rooms = self.clone();
        runtime::spawn(async move {
            tokio::time::sleep(GAP_WAIT).await;
            rooms.is_check_due.store(false, Ordering::Release);
            if let Err(error) = rooms.catch_up().await {
                tracing::warn!(%error, "cannot check channels for missed messages");
                tokio::time::sleep(RETRY_DELAY).await;
                rooms.handle_loss();
            }
        });
    }

    async fn catch_up(&self) -> StoreResult<()> {
        for room in self.all() {
            if let Some(retention) = self.meters.of(room.app).features(&room.channel).history {
                room.read_up_to(room.history().span(retention).await?.last)
                    .await?;
            }
        }
        Ok(())
    }
}
