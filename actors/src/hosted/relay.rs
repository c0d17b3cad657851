//! Carries the messages about hosted agents between the node of a client, the node that owns an
//! instance and the node of its host. Any of these may be the local node. The relay also determines
//! which node owns an instance.

use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::cluster::owner::owner_of_agent;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::Relayed;

use crate::context::Context;
use crate::egress::Sink;
use crate::runtime;

/// Ids have this many bits, so that hosts written in JavaScript can represent them exactly.
const NUMBER_BITS: u32 = 53;
/// Poll interval while the link to a node is congested.
const CONGESTION_PAUSE: Duration = Duration::from_millis(5);
/// The delay before trying the next owner node. Nodes learn of a membership change at slightly
/// different times, and would otherwise pass a client back and forth in the meantime.
pub(super) const REROUTE_PAUSE: Duration = Duration::from_millis(100);

/// Handles the messages that are addressed to this node.
pub(crate) trait Receiver: Send + Sync {
    fn receive(&self, from: &NodeKey, message: Relayed);
}

pub(super) struct Relay {
    pub context: Arc<Context>,
    /// This is weak because the receiver owns the services that send through the relay.
    pub local: Weak<dyn Receiver>,
}

impl Relay {
    /// Returns a random non-zero id for a client, a request or a run of an instance.
    pub fn number(&self) -> u64 {
        (u64::from_be_bytes(self.context.environment.random()) >> (u64::BITS - NUMBER_BITS)).max(1)
    }

    pub fn owner(&self, key: &Key) -> NodeKey {
        let members = self.context.cluster.members();
        let members = members.borrow();
        owner_of_agent(key, &members.nodes)
            .unwrap_or(self.context.cluster.me())
            .clone()
    }

    pub fn owns(&self, key: &Key) -> bool {
        self.owner(key) == *self.context.cluster.me()
    }

    /// Sends to a node, which may be this one. Returns `false` if the message cannot be sent.
    pub fn send(&self, node: &NodeKey, message: Relayed) -> bool {
        if node != self.context.cluster.me() {
            return self
                .context
                .cluster
                .send(node, Message::Hosted(Box::new(message)));
        }

        let Some(receiver) = self.local.upgrade() else {
            return false;
        };
        receiver.receive(node, message);
        true
    }

    /// Returns whether sending to a node should pause. A link that overflows is reset, which
    /// affects all of its users.
    pub fn is_congested(&self, node: &NodeKey) -> bool {
        node != self.context.cluster.me()
            && self.context.cluster.backlog(node) > self.context.limits.cluster_outbox_bytes_max / 4
    }

    pub async fn until_clear(&self, node: &NodeKey) {
        while self.is_congested(node) {
            tokio::time::sleep(CONGESTION_PAUSE).await;
        }
    }

    /// Resumes reading from a connection once the link to `node` is no longer congested.
    pub fn wake_when_clear(
        self: &Arc<Self>,
        node: NodeKey,
        sink: &Arc<Sink>,
        on_clear: impl FnOnce() + Send + 'static,
    ) {
        let relay = self.clone();
        let sink = sink.clone();
        runtime::spawn(async move {
            relay.until_clear(&node).await;
            on_clear();
            sink.wake();
        });
    }
}
