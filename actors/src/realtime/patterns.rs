//! Delivers messages to pattern subscriptions, such as `rooms/*`. A connection with patterns
//! receives every message of its app, and filters the messages by channel name.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::MessageEnvelope;
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::wire::websocket::encoder;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::MESSAGE_EVENT;
use super::node_requests::{NodeRequest, NodeRequester};
use super::socket::PeerHandle;
use crate::pubsub::{PubSub, Subscription, TopicListener};

/// A connection's subscription to all messages of its app. A connection has only one, however many
/// patterns it subscribes to.
pub(super) struct AppWideSubscription {
    patterns: Arc<PatternRouter>,
    app: AppId,
    connection_id: u64,
    _subscription: Subscription,
}

impl Drop for AppWideSubscription {
    fn drop(&mut self) {
        self.patterns
            .peers
            .lock()
            .remove(&(self.app, self.connection_id));
        self.patterns.listener_count.fetch_sub(1, Ordering::Release);
    }
}

/// A pattern that a connection subscribes to.
#[derive(Clone, Debug)]
pub(super) struct PatternSubscription {
    pub pattern: Pattern,
    pub with_metadata: bool,
}

/// Receives all of an app's publications and forwards those that match the peer's patterns.
struct PatternListener(Weak<dyn PeerHandle>);

impl TopicListener for PatternListener {
    fn on_event(&self, _event: &str, payload: &Json) {
        let Some(peer) = self.0.upgrade() else { return };
        let socket = peer.socket();
        let Some(message) =
            MessageEnvelope::parse(payload).filter(|message| message.connection_id != socket.id)
        else {
            return;
        };

        let channel = message
            .channel
            .and_then(|channel| serde_json::from_str::<String>(channel.get()).ok());
        let Some(channel) = channel else { return };
        let Some(with_metadata) = peer.match_patterns(&channel) else {
            return;
        };

        let mut frame = Vec::with_capacity(message.data.get().len() + 128);
        message.write_frame(&mut frame, &channel, with_metadata);
        socket.broadcast(&encoder::text(&frame));
    }
}

/// The topic for an app's pattern subscribers.
fn patterns_topic(app: AppId) -> SmolStr {
    smol_str::format_smolstr!("v1-patterns:{app}")
}

pub(super) struct PatternRouter {
    pubsub: Arc<PubSub>,
    nodes: Arc<NodeRequester>,
    /// The number of local connections that have pattern subscriptions, or are about to. Publishers
    /// read it without taking a lock.
    listener_count: AtomicUsize,
    /// The local connections with pattern subscriptions, by app and connection id.
    peers: Mutex<BTreeMap<(AppId, u64), Weak<dyn PeerHandle>>>,
}

impl PatternRouter {
    pub fn new(pubsub: Arc<PubSub>, nodes: Arc<NodeRequester>) -> Self {
        Self {
            pubsub,
            nodes,
            listener_count: AtomicUsize::new(0),
            peers: Mutex::default(),
        }
    }

    /// Publishes a message to the app's pattern subscribers. Few apps use patterns, so the message
    /// is encoded only if there may be a subscriber.
    pub fn publish(&self, app: AppId, encode: impl FnOnce() -> Json) {
        let topic = patterns_topic(app);
        if self.listener_count.load(Ordering::Acquire) > 0
            || !self.pubsub.interested_nodes(&topic).is_empty()
        {
            self.pubsub.publish(&topic, MESSAGE_EVENT, encode());
        }
    }

    /// Subscribes a connection to all messages of its app, from all nodes.
    pub async fn listen(self: &Arc<Self>, peer: &Arc<dyn PeerHandle>) -> AppWideSubscription {
        let app = peer.socket().app();
        let connection_id = peer.socket().id;

        self.listener_count.fetch_add(1, Ordering::Release);
        let listener = Arc::new(PatternListener(Arc::downgrade(peer)));
        let subscription = self
            .pubsub
            .listen(patterns_topic(app), connection_id, listener)
            .await;

        self.peers
            .lock()
            .insert((app, connection_id), Arc::downgrade(peer));
        AppWideSubscription {
            patterns: self.clone(),
            app,
            connection_id,
            _subscription: subscription,
        }
    }

    /// Counts the connections on all nodes that receive a channel through a pattern.
    pub async fn count_subscribers(&self, app: AppId, channel: &str) -> usize {
        let local_count = self.count_local_subscribers(app, channel);
        if self
            .pubsub
            .interested_nodes(&patterns_topic(app))
            .is_empty()
        {
            return local_count;
        }

        let request = NodeRequest::CountPatterns(app, channel.into());
        local_count + self.nodes.request(request).await
    }

    pub fn count_local_subscribers(&self, app: AppId, channel: &str) -> usize {
        let peers: Vec<_> = self
            .peers
            .lock()
            .range((app, 0)..=(app, u64::MAX))
            .map(|(_, peer)| peer.clone())
            .collect();
        peers
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|peer| peer.match_patterns(channel).is_some())
            .count()
    }
}
