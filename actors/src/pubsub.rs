//! Topics and their subscribers, sharded by topic name. A shard takes all pending publications and
//! writes them directly to each subscriber's connection, one write per topic.
//!
//! The tables outlive the shard's actor, so a crash loses only the current batch.
//!
//! In a cluster each node announces the topics it has subscribers for, and a publication goes only
//! to those nodes. A subscription is complete once the other nodes know of it.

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

/// Commands that may wait in front of one shard; further publications are dropped and counted.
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
    /// Joins waiting for all peers to acknowledge a topic. Bounded by the number of sockets.
    waiting: HashMap<SmolStr, Vec<oneshot::Sender<()>>>,
}

/// A subscriber that decides which of a topic's events reach its connection.
pub trait Listener: Send + Sync + 'static {
    /// Handles a published event. Runs on the shard, so it must not block.
    fn hear(&self, event: &str, payload: &Json);

    /// Handles a batch of events in order.
    fn hear_all(&self, events: &[(Cow<'static, str>, Json)]) {
        events
            .iter()
            .for_each(|(event, payload)| self.hear(event, payload));
    }
}

/// A listener, keyed by its outlet's id.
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
    /// Subscriptions that are still in the inbox.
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
            let (unwanted, was_last) = table.interests.release(&topic);
            self.pubsub.tell(unwanted);
            if was_last {
                table.waiting.remove(&topic);
            }
        }

        let command = Command::Unsubscribe {
            outlet: self.outlet,
            topic: topic.clone(),
        };

        // The inbox is closed only during shutdown.
        let _closed = self.pubsub.shard(&topic).inbox.push_always(command);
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

    /// One child spec per shard.
    pub fn children(&self) -> impl Iterator<Item = ChildSpec> {
        self.shards.iter().map(worker::child)
    }

    /// Subscribes an outlet. It receives everything published on any node after this returns,
    /// except that suspect nodes may not know of the subscription yet.
    pub async fn subscribe(self: &Arc<Self>, topic: &str, outlet: &Arc<Outlet>) -> Subscription {
        let topic = SmolStr::from(topic);
        let command = Command::Subscribe {
            topic: topic.clone(),
            outlet: outlet.clone(),
        };
        self.enter(topic, outlet.id(), command).await
    }

    /// Like [`Self::subscribe`], but events go to `listener` instead of the outlet.
    pub async fn listen(
        self: &Arc<Self>,
        topic: impl Into<SmolStr>,
        outlet: OutletId,
        listener: Arc<dyn Listener>,
    ) -> Subscription {
        let topic: SmolStr = topic.into();
        let command = Command::Listen {
            topic: topic.clone(),
            listening: Listening { outlet, listener },
        };
        self.enter(topic, outlet, command).await
    }

    async fn enter(
        self: &Arc<Self>,
        topic: SmolStr,
        outlet: OutletId,
        command: Command,
    ) -> Subscription {
        let shard = self.shard(&topic);
        shard.subscribing.fetch_add(1, Ordering::SeqCst);
        let _closed = shard.inbox.push_always(command);
        let waits = if self.is_clustered {
            let mut table = self.interests.lock();
            let (wanted, known) = table.interests.want(&topic);
            self.tell(wanted);
            (!known).then(|| {
                let (sender, receiver) = oneshot::channel();
                table.waiting.entry(topic.clone()).or_default().push(sender);
                receiver
            })
        } else {
            None
        };

        let subscription = Subscription {
            pubsub: self.clone(),
            topic,
            outlet,
        };
        if let Some(known) = waits {
            // The sender is never dropped unanswered while the topic has a subscriber.
            let _known = known.await;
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

    /// The other nodes with subscribers to a topic.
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

    /// False only if nobody would receive a publication.
    #[must_use]
    pub fn may_have_subscribers(&self, topic: &str) -> bool {
        self.shard(topic).may_have_subscribers(topic) || !self.recipients(topic).is_empty()
    }

    /// Whether a topic has local subscribers, or a peer has announced some. An agent's topic may be
    /// announced a second late.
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
        let all = table.interests.tell_all(node);
        self.tell(
            all.into_iter()
                .map(|interest| (node.clone(), interest))
                .collect(),
        );
    }

    pub fn node_down(&self, node: &NodeKey) {
        let mut table = self.interests.lock();
        let known = table.interests.down(node);
        table.answer(known);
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
            let _gone = self.cluster.send(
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
        let known = table.interests.noted(node, token, knows_wildcard);
        table.answer(known);
    }

    /// Delivers a peer's publication.
    pub fn node_published(&self, topic: SmolStr, event: Cow<'static, str>, payload: Json) {
        if matches_wildcard(&topic) {
            let mut table = self.interests.lock();
            self.tell(table.interests.received(&topic, payload.as_bytes().len()));
        }
        self.publish_here(topic, event, payload);
    }

    /// Call once a second. Announces the topics that the wildcard has stood in for.
    pub fn every_second(&self) {
        let mut table = self.interests.lock();
        self.tell(table.interests.second_passed());
    }

    /// Publishes to local subscribers only.
    pub fn publish_here(&self, topic: SmolStr, event: Cow<'static, str>, payload: Json) {
        self.metrics.published.inc();
        let shard = self.shard(&topic);
        if shard
            .inbox
            .push(Command::Publish {
                topic,
                event,
                payload,
            })
            .is_err()
        {
            self.metrics.publications_dropped.inc();
            tracing::warn!("a broadcast was dropped because the delivery queue is full");
        }
    }

    /// Updates the set of suspect nodes, which joins do not wait for.
    pub fn members_changed(&self, members: &Members) {
        let suspects: BTreeSet<NodeKey> = members
            .nodes
            .iter()
            .filter(|member| member.suspect)
            .map(|member| member.key.clone())
            .collect();
        let mut table = self.interests.lock();
        let known = table.interests.suspects(&suspects);
        table.answer(known);
    }

    fn tell(&self, interests: Vec<(NodeKey, Interest)>) {
        for (node, interest) in interests {
            // A node that is going down gets the full set when it returns.
            let _gone = self.cluster.send(&node, Message::Interest(interest));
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
    fn answer(&mut self, known: Vec<SmolStr>) {
        for waiting in known
            .iter()
            .filter_map(|topic| self.waiting.remove(topic))
            .flatten()
        {
            // Fails only if the subscriber has left.
            let _left = waiting.send(());
        }
    }
}

impl Shard {
    /// Never waits: the shard holds these locks while it delivers.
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
        let mut waiting: HashMap<SmolStr, Vec<(Cow<'static, str>, Json)>> = HashMap::new();
        for command in commands {
            match command {
                Command::Publish {
                    topic,
                    event,
                    payload,
                } => {
                    waiting.entry(topic).or_default().push((event, payload));
                }
                Command::Subscribe { topic, outlet } => {
                    self.deliver(&mut topics, &mut waiting, &topic);
                    topics.entry(topic).or_default().insert(outlet);
                    self.subscribing.fetch_sub(1, Ordering::SeqCst);
                }
                Command::Listen { topic, listening } => {
                    self.deliver(&mut topics, &mut waiting, &topic);
                    self.listening
                        .lock()
                        .entry(topic)
                        .or_default()
                        .insert(listening);
                    self.subscribing.fetch_sub(1, Ordering::SeqCst);
                }
                Command::Unsubscribe { topic, outlet } => {
                    self.deliver(&mut topics, &mut waiting, &topic);
                    self.stop_listening(&topic, outlet);
                    if let Some(outlets) = topics.get_mut(&topic) {
                        outlets.remove(outlet);
                        if outlets.is_empty() {
                            topics.remove(&topic);
                        }
                    }
                }
            }
        }

        for topic in waiting.keys().cloned().collect::<Vec<_>>() {
            self.deliver(&mut topics, &mut waiting, &topic);
        }
    }

    fn stop_listening(&self, topic: &SmolStr, outlet: OutletId) {
        let mut listening = self.listening.lock();
        let left = listening
            .get_mut(topic)
            .and_then(|listening| listening.remove(outlet));
        if listening.get(topic).is_some_and(Roster::is_empty) {
            listening.remove(topic);
        }
        drop(listening);
        // Drop the listener outside the lock.
        drop(left);
    }

    /// Flushes a topic's pending events. Runs before its subscribers change, so each gets exactly
    /// its own events.
    fn deliver(
        &self,
        topics: &mut HashMap<SmolStr, Roster<Arc<Outlet>>>,
        waiting: &mut HashMap<SmolStr, Vec<(Cow<'static, str>, Json)>>,
        topic: &SmolStr,
    ) {
        let Some(events) = waiting.remove(topic) else {
            return;
        };

        if let Some(listening) = self.listening.lock().get(topic) {
            for one in listening.iter() {
                one.listener.hear_all(&events);
            }
        }

        let Some(outlets) = topics.get_mut(topic) else {
            return;
        };

        if events.iter().any(|(name, _)| name == event::CLOSE) {
            // This event name is reserved for `dismiss`.
            outlets.retain_mut(|outlet| {
                outlet.close();
                false
            });
            return;
        }

        let events = events
            .iter()
            .map(|(event, payload)| (&**event, payload.clone()))
            .collect();
        broadcast(without_part(topic), events, outlets, &self.metrics);
    }
}

/// Sends events with one write per outlet. Removes closed outlets, and closes connections whose
/// queue is full.
fn broadcast(
    topic: &str,
    events: Vec<(&str, Json)>,
    outlets: &mut Roster<Arc<Outlet>>,
    metrics: &Metrics,
) {
    let count = events.len() as u64;
    let mut burst = Burst::new(topic, events);
    batch::scope(|| {
        outlets.retain_mut(|outlet| {
            close_if_full(
                outlet.write(Class::Broadcast, &[burst.broadcast(outlet)]),
                outlet,
            )
        })
    });
    metrics.delivered.inc_by(count * outlets.len() as u64);
}

/// Returns whether the write was taken.
fn close_if_full(outcome: Outcome, outlet: &Outlet) -> bool {
    if outcome == Outcome::Full {
        outlet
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
