//! Tracks who is present on each topic, and publishes that list to the clients that watch the
//! topic. As in Phoenix Presence, each connection adds one *meta* (a JSON object of public fields)
//! under a key such as the agent's id.
//!
//! One actor sends all snapshots and diffs, so all watchers see them in the same order. Changes are
//! combined into one diff for [`COALESCE_MS`], except that the first change after an idle period is
//! sent immediately. A new watcher gets its snapshot in the same flush, right after the diff, so
//! the watcher sees every entry exactly once.
//!
//! A flush sends local changes to the other nodes first. Remote changes arrive as ordinary
//! commands, apply to the same topics, and reach watchers with the next flush.

mod actor;
mod asleep;
mod observing;
pub mod online;
pub(crate) mod remote_agents;
mod replication;
mod watching;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::View;
use muster_protocol::agents::presence::{Diff, Facts, Meta, TrackId, phx_ref};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::cluster::presence::{Bounds, EntryId, Replicas, Tell};
use muster_protocol::limits::Limits;
use muster_protocol::wire::phoenix::event;
use parking_lot::Mutex;
use ractor::ActorRef;
use smol_str::SmolStr;

use self::asleep::Asleep;
pub use self::observing::{Observer, Observing};
use self::remote_agents::RemoteAgents;
use self::replication::FromNode;
pub use self::watching::Watching;
use self::watching::{Topic, Watcher};
use crate::egress::{Burst, Outlet, OutletId};
use crate::metric_definitions::Metrics;
use crate::ports::cluster::Cluster;
use crate::ports::environment::Environment;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::supervisor::ChildSpec;
use crate::runtime::worker;

/// How long changes are batched into one diff.
pub const COALESCE_MS: u64 = 50;

/// Inbox capacity. Commands come from joins and leaves, which are bounded by the number of sockets.
const INBOX_COMMANDS_MAX: usize = 4_194_304;

/// The keys a watcher does not see.
pub type Hidden = HashSet<SmolStr>;

pub struct Presence {
    inbox: Inbox<Command>,
    state: Mutex<State>,
    next_track: AtomicU64,
    environment: Environment,
    metrics: Arc<Metrics>,
    cluster: Arc<dyn Cluster>,
    elsewhere: RemoteAgents,
    /// The size of the messages from other nodes that are waiting in the inbox.
    said_bytes: AtomicUsize,
    said_bytes_max: usize,
    /// The number of messages from other nodes that were dropped because of that limit and have not
    /// been logged yet.
    said_dropped: AtomicU64,
    /// The limit for the events from other nodes that wait for the next flush.
    tells_bytes_max: usize,
}

struct State {
    topics: HashMap<SmolStr, Topic>,
    asleep: Asleep,
    /// The topics that the next flush must visit.
    dirty: BTreeSet<SmolStr>,
    replicas: Replicas,
    /// Events from other nodes, delivered with the next flush.
    tells: Vec<Tell>,
    tells_bytes: usize,
    /// The number of rejected updates from other nodes that have not been logged yet.
    refused: u64,
    /// A random value that makes this node's `phx_ref` values unique.
    salt: u64,
    refs: u64,
    flushed_at_ms: Option<u64>,
    /// The earliest time at which local changes are next sent to other nodes.
    next_push_ms: u64,
    tick_pending: bool,
    /// Callbacks waiting for the next flush.
    told: Vec<FlushCallback>,
}

/// Called once all pending changes have been published.
pub type FlushCallback = Box<dyn FnOnce() + Send>;

enum Command {
    Track {
        topic: SmolStr,
        key: SmolStr,
        id: TrackId,
        shown: PublicMeta,
    },
    Update {
        topic: SmolStr,
        key: SmolStr,
        id: TrackId,
        shown: PublicMeta,
    },
    Untrack {
        topic: SmolStr,
        key: SmolStr,
        id: TrackId,
    },
    Watch {
        topic: SmolStr,
        watcher: Watcher,
    },
    Unwatch {
        topic: SmolStr,
        outlet: OutletId,
    },
    Hide {
        viewer: AgentId,
        hidden: Option<Arc<Hidden>>,
    },
    Tell {
        topic: SmolStr,
        key: SmolStr,
        event: &'static str,
        payload: Json,
    },
    Observe {
        topic: SmolStr,
        number: u64,
        observer: Arc<dyn Observer>,
    },
    Unobserve {
        topic: SmolStr,
        number: u64,
    },
    Told(FlushCallback),
    /// The queue of a slow watcher's connection has free capacity again.
    Drained {
        topic: SmolStr,
        outlet: OutletId,
    },
    /// A second has passed.
    Second,
    /// A cluster event.
    Node(FromNode),
}

/// The published part of a meta.
#[derive(Clone, Debug, PartialEq)]
pub struct PublicMeta {
    /// A JSON object.
    pub fields: Json,
    /// The attributes that views filter on.
    pub facts: Arc<Facts>,
}

impl PublicMeta {
    fn meta(self, id: TrackId, phx_ref: SmolStr) -> Meta {
        Meta {
            id,
            phx_ref,
            phx_ref_prev: None,
            fields: self.fields,
            facts: self.facts,
        }
    }
}

/// A meta that has been added to a topic. Dropping this guard removes the meta.
pub struct Tracked {
    presence: Arc<Presence>,
    topic: SmolStr,
    key: SmolStr,
    id: TrackId,
    shown: PublicMeta,
}

impl Tracked {
    /// Replaces the fields. Does nothing if they are unchanged.
    pub fn update(&mut self, public_meta: &PublicMeta) {
        if self.shown == *public_meta {
            return;
        }

        self.shown = public_meta.clone();
        let topic = self.topic.clone();
        let key = self.key.clone();
        let command = Command::Update {
            topic,
            key,
            id: self.id,
            shown: public_meta.clone(),
        };
        let _ = self.presence.inbox.push_always(command);
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        let topic = std::mem::take(&mut self.topic);
        let key = std::mem::take(&mut self.key);
        let _ = self.presence.inbox.push_always(Command::Untrack {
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
            state: Mutex::new(State::new(
                Replicas::new(cluster.me(), Bounds::from(limits)),
                salt,
            )),
            next_track: AtomicU64::new(1),
            environment,
            metrics,
            cluster,
            elsewhere: RemoteAgents::default(),
            said_bytes: AtomicUsize::new(0),
            said_dropped: AtomicU64::new(0),
            said_bytes_max: limits.presence_inbox_bytes_max,
            tells_bytes_max: limits.presence_tells_bytes_max,
        })
    }

    #[must_use]
    pub fn child(self: &Arc<Self>) -> ChildSpec {
        worker::child(self)
    }

    /// Adds a meta to a topic under `key`. The meta stays until the returned guard is dropped.
    #[must_use]
    pub fn track(
        self: &Arc<Self>,
        topic: impl Into<SmolStr>,
        key: impl Into<SmolStr>,
        public_meta: PublicMeta,
    ) -> Tracked {
        let id = self.next_track.fetch_add(1, Ordering::Relaxed);
        let topic = topic.into();
        let key = key.into();
        let command = Command::Track {
            topic: topic.clone(),
            key: key.clone(),
            id,
            shown: public_meta.clone(),
        };
        let _ = self.inbox.push_always(command);
        Tracked {
            presence: self.clone(),
            topic,
            key,
            id,
            shown: public_meta,
        }
    }

    /// Sends `presence_state` to a subscriber, followed by every later diff. Both omit the `hidden`
    /// keys, the entries that `viewer` may not see, and the entries outside `view`.
    #[must_use]
    pub fn watch(
        self: &Arc<Self>,
        topic: &str,
        subscriber: &Arc<Outlet>,
        viewer: Viewer,
        view: View,
        hidden: Option<Arc<Hidden>>,
    ) -> Watching {
        let topic = SmolStr::from(topic);
        let watcher = Watcher {
            outlet: subscriber.clone(),
            viewer,
            view: Arc::new(view),
            hidden,
        };

        let _ = self.inbox.push_always(Command::Watch {
            topic: topic.clone(),
            watcher,
        });
        Watching {
            presence: self.clone(),
            topic,
            outlet: subscriber.id(),
        }
    }

    /// Returns the agents that are watching any topic on this node.
    #[must_use]
    pub fn viewers(&self) -> HashSet<AgentId> {
        let state = self.state.lock();
        let topics = state.topics.values();
        topics.flat_map(Topic::viewers).collect()
    }

    /// Replaces the keys hidden from an agent, on every topic it watches.
    pub fn hide(&self, viewer: AgentId, hidden: Option<Arc<Hidden>>) {
        let _ = self.inbox.push_always(Command::Hide { viewer, hidden });
    }

    /// Sends an event to those watchers of the topic, on all nodes, that can see `key`. Other nodes
    /// deliver the event after all earlier presence changes.
    pub fn tell(&self, topic: &str, key: &str, event: &'static str, payload: Json) {
        let command = Command::Tell {
            topic: topic.into(),
            key: key.into(),
            event,
            payload,
        };
        let _ = self.inbox.push_always(command);
    }

    /// Disconnects stalled watchers, and sends other nodes a digest so that they can detect missed
    /// changes. This must be called once a second.
    pub fn every_second(&self) {
        let _ = self.inbox.push_always(Command::Second);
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

        if !state.has_news() {
            return std::mem::take(&mut state.told);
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
        // The interval starts at the end of the flush, so that a large flush leaves time for other
        // work.
        state.flushed_at_ms = Some(self.environment.monotonic_ms());
        if state.has_news() {
            state.tick_pending = true;
            myself.send_after(Duration::from_millis(COALESCE_MS), || Wake::Tick);
        }
        std::mem::take(&mut state.told)
    }
}

impl State {
    fn new(replicas: Replicas, salt: u64) -> Self {
        Self {
            topics: HashMap::new(),
            asleep: Asleep::default(),
            dirty: BTreeSet::new(),
            replicas,
            tells: Vec::new(),
            tells_bytes: 0,
            refused: 0,
            salt,
            refs: 0,
            flushed_at_ms: None,
            next_push_ms: 0,
            tick_pending: false,
            told: Vec::new(),
        }
    }

    /// Returns whether there is anything to flush.
    fn has_news(&self) -> bool {
        !self.dirty.is_empty() || !self.tells.is_empty() || self.replicas.has_news()
    }

    fn apply(&mut self, command: Command, service: &Arc<Presence>) {
        match command {
            Command::Track {
                topic,
                key,
                id,
                shown: public_meta,
            } => {
                let phx_ref = self.next_ref();
                let meta = self
                    .topic(&topic)
                    .presence
                    .track(&key, public_meta.meta(id, phx_ref));
                self.replicas.put(EntryId::new(&topic, &key, id), meta);
                self.dirty.insert(topic);
            }
            Command::Update {
                topic,
                key,
                id,
                shown: public_meta,
            } => {
                let phx_ref = self.next_ref();
                if let Some(topic_state) = self.topics.get_mut(&topic)
                    && let Some(meta) = topic_state
                        .presence
                        .update(&key, public_meta.meta(id, phx_ref))
                {
                    self.replicas.put(EntryId::new(&topic, &key, id), meta);
                    self.dirty.insert(topic);
                }
            }
            Command::Untrack { topic, key, id } => {
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.presence.untrack(&key, id);
                    self.replicas.remove(EntryId::new(&topic, &key, id));
                    self.dirty.insert(topic);
                }
            }
            Command::Watch { topic, watcher } => {
                self.topic(&topic).newcomers.insert(watcher);
                self.dirty.insert(topic);
            }
            Command::Unwatch {
                topic,
                outlet: subscriber_id,
            } => {
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.watchers.remove(subscriber_id);
                    topic_state.newcomers.remove(subscriber_id);
                    topic_state.behind.remove(subscriber_id);
                    // Marking the topic lets the next flush remove it if it is now unused.
                    self.dirty.insert(topic);
                }
            }
            Command::Hide { viewer, hidden } => self.hide(viewer, hidden.as_ref(), service),
            Command::Tell {
                topic,
                key,
                event,
                payload,
            } => {
                self.replicas.tell(&topic, &key, event, &payload);
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.tell_about(&topic, &key, event, payload, service);
                }
            }
            Command::Observe {
                topic,
                number: observer_id,
                observer,
            } => {
                self.topic(&topic).observe(observer_id, observer);
                self.replicas.watch(&topic, true);
                self.dirty.insert(topic);
            }
            Command::Unobserve {
                topic,
                number: observer_id,
            } => {
                if let Some(topic_state) = self.topics.get_mut(&topic) {
                    topic_state.ignore(observer_id);
                    self.replicas
                        .watch(&topic, !topic_state.observers.is_empty());
                    self.dirty.insert(topic);
                }
            }
            Command::Told(callback) => self.told.push(callback),
            Command::Drained {
                topic,
                outlet: subscriber_id,
            } => {
                if let Some(topic_state) = self.topics.get_mut(&topic)
                    && let Some(slow_watcher) = topic_state.behind.remove(subscriber_id)
                {
                    topic_state.newcomers.insert(slow_watcher.watcher);
                    self.dirty.insert(topic);
                }
            }
            Command::Second => {
                let now_ms = service.environment.monotonic_ms();
                for topic_state in self.topics.values_mut() {
                    topic_state
                        .behind
                        .retain_mut(|slow_watcher| !slow_watcher.has_stalled(now_ms));
                }
                self.second_across(service);
            }
            Command::Node(event) => self.across(event, service),
        }
    }

    /// Returns a topic, and creates it or restores it from compact storage if necessary.
    fn topic(&mut self, name: &SmolStr) -> &mut Topic {
        self.topics.entry(name.clone()).or_insert_with(|| {
            let mut topic = Topic::default();
            for (key, meta) in self.asleep.wake(name) {
                topic.presence.put(&key, meta);
            }
            topic
        })
    }

    fn next_ref(&mut self) -> SmolStr {
        self.refs += 1;
        phx_ref(self.salt, self.refs)
    }

    fn flush(&mut self, service: &Arc<Presence>) {
        // Changes go to the other nodes first, because sending to local watchers may be slow.
        self.push_across(service);
        for name in std::mem::take(&mut self.dirty) {
            let Some(topic) = self.topics.get_mut(&name) else {
                continue;
            };
            topic.flush(&name, service);
            if topic.is_unwatched() && self.asleep.takes(&name, &topic.presence) {
                self.topics.remove(&name);
            } else if !topic.newcomers.is_empty() {
                self.dirty.insert(name);
            }
        }

        self.tell_from_across(service);
    }

    /// Replaces the keys that are hidden from one agent. That agent's watchers receive the
    /// difference as joins and leaves.
    fn hide(&mut self, viewer: AgentId, hidden: Option<&Arc<Hidden>>, service: &Arc<Presence>) {
        for (name, topic) in &mut self.topics {
            let slow = topic.behind.iter_mut().map(|slow| &mut slow.watcher);
            for watcher in topic.newcomers.iter_mut().chain(slow) {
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
                let appears = |key: &str| was_hidden(key) && watcher.knows(key);
                let vanishes = |key: &str| !was_hidden(key) && !watcher.knows(key);
                let presence = &topic.presence;
                let diff = Diff {
                    joins: presence.published_metas(appears),
                    leaves: presence.published_metas(vanishes),
                };
                if let Some(payload) = diff.payload(|_, meta| watcher.is_shown(meta)) {
                    let bytes = Burst::new(name, vec![(event::PRESENCE_DIFF, payload)])
                        .broadcast(&watcher.outlet);
                    diffs.insert(watcher.outlet.id(), bytes);
                }
            }

            topic.tell(name, service, |watcher| diffs.remove(&watcher.outlet.id()));
        }
    }
}

#[cfg(test)]
mod tests;
