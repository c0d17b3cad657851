//! Carries messages about an instance between three nodes. The first node has the client's
//! connection, and the second owns the instance. The third is connected to the process that runs
//! the agent's code. Any of the three may be the local node. The relay also determines which node
//! owns an instance.

use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::NodeMessage;
use muster_protocol::cluster::owner::owner_of_agent;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::HostedMessage;

use crate::context::Context;
use crate::egress::Sink;

/// Ids have this many bits, so that hosts written in JavaScript can represent them exactly.
const ID_BITS: u32 = 53;
/// Poll interval while the link to a node is congested.
const CONGESTION_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before a client or request is sent to another owner node. Nodes learn of a membership
/// change at slightly different times. For a moment, each of two nodes may therefore believe that
/// the other is the owner. Without a delay, they would pass the client back and forth in a tight
/// loop.
pub(super) const REROUTE_PAUSE: Duration = Duration::from_millis(100);

/// Handles the messages that are addressed to this node.
pub(crate) trait HostedMessageReceiver: Send + Sync {
    fn receive(&self, from: &NodeKey, message: HostedMessage);
}

pub(super) struct HostedRelay {
    pub context: Arc<Context>,
    /// This is weak because the receiver owns the services that send through the relay.
    pub local_receiver: Weak<dyn HostedMessageReceiver>,
}

impl HostedRelay {
    /// Returns a random non-zero id for a client, a request or a run of an instance.
    pub fn random_id(&self) -> u64 {
        (u64::from_be_bytes(self.context.environment.random()) >> (u64::BITS - ID_BITS)).max(1)
    }

    /// Returns the node to which an instance's traffic goes. If no node can work, that is this
    /// node, which does not own the instance and therefore turns the traffic away.
    pub fn owner(&self, key: &InstanceKey) -> NodeKey {
        let members = self.context.cluster.members();
        let members = members.borrow();
        owner_of_agent(key, &members.nodes)
            .unwrap_or(self.context.cluster.me())
            .clone()
    }

    pub fn owns(&self, key: &InstanceKey) -> bool {
        let members = self.context.cluster.members();
        let members = members.borrow();
        owner_of_agent(key, &members.nodes) == Some(self.context.cluster.me())
    }

    /// Sends to a node, which may be this one. Returns `false` if the message cannot be sent.
    pub fn send(&self, node: &NodeKey, message: HostedMessage) -> bool {
        if node != self.context.cluster.me() {
            return self
                .context
                .cluster
                .send(node, NodeMessage::Hosted(Box::new(message)));
        }

        let Some(receiver) = self.local_receiver.upgrade() else {
            return false;
        };
        receiver.receive(node, message);
        true
    }

    /// Returns whether sending to a node should pause. If the link to the node overflows, it is
    /// reset, which disrupts all other traffic on the link.
    pub fn is_congested(&self, node: &NodeKey) -> bool {
        node != self.context.cluster.me()
            && self.context.cluster.backlog(node) > self.context.limits.cluster_outbox_bytes_max / 4
    }

    pub async fn wait_until_uncongested(&self, node: &NodeKey) {
        while self.is_congested(node) {
            tokio::time::sleep(CONGESTION_POLL_INTERVAL).await;
        }
    }

    /// Resumes reading from a connection once the link to `node` is no longer congested.
    pub fn wake_when_uncongested(
        self: &Arc<Self>,
        node: NodeKey,
        sink: &Arc<Sink>,
        on_clear: impl FnOnce() + Send + 'static,
    ) {
        let relay = self.clone();
        let sink = sink.clone();
        muster_platform::spawn(async move {
            relay.wait_until_uncongested(&node).await;
            on_clear();
            sink.wake();
        });
    }
}
