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
//!
//! A *peer* is another node. A *subtopic* is a suffix that limits a publication to some of a
//! topic's subscribers, and is removed before the topic's name is sent to a client.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::interest::{ClusterSubscriptions, matches_wildcard};
use muster_protocol::cluster::{ClusterMembers, NodeMessage, SubscriptionUpdate};
use muster_protocol::wire::phoenix::event;
use muster_protocol::wire::topic::without_subtopic;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use ractor::ActorRef;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use crate::egress::{
    EventBurst, HasSubscriberId, SubscriberHandle, SubscriberId, SubscriberSet, WriteClass,
    WriteOutcome, batch,
};
use crate::metric_definitions::Metrics;
use crate::ports::cluster::Cluster;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::inbox_actor;
use crate::runtime::inbox_actor::InboxProcessor;
use crate::runtime::supervisor::ChildSpec;

/// The capacity of one shard's inbox. Further publications are dropped and counted in a metric.
const INBOX_COMMANDS_MAX: usize = 262_144;

pub struct PubSub {
    shards: Vec<Arc<PubSubShard>>,
    cluster: Arc<dyn Cluster>,
    is_clustered: bool,
    /// The topics to which each node subscribes. Updates are sent to other nodes while this lock is
    /// held, so that they are sent in the order in which the changes happened.
    interests: Mutex<InterestTable>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct InterestTable {
    interests: ClusterSubscriptions,
    /// For each topic, the new subscriptions that are waiting until all other nodes have confirmed
    /// that they will forward the topic. The size is bounded by the number of sockets.
    awaiting_acknowledgement: HashMap<SmolStr, Vec<oneshot::Sender<()>>>,
}

/// A subscriber that decides which of a topic's events reach its connection.
pub trait TopicListener: Send + Sync + 'static {
    /// Handles a published event. Runs on the shard, so it must not block.
    fn on_event(&self, event: &str, payload: &Json);

    /// Handles a batch of events in order.
    fn on_events(&self, events: &[(Cow<'static, str>, Json)]) {
        for (event, payload) in events {
            self.on_event(event, payload);
        }
    }
}

/// A listener and the id under which it has subscribed.
struct ListenerEntry {
    subscriber_id: SubscriberId,
    listener: Arc<dyn TopicListener>,
}

impl HasSubscriberId for Arc<SubscriberHandle> {
    fn subscriber_id(&self) -> SubscriberId {
        self.id()
    }
}

impl HasSubscriberId for ListenerEntry {
    fn subscriber_id(&self) -> SubscriberId {
        self.subscriber_id
    }
}

struct PubSubShard {
    /// The number of subscriptions that are still waiting in the inbox.
    pending_subscriptions: AtomicUsize,
    inbox: Inbox<ShardCommand>,
    topics: Mutex<HashMap<SmolStr, SubscriberSet<Arc<SubscriberHandle>>>>,
    listeners: Mutex<HashMap<SmolStr, SubscriberSet<ListenerEntry>>>,
    metrics: Arc<Metrics>,
}

enum ShardCommand {
    Subscribe {
        topic: SmolStr,
        subscriber: Arc<SubscriberHandle>,
    },
    Listen {
        topic: SmolStr,
        listener: ListenerEntry,
    },
    Unsubscribe {
        topic: SmolStr,
        subscriber_id: SubscriberId,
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
    subscriber_id: SubscriberId,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let topic = std::mem::take(&mut self.topic);
        if self.pubsub.is_clustered {
            let mut table = self.pubsub.interests.lock();
            let (announcements, was_last) = table.interests.unsubscribe(&topic);
            self.pubsub.send_interests(announcements);
            if was_last {
                table.awaiting_acknowledgement.remove(&topic);
            }
        }

        let command = ShardCommand::Unsubscribe {
            subscriber_id: self.subscriber_id,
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
            Arc::new(PubSubShard {
                inbox: Inbox::new(INBOX_COMMANDS_MAX),
                topics: Mutex::default(),
                listeners: Mutex::default(),
                pending_subscriptions: AtomicUsize::new(0),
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
        self.shards.iter().map(inbox_actor::child)
    }

    /// Subscribes to a topic. The subscriber receives everything that is published on any node
    /// after this call returns. The call does not wait for nodes that are suspected to be down, so
    /// publications from those nodes may be missed.
    pub async fn subscribe(
        self: &Arc<Self>,
        topic: &str,
        subscriber: &Arc<SubscriberHandle>,
    ) -> Subscription {
        let topic = SmolStr::from(topic);
        let command = ShardCommand::Subscribe {
            topic: topic.clone(),
            subscriber: subscriber.clone(),
        };
        self.add_subscription(topic, subscriber.id(), command).await
    }

    /// Like [`Self::subscribe`], but passes the events to `listener` instead of writing them to a
    /// connection.
    pub async fn listen(
        self: &Arc<Self>,
        topic: impl Into<SmolStr>,
        subscriber_id: SubscriberId,
        listener: Arc<dyn TopicListener>,
    ) -> Subscription {
        let topic: SmolStr = topic.into();
        let command = ShardCommand::Listen {
            topic: topic.clone(),
            listener: ListenerEntry {
                subscriber_id,
                listener,
            },
        };
        self.add_subscription(topic, subscriber_id, command).await
    }

    async fn add_subscription(
        self: &Arc<Self>,
        topic: SmolStr,
        subscriber_id: SubscriberId,
        command: ShardCommand,
    ) -> Subscription {
        let shard = self.shard(&topic);
        shard.pending_subscriptions.fetch_add(1, Ordering::SeqCst);
        let _ = shard.inbox.push_always(command);

        let mut acknowledgement = None;
        if self.is_clustered {
            let mut table = self.interests.lock();
            let (announcements, is_acknowledged) = table.interests.subscribe(&topic);
            self.send_interests(announcements);
            if !is_acknowledged {
                let (sender, receiver) = oneshot::channel();
                table
                    .awaiting_acknowledgement
                    .entry(topic.clone())
                    .or_default()
                    .push(sender);
                acknowledgement = Some(receiver);
            }
        }

        let subscription = Subscription {
            pubsub: self.clone(),
            topic,
            subscriber_id,
        };
        if let Some(acknowledgement) = acknowledgement {
            // Waiting cannot fail. As long as the topic has a subscriber, the sender is kept until
            // it has sent the acknowledgement.
            let _ = acknowledgement.await;
        }
        subscription
    }

    /// Publishes to subscribers on every node. Delivery is at most once, and ordered per caller.
    pub fn publish(&self, topic: &str, event: &'static str, payload: Json) {
        if self.is_clustered {
            self.publish_to_other_nodes(topic, event, &payload);
        }
        self.publish_locally(topic.into(), event.into(), payload);
    }

    /// Like [`Self::publish`], but builds the payload only if the topic may have a subscriber.
    pub fn publish_with(&self, topic: &str, event: &'static str, payload: impl FnOnce() -> Json) {
        if self.may_have_subscribers(topic) {
            self.publish(topic, event, payload());
        } else {
            self.metrics.published.inc();
        }
    }

    /// Removes all subscribers of a topic on every node, as if each had left the topic.
    pub fn close_subscribers(&self, topic: &str) {
        self.publish(topic, event::CLOSE, Json::empty_object());
    }

    /// Publishes to subscribers on other nodes. Returns the number of those nodes.
    pub fn publish_to_other_nodes(
        &self,
        topic: &str,
        event: &'static str,
        payload: &Json,
    ) -> usize {
        let nodes = self.recipients(topic);
        if !nodes.is_empty() {
            let topic = topic.into();
            let event = event.into();
            let payload = payload.clone();
            let dropped = self.cluster.send_each(
                &nodes,
                NodeMessage::Publish {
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
    pub fn interested_nodes(&self, topic: &str) -> Vec<NodeKey> {
        if self.is_clustered {
            self.interests
                .lock()
                .interests
                .subscribed_peers(topic)
                .to_vec()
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

    /// Returns whether a topic has subscribers on any node. This node knows about remote
    /// subscribers only once their node has announced them. For an agent's topic, that announcement
    /// may come up to a second late.
    #[must_use]
    pub fn has_subscribers(&self, topic: &str) -> bool {
        let shard = self.shard(topic);
        shard.topics.lock().contains_key(topic)
            || shard.listeners.lock().contains_key(topic)
            || !self.interested_nodes(topic).is_empty()
    }

    /// Sends all subscribed topics to a node that has joined or may have lost messages.
    pub fn node_up(&self, node: &NodeKey) {
        let mut table = self.interests.lock();
        let interests = table.interests.announce_all(node);
        self.send_interests(
            interests
                .into_iter()
                .map(|interest| (node.clone(), interest))
                .collect(),
        );
    }

    pub fn node_down(&self, node: &NodeKey) {
        let mut table = self.interests.lock();
        let acknowledged_topics = table.interests.remove_peer(node);
        table.wake_subscriptions(acknowledged_topics);
    }

    /// Applies changes to a peer's subscribed topics.
    pub fn handle_interest(&self, node: &NodeKey, interest: &SubscriptionUpdate) {
        let mut table = self.interests.lock();
        if !table.interests.record_peer_update(node, interest) {
            tracing::error!(%node, "another node subscribed to too many topics. This node will not forward \
                events for the extra topics");
        }

        // A nonzero token means that the other node wants an acknowledgement.
        if interest.token != 0 {
            // A node that has gone down needs no acknowledgement.
            let _ = self.cluster.send(
                node,
                NodeMessage::InterestAck {
                    token: interest.token,
                },
            );
        }
    }

    /// Handles a peer's acknowledgement of this node's topics.
    pub fn handle_interest_acknowledgement(&self, node: &NodeKey, token: u64) {
        let mut table = self.interests.lock();
        let acknowledged_topics = table.interests.record_ack(node, token);
        table.wake_subscriptions(acknowledged_topics);
    }

    /// Delivers a peer's publication.
    pub fn handle_remote_publication(
        &self,
        topic: SmolStr,
        event: Cow<'static, str>,
        payload: Json,
    ) {
        // When agents connect, this node temporarily subscribes to all agent topics with a
        // wildcard. The cost is that other nodes also send publications that no local subscriber
        // needs. Count the publications that match the wildcard, so that this node can cancel the
        // wildcard if it causes too much traffic.
        if matches_wildcard(&topic) {
            let mut table = self.interests.lock();
            self.send_interests(
                table
                    .interests
                    .record_received_event(&topic, payload.as_bytes().len()),
            );
        }
        self.publish_locally(topic, event, payload);
    }

    /// Tells the other nodes about new subscriptions to agent topics. Call this once a second.
    ///
    /// A new subscriber misses no publications while it waits for this call. In the meantime, the
    /// node subscribes to all agent topics with a wildcard.
    pub fn every_second(&self) {
        let mut table = self.interests.lock();
        self.send_interests(table.interests.tick_second());
    }

    /// Publishes to local subscribers only.
    pub fn publish_locally(&self, topic: SmolStr, event: Cow<'static, str>, payload: Json) {
        self.metrics.published.inc();
        let shard = self.shard(&topic);
        let command = ShardCommand::Publish {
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
    pub fn members_changed(&self, members: &ClusterMembers) {
        let suspects: BTreeSet<NodeKey> = members
            .nodes
            .iter()
            .filter(|member| member.suspect)
            .map(|member| member.key.clone())
            .collect();
        let mut table = self.interests.lock();
        let acknowledged_topics = table.interests.set_suspects(&suspects);
        table.wake_subscriptions(acknowledged_topics);
    }

    fn send_interests(&self, interests: Vec<(NodeKey, SubscriptionUpdate)>) {
        for (node, interest) in interests {
            // A failed send can be ignored. It means that the peer is going down, and the peer
            // receives the full list of this node's topics when it is back up.
            let _ = self.cluster.send(&node, NodeMessage::Interest(interest));
        }
    }

    fn shard(&self, topic: &str) -> &Arc<PubSubShard> {
        let mut hasher = DefaultHasher::new();
        topic.hash(&mut hasher);
        let index = hasher.finish() % self.shards.len() as u64;
        &self.shards[usize::try_from(index).unwrap_or(0)]
    }
}

impl InterestTable {
    /// Wakes the subscriptions that were waiting for these topics to be acknowledged.
    fn wake_subscriptions(&mut self, acknowledged_topics: Vec<SmolStr>) {
        for topic in &acknowledged_topics {
            for sender in self
                .awaiting_acknowledgement
                .remove(topic)
                .unwrap_or_default()
            {
                // Sending fails only if the subscriber has left.
                let _ = sender.send(());
            }
        }
    }
}

impl PubSubShard {
    /// Returns `false` only if the topic certainly has no subscribers on this shard. If one of the
    /// shard's locks is in use, this returns `true` instead of waiting. Waiting could be slow,
    /// because the shard holds its locks while it delivers events.
    fn may_have_subscribers(&self, topic: &str) -> bool {
        self.pending_subscriptions.load(Ordering::SeqCst) > 0
            || self
                .topics
                .try_lock()
                .is_none_or(|topics| topics.contains_key(topic))
            || self
                .listeners
                .try_lock()
                .is_none_or(|listening| listening.contains_key(topic))
    }

    fn process_commands(&self) {
        let commands = self.inbox.take();
        let mut topics = self.topics.lock();
        let mut pending_events: HashMap<SmolStr, Vec<(Cow<'static, str>, Json)>> = HashMap::new();
        for command in commands {
            match command {
                ShardCommand::Publish {
                    topic,
                    event,
                    payload,
                } => {
                    pending_events
                        .entry(topic)
                        .or_default()
                        .push((event, payload));
                }
                ShardCommand::Subscribe { topic, subscriber } => {
                    self.deliver(&mut topics, &mut pending_events, &topic);
                    topics.entry(topic).or_default().insert(subscriber);
                    self.pending_subscriptions.fetch_sub(1, Ordering::SeqCst);
                }
                ShardCommand::Listen { topic, listener } => {
                    self.deliver(&mut topics, &mut pending_events, &topic);
                    self.listeners
                        .lock()
                        .entry(topic)
                        .or_default()
                        .insert(listener);
                    self.pending_subscriptions.fetch_sub(1, Ordering::SeqCst);
                }
                ShardCommand::Unsubscribe {
                    topic,
                    subscriber_id: subscriber,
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

    fn stop_listening(&self, topic: &SmolStr, subscriber_id: SubscriberId) {
        let mut listeners = self.listeners.lock();
        let removed = listeners
            .get_mut(topic)
            .and_then(|listeners| listeners.remove(subscriber_id));
        if listeners.get(topic).is_some_and(SubscriberSet::is_empty) {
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
        topics: &mut HashMap<SmolStr, SubscriberSet<Arc<SubscriberHandle>>>,
        pending_events: &mut HashMap<SmolStr, Vec<(Cow<'static, str>, Json)>>,
        topic: &SmolStr,
    ) {
        let Some(events) = pending_events.remove(topic) else {
            return;
        };

        if let Some(listeners) = self.listeners.lock().get(topic) {
            for entry in listeners.iter() {
                entry.listener.on_events(&events);
            }
        }

        let Some(subscribers) = topics.get_mut(topic) else {
            return;
        };

        if events.iter().any(|(name, _)| name == event::CLOSE) {
            // This event name is reserved for `PubSub::close_subscribers`.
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
        broadcast(without_subtopic(topic), events, subscribers, &self.metrics);
    }
}

/// Sends events with one write for each subscriber. Removes closed subscribers, and closes
/// connections whose queue is full.
fn broadcast(
    topic: &str,
    events: Vec<(&str, Json)>,
    subscribers: &mut SubscriberSet<Arc<SubscriberHandle>>,
    metrics: &Metrics,
) {
    let event_count = events.len() as u64;
    let mut burst = EventBurst::new(topic, events);
    batch::scope(|| {
        subscribers.retain_mut(|subscriber| {
            let outcome = subscriber.write(WriteClass::Broadcast, &[burst.broadcast(subscriber)]);
            close_if_full(outcome, subscriber)
        })
    });
    metrics
        .delivered
        .inc_by(event_count * subscribers.len() as u64);
}

/// Closes the connection if its queue is full. Returns whether the write was accepted.
fn close_if_full(outcome: WriteOutcome, subscriber: &SubscriberHandle) -> bool {
    if outcome == WriteOutcome::Full {
        subscriber
            .sink()
            .close(CloseCode::Overloaded, "the client is reading too slowly");
    }
    outcome == WriteOutcome::Accepted
}

impl InboxProcessor for PubSubShard {
    const NAME: &'static str = "pubsub";

    fn attach(&self, actor: ActorRef<Wake>) {
        self.inbox.attach(actor);
    }

    async fn drain_inbox(self: &Arc<Self>, _actor: &ActorRef<Wake>, _wake: Wake) {
        self.process_commands();
    }
}
