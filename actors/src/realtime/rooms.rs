//! Finds and creates rooms, and lists and counts the peers in a channel.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_protocol::admin::live::ChannelRow;
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_store::StoreResult;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::node_requests::PresenceBarrier;
use super::replay::{GAP_WAIT, RETRY_DELAY};
use super::room::{Room, RoomRegistry};
use super::usage::AppMeters;
use crate::context::Context;
use crate::presence::Presence;

/// The longest channel name that is used unchanged in a pubsub topic. Longer names are hashed,
/// because other nodes reject long topics.
const NAME_BYTES_MAX: usize = 128;
/// After a channel's peers are listed, this node keeps observing the channel's presence for a
/// while. These constants limit how many channels are observed in this way, and for how long.
const RECENTLY_LISTED_MAX: usize = 1_000;
const RECENTLY_LISTED_TTL: Duration = Duration::from_secs(30);
/// To list a channel's peers, this node may have to wait for presence entries from other nodes. It
/// waits for at most this many round trips. The peers of a node that has not replied by then are
/// left out of the list.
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

pub struct ChannelRooms {
    context: Arc<Context>,
    presence: Arc<Presence>,
    meters: Arc<AppMeters>,
    registry: Arc<RoomRegistry>,
    /// The topics of channels whose peers were listed recently. This node keeps observing the
    /// presence of these channels, so that it can serve the next page without waiting for other
    /// nodes.
    recently_listed: Mutex<HashSet<SmolStr>>,
    /// Whether a check for missed messages is scheduled.
    is_catch_up_scheduled: AtomicBool,
}

impl ChannelRooms {
    pub(super) fn new(
        context: Arc<Context>,
        presence: Arc<Presence>,
        meters: Arc<AppMeters>,
    ) -> Self {
        Self {
            registry: Arc::new(RoomRegistry::new(context.clone(), presence.clone())),
            context,
            presence,
            meters,
            recently_listed: Mutex::default(),
            is_catch_up_scheduled: AtomicBool::new(false),
        }
    }

    pub(super) fn get(&self, topic: &str) -> Option<Arc<Room>> {
        self.registry.get(topic)
    }

    /// Returns a channel's room, creating it if necessary. The room lives as long as it has
    /// members.
    pub(super) fn get_or_create(&self, app: AppId, channel: &SmolStr) -> Arc<Room> {
        self.registry
            .get_or_create(channel_topic(app, channel), app, channel)
    }

    /// Lists the channels that have subscribers on this node.
    pub(crate) fn local_channels(&self, includes_app: impl Fn(AppId) -> bool) -> Vec<ChannelRow> {
        let rows = self
            .registry
            .all()
            .filter(|room| includes_app(room.app))
            .map(|room| {
                let subscribers = room.member_count();
                ChannelRow {
                    app_id: room.app,
                    name: room.channel.to_string(),
                    subscribers,
                }
            });
        rows.filter(|row| row.subscribers > 0).collect()
    }

    /// Returns the presence entry of each peer in a channel, on all nodes. If a peer has several
    /// subscriptions, the entry of the newest one is used.
    pub(super) async fn peers_in(
        self: &Arc<Self>,
        app: AppId,
        channel: &str,
        barrier: &PresenceBarrier,
    ) -> BTreeMap<SmolStr, Json> {
        let topic = channel_topic(app, channel);
        if !self.context.cluster.is_alone() {
            // When entries are collected into a map, the last entry of each peer wins.
            return self
                .entries_of_all_nodes(topic, barrier)
                .await
                .into_iter()
                .collect();
        }

        let Some(room) = self.get(&topic) else {
            return BTreeMap::new();
        };

        room.members_oldest_first()
            .iter()
            .map(|peer| {
                let grant = &peer.socket().grant;
                (grant.peer.clone(), grant.presence_entry())
            })
            .collect()
    }

    /// Returns a channel's presence entries from the whole cluster. Other nodes send their entries
    /// only while this node observes the topic. If this node has just begun to observe it, the call
    /// waits for the entries to arrive.
    async fn entries_of_all_nodes(
        self: &Arc<Self>,
        topic: SmolStr,
        barrier: &PresenceBarrier,
    ) -> Vec<(SmolStr, Json)> {
        let is_listed = self.recently_listed.lock().contains(&topic);
        // The observer `()` ignores all changes. Registering it only makes the other nodes send
        // their entries.
        let observing = (!is_listed).then(|| self.presence.observe(topic.clone(), Arc::new(())));
        let mut entries = self.presence.entries(&topic);
        for _ in 0..LIST_WAITS_MAX {
            if entries.len() >= self.presence.count(&topic) {
                break;
            }
            barrier.wait().await;
            entries = self.presence.entries(&topic);
        }

        let mut listed = self.recently_listed.lock();
        if observing.is_some() && listed.len() < RECENTLY_LISTED_MAX && listed.insert(topic.clone())
        {
            let rooms = self.clone();
            muster_platform::spawn(async move {
                tokio::time::sleep(RECENTLY_LISTED_TTL).await;
                rooms.recently_listed.lock().remove(&topic);
                drop(observing);
            });
        }

        entries
    }

    /// Counts the connections on all nodes that subscribe to a channel.
    #[must_use]
    pub fn count_subscribers(&self, app: AppId, channel: &str) -> usize {
        let topic = channel_topic(app, channel);
        if !self.context.cluster.is_alone() {
            return self.presence.count(&topic);
        }
        self.get(&topic).map_or(0, |room| room.member_count())
    }

    /// Makes every channel that has history read its missed messages from the store. Call this when
    /// messages between nodes may have been lost.
    pub(crate) fn handle_lost_messages(self: &Arc<Self>) {
        self.meters.recheck_open_questions();
        if self.is_catch_up_scheduled.swap(true, Ordering::AcqRel) {
            return;
        }

        let rooms = self.clone();
        muster_platform::spawn(async move {
            tokio::time::sleep(GAP_WAIT).await;
            rooms.is_catch_up_scheduled.store(false, Ordering::Release);
            if let Err(error) = rooms.catch_up().await {
                tracing::warn!(%error, "cannot check channels for missed messages");
                tokio::time::sleep(RETRY_DELAY).await;
                rooms.handle_lost_messages();
            }
        });
    }

    /// Restarts the numbering of every room after each failover that may have lost messages.
    pub(super) fn watch_for_lost_commits(self: &Arc<Self>) {
        self.context.history.on_each_new_era(
            self,
            |history| history.last_lossy_era,
            |rooms| {
                for room in rooms.registry.all() {
                    room.restart_numbering();
                }
            },
        );
    }

    async fn catch_up(&self) -> StoreResult<()> {
        for room in self.registry.all() {
            if let Some(retention) = self
                .meters
                .for_app(room.app)
                .features(&room.channel)
                .history
            {
                let last_seq = room.history().stored_range(retention).await?.last;
                room.read_up_to(last_seq).await?;
            }
        }
        Ok(())
    }
}
