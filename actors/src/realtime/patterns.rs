//! Pattern subscriptions: a listener receives all publications of the app and filters them by
//! channel.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Message;
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::wire::websocket::encoder;
use smol_str::SmolStr;

use super::MESSAGE;
use super::node_requests::{NodeRequest, Nodes};
use super::peer::Peer;
use super::usage::{Meter, Meters};
use crate::pubsub::{Listener, PubSub, Subscription};

/// The subscription shared by all patterns of a connection.
pub(super) struct Listening {
    patterns: Arc<Patterns>,
    meter: Arc<Meter>,
    peer: u64,
    _subscription: Subscription,
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.meter.pattern_peers.lock().remove(&self.peer);
        self.patterns.listeners.fetch_sub(1, Ordering::Release);
    }
}

/// A pattern that a connection subscribes to.
#[derive(Clone, Debug)]
pub(super) struct PatternSubscription {
    pub pattern: Pattern,
    pub with_metadata: bool,
}

/// Receives all of an app's publications and forwards those that match the peer's patterns.
struct PatternListener(Weak<Peer>);

impl Listener for PatternListener {
    fn hear(&self, _event: &str, payload: &Json) {
        let Some(peer) = self.0.upgrade() else { return };
        let Some(message) = Message::read(payload).filter(|message| message.by != peer.id) else {
            return;
        };

        let channel = message
            .channel
            .and_then(|channel| serde_json::from_str::<String>(channel.get()).ok());
        let Some(channel) = channel else { return };
        let Some(with_metadata) = peer.channels.lock().wants(&channel) else {
            return;
        };

        let mut frame = Vec::with_capacity(message.data.get().len() + 128);
        message.write_frame(&mut frame, &channel, with_metadata);
        peer.broadcast(&encoder::text(&frame));
    }
}

/// The topic for an app's pattern subscribers.
fn patterns_topic(app: AppId) -> SmolStr {
    smol_str::format_smolstr!("v1-patterns:{app}")
}

pub(super) struct Patterns {
    pubsub: Arc<PubSub>,
    meters: Arc<Meters>,
    nodes: Arc<Nodes>,
    /// Number of local connections with pattern subscriptions.
    listeners: AtomicUsize,
}

impl Patterns {
    pub fn new(pubsub: Arc<PubSub>, meters: Arc<Meters>, nodes: Arc<Nodes>) -> Self {
        Self {
            pubsub,
            meters,
            nodes,
            listeners: AtomicUsize::new(0),
        }
    }

    /// Encodes the message only if somebody may listen, since few apps use patterns.
    pub fn publish(&self, app: AppId, message: impl FnOnce() -> Json) {
        let topic = patterns_topic(app);
        if self.listeners.load(Ordering::Acquire) > 0 || !self.pubsub.wanted_by(&topic).is_empty() {
            self.pubsub.publish(&topic, MESSAGE, message());
        }
    }

    /// Subscribes a connection to all publications of its app, on all nodes.
    pub async fn listen(self: &Arc<Self>, peer: &Arc<Peer>) -> Listening {
        self.listeners.fetch_add(1, Ordering::Release);
        let listener = Arc::new(PatternListener(Arc::downgrade(peer)));
        let subscription = self
            .pubsub
            .listen(patterns_topic(peer.app()), peer.id, listener)
            .await;

        peer.meter
            .pattern_peers
            .lock()
            .insert(peer.id, Arc::downgrade(peer));
        Listening {
            patterns: self.clone(),
            meter: peer.meter.clone(),
            peer: peer.id,
            _subscription: subscription,
        }
    }

    /// How many connections receive a channel through a pattern, on all nodes.
    pub async fn count_subscribers(&self, app: AppId, channel: &str) -> usize {
        let here = self.count_here(app, channel);
        if self.pubsub.wanted_by(&patterns_topic(app)).is_empty() {
            return here;
        }
        here + self
            .nodes
            .request(NodeRequest::CountPatterns(app, channel.into()))
            .await
    }

    pub fn count_here(&self, app: AppId, channel: &str) -> usize {
        let peers: Vec<_> = self
            .meters
            .of(app)
            .pattern_peers
            .lock()
            .values()
            .cloned()
            .collect();
        peers
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|peer| peer.channels.lock().wants(channel).is_some())
            .count()
    }
}
