//! Pattern subscriptions: a listener receives all publications of the app and filters them by channel.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Said;
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::wire::websocket::encoder;

use super::peer::Peer;
use super::{Realtime, patterns_topic};
use crate::pubsub::{Listener, Subscription};

/// The subscription shared by all patterns of a connection.
pub(super) struct Listening {
    realtime: Weak<Realtime>,
    _subscription: Subscription,
}

impl Drop for Listening {
    fn drop(&mut self) {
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
        Listening { realtime: self.myself.clone(), _subscription: subscription }
    }
}
