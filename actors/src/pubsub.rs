//! Publish and subscribe, sharded by topic name. Each shard is an actor that takes all pending
//! publications and writes them directly to each subscriber's connection, with one write for each
//! topic.
//!
//! The subscriber tables outlive the shard's actor, so a crash loses only the publications that
//! were being delivered.
//!
//! In a cluster, each node announces the topics for which it has subscribers (its *interests*), and
//! a publication is sent only to the interested nodes. A subscription is complete once the other
//! nodes have acknowledged the announcement.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::interest::{Interests, matches_wildcard};
use muster_protocol::cluster::{Interest, Members, Message};
use muster_protocol::wire::phoenix::event;
use muster_protocol::wire::topic::without_part;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use ractor::ActorRef;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use crate::egress::{Burst, Class, OfOutlet, Outcome, Outlet, OutletId, Roster, batch};
use crate::metric_definitions::Metrics;
use crate::ports::cluster::Cluster;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::supervisor::ChildSpec;
use crate::runtime::worker;
use crate::runtime::worker::Worker;

/// The capacity of one shard's inbox. Further publications are dropped and counted in a metric.
const INBOX_COMMANDS_MAX: usize = 262_144;

pub struct PubSub {
    shards: Vec<Arc<Shard>>,
    cluster: Arc<dyn Cluster>,
    is_clustered: bool,
    /// Updates are sent to peers under this lock, so they go out in the order of the changes.
    interests: Mutex<Table>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct Table {
    interests: Interests,
    /// The subscriptions that are waiting for all peers to acknowledge their topic. The size is
    /// bounded by the number of sockets.
    waiting: HashMap<SmolStr, Vec<oneshot::Sender<()>>>,
}

/// A subscriber that decides which of a topic's events reach its connection.
pub trait Listener: Send + Sync + 'static {
    /// Handles a published event. Runs on the shard, so it must not block.
    fn hear(&self, event: &str, payload: &Json);

    /// Handles a batch of events in order.
    fn hear_all(&self, events: &[(Cow<'static, str>, Json)]) {
        for (event, payload) in events {
            self.hear(event, payload);
        }
    }
}

/// A listener and the id under which it has subscribed.
struct Listening {
    outlet: OutletId,
    listener: Arc<dyn Listener>,
}

impl OfOutlet for Arc<Outlet> {
    fn outlet_id(&self) -> OutletId {
        self.id()
    }
}

impl OfOutlet for Listening {
    fn outlet_id(&self) -> OutletId {
        self.outlet
    }
}

struct Shard {
    /// The number of subscriptions that are still waiting in the inbox.
    subscribing: AtomicUsize,
    inbox: Inbox<Command>,
    topics: Mutex<HashMap<SmolStr, Roster<Arc<Outlet>>>>,
    listening: Mutex<HashMap<SmolStr, Roster<Listening>>>,
    metrics: Arc<Metrics>,
}

enum Command {
    Subscribe {
        topic: SmolStr,
        outlet: Arc<Outlet>,
    },
    Listen {
        topic: SmolStr,
        listening: Listening,
    },
    Unsubscribe {
        topic: SmolStr,
        outlet: OutletId,
    },
    Publish {
        topic: SmolStr,
        event: Cow<'static, str>,
        payload: Json,
    },
}

/// Unsubscribes on drop.
pub struct Subscription {
    pubsub: Arc<PubSub>,
    topic: SmolStr,
    outlet: OutletId,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let topic = std::mem::take(&mut self.topic);
        if self.pubsub.is_clustered {
            let mut table = self.pubsub.interests.lock();
            let (announcements, was_last) = table.interests.release(&topic);
            self.pubsub.tell(announcements);
            if was_last {
                table.waiting.remove(&topic);
            }
        }

        let command = Command::Unsubscribe {
            outlet: self.outlet,
            topic: topic.clone(),
        };

        // The inbox is closed only during shutdown.
        let _ = self.pubsub.shard(&topic).inbox.push_always(command);
    }
}

impl PubSub {
    #[must_use]
    pub fn new(shards: usize, cluster: Arc<dyn Cluster>, metrics: Arc<Metrics>) -> Self {
        let shard = || {
            Arc::new(Shard {
                inbox: Inbox::new(INBOX_COMMANDS_MAX),
                topics: Mutex::default(),
                listening: Mutex::default(),
                subscribing: AtomicUsize::new(0),
                metrics: metrics.clone(),
            })
        };
        let shards = (0..shards.max(1)).map(|_| shard()).collect();
        Self {
            shards,
            is_clustered: !cluster.is_alone(),
            cluster,
            interests: Mutex::default(),
            metrics,
        }
    }

    /// Returns one child spec for each shard.
    pub fn children(&self) -> impl Iterator<Item = ChildSpec> {
        self.shards.iter().map(worker::child)
    }

    /// Subscribes to a topic. The subscriber receives everything that is published on any node
    /// after this call returns. The exception is a node that is suspected to be down, which may not
    /// know of the subscription yet.
    pub async fn subscribe(
        self: &Arc<Self>,
        topic: &str,
        subscriber: &Arc<Outlet>,
    ) -> Subscription {
        let topic = SmolStr::from(topic);
        let command = Command::Subscribe {
            topic: topic.clone(),
            outlet: subscriber.clone(),
        };
        self.enter(topic, subscriber.id(), command).await
    }

    /// Like [`Self::subscribe`], but passes the events to `listener` instead of writing them to a
    /// connection.
    pub async fn listen(
        self: &Arc<Self>,
        topic: impl Into<SmolStr>,
        subscriber_id: OutletId,
        listener: Arc<dyn Listener>,
    ) -> Subscription {
        let topic: SmolStr = topic.into();
        let command = Command::Listen {
            topic: topic.clone(),
            listening: Listening {
                outlet: subscriber_id,
                listener,
            },
        };
        self.enter(topic, subscriber_id, command).await
    }

    async fn enter(
        self: &Arc<Self>,
        topic: SmolStr,
        subscriber_id: OutletId,
        command: Command,
    ) -> Subscription {
        let shard = self.shard(&topic);
        shard.subscribing.fetch_add(1, Ordering::SeqCst);
        let _ = shard.inbox.push_always(command);

        let mut acknowledgement = None;
        if self.is_clustered {
            let mut table = self.interests.lock();
            let (announcements, is_acknowledged) = table.interests.want(&topic);
            self.tell(announcements);
            if !is_acknowledged {
                let (sender, receiver) = oneshot::channel();
                table.waiting.entry(topic.clone()).or_default().push(sender);
                acknowledgement = Some(receiver);
            }
        }

        let subscription = Subscription {
            pubsub: self.clone(),
            topic,
            outlet: subscriber_id,
        };
        if let Some(acknowledgement) = acknowledgement {
            // The sender is never dropped without a signal while the topic has a subscriber.
            let _ = acknowledgement.await;
        }
        subscription
    }

    /// Publishes to subscribers on every node. Delivery is at most once, and ordered per caller.
    pub fn publish(&self, topic: &str, event: &'static str, payload: Json) {
        if self.is_clustered {
            self.publish_elsewhere(topic, event, &payload);
        }
        self.publish_here(topic.into(), event.into(), payload);
    }

    /// Like [`Self::publish`], but builds the payload only if the topic may have a subscriber.
    pub fn publish_with(&self, topic: &str, event: &'static str, payload: impl FnOnce() -> Json) {
        if self.may_have_subscribers(topic) {
            self.publish(topic, event, payload());
        } else {
            self.metrics.published.inc();
        }
    }

    /// Closes the joins of all subscribers on every node, as if they had left.
    pub fn dismiss(&self, topic: &str) {
        self.publish(topic, event::CLOSE, Json::empty_object());
    }

    /// Publishes to subscribers on other nodes. Returns the number of those nodes.
    pub fn publish_elsewhere(&self, topic: &str, event: &'static str, payload: &Json) -> usize {
        let nodes = self.recipients(topic);
        if !nodes.is_empty() {
            let topic = topic.into();
            let event = event.into();
            let payload = payload.clone();
            let dropped = self.cluster.send_each(
                &nodes,
                Message::Publish {
                    topic,
                    event,
                    payload,
                },
            );
            self.metrics.publications_dropped.inc_by(dropped as u64);
        }

        nodes.len()
    }

    /// Returns the other nodes that have announced subscribers to a topic.
    #[must_use]
    pub fn wanted_by(&self, topic: &str) -> Vec<NodeKey> {
        if self.is_clustered {
            self.interests.lock().interests.wanted_by(topic).to_vec()
        } else {
            Vec::new()
        }
    }

    fn recipients(&self, topic: &str) -> Vec<NodeKey> {
        if self.is_clustered {
            self.interests.lock().interests.recipients(topic)
        } else {
            Vec::new()
        }
    }

    /// Returns `false` only if it is certain that no subscriber would receive a publication.
    #[must_use]
    pub fn may_have_subscribers(&self, topic: &str) -> bool {
        self.shard(topic).may_have_subscribers(topic) || !self.recipients(topic).is_empty()
    }

    /// Returns whether a topic has local subscribers or a peer has announced subscribers. The
    /// announcement of an agent's topic may be up to a second late.
    #[must_use]
    pub fn has_subscribers(&self, topic: &str) -> bool {
        let shard = self.shard(topic);
        shard.topics.lock().contains_key(topic)
            || shard.listening.lock().contains_key(topic)
            || !self.wanted_by(topic).is_empty()
    }

    /// Sends all subscribed topics to a node that has joined or may have lost messages.
    pub fn node_up(&self, node: &NodeKey) {
        let mut table = self.interests.lock();
        let interests = table.interests.tell_all(node);
        self.tell(
            interests
                .into_iter()
                .map(|interest| (node.clone(), interest))
                .collect(),
        );
    }

    pub fn node_down(&self, node: &NodeKey) {
        let mut table = self.interests.lock();
        let acknowledged_topics = table.interests.down(node);
        table.answer(acknowledged_topics);
    }

    /// Applies changes to a peer's subscribed topics.
    pub fn node_wants(&self, node: &NodeKey, interest: &Interest) {
        let mut table = self.interests.lock();
        if !table.interests.note(node, interest) {
            tracing::error!(%node, "another node subscribed to too many topics. This node will not forward \
                events for the extra topics");
        }

        if interest.token != 0 {
            // A node that has gone down needs no acknowledgement.
            let _ = self.cluster.send(
                node,
                Message::InterestNoted {
                    token: interest.token,
                    knows_wildcard: true,
                },
            );
        }
    }

    /// Handles a peer's acknowledgement of this node's topics.
    pub fn node_noted(&self, node: &NodeKey, token: u64, knows_wildcard: bool) {
        let mut table = self.interests.lock();
        let acknowledged_topics = table.interests.noted(node, token, knows_wildcard);
        table.answer(acknowledged_topics);
    }

    /// Delivers a peer's publication.
    pub fn node_published(&self, topic: SmolStr, event: Cow<'static, str>, payload: Json) {
        if matches_wildcard(&topic) {
            let mut table = self.interests.lock();
            self.tell(table.interests.received(&topic, payload.as_bytes().len()));
        }
        self.publish_here(topic, event, payload);
    }

    /// Announces the topics that were so far covered only by this node's temporary wildcard
    /// subscription to all agents' topics. This must be called once a second.
    pub fn every_second(&self) {
        let mut table = self.interests.lock();
        self.tell(table.interests.second_passed());
    }

    /// Publishes to local subscribers only.
    pub fn publish_here(&self, topic: SmolStr, event: Cow<'static, str>, payload: Json) {
        self.metrics.published.inc();
        let shard = self.shard(&topic);
        let command = Command::Publish {
            topic,
            event,
            payload,
        };
        if shard.inbox.push(command).is_err() {
            self.metrics.publications_dropped.inc();
            tracing::warn!("a broadcast was dropped because the delivery queue is full");
        }
    }

    /// Updates the set of nodes that are suspected to be down. New subscriptions do not wait for
    /// acknowledgements from those nodes.
    pub fn members_changed(&self, members: &Members) {
        let suspects: BTreeSet<NodeKey> = members
            .nodes
            .iter()
            .filter(|member| member.suspect)
            .map(|member| member.key.clone())
            .collect();
        let mut table = self.interests.lock();
        let acknowledged_topics = table.interests.suspects(&suspects);
        table.answer(acknowledged_topics);
    }

    fn tell(&self, interests: Vec<(NodeKey, Interest)>) {
        for (node, interest) in interests {
            // Sending fails if the node is going down. That node receives all topics again when it
            // returns.
            let _ = self.cluster.send(&node, Message::Interest(interest));
        }
    }

    fn shard(&self, topic: &str) -> &Arc<Shard> {
        let mut hasher = DefaultHasher::new();
        topic.hash(&mut hasher);
        let index = hasher.finish() % self.shards.len() as u64;
        &self.shards[usize::try_from(index).unwrap_or(0)]
    }
}

impl Table {
    /// Wakes the subscriptions that were waiting for these topics to be acknowledged.
    fn answer(&mut self, acknowledged_topics: Vec<SmolStr>) {
        for topic in &acknowledged_topics {
            for sender in self.waiting.remove(topic).unwrap_or_default() {
                // Sending fails only if the subscriber has left.
                let _ = sender.send(());
            }
        }
    }
}

impl Shard {
    /// The shard holds these locks while it delivers. This method therefore does not wait for a
    /// lock, and assumes that there are subscribers if a lock is taken.
    fn may_have_subscribers(&self, topic: &str) -> bool {
        self.subscribing.load(Ordering::SeqCst) > 0
            || self
                .topics
                .try_lock()
                .is_none_or(|topics| topics.contains_key(topic))
            || self
                .listening
                .try_lock()
                .is_none_or(|listening| listening.contains_key(topic))
    }

    fn work(&self) {
        let commands = self.inbox.take();
        let mut topics = self.topics.lock();
        let mut pending_events: HashMap<SmolStr, Vec<(Cow<'static, str>, Json)>> = HashMap::new();
        for command in commands {
            match command {
                Command::Publish {
                    topic,
                    event,
                    payload,
                } => {
                    pending_events
                        .entry(topic)
                        .or_default()
                        .push((event, payload));
                }
                Command::Subscribe {
                    topic,
                    outlet: subscriber,
                } => {
                    self.deliver(&mut topics, &mut pending_events, &topic);
                    topics.entry(topic).or_default().insert(subscriber);
                    self.subscribing.fetch_sub(1, Ordering::SeqCst);
                }
                Command::Listen {
                    topic,
                    listening: listener,
                } => {
                    self.deliver(&mut topics, &mut pending_events, &topic);
                    self.listening
                        .lock()
                        .entry(topic)
                        .or_default()
                        .insert(listener);
                    self.subscribing.fetch_sub(1, Ordering::SeqCst);
                }
                Command::Unsubscribe {
                    topic,
                    outlet: subscriber,
                } => {
                    self.deliver(&mut topics, &mut pending_events, &topic);
                    self.stop_listening(&topic, subscriber);
                    if let Some(subscribers) = topics.get_mut(&topic) {
                        subscribers.remove(subscriber);
                        if subscribers.is_empty() {
                            topics.remove(&topic);
                        }
                    }
                }
            }
        }

        for topic in pending_events.keys().cloned().collect::<Vec<_>>() {
            self.deliver(&mut topics, &mut pending_events, &topic);
        }
    }

    fn stop_listening(&self, topic: &SmolStr, subscriber_id: OutletId) {
        let mut listeners = self.listening.lock();
        let removed = listeners
            .get_mut(topic)
            .and_then(|listeners| listeners.remove(subscriber_id));
        if listeners.get(topic).is_some_and(Roster::is_empty) {
            listeners.remove(topic);
        }
        drop(listeners);
        // The listener is dropped after the lock is released.
        drop(removed);
    }

    /// Delivers a topic's pending events. This runs before each change to the topic's subscribers,
    /// so that a subscriber receives exactly the events that were published during its
    /// subscription.
    fn deliver(
        &self,
        topics: &mut HashMap<SmolStr, Roster<Arc<Outlet>>>,
        pending_events: &mut HashMap<SmolStr, Vec<(Cow<'static, str>, Json)>>,
        topic: &SmolStr,
    ) {
        let Some(events) = pending_events.remove(topic) else {
            return;
        };

        if let Some(listeners) = self.listening.lock().get(topic) {
            for entry in listeners.iter() {
                entry.listener.hear_all(&events);
            }
        }

        let Some(subscribers) = topics.get_mut(topic) else {
            return;
        };

        if events.iter().any(|(name, _)| name == event::CLOSE) {
            // This event name is reserved for `dismiss`.
            subscribers.retain_mut(|subscriber| {
                subscriber.close();
                false
            });
            return;
        }

        let events = events
            .iter()
            .map(|(event, payload)| (&**event, payload.clone()))
            .collect();
        broadcast(without_part(topic), events, subscribers, &self.metrics);
    }
}

/// Sends events with one write for each subscriber. Removes closed subscribers, and closes
/// connections whose queue is full.
fn broadcast(
    topic: &str,
    events: Vec<(&str, Json)>,
    subscribers: &mut Roster<Arc<Outlet>>,
    metrics: &Metrics,
) {
    let event_count = events.len() as u64;
    let mut burst = Burst::new(topic, events);
    batch::scope(|| {
        subscribers.retain_mut(|subscriber| {
            let outcome = subscriber.write(Class::Broadcast, &[burst.broadcast(subscriber)]);
            close_if_full(outcome, subscriber)
        })
    });
    metrics
        .delivered
        .inc_by(event_count * subscribers.len() as u64);
}

/// Closes the connection if its queue is full. Returns whether the write was accepted.
fn close_if_full(outcome: Outcome, subscriber: &Outlet) -> bool {
    if outcome == Outcome::Full {
        subscriber
            .sink()
            .close(CloseCode::Overloaded, "the client is reading too slowly");
    }
    outcome == Outcome::Taken
}

impl Worker for Shard {
    const NAME: &'static str = "pubsub";

    fn attach(&self, actor: ActorRef<Wake>) {
        self.inbox.attach(actor);
    }

    async fn drain_inbox(self: &Arc<Self>, _actor: &ActorRef<Wake>, _wake: Wake) {
        self.work();
    }
}
