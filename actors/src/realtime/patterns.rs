//! Pattern subscriptions: a listener receives all publications of the app and filters them by channel.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Said;
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::wire::websocket::encoder;

use super::node_requests::NodeRequest;
use super::peer::Peer;
use super::usage::Meter;
use super::{Realtime, patterns_topic};
use crate::pubsub::{Listener, Subscription};

/// The subscription shared by all patterns of a connection.
pub(super) struct Listening {
    realtime: Weak<Realtime>,
    meter: Arc<Meter>,
    peer: u64,
    _subscription: Subscription,
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.meter.pattern_peers.lock().remove(&self.peer);
        if let Some(realtime) = self.realtime.upgrade() {
            realtime.patterns.fetch_sub(1, Ordering::Release);
        }
    }
}

/// A pattern that a connection subscribes to.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    pub pattern: Pattern,
    pub with_metadata: bool,
}

/// Receives all of an app's publications and forwards those that match the peer's patterns.
struct Chooser(Weak<Peer>);

impl Listener for Chooser {
    fn hear(&self, event: &str, payload: &Json) {
        self.hear_all(&[(Cow::Owned(event.to_owned()), payload.clone())]);
    }

    fn hear_all(&self, events: &[(Cow<'static, str>, Json)]) {
        let Some(peer) = self.0.upgrade() else { return };
        for said in events.iter().filter_map(|(_, payload)| Said::read(payload)) {
            let channel = said.channel.and_then(|channel| serde_json::from_str::<String>(channel.get()).ok());
            let Some(channel) = channel.filter(|_| said.by != peer.id) else { continue };
            let Some(with_metadata) = peer.channels.lock().wants(&channel) else { continue };
            let mut frame = Vec::with_capacity(said.data.get().len() + 128);
            said.message(&mut frame, &channel, with_metadata);
            peer.broadcast(&encoder::text(&frame));
        }
    }
}

impl Realtime {
    /// Subscribes a connection to all publications of its app, on all nodes.
    pub(super) async fn listen(&self, peer: &Arc<Peer>) -> Listening {
        self.patterns.fetch_add(1, Ordering::Release);
        let chooser = Arc::new(Chooser(Arc::downgrade(peer)));
        let subscription = self.context.pubsub.listen(patterns_topic(peer.app()), peer.id, chooser).await;
        peer.meter.pattern_peers.lock().insert(peer.id, Arc::downgrade(peer));
        Listening {
            realtime: self.myself.clone(),
            meter: peer.meter.clone(),
            peer: peer.id,
            _subscription: subscription,
        }
    }

    /// How many connections receive a channel through a pattern, on all nodes.
    pub(super) async fn pattern_subscribers(&self, app: AppId, channel: &str) -> usize {
        let here = self.pattern_subscribers_here(app, channel);
        if self.context.pubsub.wanted_by(&patterns_topic(app)).is_empty() {
            return here;
        }
        here + self.ask(NodeRequest::CountPatterns(app, channel.into())).await
    }

    pub(super) fn pattern_subscribers_here(&self, app: AppId, channel: &str) -> usize {
        let peers: Vec<_> = self.meters.of(app).pattern_peers.lock().values().cloned().collect();
        peers
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|peer| peer.channels.lock().wants(channel).is_some())
            .count()
    }
}
