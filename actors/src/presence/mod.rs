//! Tracks who is present on each topic, and publishes that list to the clients that watch the
//! topic. As in Phoenix Presence, each connection adds one *meta* (a JSON object of public fields)
//! under a key such as the agent's id.
//!
//! A *watcher* is a client that receives a snapshot of a topic's list, followed by diffs. One actor
//! sends all snapshots and diffs, so all watchers see them in the same order. A new watcher gets
//! its snapshot right after a diff, so it sees every entry exactly once.
//!
//! Changes are collected for [`COALESCE_MS`] and then sent as one diff. Sending them is called a
//! *flush*. The first change after an idle period is flushed immediately.
//!
//! A flush sends this node's changes to the other nodes before it sends them to watchers. Changes
//! from other nodes arrive as ordinary commands. They are applied to the same topics as local
//! changes, and reach watchers with the next flush.
//!
//! A watcher's *view* is its filter on the entries, and its *viewer* is the identity that decides
//! which entries it may see. An *observer* is a callback inside the server that receives a topic's
//! changes. `replicas` keeps this node's entries in sync with the other nodes.

mod actor;
mod compact_topics;
mod observers;
pub mod online;
pub(crate) mod remote_agents;
mod replication;
mod watchers;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use muster_platform::environment::Environment;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::PresenceView;
use muster_protocol::agents::presence::{
    PresenceAttributes, PresenceDiff, PresenceMeta, TrackId, phx_ref,
};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::cluster::presence::{
    PresenceEntryId, PresenceReplicator, ReplicationLimits, WatcherEvent,
};
use muster_protocol::limits::Limits;
use muster_protocol::wire::phoenix::event;
use parking_lot::Mutex;
use ractor::ActorRef;
use smol_str::SmolStr;

use self::compact_topics::CompactTopics;
pub use self::observers::{ObserverGuard, PresenceObserver};
use self::remote_agents::RemoteAgents;
use self::replication::ReplicationEvent;
pub use self::watchers::WatchGuard;
use self::watchers::{PresenceTopic, TopicWatcher};
use crate::egress::{EventBurst, SubscriberHandle, SubscriberId};
use crate::metric_definitions::Metrics;
use crate::ports::cluster::Cluster;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::inbox_actor;
use crate::runtime::supervisor::ChildSpec;

/// How long changes are batched into one diff.
pub const COALESCE_MS: u64 = 50;

/// The capacity of the inbox. Commands come from joins and leaves, so the number of sockets limits
/// how many there can be.
const INBOX_COMMANDS_MAX: usize = 4_194_304;

/// The keys a watcher does not see.
pub type HiddenKeys = HashSet<SmolStr>;

pub struct Presence {
    inbox: Inbox<PresenceCommand>,
    state: Mutex<PresenceActorState>,
    next_track_id: AtomicU64,
    environment: Environment,
    metrics: Arc<Metrics>,
    cluster: Arc<dyn Cluster>,
    remote_agents: RemoteAgents,
    /// The size of the messages from other nodes that are waiting in the inbox.
    peer_message_bytes: AtomicUsize,
    peer_message_bytes_max: usize,
    /// How many messages from other nodes have been dropped since the last warning, because they
    /// would have exceeded `peer_message_bytes_max`.
    dropped_peer_messages: AtomicU64,
    /// The maximum total size of the events from other nodes that may wait for the next flush.
    remote_events_bytes_max: usize,
}

struct PresenceActorState {
    topics: HashMap<SmolStr, PresenceTopic>,
    compact_topics: CompactTopics,
    /// The topics that the next flush must visit.
    dirty_topics: BTreeSet<SmolStr>,
    replicas: PresenceReplicator,
    /// Events from other nodes, delivered with the next flush.
    remote_events: Vec<WatcherEvent>,
    remote_events_bytes: usize,
    /// The number of rejected updates from other nodes that have not been logged yet.
    rejected_updates: u64,
    /// A random value that is part of each `phx_ref` (the id of a presence entry), so that
    /// different nodes generate different ids.
    salt: u64,
    ref_counter: u64,
    flushed_at_ms: Option<u64>,
    /// The earliest time at which local changes are next sent to other nodes.
    next_push_ms: u64,
    tick_pending: bool,
    /// Callbacks waiting for the next flush.
    flush_callbacks: Vec<FlushCallback>,
}

/// Called once all pending changes have been published.
pub type FlushCallback = Box<dyn FnOnce() + Send>;

enum PresenceCommand {
    Track {
        topic: SmolStr,
        key: SmolStr,
        id: TrackId,
        public_meta: PublicMeta,
    },
    Update {
        topic: SmolStr,
        key: SmolStr,
        id: TrackId,
        public_meta: PublicMeta,
    },
    Untrack {
        topic: SmolStr,
        key: SmolStr,
        id: TrackId,
    },
    Watch {
        topic: SmolStr,
        watcher: TopicWatcher,
    },
    Unwatch {
        topic: SmolStr,
        subscriber_id: SubscriberId,
    },
    Hide {
        viewer: AgentId,
        hidden: Option<Arc<HiddenKeys>>,
    },
    SendEvent {
        topic: SmolStr,
        key: SmolStr,
        event: &'static str,
        payload: Json,
    },
    Observe {
        topic: SmolStr,
        number: u64,
        observer: Arc<dyn PresenceObserver>,
    },
    Unobserve {
        topic: SmolStr,
        number: u64,
    },
    NotifyWhenFlushed(FlushCallback),
    /// The queue of a slow watcher's connection has free capacity again.
    Drained {
        topic: SmolStr,
        subscriber_id: SubscriberId,
    },
    /// A second has passed.
    SecondElapsed,
    /// A cluster event.
    Cluster(ReplicationEvent),
}

/// The part of a presence entry (a meta) that is published to clients.
#[derive(Clone, Debug, PartialEq)]
pub struct PublicMeta {
    /// A JSON object.
    pub fields: Json,
    /// The attributes by which a client can filter the presence list.
    pub facts: Arc<PresenceAttributes>,
}

impl PublicMeta {
    fn into_meta(self, id: TrackId, phx_ref: SmolStr, rank: u64) -> PresenceMeta {
        PresenceMeta {
            id,
            phx_ref,
            phx_ref_prev: None,
            rank,
            fields: self.fields,
            attributes: self.facts,
        }
    }
}

/// A meta that has been added to a topic. Dropping this guard removes the meta.
pub struct TrackedMeta {
    presence: Arc<Presence>,
    topic: SmolStr,
    key: SmolStr,
    id: TrackId,
    public_meta: PublicMeta,
}

impl TrackedMeta {
    /// Replaces the fields. Does nothing if they are unchanged.
    pub fn update(&mut self, public_meta: &PublicMeta) {
        if self.public_meta == *public_meta {
            return;
        }

        self.public_meta = public_meta.clone();
        let topic = self.topic.clone();
        let key = self.key.clone();
        let command = PresenceCommand::Update {
            topic,
            key,
            id: self.id,
            public_meta: public_meta.clone(),
        };
        let _ = self.presence.inbox.push_always(command);
    }
}

impl Drop for TrackedMeta {
    fn drop(&mut self) {
        let topic = std::mem::take(&mut self.topic);
        let key = std::mem::take(&mut self.key);
        let _ = self.presence.inbox.push_always(PresenceCommand::Untrack {
            topic,
            key,
            id: self.id,
        });
    }
}

impl Presence {
    #[must_use]
    pub fn new(
        environment: Environment,
        metrics: Arc<Metrics>,
        cluster: Arc<dyn Cluster>,
        limits: &Limits,
    ) -> Arc<Self> {
        let salt = u64::from_be_bytes(environment.random());
        Arc::new(Self {
            inbox: Inbox::new(INBOX_COMMANDS_MAX),
            state: Mutex::new(PresenceActorState::new(
                PresenceReplicator::new(cluster.me(), ReplicationLimits::from(limits)),
                salt,
            )),
            next_track_id: AtomicU64::new(1),
            environment,
            metrics,
            cluster,
            remote_agents: RemoteAgents::default(),
            peer_message_bytes: AtomicUsize::new(0),
            dropped_peer_messages: AtomicU64::new(0),
            peer_message_bytes_max: limits.presence_inbox_bytes_max,
            remote_events_bytes_max: limits.presence_tells_bytes_max,
        })
    }

    #[must_use]
    pub fn child(self: &Arc<Self>) -> ChildSpec {
        inbox_actor::child(self)
    }

    /// Adds a meta to a topic under `key`. The meta stays until the returned guard is dropped.
    #[must_use]
    pub fn track(
        self: &Arc<Self>,
        topic: impl Into<SmolStr>,
        key: impl Into<SmolStr>,
        public_meta: PublicMeta,
    ) -> TrackedMeta {
        let id = self.next_track_id.fetch_add(1, Ordering::Relaxed);
        let topic = topic.into();
        let key = key.into();
        let command = PresenceCommand::Track {
            topic: topic.clone(),
            key: key.clone(),
            id,
            public_meta: public_meta.clone(),
        };
        let _ = self.inbox.push_always(command);
        TrackedMeta {
            presence: self.clone(),
            topic,
            key,
            id,
            public_meta,
        }
    }

    /// Sends a subscriber the topic's presence list (`presence_state`), and then every change to
    /// the list. An entry is left out if its key is in `hidden`, if `viewer` may not see it, or if
    /// it does not match the filter `view`.
    #[must_use]
    pub fn watch(
        self: &Arc<Self>,
        topic: &str,
        subscriber: &Arc<SubscriberHandle>,
        viewer: Viewer,
        view: PresenceView,
        hidden: Option<Arc<HiddenKeys>>,
    ) -> WatchGuard {
        let topic = SmolStr::from(topic);
        let watcher = TopicWatcher {
            subscriber: subscriber.clone(),
            viewer,
            view: Arc::new(view),
            hidden,
        };

        let _ = self.inbox.push_always(PresenceCommand::Watch {
            topic: topic.clone(),
            watcher,
        });
        WatchGuard {
            presence: self.clone(),
            topic,
            subscriber_id: subscriber.id(),
        }
    }

    /// Returns the agents that are watching any topic on this node.
    #[must_use]
    pub fn viewers(&self) -> HashSet<AgentId> {
        let state = self.state.lock();
        let topics = state.topics.values();
        topics.flat_map(PresenceTopic::viewers).collect()
    }

    /// Replaces the keys hidden from an agent, on every topic it watches.
    pub fn hide(&self, viewer: AgentId, hidden: Option<Arc<HiddenKeys>>) {
        let _ = self
            .inbox
            .push_always(PresenceCommand::Hide { viewer, hidden });
    }

    /// Sends an event to those watchers of the topic, on all nodes, that can see `key`. Other nodes
    /// deliver the event after all earlier presence changes.
    pub fn send_event(&self, topic: &str, key: &str, event: &'static str, payload: Json) {
        let command = PresenceCommand::SendEvent {
            topic: topic.into(),
            key: key.into(),
            event,
            payload,
        };
        let _ = self.inbox.push_always(command);
    }

    /// Disconnects stalled watchers, and sends other nodes a digest (a checksum of this node's
    /// entries) so that they can detect missed changes. This must be called once a second.
    pub fn every_second(&self) {
        let _ = self.inbox.push_always(PresenceCommand::SecondElapsed);
    }

    /// Applies pending commands and flushes if due. Returns the callbacks that are ready to run.
    fn apply_pending(self: &Arc<Self>, myself: &ActorRef<Wake>, wake: &Wake) -> Vec<FlushCallback> {
        let mut state = self.state.lock();
        if matches!(wake, Wake::Tick) {
            state.tick_pending = false;
        }

        for command in self.inbox.take() {
            state.apply(command, self);
        }

        if !state.has_pending_changes() {
            return std::mem::take(&mut state.flush_callbacks);
        }
        if state.tick_pending {
            return Vec::new();
        }

        let now_ms = self.environment.monotonic_ms();
        let due_ms = state.flushed_at_ms.map_or(now_ms, |at| at + COALESCE_MS);
        if due_ms > now_ms {
            state.tick_pending = true;
            myself.send_after(Duration::from_millis(due_ms - now_ms), || Wake::Tick);
            return Vec::new();
        }

        state.flush(self);
        // Measure the wait for the next flush from the end of this flush. That leaves time for
        // other work even if flushing is slow.
        state.flushed_at_ms = Some(self.environment.monotonic_ms());
        if state.has_pending_changes() {
            state.tick_pending = true;
            myself.send_after(Duration::from_millis(COALESCE_MS), || Wake::Tick);
        }
        std::mem::take(&mut state.flush_callbacks)
    }
}

impl PresenceActorState {
    fn new(replicas: PresenceReplicator, salt: u64) -> Self {
        Self {
            topics: HashMap::new(),
            compact_topics: CompactTopics::default(),
            dirty_topics: BTreeSet::new(),
            replicas,
            remote_events: Vec::new(),
            remote_events_bytes: 0,
            rejected_updates: 0,
            salt,
            ref_counter: 0,
            flushed_at_ms: None,
            next_push_ms: 0,
            tick_pending: false,
            flush_callbacks: Vec::new(),
        }
    }

    /// Returns whether there is anything to flush.
    fn has_pending_changes(&self) -> bool {
        !self.dirty_topics.is_empty()
            || !self.remote_events.is_empty()
            || self.replicas.has_unsent_changes()
    }

    fn apply(&mut self, command: PresenceCommand, service: &Arc<Presence>) {
        match command {
            PresenceCommand::Track {
                topic,
                key,
                id,
                public_meta,
            } => {
                let phx_ref = self.next_ref();
                let unix_ms = u64::try_from(service.environment.now().unix_ms()).unwrap_or(0);
                let presence = &mut self.topic(&topic).presence;
                let rank = presence.next_rank(&key, unix_ms);
                let meta = presence.track(&key, public_meta.into_meta(id, phx_ref, rank));
                self.replicas
                    .put(PresenceEntryId::new(&topic, &key, id), meta);
                self.dirty_topics.insert(topic);
            }
            PresenceCommand::Update {
                topic,
                key,
                id,
                public_meta,
            } => {
                let phx_ref = self.next_ref();
                // `update` keeps the connection's rank, so the rank given here is not used.
                let updated = public_meta.into_meta(id, phx_ref, 0);
                if let Some(topic_state) = self.topics.get_mut(&topic)
                    && let Some(meta) = topic_state.presence.update(&key, updated)
                {
                    self.replicas
                        .put(PresenceEntryId::new(&topic, &key, id), meta);
                    self.dirty_topics.insert(topic);
                }
            }
            PresenceCommand::Untrack { topic, key, id } => {
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.presence.untrack(&key, id);
                    self.replicas.remove(PresenceEntryId::new(&topic, &key, id));
                    self.dirty_topics.insert(topic);
                }
            }
            PresenceCommand::Watch { topic, watcher } => {
                self.topic(&topic).awaiting_snapshot.insert(watcher);
                self.dirty_topics.insert(topic);
            }
            PresenceCommand::Unwatch {
                topic,
                subscriber_id,
            } => {
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.watchers.remove(subscriber_id);
                    topic_state.awaiting_snapshot.remove(subscriber_id);
                    topic_state.slow_watchers.remove(subscriber_id);
                    // Mark the topic as changed. The next flush then visits the topic, and removes
                    // it if it has no members or watchers left.
                    self.dirty_topics.insert(topic);
                }
            }
            PresenceCommand::Hide { viewer, hidden } => self.hide(viewer, hidden.as_ref(), service),
            PresenceCommand::SendEvent {
                topic,
                key,
                event,
                payload,
            } => {
                self.replicas.queue_event(&topic, &key, event, &payload);
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.send_event(&topic, &key, event, payload, service);
                }
            }
            PresenceCommand::Observe {
                topic,
                number: observer_id,
                observer,
            } => {
                self.topic(&topic).add_observer(observer_id, observer);
                self.replicas.watch(&topic, true);
                self.dirty_topics.insert(topic);
            }
            PresenceCommand::Unobserve {
                topic,
                number: observer_id,
            } => {
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.remove_observer(observer_id);
                    self.replicas
                        .watch(&topic, !topic_state.observers.is_empty());
                    self.dirty_topics.insert(topic);
                }
            }
            PresenceCommand::NotifyWhenFlushed(callback) => self.flush_callbacks.push(callback),
            PresenceCommand::Drained {
                topic,
                subscriber_id,
            } => {
                if let Some(topic_state) = self.topics.get_mut(&topic)
                    && let Some(slow_watcher) = topic_state.slow_watchers.remove(subscriber_id)
                {
                    topic_state.awaiting_snapshot.insert(slow_watcher.watcher);
                    self.dirty_topics.insert(topic);
                }
            }
            PresenceCommand::SecondElapsed => {
                let now_ms = service.environment.monotonic_ms();
                for topic_state in self.topics.values_mut() {
                    topic_state
                        .slow_watchers
                        .retain_mut(|slow_watcher| !slow_watcher.close_if_stalled(now_ms));
                }
                self.send_digests(service);
            }
            PresenceCommand::Cluster(event) => self.handle_cluster_event(event, service),
        }
    }

    /// Returns a topic, and creates it or restores it from compact storage if necessary.
    fn topic(&mut self, name: &SmolStr) -> &mut PresenceTopic {
        self.topics.entry(name.clone()).or_insert_with(|| {
            let mut topic = PresenceTopic::default();
            for (key, meta) in self.compact_topics.take(name) {
                topic.presence.put(&key, meta);
            }
            topic
        })
    }

    fn next_ref(&mut self) -> SmolStr {
        self.ref_counter += 1;
        phx_ref(self.salt, self.ref_counter)
    }

    fn flush(&mut self, service: &Arc<Presence>) {
        // Changes go to the other nodes first, because sending to local watchers may be slow.
        self.replicate_local_changes(service);
        for name in std::mem::take(&mut self.dirty_topics) {
            let Some(topic) = self.topics.get_mut(&name) else {
                continue;
            };
            topic.flush(&name, service);
            if topic.is_unwatched() && self.compact_topics.try_store(&name, &topic.presence) {
                self.topics.remove(&name);
            } else if !topic.awaiting_snapshot.is_empty() {
                self.dirty_topics.insert(name);
            }
        }

        self.deliver_remote_events(service);
    }

    /// Replaces the set of keys that are hidden from one agent. That agent sees a leave for each
    /// newly hidden key, and a join for each key that is no longer hidden.
    fn hide(&mut self, viewer: AgentId, hidden: Option<&Arc<HiddenKeys>>, service: &Arc<Presence>) {
        for (name, topic) in &mut self.topics {
            let slow = topic.slow_watchers.iter_mut().map(|slow| &mut slow.watcher);
            for watcher in topic.awaiting_snapshot.iter_mut().chain(slow) {
                if watcher.viewer.agent == Some(viewer) {
                    watcher.hidden = hidden.cloned();
                }
            }

            let mut diffs = HashMap::new();
            for watcher in topic
                .watchers
                .iter_mut()
                .filter(|watcher| watcher.viewer.agent == Some(viewer))
            {
                let previously_hidden = std::mem::replace(&mut watcher.hidden, hidden.cloned());
                let was_hidden = |key: &str| {
                    previously_hidden
                        .as_ref()
                        .is_some_and(|set| set.contains(key))
                };
                let appears = |key: &str| was_hidden(key) && watcher.can_see_key(key);
                let vanishes = |key: &str| !was_hidden(key) && !watcher.can_see_key(key);
                let presence = &topic.presence;
                let diff = PresenceDiff {
                    joins: presence.published_metas(appears),
                    leaves: presence.published_metas(vanishes),
                };
                if let Some(payload) = diff.payload(|_, meta| watcher.can_see_meta(meta)) {
                    let bytes = EventBurst::new(name, vec![(event::PRESENCE_DIFF, payload)])
                        .broadcast(&watcher.subscriber);
                    diffs.insert(watcher.subscriber.id(), bytes);
                }
            }

            topic.send_to_watchers(name, service, |watcher| {
                diffs.remove(&watcher.subscriber.id())
            });
        }
    }
}

#[cfg(test)]
mod tests;
